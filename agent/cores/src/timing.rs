//! The agent's timeouts and intervals. Those of Raft are in `raft_store::timing`.
//!
//! Every duration that another node can observe must be defined here. The cluster's timeout factor
//! multiplies those of type [`Stretched`], and the timers of the gossip core. It never affects a fencing lease.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use control::features;
use raft_store::Version;
use raft_store::limits::SMALL_CLUSTER_NODES;

/// The largest timeout factor. An election then still ends well within the default fencing lease.
pub const MAX_FACTOR: u32 = 6;

static FACTOR: AtomicU32 = AtomicU32::new(1);

/// The cluster's timeout factor, as far as this process knows.
pub fn factor() -> u32 {
    FACTOR.load(Ordering::Relaxed)
}

pub fn set_factor(factor: u32) {
    FACTOR.store(factor.clamp(1, MAX_FACTOR), Ordering::Relaxed);
}

/// A duration that the timeout factor multiplies.
#[derive(Clone, Copy)]
pub struct Stretched(Duration);

impl Stretched {
    pub fn get(self) -> Duration {
        self.0 * factor()
    }

    /// The duration at factor 1.
    pub const fn base(self) -> Duration {
        self.0
    }
}

/// Whether a cluster is so large that its nodes save CPU time, and notice some failures later for it.
pub fn is_quiet(version: Version, nodes: usize) -> bool {
    version >= features::QUIET_NODES && nodes > SMALL_CLUSTER_NODES
}

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Interval between gossip probes, each of a random node.
pub const GOSSIP_PROBE_PERIOD: Duration = ms(250);
/// Replaces it after an answered probe, on an observer of a [quiet](is_quiet) cluster.
pub const GOSSIP_QUIET_PROBE_PERIOD: Duration = ms(1_000);
/// How long such an observer waits for a refutation before it acts on a suspicion. Voters act at once.
pub const GOSSIP_QUIET_SUSPICION_DELAY: Duration = ms(1_000);
/// Timeout of a direct gossip probe, after which other nodes are asked to probe.
pub const GOSSIP_PROBE_RTT: Duration = ms(100);
/// With a timeout factor, a probe is sent up to this many times, so that a lost packet raises no suspicion.
pub const GOSSIP_PROBE_COPIES: u32 = 4;
/// How long a suspected node has to refute the suspicion before gossip marks it down.
pub const GOSSIP_SUSPECT_TO_DOWN: Duration = ms(2_000);
/// A gossip timer that is handled this late shows that the node itself is slow.
pub const GOSSIP_LATE_TIMER: Duration = ms(50);
/// The most by which such a node multiplies its probe interval and timeouts.
pub const GOSSIP_MAX_SLOWDOWN: u32 = 8;
/// Interval at which gossip reads the member list and announces itself to nodes that it has not met.
pub const GOSSIP_MEMBERS_INTERVAL: Duration = ms(1_000);
/// Number of unanswered announcements after which a node that gossip has never met is suspected.
pub const GOSSIP_MAX_UNANSWERED: u32 = 4;

/// Interval between comparisons of the gossip state with a random member's. The state grows with the cluster, and beyond 100 nodes
/// the interval does too, so that a node's traffic stays the same. Failure detection does not depend on it.
pub fn gossip_exchange_interval(nodes: usize) -> Duration {
    ms(100 * nodes.max(100) as u64)
}

/// Interval between the direct probes that decide whether a node is dead.
pub const DEATH_PROBE_INTERVAL: Duration = ms(100);
/// How long direct probes must go unanswered before a node is declared dead.
pub const DEATH_SILENCE: Stretched = Stretched(ms(800));
/// How long the leader waits for a probe's result that it needs for a majority. A starved voter's pings take much longer than
/// [`DEATH_SILENCE`], because each of them waits for the CPU.
pub const DEATH_REPORT_TIMEOUT: Stretched = Stretched(ms(20_000));
/// Interval at which the leader judges the nodes' fitness. Its timeouts are in `members/fitness/verdict.rs`.
pub const FITNESS_ROUND: Duration = ms(1_000);
/// Timeout for a node to report how much of the log it has applied.
pub const PROGRESS_REQUEST_TIMEOUT: Stretched = Stretched(ms(1_000));
/// Node failures within this window count towards the eviction pause.
pub const EVICTION_PAUSE_WINDOW: Duration = ms(60_000);
/// The eviction pause ends after this long without a change.
pub const EVICTION_PAUSE_RELEASE: Duration = ms(300_000);
/// How long a client request waits for a leader.
pub const REQUEST_DEADLINE: Stretched = Stretched(ms(3_000));
/// How much longer it waits for slow disks, while there is a leader. A write takes up to three syncs.
pub const SLOW_DISK_GRACE: Duration = ms(12_000);
/// How long a starting node waits for a leader before it serves its last known committed state. Shorter than
/// the request deadline, so that the first request is served too.
pub const LEADERLESS_START: Stretched = Stretched(ms(2_500));
/// Delay between attempts to forward a command.
pub const RETRY_PAUSE: Duration = ms(50);
/// Timeout for connecting to another node.
pub const DIAL_TIMEOUT: Stretched = Stretched(ms(1_000));
/// Two connections between the same nodes that open within this window count as simultaneous dials.
pub const SIMULTANEOUS_DIALS: Duration = ms(1_000);
/// Interval at which a connection is checked for traffic (`mesh/idleness.rs`).
pub const MESH_IDLE_CHECK: Duration = ms(5_000);
/// Interval at which voters mark their connections to each other as needed.
pub const MESH_KEEP_OPEN: Duration = ms(4_000);
/// The round trip that a new connection assumes.
pub const MESH_INITIAL_RTT: Duration = ms(100);
/// How long an unauthenticated peer has to identify itself and send its request.
pub const UNAUTHENTICATED_TIMEOUT: Stretched = Stretched(ms(5_000));
/// Timeout of a connection for a join. A new node learns the factor from its first one.
pub const JOIN_CONNECT_TIMEOUT: Stretched = Stretched(ms(5_000));
/// Timeout of a join request, which takes several writes through the leader.
pub const JOIN_REQUEST_TIMEOUT: Duration = ms(20_000);
/// Timeout for sending a snapshot to another node.
pub const SNAPSHOT_TRANSFER: Duration = ms(120_000);
/// A mesh connection fails after this long without a packet.
pub const MESH_IDLE_TIMEOUT: Duration = ms(3_000);
/// Interval between keep-alives on connections in use.
pub const MESH_KEEP_ALIVE: Duration = ms(1_400);
/// How long a closing mesh waits for its peers to be notified.
pub const MESH_CLOSE_TIMEOUT: Duration = ms(500);
/// How long peers must reject this node's key before it reports that it was removed. A new node's key
/// propagates faster than this.
pub const KEY_REFUSAL_GRACE: Stretched = Stretched(ms(5_000));
/// Interval between attempts to bind a port that is in use.
pub const MESH_PORT_PAUSE: Duration = ms(25);
/// Interval between attempts to open this boot's session, which a leader with a full disk rejects at once.
pub const SESSION_PAUSE: Duration = ms(500);
/// A client that reads none of its response for this long is disconnected.
pub const CLIENT_STALL: Duration = ms(30_000);
/// Interval between disk-full notices.
pub const DISK_FULL_INTERVAL: Duration = ms(1_000);
/// How long a disk-full notice stays valid.
pub const DISK_FULL_LIFETIME: Duration = ms(5_000);
/// Timeout of a request between nodes.
pub const MESH_REQUEST_TIMEOUT: Stretched = Stretched(ms(2_000));
/// How long a terminating pod waits at most for all nodes to stop sending it new connections.
pub const LEAVE_ALL_NODES: Stretched = Stretched(ms(5_000));
/// Timeout of each step of that wait: the change of the endpoints, and one request to a node.
pub const LEAVE_SERVICES: Stretched = Stretched(ms(2_000));
/// The wait that applies instead if some nodes cannot be asked, because they are suspected or too old.
pub const LEAVE_FALLBACK: Stretched = Stretched(ms(500));
/// How long a terminating pod is given to answer the last connections that were sent to it.
pub const LEAVE_DRAIN: Stretched = Stretched(ms(100));
/// Interval of the check that a node may still hold its load balancer addresses.
pub const HOLDER_ROUND: Duration = ms(500);
/// Timeout of that check.
pub const HOLDER_CHECK: Stretched = Stretched(ms(500));
/// Timeout for a node to compare its kernel's network configuration with the cluster state.
pub const NETWORK_CHECK: Duration = ms(20_000);
/// Timeout of requests that only the leader can serve, such as signing a certificate or admitting a node.
pub const LEADER_REQUEST_TIMEOUT: Duration = ms(10_000);
/// How long the keyring stays sealed to a non-voter, so that a delayed promotion is not taken for a demotion.
pub const KEYRING_GRACE: Duration = ms(5_000);
/// Timeout for a surviving node to start a new cluster epoch, which includes contacting the others.
pub const RECOVERY_ORDER: Stretched = Stretched(ms(8_000));
/// Default lifetime of a node's certificate. The signing node's configuration can override it.
pub const CERTIFICATE_LIFETIME: Duration = ms(7 * 86_400_000);
/// A watch that has been idle for this long is sent a bookmark.
pub const BOOKMARK_INTERVAL: Duration = ms(60_000);
/// Interval at which an agent announces that it is running.
pub const INCARNATION_INTERVAL: Duration = ms(2_000);
/// How long the leader listens for a duplicate of a node that requests a new key. Covers delayed
/// announcements and two more.
pub const DUPLICATE_DETECTION: Duration = ms(7_000);
/// How long a starting agent waits to hear from its listed address whether its disk is a copy.
pub const COPY_CHECK_TIMEOUT: Stretched = Stretched(ms(3_000));
/// How long a node with an untrusted store tries to rejoin without a response from a leader.
pub const REJOIN_TIMEOUT: Duration = ms(30_000);
/// Interval at which the leader compares the replicas' states.
pub const COMPARE_STATES_INTERVAL: Duration = ms(60_000);
/// Interval at which the leader closes the sessions of removed nodes.
pub const SESSION_CLEANUP_INTERVAL: Duration = ms(60_000);
/// Default timeout of a watch.
pub const WATCH_TIMEOUT: Duration = ms(1_800_000);
/// How long an event is kept after its last occurrence, as in Kubernetes.
pub const EVENT_LIFETIME: Duration = ms(3_600_000);
/// Lifetime of a join token.
pub const TOKEN_LIFETIME: Duration = ms(3_600_000);
/// Interval at which a node renews the leases of its fenced pods.
pub const LEASE_RENEWAL: Duration = ms(1_000);
/// How long a node waits for its own read before it also asks other nodes to confirm its leases.
pub const LEASE_RELAY_DELAY: Duration = ms(300);
/// Timeout of that read, which waits for the node's disk. Its lease starts before it, so it must be much shorter.
pub const LEASE_OWN_READ: Duration = ms(4_000);
/// Timeout of one attempt to renew the leases through other nodes.
pub const LEASE_READ: Duration = ms(1_500);
/// How long a stopping agent tries to give up its leases.
pub const DISARM_TIMEOUT: Duration = ms(5_000);
/// Interval and timeout of the probes of the overlay path to each other node.
pub const PATH_ROUND: Stretched = Stretched(ms(1_000));
/// A round of many path probes takes this long for each.
pub const PATH_PROBE_SPACING: Duration = ms(20);
/// How long a starting node waits for a quorum before it runs some pods without one. Longer than [`KEY_REFUSAL_GRACE`], so that a
/// removed node finds out first.
pub const START_WITHOUT_QUORUM: Stretched = Stretched(ms(9_000));
/// How long `/readyz` waits for a quorum.
pub const READINESS_TIMEOUT: Stretched = Stretched(ms(2_000));
/// Interval at which a node checks whether it has been removed.
pub const REMOVAL_CHECK: Duration = ms(1_000);
/// How long a request to a webhook may go unacknowledged before another endpoint is tried.
pub const WEBHOOK_ACKNOWLEDGEMENT: Stretched = Stretched(ms(2_000));
/// Timeout for a node to admit and prepare a drill.
pub const DRILL_START: Duration = ms(15_000);
/// How long a node has to confirm that its drill was stopped, which includes the start of its agent.
pub const DRILL_STOP: Duration = ms(20_000);
/// How long a new drill waits for the nodes whose drills have just ended.
pub const DRILL_RETURN: Duration = ms(10_000);
/// How long a drill's record outlives it if its node does not return.
pub const DRILL_RECORD_GRACE: Duration = ms(30_000);
/// How long listing or stopping drills waits for a quorum before it uses the local state.
pub const DRILL_READ: Duration = ms(1_000);
/// Interval at which a node in a drill checks whether it has ended.
pub const DRILL_CHECK: Duration = ms(100);
