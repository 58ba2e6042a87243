//! Opens a replica: as the first node of a new cluster, as a joining node, or from existing data. A corrupted
//! store is an error and is never overwritten.

use raft::{RawNode, ReadOnlyOption};

use super::Replica;
use super::elections::Elections;
use super::housekeeping::Housekeeping;
use super::membership::Membership;
use super::proposals::Proposals;
use super::reads::Reads;
use super::writing::Writes;
use crate::config::Config;
use crate::consistency::Marks;
use crate::disk::Disk;
use crate::effect::Role;
use crate::feed::follow::Follower;
use crate::feed::recent_hashes::RecentHashes;
use crate::feed::serve::Feeder;
use crate::ids::Millis;
use crate::limits;
use crate::log::Log;
use crate::log::identity::Identity;
use crate::log::job::LogSlot;
use crate::log::recover::{self, OpenError, RecoveredLog};
use crate::raft_log_drain;
use crate::state::State;
use crate::storage::MemoryStorage;
use crate::timing;

impl<D: Disk> Replica<D> {
    /// Creates a cluster with this replica as its only voter. The disk must not contain a store.
    pub fn create_first(disk: D, config: Config) -> Result<Self, OpenError> {
        let state = State { version: config.supported.newest, ..State::first(config.id) };
        Self::create(disk, config, Some(state))
    }

    /// Creates an empty replica that waits for a leader to add it and send it a snapshot. The disk must not
    /// contain a store.
    pub fn create_joining(disk: D, config: Config) -> Result<Self, OpenError> {
        Self::create(disk, config, None)
    }

    /// Creates a cluster from a recovered state, with this replica as its only voter. The disk must not
    /// contain a store.
    pub(crate) fn create_from(disk: D, config: Config, state: State) -> Result<Self, OpenError> {
        Self::create(disk, config, Some(state))
    }

    /// Opens an existing store. A torn write at the end of the log is discarded; any other damage is an error.
    pub fn open(mut disk: D, config: Config) -> Result<Self, OpenError> {
        let identity = identity(&config)?;
        let mut recovered = recover::recover(&mut disk, &identity)?;
        if let Some((file, offset)) = &recovered.torn_write {
            tracing::warn!(
                file,
                offset,
                "discarding the last log batch, which was only partly written before a power loss"
            );
        }

        let state = recovered.state.take().unwrap_or_default();
        if !config.supported.contains(state.version) {
            return Err(OpenError::ClusterVersion { cluster: state.version, supported: config.supported });
        }

        let memory = MemoryStorage::new(
            recovered.base,
            std::mem::take(&mut recovered.entries),
            recovered.hard_state.clone(),
            state,
        );
        let last_index = recovered.last.0;
        let log = Log::start(disk, identity, config.segment_bytes, config.seed, recovered)?;

        Self::from_parts(log, memory, config, last_index)
    }

    fn create(disk: D, config: Config, initial_state: Option<State>) -> Result<Self, OpenError> {
        let identity = identity(&config)?;
        recover::expect_empty(&disk)?;

        let log = Log::create(disk, identity, config.segment_bytes, config.seed, initial_state.as_ref())?;
        let mut recovered = RecoveredLog::empty();
        let state = initial_state.unwrap_or_default();
        if state.applied_index > 0 {
            recovered.begin_at(&state);
        }

        let memory = MemoryStorage::new(recovered.base, recovered.entries, recovered.hard_state, state);
        Self::from_parts(log, memory, config, recovered.last.0)
    }

    fn from_parts(
        log: Log<D>,
        memory: MemoryStorage,
        config: Config,
        last_index: u64,
    ) -> Result<Self, OpenError> {
        let memory = memory.with_max_snapshot_bytes(config.snapshot_message_bytes);
        let state = memory.view().state().clone();

        let to_open_error = |error: raft::Error| OpenError::Consensus(error.to_string());
        let raft_settings = raft_config(&config, state.applied_index);
        let node = RawNode::new(&raft_settings, memory, &raft_log_drain::logger()).map_err(to_open_error)?;

        let mut replica = Replica {
            reported_index: state.applied_index,
            reads: Reads::new(config.id, log.boot()),
            proposals: Proposals::default(),
            membership: Membership::default(),
            housekeeping: Housekeeping::new(last_index),
            expiry: Default::default(),
            slow_disk: Default::default(),
            commit_notice: Default::default(),
            recent_hashes: RecentHashes::default(),
            follower: Follower::new(config.id, config.seed, log.boot() << 32),
            feeder: Feeder::default(),
            partial_snapshot: None,
            received_snapshot: None,
            last_leader_contact: None,
            first_tick: None,
            marks: Marks { newest: (state.applied_index, state.hash), every: Vec::new() },
            now: Millis(0),
            effects: Vec::new(),
            deferred: Default::default(),
            writes: Writes::new(log.hard_state()),
            outbound: Default::default(),
            unapplied: Vec::new(),
            incoming_state: None,
            reported_role: (0, Role::Follower, None),
            elections: Elections::new(log.boot()),
            rejected_messages: 0,
            wrote_last_round: false,
            batch_count: log.batch_count(),
            lost_promised_index: None,
            is_stopped: false,
            has_started: false,
            config,
            timeout_factor: 1,
            log: LogSlot::Idle(Box::new(log)),
            node,
            state,
            volatile: Default::default(),
        };

        replica.set_election_timeout();
        Ok(replica)
    }
}

fn identity(config: &Config) -> Result<Identity, OpenError> {
    match config.id.0 {
        0 => Err(OpenError::ZeroId),
        _ => Ok(Identity { cluster: config.cluster, node: config.id }),
    }
}

pub(super) fn raft_config(config: &Config, applied: u64) -> raft::Config {
    raft::Config {
        id: config.id.0,
        election_tick: timing::ELECTION_MIN_TICKS,
        heartbeat_tick: timing::HEARTBEAT_TICKS,
        min_election_tick: timing::ELECTION_MIN_TICKS,
        max_election_tick: timing::ELECTION_MAX_TICKS,
        applied,
        max_size_per_msg: limits::APPEND_BYTES,
        max_inflight_msgs: limits::INFLIGHT_APPENDS,
        check_quorum: !planted!(NoCheckQuorum),
        pre_vote: !planted!(NoPreVote),
        read_only_option: ReadOnlyOption::Safe,
        skip_bcast_commit: true,
        batch_append: true,
        priority: 0,
        max_uncommitted_size: limits::UNCOMMITTED_BYTES,
        max_committed_size_per_ready: limits::APPLY_BYTES,
    }
}
