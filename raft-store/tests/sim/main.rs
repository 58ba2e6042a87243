//! Deterministic simulation of clusters of production replicas on one thread, with virtual time and faulty
//! disks and networks, all from one seed.
//!
//! `world` runs the simulation and `faults` injects faults. `checks`, `membership`, `ttl`, `volatile`, `watchers`
//! and `raft_store::check` are the checkers. `chaos` and `scenarios` are the tests, and `planted` tests the
//! simulator itself. `make sim SEEDS=…` runs more seeds.
//!
//! It is not in `testbed`, so that it builds with this crate alone. A run injects random faults, heals a
//! majority of the voters, which must make progress, and then heals all nodes, which must converge. Some
//! planted bugs are too unlikely for random runs, and only named scenarios find them.
//!
//! Not simulated, because Raft gives no guarantee or other tests cover it: a disk rollback during other
//! faults, cloned disks, `recover` and `restore`, downgrades, bandwidth limits, memory exhaustion, bursts and
//! very large objects.
//!
//! These are not bugs:
//!
//! - Putting an identical value is a no-op. The response has the store's revision, not the key's.
//! - The healed nodes can stop being a majority when a pending membership change commits. Until all have
//!   applied it, they must be a majority of both configurations.
//! - Truncating a Raft message can turn a rejection into an acceptance, because the reject flag is the last
//!   field. Safety depends on QUIC's authenticated encryption, which never delivers a truncated message.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a whole test crate")]

mod chaos;
mod checks;
mod clients;
mod clocks;
mod diverged;
mod faults;
mod feeds;
mod full_disks;
mod lagging;
mod membership;
mod partial_healing;
#[cfg(feature = "planted-bugs")]
mod planted;
mod power;
mod quorum;
mod rounds;
mod scenarios;
mod slow_disks;
mod snapshots;
mod speed;
mod streams;
mod ttl;
mod upgrades;
mod volatile;
mod voters;
mod watchers;
mod world;

/// A faster allocator, because allocation takes a seventh of a run's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
