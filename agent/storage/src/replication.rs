//! Runs this node's copies of replicated volumes on the kernel's DRBD.
//!
//! `control::replication` decides. Each volume has a [`worker`], which observes the kernel, and performs the planned
//! actions through the [`engine`]. Devices and mounts outlive the agent, and the next one finds them again.

pub mod capacity;
pub mod check;
pub mod checksums;
mod commands;
mod configuration;
mod engine;
pub mod file_system;
pub mod files;
mod images;
mod monitor;
mod settings;
pub mod status;
pub mod teardown;
mod users;
mod verifier;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_cluster::keyring::seal::SealKey;
use agent_cluster::store;
use agent_pods::pods::PodHost;
use api::replication::Record;
use api::typed::PersistentVolume;
use futures_util::stream::{FuturesUnordered, StreamExt};
use raft_store::View;
use tokio::sync::{Notify, watch};
use tracing::{Instrument, info_span};

use engine::Engine;

/// For each volume that has a worker, the signal that its device has changed.
type Workers = watch::Sender<BTreeMap<String, Arc<Notify>>>;

/// Runs until it is dropped, which leaves the devices as they are.
pub async fn run(host: Arc<PodHost>, seal_key: SealKey) {
    let workers = Workers::default();
    tokio::join!(
        capacity::run(&host.cluster),
        monitor::run(&workers),
        verifier::run(&host.cluster),
        run_workers(&host, &seal_key, &workers)
    );
}

async fn run_workers(host: &PodHost, seal_key: &SealKey, workers: &Workers) {
    let cluster = &host.cluster;
    let mut changes = cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    let mut tasks = FuturesUnordered::new();

    // A device may be left from a volume that no longer exists.
    let mut names: BTreeSet<String> = Engine::existing(&cluster.config.run).into_iter().collect();

    loop {
        names.extend(volumes_involving(&changes.view(), cluster.name()));
        for name in std::mem::take(&mut names) {
            if workers.borrow().contains_key(&name) {
                continue;
            }

            let device_changed = Arc::new(Notify::new());
            workers.send_modify(|workers| {
                workers.insert(name.clone(), device_changed.clone());
            });

            tasks.push(async move {
                let span = info_span!("replica", volume = name);
                worker::run(host, seal_key, &name, &device_changed).instrument(span).await;
                name
            });
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            Some(name) = tasks.next() => workers.send_modify(|workers| {
                workers.remove(&name);
            }),
        }
    }
}

fn volumes_involving(view: &View, node: &str) -> Vec<String> {
    let mut volumes = store::list_shared(view, PersistentVolume::KIND, None);
    volumes.retain(|volume| Record::of(volume).is_some_and(|record| record.involves(node)));
    volumes.iter().map(|volume| volume.name().to_owned()).collect()
}
