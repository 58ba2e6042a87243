//! A build's exchange with the agent: asks for its plan, provides what that lists, and follows the progress.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::reference::Reference;
use api::skein_v1::{
    BuildEvent, BuildOutcome, BuildPlan, BuildRequest, BuiltImage, EXTENDED_OPTIONS_MARKER, Endpoint,
    ExportedFiles, RemoteBuildRequest, SshRequest, check_build_platform,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::Incoming;
use hyper::{Method, Response};
use portable::clock;
use serde::Deserialize;
use serde_json::json;
use tempfile::{NamedTempFile, TempDir};

use super::progress::Progress;
use super::{Build, Dockerfile, check_arguments, credentials, git, remote, ssh};
use crate::client::{self, Client, Lines, ServerIndex};
use crate::commands::CommandError;
use crate::commands::docker::images;
use crate::commands::docker::operations::call_endpoint;
use crate::output;

/// Interval between redraws on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// A remote node sends a line at least every 2 seconds.
const REMOTE_SILENCE_TIMEOUT_MS: u64 = 30_000;

pub(super) struct Job<'a> {
    pub flags: &'a Build,
    pub client: &'a Client,
    pub dockerfile: &'a Dockerfile,
    pub request: BuildRequest,
    pub ssh_agents: ssh::Agents,
    /// Receives the image's files.
    pub export: Option<&'a NamedTempFile>,
}

impl Job<'_> {
    pub async fn plan(&self) -> Result<BuildPlan, CommandError> {
        let plan = self.request_plan().await?;
        check_arguments(&self.request.options, &plan)?;
        Ok(plan)
    }

    pub async fn build(mut self) -> Result<BuiltImage, CommandError> {
        if self.flags.best_effort {
            return self.build_with_fallback().await;
        }

        let plan = self.plan().await?;
        self.run(&plan).await
    }

    /// A stack must deploy even if the platforms or SSH agents in its file are out of reach, and its image must run here.
    async fn build_with_fallback(&mut self) -> Result<BuiltImage, CommandError> {
        let options = &mut self.request.options;
        let platforms = std::mem::take(&mut options.platforms);
        let ssh_agents = std::mem::take(&mut options.ssh_agents);
        let no_cache_stages = std::mem::take(&mut options.no_cache_stages);

        let native_plan = self.plan().await?;
        let Some(node_platform) = native_plan.node_platform.clone() else {
            output::warn(
                "platforms, ssh and no_cache_filter have no effect on a node before 0.4.0: run 'skein upgrade'",
            );
            return self.run(&native_plan).await;
        };

        self.request.options.ssh_agents = ssh_agents;
        self.request.options.no_cache_stages = no_cache_stages;

        if platforms.iter().any(|platform| *platform != node_platform) {
            let native_request = self.request.clone();
            self.request.options.platforms = platforms;
            self.request.options.platforms.push(node_platform.clone());

            let attempt = async {
                let plan = self.request_plan().await?;
                self.run(&plan).await
            };
            match attempt.await {
                Ok(image) => return Ok(image),
                Err(error) => output::warn(&format!("building only for {node_platform}: {error}")),
            }

            self.request = native_request;
        }

        self.run(&native_plan).await
    }

    async fn request_plan(&self) -> Result<BuildPlan, CommandError> {
        let options = &self.request.options;
        let outcome = if self.client.is_remote() {
            let (request, _) = self.remote_request();
            let endpoint = Endpoint::CheckRemoteBuild(&self.flags.namespace);
            call_endpoint(self.client, endpoint, "", Some(json!(request)))
                .await
                .map_err(remote::explain_denial)?
        } else {
            let inode = Path::new(&options.context).metadata()?.ino();
            self.client
                .post(&Endpoint::PlanBuild.with_query(&format!("inode={inode}")), &self.request)
                .await?
        };

        let plan: BuildPlan = self.dockerfile.check(outcome)?;
        if plan.node_platform.is_some() {
            return Ok(plan);
        }

        // An older node that is remote has checked a single platform itself.
        let is_foreign = !self.client.is_remote()
            && options.platforms.iter().any(|platform| check_build_platform(&platform.to_string()).is_err());
        match options.extended_flag().or(is_foreign.then_some("--platform")) {
            Some(flag) => Err(CommandError::Failed(format!(
                "{flag} needs skein 0.4.0 or later on the node that builds: run 'skein upgrade'"
            ))),
            None => Ok(plan),
        }
    }

    fn remote_request(&self) -> (RemoteBuildRequest, remote::Contexts) {
        let mut build = self.request.clone();
        let contexts = remote::Contexts::take_from(&mut build.options);
        let platform = match &build.options.platforms[..] {
            [platform] => Some(platform.to_string()),
            _ => None,
        };

        // Like an export, a check needs no name for its image.
        let exports_files = self.export.is_some() || build.options.runs_checks;
        (
            RemoteBuildRequest {
                build,
                pull: self.flags.pull,
                exports_files,
                platform,
                logins: String::new(),
            },
            contexts,
        )
    }

    async fn run(&mut self, plan: &BuildPlan) -> Result<BuiltImage, CommandError> {
        let mut progress = Progress::new(self.flags.style());
        let _repositories = self.fetch_repositories(plan, &mut progress)?;
        if !plan.foreign_images.is_empty() {
            self.request.options.foreign_logins = self.logins(Vec::from_iter(&plan.foreign_images)).await?;
        }

        let outcome = if self.client.is_remote() {
            let export = self.export.map(NamedTempFile::reopen).transpose()?;
            let response = self.start_remotely(plan, &mut progress).await?;
            self.follow(response, progress, export, REMOTE_SILENCE_TIMEOUT_MS).await?
        } else {
            self.request.options.export = self.export.map(|file| file.path().to_string_lossy().into());
            let response = self.start_on_this_node(plan).await?;
            self.follow(response, progress, None, u64::MAX).await?
        };

        self.dockerfile.check(outcome)
    }

    /// Adds each as a context, which lasts as long as the result.
    fn fetch_repositories(
        &mut self,
        plan: &BuildPlan,
        progress: &mut Progress,
    ) -> Result<Vec<TempDir>, CommandError> {
        let options = &mut self.request.options;
        let ssh_agent = self.ssh_agents.sockets.get("default").map(PathBuf::as_path);

        let mut directories = Vec::new();
        for (source, line) in &plan.repositories {
            // The URL may contain a password.
            progress.show(BuildEvent::Step(format!("fetching the Git repository of line {line}")));
            progress.redraw();

            let directory = git::fetch(source, &options.secrets, ssh_agent).map_err(|error| {
                progress.end(true);
                self.dockerfile.error_at(*line, &error.to_string())
            })?;
            options.contexts.insert(source.context_name(), directory.path().to_string_lossy().into());
            directories.push(directory);
        }

        Ok(directories)
    }

    async fn logins(&self, names: Vec<&String>) -> Result<String, CommandError> {
        let references: Vec<_> = names.iter().filter_map(|name| Reference::parse(name).ok()).collect();
        Ok(String::from_utf8_lossy(&images::logins_for(self.client, &references).await?).into())
    }

    async fn start_on_this_node(&self, plan: &BuildPlan) -> Result<Response<Incoming>, CommandError> {
        credentials::check_in_place(&self.request.options);

        for (image, line) in &plan.images {
            let policy = if self.flags.pull { "always" } else { "missing" };
            let pull = images::ensure_present(self.client, image, policy, false, images::Logins::Local);
            pull.await.map_err(|error| self.dockerfile.error_at(*line, &error.to_string()))?;
        }

        let make_request = || {
            client::request_builder(Method::POST, &Endpoint::Build.path())
                .body(client::full_body(json!(self.request).to_string()))
        };
        Ok(self.client.send_with_retries(make_request).await?)
    }

    /// The node pulls the base images, with the credentials that it asks for.
    async fn start_remotely(
        &self,
        plan: &BuildPlan,
        progress: &mut Progress,
    ) -> Result<Response<Incoming>, CommandError> {
        let (mut request, contexts) = self.remote_request();
        let names = plan.images.iter().map(|(name, _)| name).collect();
        request.logins = self.logins(names).await?;

        // The build may reach an older node than the plan did.
        if request.build.options.extended_flag().is_some() {
            request.platform = Some(EXTENDED_OPTIONS_MARKER.into());
        }

        let files = contexts.list(&request.build.options.ignore)?;
        remote::check_size(&files)?;
        credentials::check_upload(self.client, &files);

        remote::start(self.client, &self.flags.namespace, &request, files, progress).await
    }

    /// Shows a build's progress, and writes the files that it sends to `export`.
    async fn follow(
        &self,
        response: Response<Incoming>,
        mut progress: Progress,
        mut export: Option<File>,
        silence_timeout_ms: u64,
    ) -> Result<BuildOutcome<BuiltImage>, CommandError> {
        let server = response.extensions().get::<ServerIndex>().copied();
        let mut lines = Lines::new(response.into_body());
        let mut tick = tokio::time::interval(REDRAW_INTERVAL);
        let mut last_line_ms = clock::millis();

        let outcome = loop {
            let line = tokio::select! {
                line = lines.next() => line,
                _ = tick.tick() => {
                    progress.redraw();
                    if clock::millis() - last_line_ms < silence_timeout_ms {
                        continue;
                    }
                    None
                }
            };

            let Some(line) = line else {
                let error = "the agent stopped during the build, or the connection to it was lost: run the build again; completed steps are cached";
                break BuildOutcome::Failed { error: error.into(), line: 0 };
            };

            if let Ok(event) = BuildEvent::deserialize(&line) {
                progress.show(event);
            } else if let (Ok(files), Some(export)) = (ExportedFiles::deserialize(&line), &mut export) {
                export.write_all(&BASE64_STANDARD.decode(files.archive).map_err(std::io::Error::other)?)?;
            } else if let Ok(request) = SshRequest::deserialize(&line) {
                if let Err(error) =
                    self.ssh_agents.respond(self.client, &self.flags.namespace, server, request).await
                {
                    output::warn(&format!("cannot forward the SSH agent's response: {error}"));
                }
            } else if let Ok(outcome) = BuildOutcome::deserialize(&line) {
                break outcome;
            }

            last_line_ms = clock::millis();
        };

        progress.end(matches!(outcome, BuildOutcome::Failed { .. }));
        Ok(outcome)
    }
}
