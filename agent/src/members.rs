//! Cluster membership: joining and removal, gossip, failure detection and the choice of voters.
//!
//! Whether a node is alive is decided in [`crate::members::liveness`], and whether it is fit in [`crate::members::fitness`].

pub(crate) mod address;
pub(crate) mod advertised;
pub(crate) mod clock_check;
pub(crate) mod duplicate_members;
pub(crate) mod encryption;
pub(crate) mod eviction_pause;
pub(crate) mod failure_detector;
pub(crate) mod feed_candidates;
pub(crate) mod fitness;
pub(crate) mod gossip;
pub(crate) mod incarnations;
pub(crate) mod join;
pub(crate) mod leader_requests;
pub(crate) mod lifecycle;
pub(crate) mod liveness;
pub mod membership;
pub(crate) mod node_settings;
pub(crate) mod probe;
pub(crate) mod reach;
pub(crate) mod removal;
pub(crate) mod renewal;
pub(crate) mod timeout_factor;
pub(crate) mod trust;
pub mod upgrading;
pub(crate) mod versions;
pub(crate) mod voters;
