//! Compares the copies of the volumes whose primary is on this node. `control::replication::verification` decides.
//!
//! It does not use `drbdsetup verify`, which marks the differing blocks so that the next connection overwrites them.

use std::io;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store;
use agent_objects::objects::replicated;
use api::keys;
use api::replication::{Record, Verification, VerificationEnd, VerificationOutcome};
use api::skein_v1::ReplicatedVolume;
use api::typed::PersistentVolume;
use control::features;
use control::replication::Disk;
use control::replication::verification::{self, Checksum, Suspects};
use raft_store::{Entry, View};
use tracing::{info, warn};

use super::checksums::{MAX_RANGE_BYTES, Range};
use super::engine::Engine;

/// How often the schedule and the nodes' states are checked.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The least time per range, which limits the rate.
const RANGE_INTERVAL: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a range with differences is read again, and the time for the pending writes before each reading.
const REREADINGS: u32 = 3;
const REREADING_DELAY: Duration = Duration::from_secs(1);
/// Together longer than the cluster needs to notice a failed node, which only pauses a verification.
const MAX_FAILURES: u32 = 12;
const RETRY_DELAY: Duration = Duration::from_secs(5);
const SAVE_INTERVAL_MS: u64 = 10_000;

/// Runs until the store stops.
pub async fn run(cluster: &Cluster) {
    let mut changes = cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    let has_copies = |view: &View| !super::volumes_involving(view, cluster.name()).is_empty();

    while changes.wait_for(has_copies).await.is_ok() {
        start_due(cluster).await;

        if let Some(volume) = next_volume(cluster) {
            let engine = Engine::new(&cluster.config.run, &volume.volume);
            Verifier { cluster, engine, volume }.run().await;
        } else if let Ok(Err(_)) = tokio::time::timeout(IDLE_INTERVAL, changes.changed()).await {
            return;
        }

        // Records change in bursts, as in a failover.
        tokio::time::sleep(RANGE_INTERVAL).await;
    }
}

async fn start_due(cluster: &Cluster) {
    if cluster.store.view().version() < features::VOLUME_REPAIRS {
        return;
    }

    let volumes = agent_disks::volumes::on_node(&cluster.store.view(), cluster.name());
    for volume in volumes.iter().filter(|volume| api::replication::is_replicated(volume)) {
        let now = clock::agreed();
        let created_at = volume.meta().creation_timestamp().timestamp().unwrap_or(now);
        let start = |record: Record| {
            verification::is_due(&record, created_at, now).then(|| verification::started(record, now, false))
        };

        update(cluster, volume.name(), start).await;
    }
}

fn next_volume(cluster: &Cluster) -> Option<ReplicatedVolume> {
    verification::next_volume(cluster.name(), &replicated::list(&cluster.store.view())).cloned()
}

/// Returns whether the record was changed.
async fn update(cluster: &Cluster, name: &str, change: impl Fn(Record) -> Option<Record>) -> bool {
    let change_entry = |entry: Option<&Entry>| {
        let old = store::read_unversioned(entry?)?;
        let mut new = old.clone();
        control::replication::write(&mut new, &change(Record::of(&old)?)?);
        api::managed::system::record(PersistentVolume::KIND, &old, &mut new, clock::agreed());
        Some(new.to_vec())
    };

    let result =
        cluster.store.update(&keys::object(PersistentVolume::KIND, "", name), None, change_entry).await;
    if let Err(error) = &result {
        warn!(volume = name, %error, "cannot record the verification of a replicated volume");
    }
    matches!(result, Ok(Some(_)))
}

struct Verifier<'a> {
    cluster: &'a Cluster,
    engine: Engine,
    volume: ReplicatedVolume,
}

impl Verifier<'_> {
    /// Returns when the verification ends or must pause. It then continues from the saved progress, on any node.
    async fn run(&self) {
        let name = &self.volume.volume;
        let Some(mut progress) = self.volume.record.verification.clone() else { return };
        let size = self.volume.record.file_system_size;
        let mut saved_ms = clock::millis();
        let mut saved_percent = progress.percent_of(size);
        let mut failures = 0;

        let outcome = loop {
            if !self.has_turn(progress.id) {
                self.save(&progress).await;
                return;
            }
            if progress.checked_bytes >= size {
                break VerificationOutcome::Complete;
            }

            match self.advance(&mut progress).await {
                Ok(()) => failures = 0,
                Err(error) if failures == MAX_FAILURES => {
                    break VerificationOutcome::Failed(error.to_string());
                }
                Err(error) => {
                    warn!(volume = name, %error, "cannot compare the copies of a replicated volume");
                    failures += 1;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }

            if progress.percent_of(size) > saved_percent && clock::millis() - saved_ms >= SAVE_INTERVAL_MS {
                self.save(&progress).await;
                saved_ms = clock::millis();
                saved_percent = progress.percent_of(size);
            }
        };

        progress.end = Some(VerificationEnd { time: clock::agreed(), outcome });
        if self.save(&progress).await {
            info!(volume = name, ?progress, "verified a replicated volume");
        }
    }

    fn has_turn(&self, id: u64) -> bool {
        let volume = next_volume(self.cluster).filter(|volume| volume.volume == self.volume.volume);
        volume.and_then(|volume| volume.record.verification).is_some_and(|verification| verification.id == id)
    }

    async fn save(&self, progress: &Verification) -> bool {
        let change = |record: Record| {
            if record.primary.node != self.cluster.name() {
                return None;
            }
            verification::with_progress(record, progress)
        };

        update(self.cluster, &self.volume.volume, change).await
    }

    /// Compares the next range.
    async fn advance(&self, progress: &mut Verification) -> io::Result<()> {
        let offset = progress.checked_bytes;
        let range =
            Range { offset, length: MAX_RANGE_BYTES.min(self.volume.record.file_system_size - offset) };
        let mut suspects = Suspects::of(&self.read(range).await?);

        for _ in 0..REREADINGS {
            if suspects.is_empty() {
                break;
            }

            self.wait_for_pending_writes().await?;
            suspects.retain_unchanged(&self.read(range).await?);
        }

        suspects.add_to(&mut progress.differences, &self.volume.record);
        progress.checked_bytes += range.length;
        Ok(())
    }

    /// Fails if a write may be held up on its way to one of the copies.
    async fn wait_for_pending_writes(&self) -> io::Result<()> {
        let before = self.engine.write_counters()?;
        tokio::time::sleep(REREADING_DELAY).await;
        if self.engine.write_counters()?.is_stuck_since(before) {
            return Err(io::Error::other("the volume's writes are too slow"));
        }

        let device = self.engine.observe().await?;
        let disks = device.and_then(|device| Some([device.disk, device.peer()?.disk]));
        if disks != Some([Disk::UpToDate; 2]) {
            return Err(io::Error::other("the copies are not in sync"));
        }

        Ok(())
    }

    /// Afterwards, it leaves the disks to the pods for at least as long.
    async fn read(&self, range: Range) -> io::Result<Vec<[Checksum; 2]>> {
        let started = clock::monotonic();
        let (own, other) = tokio::join!(self.engine.checksums(range), self.read_secondary(range));
        let own = own?;
        let other = other
            .map_err(|reason| io::Error::other(format!("{}: {reason}", self.volume.record.secondary.node)))?;

        let duration = clock::monotonic() - started;
        tokio::time::sleep(duration.max(RANGE_INTERVAL.saturating_sub(duration))).await;

        Ok(own.into_iter().zip(other).map(<[Checksum; 2]>::from).collect())
    }

    async fn read_secondary(&self, Range { offset, length }: Range) -> Result<Vec<Checksum>, String> {
        let member =
            self.cluster.roster.by_name(&self.volume.record.secondary.node).ok_or("it is not a member")?;
        let request = Request::BlockChecksums { volume: self.volume.volume.clone(), offset, length };
        let response =
            tokio::time::timeout(READ_TIMEOUT, self.cluster.mesh.request_bulk(member.node_id(), request));

        match response.await.map_err(|_| "timed out")?.map_err(|error| error.to_string())? {
            Response::BlockChecksums(checksums)
                if checksums.len() as u64 == length / verification::BLOCK_BYTES =>
            {
                Ok(checksums)
            }
            Response::Refused(reason) => Err(reason),
            _ => Err("invalid response".into()),
        }
    }
}
