//! Chooses the image data that this node deletes, and when. It never deletes an image from the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ::images::{CollectError, Collected, Digest, files};
use agent_cluster::clock;
use agent_cluster::config::short_timers::Timer;
use agent_cluster::events::Report;
use agent_cluster::store::object_cache::Key;
use agent_cluster::store::{get_shared, read_object};
use agent_objects::objects::{Freshness, holds};
use api::keys;
use api::typed::Node;
use raft_store::View;
use runtime::Runtime;
use tracing::{debug, info, warn};

use crate::images::collection_health::Obstacle;
use crate::images::copies::survey::Survey;
use crate::images::{self, Images, build_cache, image_kind};

/// Newer blobs may belong to an image that is still being loaded.
const MIN_AGE: Duration = Duration::from_secs(3600);
/// Data also becomes garbage without a change of images: it reaches the minimum age, or its last container ends.
const MAX_INTERVAL: Duration = Duration::from_secs(3600);

/// What a collection deletes. Each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The data of images that are no longer in the cluster.
    RemovedImages,
    /// The same at once, and also if the build cache names it.
    LowSpace,
    BuildCache,
    /// All that can be restored: unpacked layers and surplus copies that no container on this node uses.
    Pressure,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Complete,
    /// A build runs, so nothing was done.
    Deferred,
    Incomplete,
}

/// Why a collection was incomplete.
#[derive(Debug, thiserror::Error)]
enum CollectionError {
    #[error("the cluster's images are not known without a quorum")]
    NoQuorum,
    #[error("builds keep running on this node: let them finish, or stop them")]
    Building,
    #[error("the record {0} is corrupted: remove it with 'skein delete image'")]
    CorruptedRecord(String),
    #[error("cannot delete the cache mounts in the data directory's build-cache: {0}")]
    CacheMounts(std::io::Error),
    #[error(transparent)]
    Store(#[from] CollectError),
}

impl CollectionError {
    /// `None` if it is reported elsewhere.
    fn obstacle(&self) -> Option<Obstacle> {
        match self {
            Self::NoQuorum => None,
            Self::Building | Self::Store(CollectError::Unpacking) => Some(Obstacle::Busy(self.to_string())),
            Self::CorruptedRecord(_) => Some(Obstacle::Failure(self.to_string())),
            Self::Store(CollectError::UnreadableImage { .. }) => {
                Some(Obstacle::Failure(format!("{self}; remove that container, or load its image again")))
            }
            Self::CacheMounts(_) | Self::Store(CollectError::Store(_)) => {
                Some(Obstacle::Failure(format!("{self}; check that path and its disk")))
            }
        }
    }
}

/// Collects soon after the agent's start and after a change of images, until the process ends.
pub(super) async fn run(runtime: Arc<Runtime>, images: Arc<Images>) {
    loop {
        // Batches changes of images, and delays the retry of an incomplete collection.
        tokio::time::sleep(Timer::ImageCollection.get()).await;

        let mut changes = images.cluster.store.subscribe().kinds(&[image_kind()]);
        // Marks all earlier changes as seen.
        changes.view();

        if collect(&runtime, &images, Scope::RemovedImages).await == Outcome::Complete {
            let _ = tokio::time::timeout(MAX_INTERVAL, changes.changed()).await;
        }
    }
}

/// Collects once. An obstacle that lasts becomes an event of the Node, and a finding of `skein doctor`.
pub async fn collect(runtime: &Runtime, images: &Images, scope: Scope) -> Outcome {
    let is_under_pressure = scope == Scope::Pressure;
    let Err(error) = try_collect(runtime, images, scope).await else {
        images.collection_health.lock().completed(is_under_pressure);
        return Outcome::Complete;
    };

    // This one is not repeated, so nothing would tell whether the obstacle lasts.
    if scope == Scope::BuildCache {
        warn!(%error, "the build cache's data was not deleted completely");
        return Outcome::Incomplete;
    }

    debug!(%error, ?scope, "a collection of image data was incomplete");
    let message = error.obstacle().and_then(|obstacle| {
        images.collection_health.lock().obstructed(clock::millis(), &obstacle, is_under_pressure)
    });

    if let Some(message) = message {
        warn!("{message}");

        let cluster = &images.cluster;
        if let Some(node) = get_shared(&cluster.store.view(), Node::KIND, "", cluster.name()) {
            Report::warning(Node::KIND, &node, "ImageGCFailed", &message).send_in_background(cluster);
        }
    }

    if matches!(error, CollectionError::Building) { Outcome::Deferred } else { Outcome::Incomplete }
}

async fn try_collect(runtime: &Runtime, images: &Images, scope: Scope) -> Result<(), CollectionError> {
    // Otherwise another collection would be mistaken for a build.
    let _only_collection = images.collection_lock.lock().await;
    let _no_builds = images.build_lock.try_write().map_err(|_| CollectionError::Building)?;

    // These need no quorum, so they also help a node whose store is full. A failed step does not stop the others.
    let layers = if scope >= Scope::Pressure { remove_unused_layers(runtime).await } else { Ok(()) };
    let mounts = if scope >= Scope::BuildCache { remove_cache_mounts(images).await } else { Ok(()) };
    let blobs = remove_unneeded_data(runtime, images, scope).await;

    layers.and(mounts).and(blobs)
}

async fn remove_unused_layers(runtime: &Runtime) -> Result<(), CollectionError> {
    let layers = runtime.remove_unused_layers().await?;
    if !layers.is_empty() {
        info!(layers = layers.len(), "removed unused unpacked layers, because of disk pressure");
    }

    Ok(())
}

async fn remove_cache_mounts(images: &Images) -> Result<(), CollectionError> {
    let directories = images.cluster.config.data.join(build_cache::MOUNTS_DIRECTORY);
    let removal = clock::blocking(move || files::remove_tree(&directories)).await;

    removal.unwrap_or(Ok(())).map_err(CollectionError::CacheMounts)
}

async fn remove_unneeded_data(
    runtime: &Runtime,
    images: &Images,
    scope: Scope,
) -> Result<(), CollectionError> {
    // This precedes the view, so that a pull that ends meanwhile is in one of the two.
    let incoming = images.incoming.digests();

    // With an incomplete state, everything would look like garbage.
    let view = images.objects.view(Freshness::Linearizable).await.map_err(|_| CollectionError::NoQuorum)?;
    let mut live = recorded_blobs(&view, &BTreeSet::new())?;
    live.extend(&incoming);

    let mut early_result = Ok(());
    if matches!(scope, Scope::LowSpace | Scope::Pressure) {
        early_result = runtime.collect_removed_images(live.clone()).await.map(|garbage| log(&garbage));
    }

    if scope == Scope::Pressure {
        let surplus_keys = Survey::of(images, view.clone()).await.surplus_on(images.cluster.name());
        live = recorded_blobs(&view, &surplus_keys)?;
        live.extend(&incoming);
    }

    live.extend(images.catalog.uploads.linked_blobs());
    if scope < Scope::BuildCache {
        live.extend(build_cache::layers(&view).into_iter().map(|(blob, _)| blob));
    }

    log(&runtime.collect_garbage(live, MIN_AGE).await?);
    Ok(early_result?)
}

fn log(garbage: &Collected) {
    if !garbage.blobs.is_empty() || !garbage.layers.is_empty() {
        info!(bytes = garbage.bytes, blobs = garbage.blobs.len(), "removed unneeded image data");
    }
}

/// The blobs of the cluster's images, except for the records with these keys.
fn recorded_blobs(view: &View, surplus_keys: &BTreeSet<Key>) -> Result<BTreeSet<Digest>, CollectionError> {
    let mut live = BTreeSet::new();
    let prefix = keys::prefix(image_kind(), None);
    for entry in view.prefix(prefix.as_bytes(), None) {
        if !surplus_keys.contains(entry.key()) {
            let digests = read_object(entry).and_then(|image| images::digests(&image));
            let name = || String::from_utf8_lossy(&entry.key()[prefix.len()..]).into_owned();
            live.extend(digests.ok_or_else(|| CollectionError::CorruptedRecord(name()))?);
        }
    }

    live.extend(holds::held_records(view).filter_map(|image| images::digests(&image)).flatten());
    Ok(live)
}
