//! The only module of the testbed that reads clocks and spawns tasks and threads.

pub use scenario::clock::{now, poll, thread, threads};
use tokio::task::JoinSet;

/// Starts a task of a bench. It ends with the bench's runtime.
#[expect(clippy::disallowed_methods, reason = "the testbed's one place that starts tasks")]
pub fn spawn<F>(future: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    tokio::spawn(future);
}

/// Starts a task of a set, which waits for it or ends it.
#[expect(clippy::disallowed_methods, reason = "the testbed's one place that starts tasks")]
pub fn spawn_in<F>(tasks: &mut JoinSet<F::Output>, future: F)
where
    F: Future<Output: Send> + Send + 'static,
{
    tasks.spawn(future);
}
