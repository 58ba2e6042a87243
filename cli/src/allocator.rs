//! Chooses the allocator of each process: mimalloc for the agent, and the C library's for all others.
//!
//! The simulated leader schedules 1.5 times as many pods per second with mimalloc, but it would add memory to each short
//! command. Its arenas would get transparent huge pages that an idle agent does not use, so the agent disables those.
//! Children inherit that, so the runtime's program enables them again.

mod sys;

use std::ffi::CStr;

const AGENT_COMMAND: &CStr = c"agent";
