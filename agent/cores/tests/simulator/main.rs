//! Deterministic simulation of a whole cluster on one thread, from the real cores and one seed.
//!
//! Real are gossip, Raft with its log, the failure detector, fitness, the choice of voters, the comparison of clocks, the
//! controllers, leases and pod plans. `agent` drives them as the agent's drivers do, on the machines of `world`. `run` mixes `faults`
//! with the changes of `user`. `history` and `convergence` are the checkers, and `bug` tests them. `operations` takes nodes down
//! as `control::obstacles` permits.
//!
//! Not simulated: the API server, events, volumes, images, the overlay and its probes, the keyring, full disks, removals,
//! upgrades, and the transfer of leadership to a voter that reaches more nodes.
//!
//! `SKEIN_SIM_LOG=1 make sim-cluster FROM=SEED SEEDS=1` prints the faults and writes of one seed.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a whole test crate")]

mod agent;
mod bug;
mod channels;
mod containers;
mod convergence;
mod cpu;
mod executor;
mod faults;
mod history;
mod machine;
mod network;
mod objects;
mod operations;
mod planted;
mod run;
mod scenarios;
mod seeds;
mod user;
mod world;

/// The agent's allocator. A run spends much of its time on decoding and freeing objects.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
