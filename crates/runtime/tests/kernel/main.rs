//! Tests of the runtime with real containers. They require root.
//!
//! Every test creates and removes its own mount namespace, data directory and parent cgroup. Leftovers of
//! killed runs are removed by the next run.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking, its helpers as well")]

mod harness;
mod images;
#[path = "../../../../testbed/src/slowdown.rs"]
mod slowdown;

mod apparmor;
mod basics;
mod cgroups;
mod devices;
mod exec;
mod image_volumes;
mod limits;
mod logs;
mod pods;
mod propagation;
mod security;
mod store;
mod survival;
mod terminal;
