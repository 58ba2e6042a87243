//! Shortens the housekeeping timers of a host's agent, for a test that would otherwise wait for one of them.
//!
//! The demo, the benchmarks and the real-time soak must not use it.

pub use agent_cluster::config::short_timers::{DIVISOR_LINK, Divisor, Timer};

use crate::{Host, HostError};

/// Applies to agents that start afterwards. All nodes of a cluster need the same divisor, because both ends of a
/// connection must agree on when it is idle.
pub fn enable(host: &Host, divisor: Divisor) -> Result<(), HostError> {
    let target = divisor.to_string();
    host.run_ok(["ln", "-sfn", "--", target.as_str(), DIVISOR_LINK]).map(drop)
}
