//! The only module of the testbed that reads clocks and spawns tasks and threads.

use std::time::Duration;

pub use scenario::clock::{now, thread, threads};
use tokio::task::JoinSet;

use crate::slowdown;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(30);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Waits for something that should happen: calls `check` every `interval` until it returns a value. The timeout is
/// stretched on a [slow machine](slowdown).
pub fn poll<T>(timeout: Duration, interval: Duration, check: impl FnMut() -> Option<T>) -> Option<T> {
    scenario::clock::poll(slowdown::stretch(timeout), interval, check)
}

/// Like [`poll`], but in a long wait a slow check is repeated less often. One that starts a process would otherwise take
/// a core from the cluster. A quick check keeps the shortest interval, so it can catch a brief state.
pub fn poll_with_back_off<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let started = now();

    loop {
        let check_started = now();
        let value = check();
        if value.is_some() || started.elapsed() >= slowdown::stretch(timeout) {
            return value;
        }

        let interval = (check_started.elapsed() * 4).min(started.elapsed() / 10);
        std::thread::sleep(interval.clamp(MIN_POLL_INTERVAL, slowdown::stretch(MAX_POLL_INTERVAL)));
    }
}

/// Like [`poll`], for something that must not happen within a period. The period is never stretched.
pub fn observe<T>(period: Duration, interval: Duration, check: impl FnMut() -> Option<T>) -> Option<T> {
    scenario::clock::poll(period, interval, check)
}

/// Spawns a benchmark task, which ends with the benchmark's runtime.
#[expect(clippy::disallowed_methods, reason = "the testbed's one place that starts tasks")]
pub fn spawn<F>(future: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    tokio::spawn(future);
}

/// Spawns a task in a `JoinSet`, which awaits or aborts it.
#[expect(clippy::disallowed_methods, reason = "the testbed's one place that starts tasks")]
pub fn spawn_in<F>(tasks: &mut JoinSet<F::Output>, future: F)
where
    F: Future<Output: Send> + Send + 'static,
{
    tasks.spawn(future);
}
