//! Kills a host so that its disk image keeps only what had been written to it.
//!
//! An unmount writes the page cache back, so the file system must be shut down first. The shutdown makes every
//! call fail, which no process of the host may live to see. The host's mounts are therefore kept past its death.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::{DATA_DIRECTORY, Host, HostError, KillMode};
use crate::init::PATH;
use crate::{clock, sys};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

impl Host {
    /// Kills a host that has a disk image. Peers get no FIN, RST or ICMP error, and unsynced data is lost.
    pub fn cut_power(&self) -> Result<(), HostError> {
        let init = self.init_pid()?;
        let open =
            |path: String| File::open(path).map_err(|source| self.io_error("holding its mounts", source));
        // Holding only the disk is not enough: unmounting an overlay also syncs the file system below it.
        let mounts = open(format!("/proc/{init}/ns/mnt"))?;
        let data = open(format!("/proc/{init}/root{DATA_DIRECTORY}"))?;

        self.kill(KillMode::Silent)?;
        sys::shut_down_filesystem(&data).map_err(|source| self.io_error("shutting down its disk", source))?;

        // Closing the files unmounts everything, which can block, for example on an NFS volume.
        let unmount = clock::thread("testbed-unmount", move || drop((data, mounts)));
        unmount.map(drop).map_err(|source| self.io_error("unmounting its disk", source))
    }

    /// Waits until the previous boot's file system is gone. Until then, `mount` would reuse its loop device, and
    /// with it the file system that was shut down.
    pub fn wait_for_disk_release(&self) -> Result<(), HostError> {
        let image = self.disk_path();
        let is_released = || (!has_loop_device(&image)).then_some(());

        clock::poll(RELEASE_TIMEOUT, Duration::from_millis(5), is_released).ok_or_else(|| {
            HostError::Timeout { host: self.name.clone(), what: "release its disk", timeout: RELEASE_TIMEOUT }
        })
    }
}

/// losetup compares inodes. The path that the kernel reports for a loop device is wrong once its mount is detached.
fn has_loop_device(image: &Path) -> bool {
    let output = Command::new("losetup").env("PATH", PATH).arg("--associated").arg(image).output();
    output.is_ok_and(|output| !output.stdout.is_empty())
}
