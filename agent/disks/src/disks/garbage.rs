//! Chooses the image data that this node deletes, and when. It never deletes an image from the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ::images::{Digest, files};
use agent_cluster::clock;
use agent_cluster::store::read_object;
use agent_objects::objects::{Freshness, holds};
use api::keys;
use raft_store::View;
use runtime::Runtime;
use tracing::{info, warn};

use crate::images::copies::survey::Survey;
use crate::images::{self, Images, build_cache, image_kind};

/// Newer blobs may belong to an image that is still being loaded.
const MIN_AGE: Duration = Duration::from_secs(3600);
/// Batches changes of images, and delays the retry of a collection that could not run.
const MIN_INTERVAL: Duration = Duration::from_secs(30);
/// Data also becomes garbage without a change of images: it reaches the minimum age, or its last container ends.
const MAX_INTERVAL: Duration = Duration::from_secs(3600);

/// What a collection deletes. Each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The data of images that are no longer in the cluster.
    RemovedImages,
    BuildCache,
    /// All that can be restored: unpacked layers and surplus copies that no container on this node uses.
    Pressure,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Ran,
    /// A build is running, or the cluster's images are not known.
    Deferred,
}

/// Collects soon after the agent's start and after a change of images, until the process ends.
pub(super) async fn run(runtime: Arc<Runtime>, images: Arc<Images>) {
    loop {
        tokio::time::sleep(MIN_INTERVAL).await;

        let mut changes = images.cluster.store.subscribe().kinds(&[image_kind()]);
        // Marks all earlier changes as seen.
        changes.view();

        if collect(&runtime, &images, Scope::RemovedImages).await == Outcome::Ran {
            let _ = tokio::time::timeout(MAX_INTERVAL, changes.changed()).await;
        }
    }
}

pub async fn collect(runtime: &Runtime, images: &Images, scope: Scope) -> Outcome {
    // Otherwise another collection would be mistaken for a build.
    let _only_collection = images.collection_lock.lock().await;
    let Ok(_no_builds) = images.build_lock.try_write() else { return Outcome::Deferred };

    // These need no quorum, so they also help a node whose store is full.
    if scope >= Scope::Pressure {
        remove_unused_layers(runtime).await;
    }
    if scope >= Scope::BuildCache {
        let directories = images.cluster.config.data.join(build_cache::MOUNTS_DIRECTORY);
        let _ = clock::blocking(move || files::remove_tree(&directories)).await;
    }

    // This precedes the view, so that a pull that ends meanwhile is in one of the two.
    let incoming = images.incoming.digests();

    // With an incomplete state, everything would look like garbage.
    let Ok(view) = images.objects.view(Freshness::Linearizable).await else { return Outcome::Deferred };
    let Some(mut live) = live_blobs(images, &view, scope).await else { return Outcome::Deferred };
    live.extend(incoming);

    match runtime.collect_garbage(live, MIN_AGE).await {
        Ok(garbage) if garbage.blobs.is_empty() && garbage.layers.is_empty() => {}
        Ok(garbage) => {
            info!(bytes = garbage.bytes, blobs = garbage.blobs.len(), "removed unneeded image data")
        }
        Err(error) => warn!(%error, "cannot remove unneeded image data"),
    }

    Outcome::Ran
}

async fn remove_unused_layers(runtime: &Runtime) {
    match runtime.remove_unused_layers().await {
        Ok(layers) if layers.is_empty() => {}
        Ok(layers) => {
            info!(layers = layers.len(), "removed unused unpacked layers, because of disk pressure")
        }
        Err(error) => warn!(%error, "cannot remove unused unpacked layers"),
    }
}

/// The blobs to keep, besides those of local containers. `None` if an image's record is invalid.
async fn live_blobs(images: &Images, view: &View, scope: Scope) -> Option<BTreeSet<Digest>> {
    let surplus_keys = match scope {
        Scope::Pressure => Survey::of(images, view.clone()).await.surplus_on(images.cluster.name()),
        Scope::RemovedImages | Scope::BuildCache => BTreeSet::new(),
    };

    let mut live = BTreeSet::new();
    let prefix = keys::prefix(image_kind(), None);
    for entry in view.prefix(prefix.as_bytes(), None) {
        if !surplus_keys.contains(entry.key()) {
            live.extend(images::digests(&read_object(entry)?)?);
        }
    }

    live.extend(holds::held_records(view).filter_map(|image| images::digests(&image)).flatten());
    live.extend(images.catalog.uploads.linked_blobs());
    if scope < Scope::BuildCache {
        live.extend(build_cache::blobs(view));
    }

    Some(live)
}
