//! `skein build`: builds an image from a Dockerfile, with Docker's flags.
//!
//! Resolves the context, build arguments and secrets, and pulls base images with the user's credentials. The agent runs
//! the build. On a node it reads the context in place, and through a kubeconfig it receives a copy.

mod context;
mod destination;
mod progress;
mod remote;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::containers::process::ALLOW_SOCKETCALL;
use api::reference::{OWN_REGISTRY, Reference};
use api::skein_v1::{
    BuildEvent, BuildOptions, BuildOutcome, BuildPlan, BuildRequest, Endpoint, ExportedFiles,
    IMAGE_CONTEXT_PREFIX, ImageId, PrunedCache, RemoteBuildRequest, SOCKETCALL_ARGUMENT,
    check_build_platform,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::{Args, Subcommand};
use hyper::Method;
use portable::clock;
use serde::Deserialize;
use serde_json::json;

use super::images;
use super::operations::call_endpoint;
use crate::client::{self, Client, Lines};
use crate::commands::CommandError;
use crate::output;
use context::Context;
use destination::{Destination, Kind};
use progress::{Progress, Style};

/// The size limit of a Dockerfile, a `.dockerignore` or a secret.
const MAX_FILE_BYTES: u64 = 500 << 10;
/// Interval between redraws on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// A remote node sends a line at least every 2 seconds.
const REMOTE_SILENCE_TIMEOUT_MS: u64 = 30_000;

#[derive(Debug, Args)]
pub struct Build {
    /// Build context: a directory, a Git URL, a tar archive or its URL, or '-' for an archive or a
    /// Dockerfile on standard input.
    #[arg(value_name = "CONTEXT")]
    context: String,
    /// Another context for FROM and --from: NAME=CONTEXT, or NAME=docker-image://IMAGE.
    #[arg(long, value_name = "NAMED")]
    build_context: Vec<String>,
    /// Write the result's files to a directory, or use type=tar|docker|oci,dest=FILE.
    #[arg(short, long, value_parser = destination::parse)]
    output: Option<Destination>,
    /// Add an entry to /etc/hosts for RUN instructions: NAME:ADDRESS or NAME:host-gateway.
    #[arg(long, value_name = "HOST", value_parser = host_entry)]
    add_host: Vec<(String, String)>,
    /// Name of the image, as NAME:TAG (repeatable).
    #[arg(short, long)]
    tag: Vec<String>,
    /// Path of the Dockerfile, or '-' for standard input [default: Dockerfile or Containerfile in the context].
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Set a build argument: NAME=VALUE, or NAME to take the value from your environment.
    #[arg(long, value_name = "VARIABLE")]
    build_arg: Vec<String>,
    /// Build stage to stop at.
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Do not use the build cache.
    #[arg(long)]
    no_cache: bool,
    /// Set a label on the image: KEY=VALUE.
    #[arg(long)]
    label: Vec<String>,
    /// Secret for RUN --mount=type=secret: id=NAME,src=FILE or id=NAME,env=VARIABLE.
    #[arg(long)]
    secret: Vec<String>,
    /// Always check for newer versions of the base images.
    #[arg(long)]
    pull: bool,
    /// Push every tag of the image after the build.
    #[arg(long, requires = "tag")]
    push: bool,
    /// Network for RUN instructions: a network name, 'host' or 'none'.
    #[arg(long)]
    network: Option<String>,
    /// Let 32-bit x86 programs in RUN instructions create sockets.
    #[arg(long, value_name = "OPTION", value_parser = [ALLOW_SOCKETCALL])]
    security_opt: Option<String>,
    /// Print only the image ID.
    #[arg(short, long)]
    quiet: bool,
    /// Write the image ID to this file.
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Style of the progress output.
    #[arg(long, value_enum, default_value = "auto")]
    progress: Style,
    /// Target platform; only the building node's platform is supported.
    #[arg(long)]
    platform: Option<String>,
    /// Through a kubeconfig: the namespace whose permission and network the build uses.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
    /// Accepted for Docker compatibility: the image is always loaded, and the containers of steps are always removed.
    #[arg(long, aliases = ["force-rm", "load", "layers"], hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    rm: Vec<bool>,
    /// Accepted for Docker compatibility: images have no attestations.
    #[arg(long, alias = "sbom", hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    provenance: Vec<String>,
    /// Accepted for Docker compatibility: the cluster has its own cache.
    #[arg(long, alias = "cache-to", hide = true)]
    cache_from: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum Builder {
    /// Build an image from a Dockerfile, like 'skein build'.
    Build(Box<Build>),
    /// Remove the cluster's build cache and this node's cache mounts.
    Prune {
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
        /// Accepted for Docker compatibility; the whole cache is always removed.
        #[arg(short, long)]
        all: bool,
    },
}

fn host_entry(text: &str) -> Result<(String, String), String> {
    let entry = text.split_once(['=', ':']).map(|(name, address)| (name, address.trim_matches(['[', ']'])));
    let is_address = |text: &str| text == "host-gateway" || text.parse::<std::net::IpAddr>().is_ok();
    let entry = entry.filter(|(name, address)| api::network::is_name(name) && is_address(address));
    entry
        .map(|(name, address)| (name.into(), address.into()))
        .ok_or("use NAME:ADDRESS or NAME:host-gateway".into())
}

impl Builder {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Builder::Build(build) => build.run(client).await?,
            Builder::Prune { force, .. } => {
                if force || output::is_confirmed("This will remove the build cache.")? {
                    let PrunedCache { steps } = client.delete(&Endpoint::PruneBuildCache.path()).await?;
                    println!("Cached steps removed: {steps}");
                }
            }
        }

        Ok(())
    }
}

impl Build {
    pub async fn run(mut self, client: &Client) -> Result<(), CommandError> {
        let Destination { kind, name, push } = self.output.take().unwrap_or_default();
        self.tag.extend(name);

        if push && self.tag.is_empty() {
            return Err(CommandError::Failed("pushing needs a name for the image: add --tag".into()));
        }

        self.warn_about_ignored_flags();
        let keeps_git = self
            .build_arg
            .iter()
            .any(|arg| matches!(arg.strip_prefix("BUILDKIT_CONTEXT_KEEP_GIT_DIR="), Some("1" | "true")));

        let context = Context::open(&self.context, keeps_git).await?;
        let dockerfile = self.dockerfile(&context)?;
        let mut request = self.request(&context, &dockerfile)?;
        let _named_contexts = self.add_named_contexts(&mut request.options.contexts, keeps_git).await?;

        let files = kind.wants_files().then(tempfile::NamedTempFile::new).transpose()?;
        let style = if self.quiet { Style::Quiet } else { self.progress };
        let outcome = if client.is_remote() {
            let export = files.as_ref().map(tempfile::NamedTempFile::reopen).transpose()?;
            self.build_remotely(client, request, &dockerfile, export, style).await?
        } else {
            request.options.export = files.as_ref().map(|file| file.path().to_string_lossy().into());
            self.build_on_this_node(client, &request, &dockerfile, style).await?
        };

        let ImageId { id } = dockerfile.check(outcome)?;
        if let Some(file) = files {
            kind.deliver(file.into_file())?;
        }

        if let Kind::Archive(path) = &kind {
            let names = if self.tag.is_empty() { vec![id.clone()] } else { self.tag.clone() };
            images::Save { images: names, output: Some(path.clone()) }.run(client).await?;
        }

        match style {
            _ if kind.is_stdout() || (kind.wants_files() && self.tag.is_empty()) => {}
            Style::Quiet => println!("{id}"),
            _ => eprintln!("Built {}", [&self.tag[..], std::slice::from_ref(&id)].concat().join(" ")),
        }

        if let Some(path) = self.iidfile {
            std::fs::write(&path, id).map_err(|cause| CommandError::File { path, cause })?;
        }

        if self.push || push {
            for tag in self.tag {
                // The build has put it there, and the user may lack the permission to push.
                let is_in_registry = Reference::parse(&tag).is_ok_and(|name| name.registry() == OWN_REGISTRY);
                if !(client.is_remote() && is_in_registry) {
                    images::Push::new(tag, self.quiet).run(client).await?;
                }
            }
        }

        Ok(())
    }

    async fn build_on_this_node(
        &self,
        client: &Client,
        request: &BuildRequest,
        dockerfile: &Dockerfile,
        style: Style,
    ) -> Result<BuildOutcome<ImageId>, CommandError> {
        if let Some(platform) = &self.platform {
            check_build_platform(platform).map_err(CommandError::InvalidValue)?;
        }

        let inode = Path::new(&request.options.context).metadata()?.ino();
        let path = Endpoint::PlanBuild.with_query(&format!("inode={inode}"));
        let plan: BuildPlan = dockerfile.check(client.post(&path, request).await?)?;
        check_arguments(&request.options, &plan)?;

        for (image, line) in plan.images {
            let policy = if self.pull { "always" } else { "missing" };
            let pull = images::ensure_present(client, &image, policy, false, images::Logins::Local);
            pull.await.map_err(|error| dockerfile.error_at(line, &error.to_string()))?;
        }

        let make_request = || {
            client::request_builder(Method::POST, &Endpoint::Build.path())
                .body(client::full_body(json!(request).to_string()))
        };
        let lines = Lines::new(client.send_with_retries(make_request).await?.into_body());
        follow_build(lines, Progress::new(style), None, u64::MAX).await
    }

    /// The node pulls the base images, with the credentials that it asks for.
    async fn build_remotely(
        &self,
        client: &Client,
        mut build: BuildRequest,
        dockerfile: &Dockerfile,
        export: Option<File>,
        style: Style,
    ) -> Result<BuildOutcome<ImageId>, CommandError> {
        let contexts = remote::Contexts::take_from(&mut build.options);
        let mut request = RemoteBuildRequest {
            build,
            pull: self.pull,
            exports_files: export.is_some(),
            platform: self.platform.clone(),
            logins: String::new(),
        };

        let check =
            call_endpoint(client, Endpoint::CheckRemoteBuild(&self.namespace), "", Some(json!(request)));
        let plan: BuildPlan = dockerfile.check(check.await.map_err(remote::explain_denial)?)?;
        check_arguments(&request.build.options, &plan)?;

        let images: Vec<_> = plan.images.iter().filter_map(|(name, _)| Reference::parse(name).ok()).collect();
        request.logins = String::from_utf8_lossy(&images::logins_for(client, &images).await?).into();

        let files = contexts.list(&request.build.options.ignore)?;
        remote::warn_about_credentials(client, &files);

        let mut progress = Progress::new(style);
        let lines = remote::start(client, &self.namespace, &request, files, &mut progress).await?;
        follow_build(lines, progress, export, REMOTE_SILENCE_TIMEOUT_MS).await
    }

    fn warn_about_ignored_flags(&self) {
        if self.rm.contains(&false) {
            output::warn("--rm, --force-rm, --load and --layers cannot be switched off");
        }
        if self.provenance.iter().any(|value| value != "false") {
            output::warn("--provenance and --sbom have no effect: images get no attestations");
        }
        if !self.cache_from.is_empty() {
            output::warn(
                "--cache-from and --cache-to have no effect: all nodes share the cluster's build cache",
            );
        }
    }

    /// Adds the contexts of `--build-context`. Those that were fetched last as long as the result.
    async fn add_named_contexts(
        &self,
        named_sources: &mut BTreeMap<String, String>,
        keeps_git: bool,
    ) -> Result<Vec<Context>, CommandError> {
        let mut contexts = Vec::new();
        for text in &self.build_context {
            let invalid_context = || {
                CommandError::Failed(format!(
                    "invalid --build-context {text:?}: use NAME=DIRECTORY, NAME=URL of a Git repository or tar archive, or NAME=docker-image://IMAGE"
                ))
            };

            let (name, source) = text
                .split_once('=')
                .filter(|(_, source)| *source != "-" && !source.starts_with("oci-layout:"))
                .ok_or_else(invalid_context)?;
            if source.starts_with(IMAGE_CONTEXT_PREFIX) {
                named_sources.insert(name.into(), source.into());
                continue;
            }

            let context = Context::open(source, keeps_git).await?;
            if context.dockerfile.is_some() {
                return Err(invalid_context());
            }

            named_sources.insert(name.into(), context.directory.to_string_lossy().into());
            contexts.push(context);
        }

        Ok(contexts)
    }

    /// With a fetched context, `--file` is a path in it.
    fn dockerfile(&self, context: &Context) -> Result<Dockerfile, CommandError> {
        let default_name = || {
            ["Dockerfile", "dockerfile", "Containerfile"]
                .into_iter()
                .find(|name| context.directory.join(name).exists())
        };

        let no_dockerfile = || {
            CommandError::NotFound(format!(
                "no Dockerfile found in {}: specify one with -f FILE",
                self.context
            ))
        };

        let (path, name) = match (self.file.clone(), &context.dockerfile) {
            (Some(file), _)
                if file == Path::new("-") && self.context == "-" && context.dockerfile.is_none() =>
            {
                return Err(CommandError::Failed(
                    "standard input cannot be both the context and the Dockerfile".into(),
                ));
            }
            (Some(file), Some(piped_path)) if file == Path::new("-") && self.context == "-" => {
                (piped_path.clone(), file)
            }
            (None, Some(piped_path)) => (piped_path.clone(), self.context.clone().into()),
            (Some(file), piped_path)
                if piped_path.is_some() || !context.is_fetched() || file == Path::new("-") =>
            {
                (file.clone(), file)
            }
            (file, _) => {
                let name = file.or_else(|| default_name().map(PathBuf::from)).ok_or_else(no_dockerfile)?;
                let local_path = Path::new(&self.context).join(&name);
                if context.is_fetched() {
                    (context.resolve_inside(&name)?, name)
                } else {
                    (local_path.clone(), local_path)
                }
            }
        };

        Ok(Dockerfile { text: read_text(&path)?, path, name })
    }

    fn request(&self, context: &Context, dockerfile: &Dockerfile) -> Result<BuildRequest, CommandError> {
        let ignores = [
            dockerfile.path.with_added_extension("dockerignore"),
            context.directory.join(".dockerignore"),
            context.directory.join(".containerignore"),
        ];

        let is_usable = |path: &&PathBuf| {
            if context.is_fetched() { context.resolve_inside(path).is_ok() } else { path.exists() }
        };
        let ignore = ignores.iter().find(is_usable).map_or(Ok(String::new()), |path| read_text(path))?;
        let args = self.build_arg.iter().filter_map(|text| match text.split_once('=') {
            Some((name, value)) => Some((name.into(), value.into())),
            None => Some((text.clone(), std::env::var(text).ok()?)),
        });
        let socketcall =
            self.security_opt.is_some().then(|| (SOCKETCALL_ARGUMENT.to_string(), "1".to_string()));
        let labels = self.label.iter().map(|text| text.split_once('=').unwrap_or((text, "")));

        let options = BuildOptions {
            dockerfile: dockerfile.text.clone(),
            context: context.directory.to_string_lossy().into(),
            ignore,
            args: args.chain(socketcall).collect(),
            labels: labels.map(|(key, value)| (key.into(), value.into())).collect(),
            secrets: self.secret.iter().map(|text| read_secret(text)).collect::<Result<_, _>>()?,
            target: self.target.clone(),
            no_cache: self.no_cache,
            ..BuildOptions::default()
        };

        Ok(BuildRequest {
            options,
            tags: self.tag.clone(),
            network: self.network.clone(),
            hosts: self.add_host.clone(),
        })
    }
}

/// Reports the build arguments that would have no effect.
fn check_arguments(options: &BuildOptions, plan: &BuildPlan) -> Result<(), CommandError> {
    if options.allows_socketcall() && !plan.allows_socketcall {
        return Err(CommandError::Failed(format!(
            "{ALLOW_SOCKETCALL} needs skein 0.4.0 or later on the node that builds: run 'skein upgrade'"
        )));
    }

    for name in &plan.unused {
        match name.as_str() {
            "BUILDKIT_CONTEXT_KEEP_GIT_DIR" => {}
            SOCKETCALL_ARGUMENT if plan.allows_socketcall => {}
            SOCKETCALL_ARGUMENT => output::warn(&format!("{name} has an effect only if it is 1 or true")),
            _ => output::warn(&format!("the Dockerfile has no ARG {}", json!(name))),
        }
    }

    Ok(())
}

/// Shows a build's progress, and writes the files that it sends to `export`.
async fn follow_build(
    mut lines: Lines,
    mut progress: Progress,
    mut export: Option<File>,
    silence_timeout_ms: u64,
) -> Result<BuildOutcome<ImageId>, CommandError> {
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
        } else if let Ok(outcome) = BuildOutcome::deserialize(&line) {
            break outcome;
        }

        last_line_ms = clock::millis();
    };

    progress.end(matches!(outcome, BuildOutcome::Failed { .. }));
    Ok(outcome)
}

fn read_secret(text: &str) -> Result<(String, Vec<u8>), CommandError> {
    let invalid = |reason: &str| CommandError::Failed(format!("--secret {text}: {reason}"));
    let parts: BTreeMap<&str, &str> = text.split(',').filter_map(|part| part.split_once('=')).collect();
    let id = *parts.get("id").ok_or_else(|| invalid("expected id=NAME,src=FILE or id=NAME,env=VARIABLE"))?;

    let source = parts.get("src").or(parts.get("source"));
    let value = match source.filter(|_| parts.get("type") != Some(&"env")) {
        Some(file) => read_bytes(Path::new(file))?,
        None => {
            let name = parts.get("env").or(source).unwrap_or(&id);
            std::env::var_os(name)
                .ok_or_else(|| {
                    invalid(&format!("environment variable {name} is not set; use 'sudo -E' to preserve it"))
                })?
                .into_encoded_bytes()
        }
    };

    Ok((id.into(), value))
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, CommandError> {
    let mut bytes = Vec::new();
    let file_error = |cause| CommandError::File { path: path.into(), cause };
    let file: Box<dyn Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(File::open(path).map_err(file_error)?)
    };

    match file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(file_error)? as u64 {
        0..=MAX_FILE_BYTES => Ok(bytes),
        _ => Err(CommandError::Failed(format!(
            "{} is larger than {} KiB",
            path.display(),
            MAX_FILE_BYTES >> 10
        ))),
    }
}

fn read_text(path: &Path) -> Result<String, CommandError> {
    let text = String::from_utf8(read_bytes(path)?).ok().filter(|text| !text.contains('\0'));
    let text = text.map(|text| if text.contains('\n') { text } else { text.replace('\r', "\n") });
    text.ok_or_else(|| {
        CommandError::Failed(format!("{} is not valid UTF-8: convert the file to UTF-8", path.display()))
    })
}

struct Dockerfile {
    path: PathBuf,
    /// How errors refer to it.
    name: PathBuf,
    text: String,
}

impl Dockerfile {
    fn check<T>(&self, outcome: BuildOutcome<T>) -> Result<T, CommandError> {
        match outcome {
            BuildOutcome::Failed { error, line } => Err(self.error_at(line, &error)),
            BuildOutcome::Done(result) => Ok(result),
        }
    }

    /// An error with the file and line in the format that editors recognize, and that line's text.
    fn error_at(&self, line: usize, reason: &str) -> CommandError {
        let name = self.name.strip_prefix(".").unwrap_or(&self.name).display();
        CommandError::Failed(match (1usize..).zip(self.text.lines()).find(|(number, _)| line == *number) {
            Some((number, text)) => format!("{name}:{number}: {reason}\n{number:>5} | {text}"),
            None => format!("{name}: {reason}"),
        })
    }
}
