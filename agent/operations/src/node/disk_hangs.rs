//! Reports a store disk that hangs for most of the time. As long as it completes a write now and then, the leader does not
//! find the node unfit.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::config::short_timers::Timer;
use agent_cluster::identity::stores::Stores;
use agent_cluster::store::Store;
use agent_cluster::store::own_disk::OwnDiskFault;
use tokio::sync::watch;

/// The first write after a hang is presumed to hang too, until it has ended.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);

/// Publishes whether the disk has hung lately, until the process ends.
pub fn watch(cluster: Arc<Cluster>) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);

    clock::spawn(async move {
        loop {
            until_hang(&cluster.store).await;
            sender.send_replace(true);

            until_recovery(&cluster).await;
            sender.send_replace(false);
        }
    });

    receiver
}

async fn until_hang(store: &Store) {
    loop {
        store.until_disk_hangs().await;
        tokio::time::sleep(CONFIRMATION_DELAY).await;

        if store.own_disk_fault() == Some(OwnDiskFault::Hangs) {
            return;
        }
    }
}

async fn until_recovery(cluster: &Cluster) {
    let recovery_time = Timer::DiskRecovery.get();

    loop {
        let is_quiet = tokio::time::timeout(recovery_time, until_hang(&cluster.store)).await.is_err();
        if is_quiet && responds_in_time(cluster).await {
            return;
        }
    }
}

/// An idle disk proves nothing. Without this test, the write that ends the report would hang and begin the next one.
async fn responds_in_time(cluster: &Cluster) -> bool {
    let directory = Stores::in_data_dir(&cluster.config.data).log_dir();
    let started = clock::monotonic();

    // A prompt error, as from a full disk, is no hang.
    let _ = clock::blocking(move || sync_temporary_file(&directory)).await;

    started.elapsed() < CONFIRMATION_DELAY
}

fn sync_temporary_file(directory: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&[1])?;
    file.sync_data()
}
