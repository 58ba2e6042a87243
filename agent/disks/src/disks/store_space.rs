//! Warns before a separate disk of the store is full. Pods do not use that disk, so this is no disk pressure.

use std::path::{Path, PathBuf};

use agent_cluster::clock;
use agent_cluster::identity::stores::Stores;
use tokio::sync::watch;

use super::CHECK_INTERVAL;
use super::space::Supply;
use crate::volumes::usage::is_on_other_disk;

/// Publishes whether the disk is low on space or inodes, until the process ends. It has a task of its own, because
/// either disk may hang.
pub fn watch(data: PathBuf) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);

    clock::spawn(async move {
        loop {
            let data = data.clone();
            let was_low = *sender.borrow();

            if let Ok(is_low) = clock::blocking(move || is_low(&data, was_low)).await
                && is_low != was_low
            {
                sender.send_replace(is_low);
            }

            clock::tick(CHECK_INTERVAL).await;
        }
    });

    receiver
}

fn is_low(data: &Path, was_low: bool) -> bool {
    let log = Stores::in_data_dir(data).log_dir();
    is_on_other_disk(&log, data) && Supply::of(&log).iter().any(|supply| supply.is_low(was_low))
}
