//! The agent's handle on the store: reads from local views, and writes through the leader exactly once.
//!
//! Routes and retries commands, treating keys and values as opaque. The replica runs on its own thread
//! (`replica_thread`).

mod deadline;
mod decode;
mod disk_thread;
mod driver_backlog;
mod durable_marker;
mod forward;
pub mod full_disks;
pub mod object_cache;
mod old_views;
pub mod own_disk;
mod prefix_changes;
pub mod protocol;
mod read_batches;
mod replica_thread;
mod serving;
mod session_pool;
pub mod sessions;
pub mod subscriptions;
mod update;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_cores::retry::{Attempt, Retry};
use agent_cores::timing;
use raft_store::{
    Command, Compare, Entry, Epoch, Expect, FileDisk, FinishedJob, Input, Key, MemberChange, NodeId, Op,
    Outcome, Revision, SessionId, Status, Transaction, View,
};
use tokio::sync::{oneshot, watch};

use crate::clock;
use crate::mesh::Mesh;
use deadline::Deadline;
pub use decode::{
    decode_object, get, get_json, get_shared, list, list_mentioning, list_shared, read_json, read_object,
    read_unversioned, shared_object,
};
pub use durable_marker::DurableMarker;
use forward::Forwarder;
use full_disks::FullDisks;
pub use prefix_changes::PrefixChanges;
use read_batches::ReadBatches;
pub use replica_thread::{Leadership, OpenMode, Outgoing, Running, StoreError, start};
use serving::Serving;
use session_pool::SessionPool;
pub use subscriptions::Subscription;
use subscriptions::Subscriptions;
pub use update::Attempts;

/// The prefix of the keys that store streams may write. Other keys hold API objects, which must pass admission.
pub const STREAM_KEYS: &[u8] = b"stream/";

/// A request to the replica thread.
pub enum ReplicaRequest {
    Input(Input),
    /// Answered with the outcome, or dropped after the deadline (in milliseconds of the clock).
    Propose(Command, u64, oneshot::Sender<Outcome>),
    ChangeMembers(Vec<MemberChange>, oneshot::Sender<Outcome>),
    ReadIndex(ReadSource, oneshot::Sender<Result<(), String>>),
    Status(oneshot::Sender<Status>),
    IsLoadingSnapshot(oneshot::Sender<bool>),
    JobFinished(FinishedJob<FileDisk>),
    Stop,
}

/// How far a linearizable read must have got on this node.
#[derive(Debug, Clone, Copy)]
pub enum ReadSource {
    /// Into its memory, which follows the cluster even if its disk is full or hangs.
    Memory,
    /// Onto its disk.
    Disk,
}

/// Why a transaction was not applied, or is not known to have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransactError {
    #[error("conflict on key {}: it was modified concurrently", String::from_utf8_lossy(&key.0))]
    CompareFailed { index: u32, key: Key, actual: Option<Revision> },
    #[error("the leader that planned this write has been replaced (the current epoch is {0:?})")]
    StaleEpoch(Epoch),
    #[error(
        "no leader responded within 3 s: this node may be cut off from the quorum; see 'skein cluster status'. Nothing was written"
    )]
    NoLeader,
    #[error(
        "the write timed out, possibly because the leader was lost: it may or may not have been applied; check before you retry"
    )]
    Unknown,
    /// Like `Unknown`, but caused by full disks.
    #[error(
        "{0}. The write was already in flight: it may or may not be applied later; check before you retry"
    )]
    DiskFull(String),
    #[error("refused: {0}")]
    Refused(String),
}

impl TransactError {
    /// Whether a retry may succeed with another leader, or with this one shortly.
    pub fn is_leadership_error(&self) -> bool {
        matches!(self, TransactError::NoLeader | TransactError::Unknown | TransactError::StaleEpoch(_))
    }
}

/// Handle on the store. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    me: NodeId,
    requests: tokio::sync::mpsc::UnboundedSender<ReplicaRequest>,
    views: watch::Receiver<View>,
    objects: watch::Receiver<View>,
    old_views: old_views::OldViews,
    subscriptions: Subscriptions,
    serving: watch::Receiver<Serving>,
    durable_index: Arc<AtomicU64>,
    /// When the store was opened, in milliseconds of the clock.
    opened_at: u64,
    leadership: watch::Receiver<Leadership>,
    disk_full: watch::Receiver<bool>,
    disk_hangs: watch::Receiver<bool>,
    /// The peers' disk-full notices.
    full_disks: FullDisks,
    session_pool: SessionPool,
    forwarder: Forwarder,
    memory_reads: Arc<ReadBatches>,
    disk_reads: Arc<ReadBatches>,
    mesh: Mesh,
}

impl Store {
    /// Connects the replica thread's channels to the mesh.
    pub fn new(me: NodeId, running: Running, mesh: Mesh) -> Store {
        clock::spawn(full_disks::announce(mesh.clone(), running.disk_full.clone()));

        Store(Arc::new(Inner {
            me,
            requests: running.requests,
            views: running.views,
            objects: running.objects,
            old_views: running.old_views,
            subscriptions: running.subscriptions,
            serving: running.serving,
            durable_index: running.durable_index,
            opened_at: clock::millis(),
            leadership: running.leadership,
            disk_full: running.disk_full,
            disk_hangs: running.disk_hangs,
            full_disks: FullDisks::default(),
            forwarder: Forwarder::new(mesh.clone()),
            session_pool: SessionPool::new(me),
            memory_reads: ReadBatches::new(),
            disk_reads: ReadBatches::new(),
            mesh,
        }))
    }

    /// The newest local state. While the disk is full or hangs, it is ahead of [`Store::durable_index`].
    pub fn view(&self) -> View {
        self.0.views.borrow().clone()
    }

    /// How long ago the oldest view that some task still holds was replaced. `None` if only the newest is held.
    pub fn oldest_view_age_ms(&self) -> Option<u64> {
        self.0.old_views.oldest_age_ms(clock::millis())
    }

    /// The last applied entry that is on this node's disk.
    pub fn durable_index(&self) -> u64 {
        self.0.durable_index.load(Ordering::Relaxed)
    }

    /// The newest local state, once it is as new as what this node served before it last stopped, or no
    /// leader has appeared to confirm that ([`Store::staleness_warning`]). `None` on timeout.
    pub async fn local_view(&self) -> Option<View> {
        let mut serving = self.0.serving.clone();
        let is_serving = serving.wait_for(|serving| *serving != Serving::No);
        let wait_result = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), is_serving).await;
        wait_result.is_ok().then(|| self.view())
    }

    /// The state to configure this node from: [`Store::local_view`] or, failing that, whatever is known, but never
    /// an empty state. A node that joins, or follows a recovery with its pods running, has no state until one
    /// is replicated to it, however long that takes. Until then, the kernel's existing configuration is
    /// better.
    pub async fn startup_view(&self) -> View {
        let _ = self.0.views.clone().wait_for(|view| view.applied().0 > 0).await;
        self.local_view().await.unwrap_or_else(|| self.view())
    }

    /// Like [`Store::local_view`], without waiting.
    pub fn try_local_view(&self) -> Option<View> {
        (*self.0.serving.borrow() != Serving::No).then(|| self.view())
    }

    /// A warning if the local state may lack changes that this node served before it last stopped.
    pub fn staleness_warning(&self) -> Option<String> {
        let seconds = clock::millis().saturating_sub(self.0.opened_at) / 1_000;
        (*self.0.serving.borrow() != Serving::All).then(|| {
            format!(
                "no quorum has confirmed this node's state since its agent started {seconds} s ago: the latest changes from before then may be missing"
            )
        })
    }

    /// Wakes at every new local state. Clone a borrowed view in a statement of its own: holding the guard
    /// blocks the replica thread, and with it Raft.
    pub fn views(&self) -> watch::Receiver<View> {
        self.0.views.clone()
    }

    /// An empty subscription, to which a driver adds what it depends on.
    pub fn subscribe(&self) -> Subscription {
        self.0.subscriptions.subscribe()
    }

    /// Wakes at every change except those of stream keys. For a driver that depends on all objects.
    pub fn objects(&self) -> watch::Receiver<View> {
        self.0.objects.clone()
    }

    /// Whether this node's disk has no space for new entries.
    pub fn disk_full(&self) -> watch::Receiver<bool> {
        self.0.disk_full.clone()
    }

    /// Records a member's notice about its own disk.
    pub fn set_peer_disk_full(&self, from: NodeId, full: bool) {
        self.0.full_disks.record(clock::millis(), from, full);
    }

    /// The nodes that are known to have a full disk.
    pub fn full_disks(&self) -> BTreeSet<NodeId> {
        let mut full = self.0.full_disks.full_nodes(clock::millis());
        if *self.0.disk_full.borrow() {
            full.insert(self.0.me);
        }
        full
    }

    /// The error message, if full disks block all writes.
    pub fn disk_full_error(&self) -> Option<String> {
        self.disk_full_error_without(&BTreeSet::new())
    }

    /// Like [`Store::disk_full_error`], given the members that are known to be unreachable.
    pub fn disk_full_error_without(&self, unreachable: &BTreeSet<NodeId>) -> Option<String> {
        let full_nodes = self.full_disks();
        if full_nodes.is_empty() {
            return None;
        }

        let view = self.view();
        let members = view.members();
        let voters = full_disks::blocking_voters(
            [&members.voters, &members.voters_outgoing],
            &full_nodes,
            unreachable,
        );
        let mut names: Vec<String> = voters.into_iter().map(|id| self.0.mesh.name_of(id)).collect();
        names.sort();

        (!names.is_empty()).then(|| full_disks::error_message(&names))
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.0.leadership.borrow().leader
    }

    pub fn send_input(&self, input: Input) {
        let _ = self.0.requests.send(ReplicaRequest::Input(input));
    }

    /// A state that includes every write acknowledged before this call. `None` if no leader confirmed it in time.
    pub async fn linearizable_view(&self) -> Option<View> {
        self.read(ReadSource::Memory).await
    }

    /// Like [`Store::linearizable_view`], but also fails if this node cannot store those writes. For what only a
    /// fit node may do, such as renewing a lease.
    pub async fn durable_view(&self) -> Option<View> {
        self.read(ReadSource::Disk).await
    }

    async fn read(&self, source: ReadSource) -> Option<View> {
        let batches = match source {
            ReadSource::Memory => &self.0.memory_reads,
            ReadSource::Disk => &self.0.disk_reads,
        };

        let store = self.clone();
        let answer = batches.join(move || {
            let store = store.clone();
            async move { store.read_index(source).await }
        });
        self.with_deadline(Deadline::from_now(), answer).await?.ok()
    }

    /// The local state ([`Store::local_view`]) once it has reached `revision`. `None` on timeout.
    pub async fn view_at_least(&self, revision: Revision) -> Option<View> {
        let mut views = self.views();
        let reached = async {
            self.local_view().await?;
            views.wait_for(|view| view.revision() >= revision).await.map(|view| view.clone()).ok()
        };
        tokio::time::timeout(timing::REQUEST_DEADLINE.get(), reached).await.ok().flatten()
    }

    /// Requests a read index, retrying until it gets one.
    async fn read_index(&self, source: ReadSource) -> Option<View> {
        loop {
            match self.request_read_index(source).await {
                Some(Ok(())) => return Some(self.view()),
                Some(Err(_)) => tokio::time::sleep(timing::RETRY_PAUSE).await,
                None => return None,
            }
        }
    }

    /// Requests a read index once. `None` if the replica has stopped.
    async fn request_read_index(&self, source: ReadSource) -> Option<Result<(), String>> {
        let (reply, answer) = oneshot::channel();
        self.0.requests.send(ReplicaRequest::ReadIndex(source, reply)).ok()?;
        answer.await.ok()
    }

    pub async fn status(&self) -> Option<Status> {
        let (reply, answer) = oneshot::channel();
        self.0.requests.send(ReplicaRequest::Status(reply)).ok()?;
        answer.await.ok()
    }

    pub async fn is_loading_snapshot(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        self.0.requests.send(ReplicaRequest::IsLoadingSnapshot(reply)).is_ok() && answer.await == Ok(true)
    }

    /// Applies a transaction exactly once through the current leader, retrying until the deadline.
    pub async fn transact(
        &self,
        transaction: Transaction,
        epoch: Option<Epoch>,
    ) -> Result<Revision, TransactError> {
        let started_at = clock::monotonic();
        let outcome = self.transact_with_deadline(transaction, epoch).await;
        let result_label = match outcome {
            Ok(_) => "applied",
            Err(TransactError::CompareFailed { .. }) => "conflict",
            Err(_) => "failed",
        };

        let seconds = (clock::monotonic() - started_at).as_secs_f64();
        crate::metrics::METRICS.write_seconds.get_or_create(&[("result", result_label)]).observe(seconds);
        outcome
    }

    async fn transact_with_deadline(
        &self,
        transaction: Transaction,
        epoch: Option<Epoch>,
    ) -> Result<Revision, TransactError> {
        if self.disk_full_error().is_some() {
            return Err(self.no_outcome_error(false));
        }

        let deadline = Deadline::from_now();
        let slot = self.with_deadline(deadline, self.0.session_pool.acquire()).await;
        let slot = slot.flatten().ok_or_else(|| self.no_outcome_error(false))?;

        let session = self.with_deadline(deadline, slot.session(|id| self.open_session(id, deadline))).await;
        let session = session.ok_or_else(|| self.no_outcome_error(false))??;

        let command = Command::Transact { session, sequence: slot.sequence, epoch, transaction };
        let (outcome, uncertain) = self.propose_with_retries(&command, deadline).await;
        match outcome.ok_or_else(|| self.no_outcome_error(uncertain))? {
            Outcome::Applied { revision, .. } => Ok(revision),
            Outcome::CompareFailed { index, key, actual } => {
                Err(TransactError::CompareFailed { index, key, actual })
            }
            Outcome::StaleEpoch { current } => Err(TransactError::StaleEpoch(current)),
            Outcome::Refused(why) => Err(TransactError::Refused(why.to_string())),
            _ => Err(self.no_outcome_error(uncertain)),
        }
    }

    /// The error for a write without an outcome. `uncertain` if it may have been applied.
    fn no_outcome_error(&self, uncertain: bool) -> TransactError {
        match (self.disk_full_error(), uncertain) {
            (Some(why), true) => TransactError::DiskFull(why),
            (Some(why), false) => TransactError::Refused(format!("{why}. Nothing was written")),
            (None, true) => TransactError::Unknown,
            (None, false) => TransactError::NoLeader,
        }
    }

    /// Opens this boot's session, and closes those of the previous boot, whose requests have ended.
    pub async fn begin_session(&self, previous: Option<SessionId>) -> Result<SessionId, TransactError> {
        let deadline = Deadline::from_now();
        let session = self.0.session_pool.first_session(|id| self.open_session(id, deadline)).await?;

        let view = self.linearizable_view().await;
        let is_open = |session: &SessionId| view.as_ref().is_none_or(|view| view.has_session(*session));
        for session in previous.into_iter().flat_map(session_pool::sessions_of_boot).filter(is_open) {
            self.propose_with_retries(&Command::CloseSession { session }, deadline).await;
        }

        Ok(session)
    }

    /// Closes the sessions in this view that belong to none of its members, and returns their number. Works
    /// only on the leader. Sessions and members come from the same view, because a joining node is a member
    /// before it opens a session.
    pub async fn close_sessions_of_non_members(&self, view: &View, members: &[NodeId]) -> usize {
        // An empty list means that the members are not known.
        if members.is_empty() {
            return 0;
        }

        let is_orphaned = |session: &SessionId| session_pool::belongs_to_non_member(*session, members);
        let orphaned_sessions: Vec<SessionId> = view.sessions().filter(is_orphaned).collect();
        let mut closed_count = 0;
        for session in orphaned_sessions {
            let outcome = self.propose_locally(Command::CloseSession { session }).await;
            closed_count += usize::from(matches!(outcome, Some(Outcome::Applied { .. })));
        }

        closed_count
    }

    async fn open_session(&self, session: SessionId, deadline: Deadline) -> Result<SessionId, TransactError> {
        match self.propose_with_retries(&Command::OpenSession { session }, deadline).await.0 {
            Some(Outcome::Applied { .. }) => Ok(session),
            Some(Outcome::Refused(why)) => Err(TransactError::Refused(why.to_string())),
            _ => Err(TransactError::NoLeader),
        }
    }

    /// Proposes until there is a final outcome. The flag says whether an unanswered attempt may have been applied.
    async fn propose_with_retries(&self, command: &Command, deadline: Deadline) -> (Option<Outcome>, bool) {
        let mut retry = Retry::default();
        loop {
            let attempt = self.with_deadline(deadline, self.propose(command, deadline)).await;
            let outcome = retry.record_attempt(attempt.unwrap_or(Attempt::NoAnswer));
            if outcome.is_some() || deadline.has_passed(retry.may_have_applied() && self.is_worth_waiting()) {
                return (outcome, retry.may_have_applied());
            }
            tokio::time::sleep(timing::RETRY_PAUSE).await;
        }
    }

    async fn propose(&self, command: &Command, deadline: Deadline) -> Attempt {
        let Leadership { leader, term, .. } = *self.0.leadership.borrow();
        match leader {
            None => Attempt::NotSent,
            Some(leader) if leader == self.0.me => {
                match self.propose_until(command.clone(), deadline).await {
                    Some(outcome) => Attempt::Answered(outcome),
                    None => Attempt::NoAnswer,
                }
            }
            Some(leader) => {
                let mut leadership = self.leadership();
                let is_replaced = |current: &Leadership| {
                    current.leader.is_some_and(|id| (id, current.term) != (leader, term))
                };
                tokio::select! {
                    attempt = self.0.forwarder.propose((leader, term), command) => attempt,
                    // A dead leader never responds, so retry with the next one immediately, even if it is the
                    // same node after a restart.
                    _ = leadership.wait_for(is_replaced) => Attempt::NoAnswer,
                }
            }
        }
    }

    /// Proposes at this node's own replica. Forwarded commands also end up here.
    pub async fn propose_locally(&self, command: Command) -> Option<Outcome> {
        let deadline = Deadline::from_now();
        self.with_deadline(deadline, self.propose_until(command, deadline)).await?
    }

    /// Like [`Store::propose_locally`], with a deadline. A command that times out may still be applied.
    async fn propose_until(&self, command: Command, deadline: Deadline) -> Option<Outcome> {
        let (reply, answer) = oneshot::channel();
        self.0.requests.send(ReplicaRequest::Propose(command, deadline.extended_millis(), reply)).ok()?;
        answer.await.ok()
    }

    /// Changes the Raft membership. Works only on the leader.
    pub async fn change_members(&self, changes: Vec<MemberChange>) -> Option<Outcome> {
        let (reply, answer) = oneshot::channel();
        self.0.requests.send(ReplicaRequest::ChangeMembers(changes, reply)).ok()?;
        answer.await.ok()
    }

    pub fn stop(&self) {
        let _ = self.0.requests.send(ReplicaRequest::Stop);
    }

    /// Waits until there is a leader.
    pub async fn wait_for_leader(&self, timeout: Duration) -> bool {
        let mut leadership = self.leadership();
        tokio::time::timeout(timeout, leadership.wait_for(|current| current.leader.is_some())).await.is_ok()
    }
}

/// A builder for transactions.
#[derive(Default, Clone)]
pub struct TransactionBuilder(Transaction);

impl TransactionBuilder {
    pub fn new() -> TransactionBuilder {
        TransactionBuilder::default()
    }

    pub fn expect_absent(self, key: &str) -> TransactionBuilder {
        self.expect(key, Expect::Absent)
    }

    pub fn expect_revision(self, key: &str, revision: u64) -> TransactionBuilder {
        self.expect(key, Expect::ModRevision(Revision(revision)))
    }

    /// Requires that the key has not been written since it was read. `before` is the entry that was found, if any.
    pub fn expect_unchanged(self, key: &str, before: Option<&Entry>) -> TransactionBuilder {
        match before {
            Some(entry) => self.expect_revision(key, entry.mod_revision().0),
            None => self.expect_absent(key),
        }
    }

    fn expect(mut self, key: &str, expect: Expect) -> TransactionBuilder {
        self.0.compares.push(Compare { key: Key::from(key), expect });
        self
    }

    pub fn put(mut self, key: &str, value: impl AsRef<[u8]>) -> TransactionBuilder {
        self.0.ops.push(Op::Put { key: Key::from(key), value: value.into() });
        self
    }

    /// Sets a key that expires this long after its last change.
    pub fn put_with_ttl(mut self, key: &str, value: impl AsRef<[u8]>, ttl: Duration) -> TransactionBuilder {
        let seconds = u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX);
        self.0.ops.push(Op::PutFor { key: Key::from(key), value: value.into(), seconds });
        self
    }

    pub fn delete(mut self, key: &str) -> TransactionBuilder {
        self.0.ops.push(Op::Delete { key: Key::from(key) });
        self
    }

    pub fn build(self) -> Transaction {
        self.0
    }
}

/// Called with the reason, before the process exits, if the disk lacks what this replica had acknowledged.
pub type OnUntrusted = Box<dyn Fn(&str) + Send>;

/// Sends a Raft message. Called on the replica thread, so it must not block.
pub type RaftSender = Box<dyn Fn(Outgoing) + Send>;

#[doc(hidden)]
#[allow(clippy::unwrap_used, reason = "only tests call it, also those of other crates")]
pub mod testing {
    use std::path::PathBuf;

    use raft_store::Config;

    use super::*;
    use crate::identity::Identity;
    use crate::identity::credential::Credential;
    use crate::identity::pki;
    use crate::identity::roster::{Member, Roster, id_of_key};

    /// A single-node store, with a real replica on its thread.
    pub struct SingleNodeStore {
        pub store: Store,
        mesh: Mesh,
        directory: PathBuf,
    }

    impl Drop for SingleNodeStore {
        fn drop(&mut self) {
            self.store.stop();
            self.mesh.close();
            let _ = std::fs::remove_dir_all(&self.directory);
        }
    }

    pub async fn single_node_store(name: &str) -> SingleNodeStore {
        let fixture = open(name, OpenMode::First);
        assert!(fixture.store.wait_for_leader(Duration::from_secs(10)).await);
        fixture.store.begin_session(None).await.unwrap();
        fixture
    }

    /// A joining store that never receives any state.
    pub fn joining_store(name: &str) -> SingleNodeStore {
        open(name, OpenMode::Joining)
    }

    fn open(name: &str, open_mode: OpenMode) -> SingleNodeStore {
        let now = jiff::Timestamp::from_second(1_800_000_000).unwrap();
        let authority = pki::Authority::create("test").unwrap();
        let key = pki::new_key().unwrap();
        let request = pki::signing_request(&key).unwrap();
        let certificate = authority.sign_member(&request, name, &[], now, Duration::from_secs(60)).unwrap();

        let hash = pki::key_hash(&pki::certificate_der(&certificate).unwrap()).unwrap();
        let member = Member {
            name: name.into(),
            id: id_of_key(&hash),
            key: pki::hex(&hash),
            address: "127.0.0.1:0".parse().unwrap(),
            api_port: 0,
            block: 0,
            no_voter: false,
            witness: false,
            seal_key: String::new(),
            versions: None,
        };

        let ca_certificate = authority.certificate.clone();
        let cluster = "00".repeat(16);
        let known = Vec::new();
        let identity = Identity {
            local_address: None,
            network: Default::default(),
            cluster,
            epoch: 0,
            member,
            key,
            certificate,
            ca_certificate,
            known,
        };

        let credential = Credential::new(&identity).unwrap();
        let mesh =
            Mesh::start(&identity, &credential, Roster::default(), tokio::sync::mpsc::channel(16).0).unwrap();
        let directory = std::env::temp_dir().join(format!("skein-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();

        let me = identity.member.node_id();
        let seed = clock::random_u64();
        let config = Config::new(me, identity.store_id(0), seed);
        let send_raft = Box::new(drop);
        let on_untrusted = Box::new(|_: &str| ());
        let log = directory.join("log");
        let marker = DurableMarker::open(&directory);
        let running = start(&log, config, open_mode, marker, send_raft, on_untrusted, &mesh).unwrap();
        let store = Store::new(me, running, mesh.clone());

        SingleNodeStore { store, mesh, directory }
    }
}

#[cfg(test)]
mod tests;
