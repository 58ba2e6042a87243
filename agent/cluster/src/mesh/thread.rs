//! The two threads that run QUIC, each with its own endpoint: the mesh thread, and the replica thread for
//! Raft messages.
//!
//! Each endpoint stays on one thread, because passing packets between threads costs wake-ups, idle CPU and
//! write latency. Both have raised priority, so the API server and the controllers cannot delay heartbeats or
//! probe responses. Nothing on the mesh thread may block or compute for long. The replica thread blocks while
//! it installs a snapshot, so gossip and probes do not run there (docs/decisions/0217).

use std::io;
use std::sync::Arc;

use agent_cores::timing;
use quinn::Endpoint;
use tokio::sync::Notify;
use tracing::error;

use super::timers::Timers;
use crate::mesh::priority::raise_priority;

/// A handle on the running thread.
pub struct Handle {
    runtime: tokio::runtime::Handle,
    timers: Timers,
    stop_signal: Arc<Notify>,
}

impl Handle {
    #[expect(clippy::disallowed_methods, reason = "driver: ends with the thread")]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// The thread's timers.
    pub fn timers(&self) -> &Timers {
        &self.timers
    }

    /// While the guard exists, implicitly spawned tasks run on this thread.
    pub fn enter(&self) -> tokio::runtime::EnterGuard<'_> {
        self.runtime.enter()
    }

    /// Lets the connections close gracefully, then stops the thread and all its tasks.
    pub fn stop(&self) {
        self.stop_signal.notify_one();
    }
}

/// Starts a thread and the endpoint on it.
#[expect(clippy::disallowed_methods, reason = "driver: the thread runs until the agent exits or stops it")]
pub fn start(
    name: &'static str,
    listen: impl FnOnce(Timers) -> io::Result<Endpoint> + Send + 'static,
) -> io::Result<(Handle, Endpoint)> {
    let timers = Timers::new()?;
    let park_timers = timers.clone();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_park(move || park_timers.before_sleep())
        .build()?;
    let handle =
        Handle { runtime: runtime.handle().clone(), timers: timers.clone(), stop_signal: Arc::default() };
    let endpoint = {
        let _runtime = runtime.enter();
        listen(timers.clone())?
    };

    let stop_signal = handle.stop_signal.clone();
    let thread_endpoint = endpoint.clone();
    std::thread::Builder::new().name(name.into()).spawn(move || {
        raise_priority(name);
        let timer_loop = timers.clone().run();
        runtime.spawn(async move {
            if let Err(why) = timer_loop.await {
                error!(%why, "cannot poll this thread's timers; the agent is exiting");
                // 70 is EX_SOFTWARE.
                std::process::exit(70);
            }
        });

        runtime.block_on(async {
            stop_signal.notified().await;
            let _ = tokio::time::timeout(timing::MESH_CLOSE_TIMEOUT, thread_endpoint.wait_idle()).await;
        });
    })?;

    Ok((handle, endpoint))
}
