//! The only module of this crate that reads clocks and spawns threads.

use std::io;
use std::thread::{JoinHandle, Scope};
use std::time::{Duration, Instant};

#[expect(clippy::disallowed_methods, reason = "the one reader of the monotonic clock")]
pub fn now() -> Instant {
    Instant::now()
}

/// Looks every `pause` until there is an answer; none when `limit` has passed.
pub fn poll<T>(limit: Duration, pause: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let end = now() + limit;
    loop {
        if let Some(found) = look() {
            return Some(found);
        }
        if now() >= end {
            return None;
        }

        std::thread::sleep(pause);
    }
}

/// Starts a thread that ends with what it reads from or writes to.
#[expect(clippy::disallowed_methods, reason = "the one place that starts threads")]
pub fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work)
}

/// Threads that have ended when this returns.
#[expect(clippy::disallowed_methods, reason = "the one place that starts threads")]
pub fn threads<'env, T>(work: impl for<'scope> FnOnce(&'scope Scope<'scope, 'env>) -> T) -> T {
    std::thread::scope(work)
}
