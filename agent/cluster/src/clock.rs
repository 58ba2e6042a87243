//! The crate's only source of time, randomness and spawned tasks.
//!
//! Synchronous cores must not call this module: their drivers pass the time in.
//!
//! A node whose clock is suspect uses the voters' median for whatever it stores, signs or expires. Refusing
//! such work instead would stop CronJobs in a cluster without a time source.
//!
//! - The voters' clocks are kept as offsets from the monotonic clock, so a jump is noticed at the next
//!   reading. Logs and containers' start times keep the machine's time.
//! - A clock before the build date has no say. Of two middle values the earlier is used: waiting too long can
//!   be undone, and deleting cannot.
//! - Only a trusted clock rewrites stored times, and only those of past events. Expiries, leases and
//!   tolerations are never rewritten.
//! - A suspect node stays a voter and keeps its pods: Raft uses no wall time, and setting the clock may need
//!   a DNS pod. It fails `/readyz`, because its TLS clients and containers see the wrong time.

use std::pin::Pin;
use std::sync::LazyLock;

pub use agent_cores::clock_comparison as comparison;
use jiff::Timestamp;
use parking_lot::Mutex;
pub use portable::clock::{
    blocking, fill_random, millis, monotonic, next_tick, random_u64, secure_random, tick, wall,
};
use tracing::Instrument;

use comparison::{Comparison, Now, Verdict};

/// Kept current by `members::clock_check`.
static COMPARISON: LazyLock<Mutex<Comparison>> = LazyLock::new(Mutex::default);

/// The wall time for whatever is stored, signed or expired: this node's own, or the voters' while its clock is suspect.
pub fn agreed() -> Timestamp {
    let judgement = with_comparison(|comparison, now| comparison.judge(now));
    if judgement.verdict == Verdict::Trusted {
        return wall();
    }
    Timestamp::from_millisecond(judgement.agreed_ms).unwrap_or_else(|_| wall())
}

/// Whether this node's wall clock can be trusted at this moment.
pub fn verdict() -> Verdict {
    with_comparison(|comparison, now| comparison.judge(now).verdict)
}

/// Reads or updates what this node knows about the voters' clocks.
pub fn with_comparison<T>(action: impl FnOnce(&mut Comparison, Now) -> T) -> T {
    let mut comparison = COMPARISON.lock();
    action(&mut comparison, Now { monotonic_ms: millis(), wall_ms: wall().as_millisecond() })
}

/// A random UUID (RFC 9562, version 4).
pub fn uuid() -> String {
    let mut bytes = [0u8; 16];
    fill_random(&mut bytes);

    // The version and the variant.
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;

    [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex::encode(&bytes[group])).join("-")
}

/// Spawns a driver's task, which runs until the agent or whatever it serves stops.
#[expect(clippy::disallowed_methods, reason = "drivers start tasks here and nowhere else")]
pub fn spawn<F>(future: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Otherwise each caller gets its own copy of tokio's task code.
    let future: Pin<Box<dyn Future<Output = F::Output> + Send>> = Box::pin(future);
    tokio::spawn(future)
}

/// Like [`spawn`], for a task that is part of the caller's work: it logs in the caller's span.
pub fn spawn_in_span<F>(future: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn(future.in_current_span())
}
