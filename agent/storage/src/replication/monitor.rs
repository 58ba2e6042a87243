//! Reads the state of DRBD's devices, and wakes a volume's worker when its device changes.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::Mutex;
use tracing::debug;

use super::{Workers, commands, engine, status};

const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The status of all devices, from a query that began after this call. Concurrent callers share one, because all of a
/// node's volumes fail over at once.
pub async fn current_status() -> io::Result<Arc<str>> {
    static NEXT_QUERY: AtomicU64 = AtomicU64::new(0);
    static LAST_RESULT: Mutex<Option<(u64, Arc<str>)>> = Mutex::const_new(None);

    let first_valid_query = NEXT_QUERY.load(Ordering::SeqCst);
    let mut last_result = LAST_RESULT.lock().await;
    if let Some((query, output)) = &*last_result
        && *query >= first_valid_query
    {
        return Ok(output.clone());
    }

    let query = NEXT_QUERY.fetch_add(1, Ordering::SeqCst);
    let command = commands::command("drbdsetup", ["events2", "--now", "--statistics", "all"]);
    let output: Arc<str> = commands::run(command).await?.into();

    *last_result = Some((query, output.clone()));
    Ok(output)
}

/// Follows DRBD's events while this node has a copy.
pub async fn run(workers: &Workers) {
    let mut current_workers = workers.subscribe();

    while current_workers.wait_for(|workers| !workers.is_empty()).await.is_ok() {
        let has_no_workers = async { current_workers.wait_for(|workers| workers.is_empty()).await.is_ok() };
        let result = tokio::select! {
            result = follow_events(workers) => result,
            _ = has_no_workers => continue,
        };

        debug!(?result, "the monitor of DRBD has ended");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// The events begin with the current state of every device, so none is missed between two runs.
async fn follow_events(workers: &Workers) -> io::Result<()> {
    engine::load_modules().await?;

    let mut command = tokio::process::Command::from(commands::command("drbdsetup", ["events2", "all"]));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
    let stdout = child.stdout.take().ok_or_else(|| io::Error::other("drbdsetup has no output"))?;

    let mut lines = BufReader::new(stdout).lines();
    while let Some(line) = lines.next_line().await? {
        let workers = workers.borrow();
        if let Some(device_changed) = status::resource_of(&line).and_then(|name| workers.get(name)) {
            device_changed.notify_one();
        }
    }

    Ok(())
}
