//! End-to-end tests on hosts made of namespaces, with real agents, containers and clients.
//!
//! The tests are grouped by area. Each forms its own cluster with `support::world::World`, except the short cases that
//! `shared` lists. `deploys`, `programs`, `updates` and `upgrade` need extra software, and run only in `.ci/run long`.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

mod api;
mod cli;
mod clients_wait;
mod deletions;
mod deploys;
mod docker;
mod failover;
mod images;
mod network;
mod operations;
mod programs;
mod security;
mod shared;
mod storage;
mod store;
mod support;
mod updates;
mod upgrade;
mod workloads;
