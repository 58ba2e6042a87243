//! Chooses the allocator of each process: mimalloc for the agent, and the C library's for all others.
//!
//! mimalloc makes the agent faster, but would add memory to the shim of every pod.
//!
//! The simulated leader schedules 1.5 times as many pods per second with it. Its arenas would get transparent
//! huge pages that an idle agent does not use, so the agent disables those. Children inherit that, so `skein
//! shim` and `skein oci` enable them again.

mod sys;

use std::ffi::CStr;

/// What a process does about memory, by its subcommand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Uses mimalloc, without transparent huge pages: they would multiply the memory of an idle agent.
    Agent,
    /// Starts containers, which must not inherit the agent's choice about huge pages.
    Runtime,
    Other,
}

impl Role {
    fn of(subcommand: &CStr) -> Role {
        match subcommand.to_bytes() {
            b"agent" => Role::Agent,
            b"shim" | b"oci" => Role::Runtime,
            _ => Role::Other,
        }
    }
}
