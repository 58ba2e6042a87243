//! Unpacks the images of a volume's pods on the secondary, so that a failover does not wait for them.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_cluster::store;
use agent_disks::images;
use agent_pods::pods::PodHost;
use api::Object;
use api::replication::Record;
use api::typed::{PersistentVolume, Pod};
use raft_store::View;
use tracing::debug;

use super::users::Claim;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is dropped.
pub async fn prefetch(host: &PodHost, volume: &str) {
    let mut unpacked = BTreeSet::new();

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        for image in needed_images(&host.cluster.store.view(), volume, host.cluster.name()) {
            let digests = images::digests(&image);
            if unpacked.contains(&digests) {
                continue;
            }

            match host.images.ensure_unpacked(&image).await {
                Ok(_) => {
                    unpacked.insert(digests);
                }
                Err(error) => {
                    debug!(image = image.name(), %error, "cannot unpack an image ahead of a failover")
                }
            }
        }
    }
}

fn needed_images(view: &View, volume: &str, node: &str) -> Vec<Object> {
    let Some(volume) = store::get(view, PersistentVolume::KIND, "", volume) else { return Vec::new() };
    if Record::of(&volume).is_none_or(|record| record.secondary.node != node) {
        return Vec::new();
    }

    let Some(claim) = Claim::of(view, &volume) else { return Vec::new() };

    let mut needed = Vec::new();
    for pod in claim.pods(view) {
        let names = api::pod_spec::images(Pod::of(&pod).spec());
        needed.extend(names.filter_map(|name| images::find(view, name)));
    }

    needed
}
