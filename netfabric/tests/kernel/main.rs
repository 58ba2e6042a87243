//! Tests of the fabric against the real kernel, in private namespaces. They require root, nft, ip, ping,
//! conntrack, dig and iptables.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test may panic, starts clients and servers as threads, and measures time"
)]

mod connections;
mod dns;
mod docker;
mod encryption;
mod foreign_rules;
mod harness;
mod holds;
mod host;
mod isolation;
mod pods;
mod preference;
mod private_ports;
mod raw_sockets;
mod recovery;
mod saved_rules;
mod services;
#[path = "../../../testbed/src/slowdown.rs"]
mod slowdown;
mod tracking;
mod vpn;
