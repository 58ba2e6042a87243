//! Collects the image store's garbage, and protects the images of this node's containers from that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use images::{CollectError, Collected, Digest, files};

use super::prepare::AttemptRecord;
use super::{Inner, Runtime, blocking};
use crate::clock;
use crate::ids::ContainerName;

impl Runtime {
    /// Keeps the `live` blobs, those younger than `min_age`, and the images that are in use.
    pub async fn collect_garbage(
        &self,
        live: BTreeSet<Digest>,
        min_age: Duration,
    ) -> Result<Collected, CollectError> {
        let inner = Arc::clone(&self.inner);
        let now = clock::wall().seconds();
        blocking(move || inner.images.collect_garbage(&live, || images_in_use(&inner), min_age, now)).await
    }

    /// Keeps the `live` blobs, those that something is about to use, and the images that are in use.
    pub async fn collect_removed_images(&self, live: BTreeSet<Digest>) -> Result<Collected, CollectError> {
        let inner = Arc::clone(&self.inner);
        blocking(move || inner.images.collect_removed_images(&live, || images_in_use(&inner))).await
    }

    /// Removes the unpacked layers that are not in use, and returns their names.
    pub async fn remove_unused_layers(&self) -> Result<Vec<String>, CollectError> {
        let inner = Arc::clone(&self.inner);
        blocking(move || inner.images.remove_unused_layers(|| images_in_use(&inner))).await
    }
}

/// The images of the containers that run or may run again, and of their volumes.
fn images_in_use(inner: &Inner) -> BTreeSet<Digest> {
    let mut images = BTreeSet::new();

    for pod in inner.all_pods() {
        let state = pod.state();
        if state.released {
            continue;
        }

        images.extend(state.containers.iter().map(|container| container.image));
        images.extend(state.spec.volume_images.into_values());

        // After a failed start, only this record names the image below a container's kept files.
        let names = files::names(&pod.paths.containers()).unwrap_or_default();
        for name in names.into_iter().filter_map(|name| ContainerName::new(name).ok()) {
            let path = pod.paths.container(&name, 0).kept_record();
            let record = files::read_json::<AttemptRecord>(&path).unwrap_or_default();
            images.extend(record.map(|record| record.image));
        }
    }

    images
}
