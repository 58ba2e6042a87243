//! The only module of the testbed that reads clocks and spawns tasks and threads.

pub use scenario::clock::{now, poll, thread, threads};
use tokio::task::JoinSet;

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
