//! Joining and removal, gossip, failure detection, the choice of voters, and recovery from quorum loss.

pub mod members;
pub mod recovery;
