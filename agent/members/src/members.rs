//! Cluster membership: joining and removal, gossip, failure detection and the choice of voters.
//!
//! Whether a node is alive is decided in `agent_cores::liveness`, and whether it is fit in [`crate::members::fitness`].

pub mod address;
pub mod advertised;
pub mod clock_check;
pub mod duplicate_members;
pub mod encryption;
pub mod eviction_pause;
pub mod failure_detector;
pub mod feed_candidates;
pub mod fitness;
pub mod former_members;
pub mod gossip;
pub mod incarnations;
pub mod join;
pub mod leader_requests;
pub mod lifecycle;
pub mod node_settings;
pub mod probe;
pub mod reach;
pub mod removal;
pub mod renewal;
pub mod timeout_factor;
pub mod trust;
pub mod versions;
pub mod voters;
pub mod witness;
