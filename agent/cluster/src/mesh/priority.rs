//! Raises the priority of the mesh and replica threads, so that heartbeats and replication continue when
//! containers use every CPU.

use tracing::info;

const NICE: i32 = -10;

/// Raises the calling thread's priority. Without permission, it continues at its current priority.
pub fn raise_priority(thread: &str) {
    if let Err(error) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE) {
        info!(%error, whose = thread, "cannot raise the thread priority: this node may lose leadership when it is overloaded");
    }
}
