//! The agent's decisions about membership, liveness, fitness, voters and pods, and its timeouts.
//!
//! Everything here is synchronous and gets the time as an argument, so a simulator can run it. The crate must not
//! depend on tokio.

pub mod budget;
pub mod clock_comparison;
pub mod fair_queue;
pub mod fitness;
#[doc(hidden)]
pub mod fuzzing;
pub mod liveness;
pub mod membership;
pub mod pods;
pub mod retry;
#[cfg(test)]
mod testing;
pub mod ticks;
pub mod timing;
pub mod upgrading;
pub mod voters;
