//! The thread that runs the replica's disk jobs, so that a slow sync delays no heartbeat.

use std::io;
use std::sync::mpsc::{Sender, channel};

use raft_store::{DiskJob, FileDisk};
use tokio::sync::mpsc::WeakUnboundedSender;

use super::ReplicaRequest;
use crate::mesh::priority::raise_priority;

const THREAD_NAME: &str = "sync";

/// Returns where to send the jobs. Each result goes to `replica`.
#[expect(clippy::disallowed_methods, reason = "driver: the thread exits when the replica drops its sender")]
pub fn start(replica: WeakUnboundedSender<ReplicaRequest>) -> io::Result<Sender<DiskJob<FileDisk>>> {
    let (sender, jobs) = channel::<DiskJob<FileDisk>>();

    std::thread::Builder::new().name(THREAD_NAME.into()).spawn(move || {
        raise_priority(THREAD_NAME);

        for job in jobs {
            let finished = job.run();
            if let Some(replica) = replica.upgrade() {
                // If the replica has stopped, this drops the log, which releases the directory's lock.
                let _ = replica.send(ReplicaRequest::JobFinished(finished));
            }
        }
    })?;
    Ok(sender)
}
