//! `skein cp`: copies files to and from a container.
//!
//! As with Docker and kubectl, the source is copied into the destination if that is an existing directory, and to that
//! name otherwise.

mod archive;
mod with_tar;

use std::os::unix::net::UnixStream as Pipe;
use std::path::Path;

use api::errors::Reason;
use clap::Args;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

use crate::client::{Client, ClientError};
use crate::commands::{CommandError, Scope, pods};

/// In place of a local path: a tar archive on standard input or output.
const STANDARD_STREAM: &str = "-";

#[derive(Debug, Args)]
pub struct Cp {
    /// Source: a local path, [NAMESPACE/]POD:PATH, or - for a tar archive on standard input.
    from: String,
    /// Destination: a local path, [NAMESPACE/]POD:PATH, or - for a tar archive on standard output.
    to: String,
    #[command(flatten)]
    scope: Scope,
    /// Container name, if the pod has several containers.
    #[arg(short = 'c', long)]
    container: Option<String>,
    /// Keep the owners of the files, instead of giving them to the user at the destination.
    #[arg(short = 'a', long)]
    archive: bool,
    /// If the source is a symbolic link, copy its target.
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Accepted for compatibility with Docker: no progress is ever shown.
    #[arg(short = 'q', long = "quiet", hide = true)]
    _quiet: bool,
}

/// A path in a container.
struct ContainerPath<'a> {
    client: &'a Client,
    namespace: &'a str,
    pod: String,
    container: Option<String>,
    path: &'a str,
}

impl Cp {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let (remote, local, is_download) =
            match (self.remote(client, &self.from), self.remote(client, &self.to)) {
                (Some(from), None) => (from.resolve().await?, &self.to, true),
                (None, Some(to)) => (to.resolve().await?, &self.from, false),
                _ => {
                    return Err(CommandError::Failed(
                        "one argument must be a local path, and the other POD:PATH".into(),
                    ));
                }
            };

        match remote.stat(remote.path).await {
            Err(
                CommandError::OlderAgent
                | CommandError::Client(ClientError::Api { code: 404, object: None, .. }),
            ) => {}
            // An earlier release does not know the route, for which it then requires every permission.
            Err(CommandError::Client(ClientError::Api { code: 403, reason, .. }))
                if reason != Some(Reason::PodSecurity) && !self.needs_agent(local) => {}
            stat if is_download => return remote.download(stat?, &self).await,
            stat => return remote.upload(stat?, &self).await,
        }

        if self.needs_agent(local) {
            Err(CommandError::Failed(
                "-a, -L and - need a container from 'skein run' or 'skein create', in a cluster whose nodes are all upgraded: run tar with 'skein exec -i' instead".into(),
            ))
        } else if is_download {
            remote.download_with_tar(Path::new(local)).await
        } else {
            remote.upload_with_tar(Path::new(local)).await
        }
    }

    fn needs_agent(&self, local: &str) -> bool {
        self.archive || self.follow_link || local == STANDARD_STREAM
    }

    /// Parses a container path. `./a:b` is a local file.
    fn remote<'a>(&'a self, client: &'a Client, text: &'a str) -> Option<ContainerPath<'a>> {
        let (pod, path) = text.split_once(':').filter(|(pod, _)| !pod.starts_with(['.', '/']))?;
        let (namespace, pod) = pod.split_once('/').unwrap_or((&self.scope.namespace, pod));
        Some(ContainerPath { client, namespace, pod: pod.into(), container: self.container.clone(), path })
    }
}

impl ContainerPath<'_> {
    /// Resolves the pod and the container.
    async fn resolve(mut self) -> Result<Self, CommandError> {
        self.pod = pods::resolve_name(self.client, self.namespace, &self.pod).await?;
        let requested = self.container.as_deref();
        self.container = Some(pods::container(self.client, self.namespace, &self.pod, requested).await?);
        Ok(self)
    }
}

fn into_async(pipe: Pipe) -> std::io::Result<UnixStream> {
    pipe.set_nonblocking(true)?;
    UnixStream::from_std(pipe)
}

/// Archives are read and written on blocking threads.
#[expect(clippy::disallowed_methods, reason = "awaited by its caller")]
fn spawn_blocking(
    work: impl FnOnce() -> std::io::Result<()> + Send + 'static,
) -> JoinHandle<std::io::Result<()>> {
    tokio::task::spawn_blocking(work)
}

async fn join(work: JoinHandle<std::io::Result<()>>) -> Result<(), CommandError> {
    Ok(work.await.map_err(std::io::Error::other)??)
}
