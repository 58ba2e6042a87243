//! Time, randomness and blocking work, for the command line and for the agent's own `clock` module.

use std::sync::LazyLock;
use std::time::Duration;

use jiff::Timestamp;
use nix::time::{ClockId, clock_gettime};

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Milliseconds of a clock that counts through suspend and never jumps.
pub fn millis() -> u64 {
    let time = clock_gettime(BOOT_CLOCK).map(Duration::from).unwrap_or_default();
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The monotonic clock that timers and QUIC use.
#[expect(clippy::disallowed_methods, reason = "this is the module that reads the clock")]
pub fn monotonic() -> std::time::Instant {
    std::time::Instant::now()
}

/// The next multiple of `period` since a fixed time in this process. Periodic tasks that sleep until then share a wake-up.
pub fn next_tick(period: Duration) -> tokio::time::Instant {
    static ORIGIN: LazyLock<std::time::Instant> = LazyLock::new(monotonic);

    let origin = *ORIGIN;
    let now = monotonic();
    let into_period = now.duration_since(origin).as_nanos() % period.as_nanos().max(1);

    (now + period.saturating_sub(Duration::from_nanos_u128(into_period))).into()
}

/// Sleeps until the [`next_tick`], which is at most `period` away.
pub fn tick(period: Duration) -> tokio::time::Sleep {
    tokio::time::sleep_until(next_tick(period))
}

/// This machine's wall time, for its logs and for comparisons with its own processes.
#[expect(clippy::disallowed_methods, reason = "this is the module that reads the clock")]
pub fn wall() -> Timestamp {
    Timestamp::try_from(std::time::SystemTime::now()).unwrap_or(Timestamp::UNIX_EPOCH)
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

/// Runs blocking disk I/O or a long computation outside the async worker threads.
#[expect(clippy::disallowed_methods, reason = "drivers hand work to other threads here and nowhere else")]
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> tokio::task::JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}
