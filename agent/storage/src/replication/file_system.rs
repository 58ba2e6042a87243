//! Formats, mounts and unmounts a DRBD device. Everything here runs in a helper process, and blocks while the device's
//! I/O is suspended.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use agent_disks::volumes::replicated::{self, DATA_DIRECTORY};
use nix::mount::{MsFlags, mount, umount};
use runtime::helper::{Job, child};
use serde::{Deserialize, Serialize};

use super::commands::{command, run_blocking};

const EXT4_MAGIC: [u8; 2] = [0x53, 0xef];
const EXT4_MAGIC_OFFSET: u64 = 1080;
/// The files of a copy begin as zeros, so the inode tables need no initialization.
const MOUNT_OPTIONS: &str = "noinit_itable,errors=remount-ro";

pub fn device_path(minor: u16) -> PathBuf {
    format!("/dev/drbd{minor}").into()
}

/// Creates a file system with an empty data directory, unless the device has one.
#[derive(Serialize, Deserialize)]
pub struct Format {
    pub minor: u16,
    /// Where the initial contents are prepared.
    pub scratch: PathBuf,
}

impl Job for Format {
    const NAME: &'static str = "format-volume";
    type Output = ();

    fn subject(&self) -> String {
        device_path(self.minor).display().to_string()
    }

    fn run(self) -> io::Result<()> {
        let device = device_path(self.minor);

        // mkfs writes the superblock last, so an interrupted run leaves none.
        let mut magic = [0; 2];
        File::open(&device)?.read_exact_at(&mut magic, EXT4_MAGIC_OFFSET)?;
        if magic == EXT4_MAGIC {
            return Ok(());
        }

        // It is writable by all, like the directory of a local volume.
        let data = self.scratch.join(DATA_DIRECTORY);
        fs::create_dir_all(&data)?;
        fs::set_permissions(&data, Permissions::from_mode(0o777))?;

        let options = "nodiscard,lazy_itable_init=1,lazy_journal_init=1";
        let mut format =
            command("mkfs.ext4", ["-q", "-F", "-b", "4096", "-I", "256", "-m", "0", "-E", options, "-d"]);
        format.arg(&self.scratch).arg(device);
        child::with_long_timeout(|| run_blocking(format)).map(drop)
    }
}

#[derive(Serialize, Deserialize)]
pub struct Mount {
    pub minor: u16,
    pub mount_point: PathBuf,
}

impl Job for Mount {
    const NAME: &'static str = "mount-volume";
    type Output = ();

    fn subject(&self) -> String {
        device_path(self.minor).display().to_string()
    }

    fn run(self) -> io::Result<()> {
        child::with_long_timeout(|| {
            // The previous agent's helper may still be blocked in the same call.
            let lock = File::open(self.mount_point.parent().unwrap_or(Path::new("/")))?;
            lock.lock()?;
            if replicated::mounts(self.minor, None)?.iter().any(runtime::DeviceMount::is_whole) {
                return Ok(());
            }

            fs::create_dir_all(&self.mount_point)?;
            let device = device_path(self.minor);
            Ok(mount(Some(&device), &self.mount_point, Some("ext4"), MsFlags::empty(), Some(MOUNT_OPTIONS))?)
        })
    }
}

/// Removes every mount of a device on the host, also those that were made for pods' subpaths.
#[derive(Serialize, Deserialize)]
pub struct Unmount {
    pub minor: u16,
}

impl Job for Unmount {
    const NAME: &'static str = "unmount-volume";
    type Output = ();

    fn subject(&self) -> String {
        device_path(self.minor).display().to_string()
    }

    fn run(self) -> io::Result<()> {
        // One unmount can propagate to others, so the table is read again after each.
        while let Some(newest) = replicated::mounts(self.minor, None)?.pop() {
            child::with_long_timeout(|| umount(&newest.point)).map_err(|error| {
                io::Error::other(format!("cannot unmount {}: {}", newest.point.display(), error.desc()))
            })?;
        }

        Ok(())
    }
}
