//! Formats, mounts and unmounts a DRBD device. Everything here runs in a helper process, and blocks while the device's
//! I/O is suspended.

use std::fs::{self, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use agent_disks::volumes::replicated::{self, DATA_DIRECTORY};
use nix::mount::{MsFlags, mount, umount};
use runtime::helper::{Job, child};
use serde::{Deserialize, Serialize};

use super::commands::{command, run_blocking};
use super::settings;

/// The files of a copy begin as zeros, so the inode tables need no initialization. For `nobarrier`, see
/// [`disable_flushes`].
const MOUNT_OPTIONS: &str = "noinit_itable,nobarrier,errors=remount-ro";
/// A volume changes nodes, so it must not get the newer defaults of one node's e2fsprogs. These are those of 1.46.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                        large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

pub fn device_path(minor: u16) -> PathBuf {
    format!("/dev/drbd{minor}").into()
}

/// DRBD 8.4 never completes a flush that is in flight when it suspends I/O, and only a reboot frees the device then.
/// None is needed, because the data file is synchronous.
///
/// This is for programs that sync the device itself. Newer kernels undo it whenever the copy attaches or connects, so a
/// mount relies on `nobarrier` instead. The device must be idle: the call would wait for suspended I/O.
pub(super) fn disable_flushes(minor: u16) -> io::Result<()> {
    settings::set(&device_path(minor), "queue/write_cache", "write through")
}

/// The block in which ext4 describes itself.
struct Superblock([u8; 1024]);

impl Superblock {
    const OFFSET: u64 = 1024;
    const MAGIC: Range<usize> = 0x38..0x3a;
    const STATE: usize = 0x3a;
    const STATE_HAS_ERRORS: u8 = 2;
    const ERROR_COUNT: Range<usize> = 0x194..0x198;

    fn read(device: &Path) -> io::Result<Superblock> {
        let mut bytes = [0; 1024];
        File::open(device)?.read_exact_at(&mut bytes, Self::OFFSET)?;
        Ok(Superblock(bytes))
    }

    fn exists(&self) -> bool {
        self.0[Self::MAGIC] == [0x53, 0xef]
    }

    fn records_errors(&self) -> bool {
        self.0[Self::STATE] & Self::STATE_HAS_ERRORS != 0 || self.0[Self::ERROR_COUNT] != [0; 4]
    }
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
        if Superblock::read(&device)?.exists() {
            return Ok(());
        }

        disable_flushes(self.minor)?;
        child::with_long_timeout(|| format(&device, &self.scratch))
    }
}

fn format(device: &Path, scratch: &Path) -> io::Result<()> {
    // It is writable by all, like the directory of a local volume.
    let data = scratch.join(DATA_DIRECTORY);
    fs::create_dir_all(&data)?;
    fs::set_permissions(&data, Permissions::from_mode(0o777))?;

    let mut mkfs = command("mkfs.ext4", ["-q", "-F", "-b", "4096", "-I", "256", "-m", "0", "-O", FEATURES]);
    mkfs.args(["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", "-d"]).arg(scratch).arg(device);
    run_blocking(mkfs).map(drop)
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub enum MountOutcome {
    Mounted,
    /// The file system records errors, and was not mounted.
    NeedsCheck,
}

#[derive(Serialize, Deserialize)]
pub struct Mount {
    pub minor: u16,
    pub mount_point: PathBuf,
}

impl Job for Mount {
    const NAME: &'static str = "mount-volume";
    type Output = MountOutcome;

    fn subject(&self) -> String {
        device_path(self.minor).display().to_string()
    }

    fn run(self) -> io::Result<MountOutcome> {
        child::with_long_timeout(|| {
            // The previous agent's helper may still be blocked in the same call.
            let lock = File::open(self.mount_point.parent().unwrap_or(Path::new("/")))?;
            lock.lock()?;
            if replicated::mounts(self.minor, None)?.iter().any(runtime::DeviceMount::is_whole) {
                return Ok(MountOutcome::Mounted);
            }
            if Superblock::read(&device_path(self.minor))?.records_errors() {
                return Ok(MountOutcome::NeedsCheck);
            }

            fs::create_dir_all(&self.mount_point)?;
            self.apply(MsFlags::empty())?;
            Ok(MountOutcome::Mounted)
        })
    }
}

impl Mount {
    fn apply(&self, flags: MsFlags) -> io::Result<()> {
        mount(Some(&device_path(self.minor)), &self.mount_point, Some("ext4"), flags, Some(MOUNT_OPTIONS))?;

        if settings::has_barriers(self.minor)? {
            return Err(settings::not_applied("the mount option nobarrier"));
        }
        Ok(())
    }
}

/// Gives a mount the current options.
#[derive(Serialize, Deserialize)]
pub struct Remount(pub Mount);

impl Job for Remount {
    const NAME: &'static str = "remount-volume";
    type Output = ();

    fn subject(&self) -> String {
        self.0.subject()
    }

    fn run(self) -> io::Result<()> {
        child::with_long_timeout(|| self.0.apply(MsFlags::MS_REMOUNT))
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
