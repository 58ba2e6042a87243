//! The only module of this crate that reads clocks and spawns threads.

use std::io;
use std::thread::{JoinHandle, Scope};
use std::time::{Duration, Instant};

#[expect(clippy::disallowed_methods, reason = "the one reader of the monotonic clock")]
pub fn now() -> Instant {
    Instant::now()
}

/// Calls `check` every `interval` until it returns a value. Returns `None` once `limit` has passed.
pub fn poll<T>(limit: Duration, interval: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = now() + limit;
    loop {
        if let Some(value) = check() {
            return Some(value);
        }
        if now() >= deadline {
            return None;
        }

        std::thread::sleep(interval);
    }
}

/// Spawns a thread, which must exit when the stream that it serves is closed.
#[expect(clippy::disallowed_methods, reason = "the one place that starts threads")]
pub fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work)
}

/// Runs scoped threads, which are joined before this returns.
#[expect(clippy::disallowed_methods, reason = "the one place that starts threads")]
pub fn threads<'env, T>(work: impl for<'scope> FnOnce(&'scope Scope<'scope, 'env>) -> T) -> T {
    std::thread::scope(work)
}
