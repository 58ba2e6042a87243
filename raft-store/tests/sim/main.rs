//! Deterministic simulation of clusters of production replicas on one thread, with virtual time and faulty
//! disks and networks, all from one seed.
//!
//! `world` runs the simulation and `faults` injects faults. `checks`, `membership`, `ttl`, `watchers` and
//! `raft_store::check` are the checkers. `chaos` and `scenarios` are the tests, and `planted` tests the
//! simulator itself. `make sim SEEDS=…` runs more seeds.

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
mod voters;
mod watchers;
mod world;

/// A faster allocator, because allocation takes a seventh of a run's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
