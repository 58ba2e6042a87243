//! Runs `images::build` against the cluster, and names the resulting image.
//!
//! Like a load, a build succeeds once two nodes have the image.

pub mod commit;
pub mod remote;
mod seeded_cache;
pub mod ssh;
mod step;

use std::fs::File;
use std::io;
use std::sync::Arc;

use agent_cluster::clock;
use agent_disks::disks::begin_build;
use agent_disks::images::{
    ImageError, Images, UNTAGGED, build_cache, copies, find, parse_name, platforms, pulls,
};
use agent_network::network::FabricHandle;
use api::Object;
use api::skein_v1::{BuildEvent, BuildPlatform, BuildRequest, BuiltImage};
use bytes::Bytes;
use images::build::{BuildHost, LineError, Output, Run, StepResult};
use images::registry::Credential;
use images::{Digest, Layer, Loaded};
use runtime::Runtime;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;

use crate::pods::addresses::Addresses;
use remote::{RemoteUser, Slots};

/// What a build needs: the images, and a container with a network for each RUN step.
pub struct Builder {
    pub images: Arc<Images>,
    pub runtime: Arc<Runtime>,
    pub fabric: FabricHandle,
    pub addresses: Arc<Addresses>,
    pub slots: Slots,
    pub ssh_requests: ssh::SshRequests,
}

/// Builds on this node and sends the progress to `lines`. Aborts when the receiver is dropped. Without a
/// `user`, the build is root's.
pub async fn run(
    builder: Arc<Builder>,
    request: BuildRequest,
    user: Option<Arc<RemoteUser>>,
    lines: Sender<Bytes>,
) -> Result<BuiltImage, LineError> {
    let build_error = |error: &dyn std::fmt::Display| LineError { line: 0, message: error.to_string() };
    let _building = begin_build(&builder.runtime, &builder.images).await;

    // Files that are exported need no image, unless it was given a name.
    let should_record = request.options.export.is_none() || !request.tags.is_empty();

    let foreign_credentials = match request.options.foreign_logins.as_str() {
        "" => Vec::new(),
        config => Credential::from_docker_config(config.as_bytes()).map_err(|error| build_error(&error))?,
    };

    let host = Host {
        foreign_credentials,
        builder: builder.clone(),
        user: user.clone(),
        network: request.network,
        hosts: request.hosts,
        allows_socketcall: request.options.allows_socketcall(),
        lines,
        tokio: Handle::current(),
    };

    let build_task = clock::blocking(move || {
        let image = images::build::build(
            &request.options,
            &host.builder.images.store,
            &host.builder.images.digest_cache,
            &host,
        )?;

        if should_record {
            host.report(BuildEvent::Step("replicating the image in the cluster".into()))
                .map_err(|error| build_error(&error))?;
        }

        Ok(image)
    });

    let Output { image, summary } = build_task.await.map_err(|error| build_error(&error))??;
    if !should_record {
        return Ok(summary);
    }

    // Access to a repository may have been revoked during the build.
    if let Some(user) = user {
        for tag in &request.tags {
            user.images.check_tag(tag).map_err(|error| build_error(&error))?;
        }
    }

    record_image(&builder.images, &image, &request.tags).await.map_err(|error| build_error(&error))?;
    Ok(summary)
}

async fn record_image(images: &Images, image: &Loaded, tags: &[String]) -> Result<Digest, ImageError> {
    let names =
        tags.iter().map(|tag| Ok(parse_name(tag)?.to_string())).collect::<Result<Vec<_>, ImageError>>()?;
    let first_name = names.first().cloned().unwrap_or(format!("{UNTAGGED}@{}", image.manifest));
    let image_record = copies::replicate_and_record(images, &first_name, image, true).await?;
    // The other names are tags of that record.
    for name in names.iter().skip(1) {
        copies::tag(&images.cluster.store, &image_record, name).await?;
    }

    Ok(image.manifest)
}

struct Host {
    builder: Arc<Builder>,
    user: Option<Arc<RemoteUser>>,
    network: Option<String>,
    hosts: Vec<(String, String)>,
    allows_socketcall: bool,
    /// The user's logins for base images of other architectures.
    foreign_credentials: Vec<Credential>,
    lines: Sender<Bytes>,
    tokio: Handle,
}

impl Host {
    /// Set for a user who is not an administrator.
    fn cache_scope(&self) -> Option<String> {
        self.user.as_ref()?.cache_scope()
    }

    fn cache_key(&self, step: &Digest) -> Digest {
        // A step may have ignored the failure of a socket.
        let step =
            if self.allows_socketcall { Digest::of(format!("socketcall {step}").as_bytes()) } else { *step };

        self.cache_scope().map_or(step, |scope| Digest::of(format!("{step} {scope}").as_bytes()))
    }

    async fn base_image(&self, name: &str) -> io::Result<Object> {
        if let Some(user) = &self.user {
            return self
                .until_disconnect(async { user.images.base_image(name).await.map_err(io::Error::other) })
                .await;
        }

        // The client has already pulled the images that it could foresee, with its credentials.
        let images = &self.builder.images;
        let request = pulls::PullRequest { reference: name.into(), typed: true, ..Default::default() };
        let stored = find(&images.cluster.store.view(), name);
        match stored {
            Some(image) if !platforms::is_pending(&image, api::ARCHITECTURE) => Ok(image),
            _ => images.pull(&request).await.map_err(io::Error::other),
        }
    }

    async fn send_progress(&self, progress: BuildEvent) -> io::Result<()> {
        self.lines
            .send(format!("{}\n", json!(progress)).into())
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Runs `work`, and cancels it if the client disconnects.
    async fn until_disconnect<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        tokio::select! {
            result = work => result,
            () = self.lines.closed() => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }
}

impl BuildHost for Host {
    fn now(&self) -> jiff::Timestamp {
        clock::wall()
    }

    fn fetch_image(&self, name: &str, platform: &BuildPlatform) -> io::Result<Digest> {
        let image = self.tokio.block_on(self.base_image(name))?;
        if platform.is_foreign() {
            let fetch = self.builder.images.fetch_foreign(&image, platform, &self.foreign_credentials);
            return self
                .tokio
                .block_on(self.until_disconnect(async { fetch.await.map_err(io::Error::other) }));
        }

        platforms::check(&image).map_err(io::Error::other)?;
        self.tokio.block_on(self.builder.images.fetch_all(&image)).map_err(io::Error::other)
    }

    fn cache_get(&self, key: &Digest) -> Option<StepResult> {
        self.tokio.block_on(build_cache::get(&self.builder.images, &self.cache_key(key)))
    }

    fn cache_put(&self, key: &Digest, result: &StepResult) {
        self.tokio.block_on(build_cache::put(
            &self.builder.images.cluster.store,
            &self.cache_key(key),
            *result,
        ));
    }

    fn run(&self, run: Run) -> io::Result<Option<Layer>> {
        self.tokio.block_on(step::run(self, run))
    }

    fn download(&self, url: &str, to: &mut File) -> io::Result<()> {
        // The agent would use the node's network and proxy.
        if self.user.as_ref().is_some_and(|user| user.tenant.is_some()) {
            return Err(io::Error::other(
                "only an administrator can ADD a URL: download it in a RUN step, with curl or wget",
            ));
        }

        self.tokio.block_on(self.until_disconnect(http_client::download(url, to)))
    }

    fn report(&self, progress: BuildEvent) -> io::Result<()> {
        self.tokio.block_on(self.send_progress(progress))
    }
}
