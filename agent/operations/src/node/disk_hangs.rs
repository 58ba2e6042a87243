//! Reports a store disk that hangs for most of the time. As long as it completes a write now and then, the leader does not
//! find the node unfit.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::Store;
use agent_cluster::store::own_disk::OwnDiskFault;
use tokio::sync::watch;

/// The first write after a hang is presumed to hang too, until it has ended.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);
/// An idle disk proves nothing, but the write that ends the report tests it.
const RECOVERY_TIME: Duration = Duration::from_secs(20);

/// Publishes whether the disk has hung lately, until the process ends.
pub fn watch(cluster: Arc<Cluster>) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);

    clock::spawn(async move {
        loop {
            until_hang(&cluster.store).await;
            sender.send_replace(true);

            while tokio::time::timeout(RECOVERY_TIME, until_hang(&cluster.store)).await.is_ok() {}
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
