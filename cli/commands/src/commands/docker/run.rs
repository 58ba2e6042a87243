//! `skein run` and `skein container create`: send Docker's create request to the agent, which makes a pod of it.
//!
//! `run` reports progress until the container starts. It exits with the container's exit code, or with 125 if that
//! could not run.

mod flags;
mod placement;
mod request;
mod status;
mod unsupported;
mod values;

use std::io::Write;
use std::process::ExitCode;

use api::skein_v1::Endpoint;
use clap::{ArgAction, Args};
use docker_compat::models::ContainerCreateBody;
use hyper::Method;
use serde_json::Value;

use super::{containers, images};
use crate::client::{Client, escape};
use crate::commands::{CommandError, exec, if_allowed, pods};
use crate::output;
pub use docker_compat::progress::{NOTHING_RAN, Status, status_of};
pub use docker_compat::state::is_lost;
pub use flags::Flags;
pub use placement::select_node;
pub use status::StatusWatch;

#[derive(Debug, Clone, Default, Args)]
pub struct Run {
    /// Run in the background and print the container ID.
    #[arg(short, long, conflicts_with = "attach")]
    detach: bool,
    /// Forward the signals that this command receives to the container.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    sig_proxy: bool,
    #[command(flatten)]
    flags: Flags,
}

/// A failure to run has its own exit code, so that scripts can distinguish it from the container's.
fn exit_code(outcome: Result<ExitCode, CommandError>) -> ExitCode {
    outcome.unwrap_or_else(|error| {
        output::error(&error);
        ExitCode::from(NOTHING_RAN)
    })
}

impl Run {
    pub async fn run(self, client: &Client) -> ExitCode {
        exit_code(self.start(client).await)
    }

    /// Waits for the container to start, then detaches or waits for it to exit.
    async fn start(&self, client: &Client) -> Result<ExitCode, CommandError> {
        let flags = &self.flags;
        exec::check_terminal(flags.tty && flags.interactive && !self.detach)?;

        let pod = flags
            .create(client, self.detach, if self.detach { "start=true" } else { "start=true&attach=true" })
            .await?;

        let mut watch = StatusWatch::open(client, &pod).await?;
        if let Err(error) = watch.wait_until_started().await {
            flags.discard(client, &pod).await;
            let Some(code) = watch.cannot_run().map(|(code, _)| code) else { return Err(error) };
            output::error(&error);
            return Ok(ExitCode::from(code));
        }

        if self.detach {
            println!("{}", pods::id(&pod));
            return Ok(ExitCode::SUCCESS);
        }

        let [stdout, stderr] = ["stdout", "stderr"].map(|stream| flags.attaches(stream));
        watch
            .attach(exec::Streams { stdin: flags.interactive, stdout, stderr, signals: self.sig_proxy })
            .await
    }
}

impl Flags {
    /// Creates a container without starting it, and prints its ID.
    pub async fn run(self, client: &Client) -> ExitCode {
        let creation = async {
            let pod = self.create(client, false, "start=false").await?;
            if let Err(error) = StatusWatch::open(client, &pod).await?.wait_until_created().await {
                self.discard(client, &pod).await;
                return Err(error);
            }

            println!("{}", pods::id(&pod));
            Ok(ExitCode::SUCCESS)
        };

        exit_code(creation.await)
    }

    /// Removes a container that is unusable. The reason matters more than a failure to remove it.
    async fn discard(&self, client: &Client, pod: &Value) {
        let _ = containers::delete(client, pod, true).await;
        let _ = self.cidfile.as_ref().map(std::fs::remove_file);
    }

    /// Returns the new pod. `start` holds the query parameters that say how it starts.
    async fn create(&self, client: &Client, is_detached: bool, start: &str) -> Result<Value, CommandError> {
        let mut request = self.request(client, is_detached).map_err(CommandError::Failed)?;
        for warning in self.unsupported.warnings.iter() {
            output::warn(warning);
        }

        let node = select_node(client, self.node.as_deref()).await?;
        // If the user may not pull the image, the container's node does.
        let reference = if_allowed(
            images::ensure_present(client, self.image(), &self.pull, self.quiet, images::Logins::Local).await,
        )?;
        if let Some(reference) = &reference {
            request.image = Some(reference.to_string());
        }

        let query = format!(
            "{start}&pull={}&nodePulls={}&reschedule={}",
            escape(&self.pull),
            reference.is_none(),
            self.reschedule
        );
        let mut path = Endpoint::CreateContainer(&self.namespace).with_query(&query);

        for (name, value) in [("name", &self.name), ("node", &node), ("platform", &self.platform)] {
            path.extend(value.iter().map(|value| format!("&{name}={}", escape(value))));
        }

        let cidfile_error = |error| CommandError::Failed(format!("--cidfile must name a new file: {error}"));
        let id_file =
            self.cidfile.as_ref().map(std::fs::File::create_new).transpose().map_err(cidfile_error)?;
        let body = request::to_json(&request, self).to_string().into_bytes();
        let response = client.request_json(Method::POST, &path, "application/json", body).await;
        let response = response.inspect_err(|_| drop(self.cidfile.as_ref().map(std::fs::remove_file)))?;

        for warning in response.warnings.iter() {
            output::warn(warning);
        }

        if let Some(mut file) = id_file {
            file.write_all(pods::id(&response.value).as_bytes())?;
        }

        Ok(response.value)
    }

    /// Includes the checks that do not need the cluster.
    fn request(&self, client: &Client, is_detached: bool) -> Result<ContainerCreateBody, String> {
        if self.words.get(1).is_some_and(|word| word == "--image" || word.starts_with("--image=")) {
            return Err(
                "'skein run' takes Docker's arguments, not kubectl's: use 'skein run -d --name NAME IMAGE'"
                    .into(),
            );
        }

        if !matches!(self.pull.as_str(), "always" | "missing" | "never") {
            return Err(format!("invalid --pull {:?}: use always, missing or never", self.pull));
        }

        // The working directory may have been deleted. Only relative paths need it.
        let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let environment = request::Environment {
            variable: &|name| std::env::var(name).ok(),
            file: &|file| std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}")),
            directory: &directory.to_string_lossy(),
        };

        let request = request::from_flags(self, is_detached, &environment)?;
        match request::host_path(&request).filter(|_| client.is_remote() && self.node.is_none()) {
            Some(path) => Err(format!(
                "{path} would be mounted from a node, not from this machine: choose the node with --node, or use a named volume and 'skein cp'"
            )),
            None => Ok(request),
        }
    }
}

#[cfg(test)]
mod tests;
