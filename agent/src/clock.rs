//! The crate's only source of time, randomness and spawned tasks.
//!
//! Synchronous cores must not call this module: their drivers pass the time in.

pub mod comparison;

use std::sync::LazyLock;
use std::time::Duration;

use jiff::Timestamp;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use tracing::Instrument;

use comparison::{Comparison, Now, Verdict};

/// Kept current by `members::clock_check`.
static COMPARISON: LazyLock<Mutex<Comparison>> = LazyLock::new(Mutex::default);

/// Milliseconds of CLOCK_BOOTTIME, which counts through suspend and never jumps.
pub fn millis() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default();
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The monotonic clock that timers and QUIC use.
#[expect(clippy::disallowed_methods, reason = "this is the module that reads the clock")]
pub fn monotonic() -> std::time::Instant {
    std::time::Instant::now()
}

/// This machine's wall time, for its logs and for comparisons with its own processes. See also [`agreed`].
#[expect(clippy::disallowed_methods, reason = "this is the module that reads the clock")]
pub fn wall() -> Timestamp {
    Timestamp::try_from(std::time::SystemTime::now()).unwrap_or(Timestamp::UNIX_EPOCH)
}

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

/// 64 random bits from the kernel, for IDs and seeds.
pub fn random_u64() -> u64 {
    let mut bytes = [0u8; 8];
    fill_random(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Fills a buffer from the kernel's generator.
pub fn fill_random(bytes: &mut [u8]) {
    use ring::rand::SecureRandom;
    // getrandom(2) cannot fail once the kernel's pool is seeded; before that it waits.
    secure_random().fill(bytes).expect("the kernel provides random bytes");
}

/// The kernel's generator, for signatures.
#[expect(clippy::disallowed_methods, reason = "this is the module that draws randomness")]
pub fn secure_random() -> ring::rand::SystemRandom {
    ring::rand::SystemRandom::new()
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

/// Runs blocking disk I/O or a long computation outside the async worker threads.
#[expect(clippy::disallowed_methods, reason = "drivers hand work to other threads here and nowhere else")]
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> tokio::task::JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}
