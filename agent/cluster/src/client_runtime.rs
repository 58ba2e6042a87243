//! The threads that serve the TLS listeners, the Docker socket, and what other nodes request for their clients. Leases,
//! DNS, forwarded writes, controllers and root's socket stay on the main runtime, so that they never queue behind clients.

use std::io;
use std::sync::OnceLock;

use tokio::runtime::{Builder, Handle, Runtime};

/// Writes pass through one thread, so further workers would only add memory.
const MAX_WORKERS: usize = 16;
/// A busy thread looks for new requests after this many tasks, each of which may compute for milliseconds.
const TASKS_BETWEEN_POLLS: u32 = 8;

static HANDLES: OnceLock<Handles> = OnceLock::new();

struct Handles {
    main: Handle,
    clients: Handle,
}

/// The number of threads of the main runtime, and of requests that one user can have computed at once.
pub fn worker_count() -> usize {
    std::thread::available_parallelism().map_or(0, usize::from).clamp(2, MAX_WORKERS)
}

/// The result must be dropped before the main runtime, whose tasks the requests use.
pub fn start(main: &Runtime) -> io::Result<Runtime> {
    // One more thread remains for other requests while a user's requests occupy the rest.
    let runtime = Builder::new_multi_thread()
        .worker_threads(worker_count() + 1)
        .thread_name("clients")
        .event_interval(TASKS_BETWEEN_POLLS)
        .enable_all()
        .build()?;
    HANDLES.get_or_init(|| Handles { main: main.handle().clone(), clients: runtime.handle().clone() });

    Ok(runtime)
}

/// The current runtime if [`start`] was not called, as in tests.
pub fn handle() -> Handle {
    HANDLES.get().map_or_else(Handle::current, |handles| handles.clients.clone())
}

/// The tasks of both runtimes.
pub fn task_count() -> usize {
    let handles = HANDLES.get().into_iter().flat_map(|handles| [&handles.main, &handles.clients]);
    handles.map(|handle| handle.metrics().num_alive_tasks()).sum()
}
