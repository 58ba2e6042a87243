//! Drives one volume on this node: reads its record, observes its device, and performs what the planners return.
//!
//! The loop for DRBD hands each observation to the loop for the file system ([`storage`]), and never waits for it.

mod retries;
mod storage;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::store::{self, Subscription, TransactError, TransactionBuilder};
use agent_disks::volumes;
use agent_disks::volumes::replicated::COPY_SUFFIX;
use agent_pods::pods::PodHost;
use api::replication::{self, Record};
use api::typed::{Node, PersistentVolume, Pod};
use api::{Object, keys};
use control::health::Health;
use control::replication::connecting::{Attempt, Timer};
use control::replication::roles::{self, Action};
use control::replication::{Device, Disk, Facts, Link};
use raft_store::{Revision, View};
use tokio::sync::{Notify, watch};
use tracing::{debug, info, warn};

use super::configuration::Endpoints;
use super::engine::{Engine, Location};
use super::users::{self, Claim};
use super::{capacity, files, images};
use retries::Retries;

/// How often a volume is checked while it waits for something that sends no event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same for the progress of a resynchronization.
const SYNC_POLL_INTERVAL: Duration = Duration::from_secs(3);
const RULES_TIMEOUT: Duration = Duration::from_secs(10);

/// The record, and what was observed after it was read.
struct Snapshot {
    /// `None` if the PersistentVolume no longer exists, or has no valid record.
    stored: Option<StoredRecord>,
    claim: Option<Claim>,
    device: Option<Device>,
    is_in_use: bool,
    is_peer_dead: bool,
}

struct StoredRecord {
    volume: Object,
    revision: u64,
    record: Record,
}

impl Snapshot {
    fn record(&self) -> Option<&Record> {
        self.stored.as_ref().map(|stored| &stored.record)
    }

    fn stored(&self) -> io::Result<&StoredRecord> {
        self.stored.as_ref().ok_or_else(|| io::Error::other("the volume no longer exists"))
    }
}

/// How far a list of actions got.
#[derive(PartialEq, Eq)]
enum Progress {
    Continued,
    /// The record has changed, or may have. The remaining actions were planned for another.
    Interrupted,
}

struct Worker<'a> {
    host: &'a PodHost,
    seal_key: &'a SealKey,
    name: &'a str,
    store_id: String,
    engine: Engine,
    /// Starts another pass.
    wake: &'a Notify,
    snapshots: watch::Sender<Option<Arc<Snapshot>>>,
}

/// Returns once this node has nothing left of the volume.
pub async fn run(host: &PodHost, seal_key: &SealKey, name: &str, wake: &Notify) {
    let identity = &host.cluster.identity;
    let worker = Worker {
        host,
        seal_key,
        name,
        store_id: format!("{}/{}", identity.cluster, identity.epoch),
        engine: Engine::new(&host.cluster.config.run, name),
        wake,
        snapshots: watch::Sender::default(),
    };

    tokio::select! {
        () = worker.run() => {}
        () = storage::run(&worker) => {}
        () = images::prefetch(host, name) => {}
    }
}

impl Worker<'_> {
    fn node(&self) -> &str {
        self.host.cluster.name()
    }

    fn key(&self) -> String {
        keys::object(PersistentVolume::KIND, "", self.name)
    }

    async fn run(&self) {
        let store = &self.host.cluster.store;
        let mut changes = store.subscribe().key(self.key()).kinds(&[Node::KIND]).membership();
        let mut retries = Retries::default();
        let mut timer = Timer::default();

        loop {
            // Without a quorum nothing can be decided, and a node whose store is full or hangs changes no role.
            // A connected device works meanwhile, and any other waits.
            let Some(view) = store.durable_view().await else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };

            let (snapshot, mut facts) = match self.observe(view).await {
                Ok(observation) => observation,
                Err(error) => {
                    let stored = self.read_record(&changes.view());
                    self.back_off(&error, stored.as_ref(), &mut retries).await;
                    continue;
                }
            };
            self.snapshots.send_replace(Some(snapshot.clone()));
            retries.observe(snapshot.device, snapshot.record().is_some_and(Record::is_redundant));
            facts.attempt = timer.observe(clock::millis(), snapshot.record(), &facts);

            let actions = roles::plan(snapshot.record(), &facts);
            let is_involved = snapshot.record().is_some_and(|record| record.involves(self.node()));
            let result = if !actions.is_empty() {
                self.perform_all(&snapshot, actions, &mut retries).await
            } else if !is_involved {
                match self.engine.clean_up().await {
                    Ok(()) => return,
                    Err(error) => Err(error),
                }
            } else {
                retries.settle();

                let problem = retries.problem().or(facts.attempt.problem());
                if self.report_problem(snapshot.stored.as_ref(), problem).await == Progress::Continued {
                    self.wait_for_change(&snapshot, &mut changes, timer.next_change_ms(facts.attempt)).await;
                }
                Ok(())
            };

            if let Err(error) = result {
                self.back_off(&error, snapshot.stored.as_ref(), &mut retries).await;
            }
        }
    }

    /// Waits before the next attempt. An error that persists is shown in the volume's record.
    async fn back_off(&self, error: &io::Error, stored: Option<&StoredRecord>, retries: &mut Retries) {
        warn!(%error, "cannot update the copy of a replicated volume");

        let delay = retries.record_failure(error);
        if retries.problem().is_some() {
            self.report_problem(stored, retries.problem()).await;
        }
        tokio::time::sleep(delay).await;
    }

    async fn observe(&self, view: View) -> io::Result<(Arc<Snapshot>, Facts<'_>)> {
        let stored = self.read_record(&view);
        let claim = stored.as_ref().and_then(|stored| Claim::of(&view, &stored.volume));
        let is_peer_dead = stored.as_ref().is_some_and(|stored| self.is_peer_dead(&view, &stored.record));

        let device = self.engine.observe().await?;

        // Looking for pods is costly, and matters only for a handover.
        let record = stored.as_ref().map(|stored| &stored.record);
        let is_in_use = !awaits_handover(record, device) || self.is_in_use(&view, claim.as_ref()).await?;

        let snapshot = Snapshot { stored, claim, device, is_in_use, is_peer_dead };
        let facts = self.facts(&snapshot)?;
        Ok((Arc::new(snapshot), facts))
    }

    fn read_record(&self, view: &View) -> Option<StoredRecord> {
        let entry = view.get(self.key().as_bytes())?;
        let volume = store::read_unversioned(entry)?;
        let record = Record::of(&volume)?;
        Some(StoredRecord { volume, revision: entry.mod_revision().0, record })
    }

    fn is_peer_dead(&self, view: &View, record: &Record) -> bool {
        let peer = control::replication::watched_peer(record, self.node());
        let node =
            view.get(keys::object(Node::KIND, "", &peer.node).as_bytes()).and_then(store::shared_object);
        node.is_none_or(|node| Health::of(&node) == Health::Dead)
    }

    async fn is_in_use(&self, view: &View, claim: Option<&Claim>) -> io::Result<bool> {
        let pods = claim.map(|claim| claim.pods(view)).unwrap_or_default();
        if pods.iter().any(|pod| Pod::of(pod).spec().node_name() == self.node()) {
            return Ok(true);
        }

        Ok(!users::running_pods(&self.host.runtime, None, self.engine.minor()?).await.is_empty())
    }

    fn facts(&self, snapshot: &Snapshot) -> io::Result<Facts<'_>> {
        Ok(Facts {
            node: self.node(),
            store: &self.store_id,
            device: snapshot.device,
            is_mounted: self.engine.is_mounted()?,
            is_in_use: snapshot.is_in_use,
            is_peer_dead: snapshot.is_peer_dead,
            attempt: Attempt::default(),
            noted_writes: self.engine.noted_writes()?,
        })
    }

    async fn wait_for_change(
        &self,
        snapshot: &Snapshot,
        changes: &mut Subscription,
        deadline_ms: Option<u64>,
    ) {
        let is_outdated = |view: &View| {
            let revision = view.get(self.key().as_bytes()).map(|entry| entry.mod_revision().0);
            snapshot.stored.as_ref().is_none_or(|stored| {
                revision != Some(stored.revision)
                    || self.is_peer_dead(view, &stored.record) != snapshot.is_peer_dead
            })
        };

        let is_syncing = snapshot.device.and_then(|device| device.peer()?.sync_percent).is_some();
        let is_waiting = awaits_handover(snapshot.record(), snapshot.device);
        let timeout = Duration::from_millis(deadline_ms.unwrap_or(0).saturating_sub(clock::millis()));

        tokio::select! {
            Ok(_) = changes.wait_for(is_outdated) => {}
            () = self.wake.notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL), if is_waiting => {}
            () = tokio::time::sleep(SYNC_POLL_INTERVAL), if is_syncing => {}
            () = tokio::time::sleep(timeout), if deadline_ms.is_some() => {}
        }
    }

    async fn perform_all(
        &self,
        snapshot: &Snapshot,
        actions: Vec<Action>,
        retries: &mut Retries,
    ) -> io::Result<()> {
        debug!(device = ?snapshot.device, is_peer_dead = snapshot.is_peer_dead, "observed");

        for action in actions {
            retries.admit(&action).await?;
            if self.perform(snapshot, &action).await? == Progress::Interrupted {
                break;
            }
            retries.record_success(&action, clock::millis());
        }

        Ok(())
    }

    async fn perform(&self, snapshot: &Snapshot, action: &Action) -> io::Result<Progress> {
        let engine = &self.engine;
        let started_ms = clock::millis();
        let is_stand_alone = snapshot.device.is_some_and(|device| device.link == Link::StandAlone);

        match action {
            Action::Commit(record) => return Ok(self.commit(snapshot.stored()?, record).await),
            Action::CreateFiles => engine.create_files(&self.location(snapshot)?, true).await,
            Action::CreateMissingFiles => engine.create_files(&self.location(snapshot)?, false).await,
            Action::RemoveFiles => volumes::run_job(files::Remove(self.location(snapshot)?.directory)).await,
            Action::Attach => self.attach(snapshot).await,
            Action::NoteWrites(writes) => engine.note_writes(*writes),
            Action::Connect => self.connect(snapshot.stored()?, false).await,
            Action::ConnectDiscarding => self.connect(snapshot.stored()?, true).await,
            Action::Disconnect if is_stand_alone => Ok(()),
            Action::Disconnect => engine.disconnect().await,
            Action::SkipInitialSync => engine.skip_initial_sync().await,
            Action::Flush => engine.flush().await,
            Action::Promote => engine.promote().await,
            Action::PromoteAlone => engine.promote_alone(false).await,
            Action::PromoteOutdated => engine.promote_alone(true).await,
            Action::Demote => engine.demote().await,
            Action::Resume => engine.resume().await,
            Action::KillUsers => {
                users::kill(&self.host.runtime, snapshot.claim.as_ref(), engine.minor()?).await
            }
            Action::Detach => engine.detach().await,
            Action::Down => engine.down().await,
        }?;

        info!(?action, took_ms = clock::millis() - started_ms, "changed the copy of a replicated volume");
        Ok(Progress::Continued)
    }

    fn location(&self, snapshot: &Snapshot) -> io::Result<Location> {
        let StoredRecord { volume, record, .. } = snapshot.stored()?;
        let parent = capacity::parent_directory(&self.host.cluster, replication::class_directory(volume));

        Ok(Location {
            directory: parent.join(format!("{}{COPY_SUFFIX}", self.name)),
            port: record.port(),
            size: record.size,
        })
    }

    async fn connect(&self, stored: &StoredRecord, discards: bool) -> io::Result<()> {
        let peer = stored.record.peer_of(self.node());
        let peer = peer.ok_or_else(|| io::Error::other("this node has no copy of the volume"))?;
        let endpoints = Endpoints::with_peer(&self.host.cluster, self.seal_key, self.name, &peer.node)?;

        self.wait_for_network(stored).await?;
        self.engine.connect(&endpoints, discards).await
    }

    async fn attach(&self, snapshot: &Snapshot) -> io::Result<()> {
        let endpoints = Endpoints::without_peer(&self.host.cluster)?;

        self.wait_for_network(snapshot.stored()?).await?;
        self.engine.attach(&self.location(snapshot)?, &endpoints).await
    }

    /// `drbdadm` needs the overlay address, and DRBD must not listen before the rule that admits only its peer exists.
    async fn wait_for_network(&self, stored: &StoredRecord) -> io::Result<()> {
        let applied = self.host.fabric.applied(Revision(stored.revision));
        match tokio::time::timeout(RULES_TIMEOUT, applied).await {
            Ok(true) => Ok(()),
            _ => Err(io::Error::other("the node's packet rules are outdated: see 'skein describe node'")),
        }
    }

    /// Writes a record, if the volume is unchanged since it was read.
    async fn commit(&self, stored: &StoredRecord, record: &Record) -> Progress {
        let mut volume = stored.volume.clone();
        control::replication::write(&mut volume, record);
        api::managed::system::record(PersistentVolume::KIND, &stored.volume, &mut volume, clock::agreed());

        let key = self.key();
        let transaction =
            TransactionBuilder::new().expect_revision(&key, stored.revision).put(&key, volume.to_vec());
        match self.host.cluster.store.transact(transaction.build(), None).await {
            Ok(_) => {
                info!(record = record.to_json(), "changed the record of a replicated volume");
                Progress::Continued
            }
            Err(TransactError::CompareFailed { .. }) => Progress::Interrupted,
            Err(error) => {
                warn!(%error, "cannot write the record of a replicated volume");
                tokio::time::sleep(POLL_INTERVAL).await;
                Progress::Interrupted
            }
        }
    }

    /// Is interrupted if the record had to change.
    async fn report_problem(&self, stored: Option<&StoredRecord>, problem: Option<String>) -> Progress {
        let Some(stored) = stored else { return Progress::Continued };
        let record = control::replication::with_problem(&stored.record, self.node(), problem);
        if record == stored.record {
            return Progress::Continued;
        }

        self.commit(stored, &record).await;
        Progress::Interrupted
    }
}

fn awaits_handover(record: Option<&Record>, device: Option<Device>) -> bool {
    let is_requested = record.is_some_and(|record| record.request == Some(replication::Request::Handover));
    is_requested || device.is_some_and(|device| device.disk == Disk::Diskless)
}
