//! The two files of a copy, and their loop devices. Everything here runs in a helper process.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use agent_disks::disks;
use agent_disks::volumes::jobs::create_private;
use api::replication::DirectoryCapacity;
use images::{durable, files};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, statfs};
use runtime::helper::{Job, child};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use serde::{Deserialize, Serialize};

use super::commands::{command, run_blocking};
use super::settings;

pub(super) const DATA: &str = "data";
const METADATA: &str = "metadata";
/// The metadata file gets its name last, so a copy that has both files is complete.
const NEW_METADATA: &str = "metadata.new";
const MIB: u64 = 1 << 20;

/// Direct I/O works with this size on every disk, and both copies must have the same.
const DATA_SECTOR_BYTES: u32 = 4096;
const METADATA_SECTOR_BYTES: u32 = 512;
/// Before this version, a loop device's direct I/O ignores that its file is synchronous.
const MIN_KERNEL_VERSION: u32 = 6;

/// DRBD's bitmap has a bit for every 4 KiB, after a header and an activity log of 36 KiB.
fn metadata_size(size: u64) -> u64 {
    (size / (4096 * 8)).next_multiple_of(MIB) + MIB
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoopDevices {
    pub data: PathBuf,
    pub metadata: PathBuf,
}

/// Creates an empty copy with all its space allocated.
#[derive(Serialize, Deserialize)]
pub struct Create {
    pub directory: PathBuf,
    pub size: u64,
    pub minor: u16,
    pub replaces_existing: bool,
}

impl Job for Create {
    const NAME: &'static str = "create-copy";
    type Output = ();

    fn subject(&self) -> String {
        self.directory.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        let is_complete =
            self.directory.join(DATA).try_exists()? && self.directory.join(METADATA).try_exists()?;
        if is_complete && !self.replaces_existing {
            return Ok(());
        }

        child::with_long_timeout(|| {
            remove(&self.directory)?;
            let result = self.create();
            if result.is_err() {
                // A partial allocation would keep the disk full.
                remove(&self.directory)?;
            }
            result
        })
    }
}

impl Create {
    fn create(&self) -> io::Result<()> {
        create_private(&self.directory)?;
        check_file_system(&self.directory)?;

        let new_metadata = self.directory.join(NEW_METADATA);
        for (path, size) in
            [(&self.directory.join(DATA), self.size), (&new_metadata, metadata_size(self.size))]
        {
            let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
            allocate(&file, path, size)?;
        }

        let device = attach_loop_device(&new_metadata, METADATA_SECTOR_BYTES)?;
        let mut create_metadata = command("drbdmeta", ["--force", &self.minor.to_string(), "v08"]);
        create_metadata.arg(&device).args(["flex-external", "create-md"]);
        run_blocking(create_metadata)?;
        durable::sync(&device)?;
        detach_loop_devices(&self.directory)?;

        fs::rename(new_metadata, self.directory.join(METADATA))?;
        durable::sync(&self.directory)
    }
}

/// Elsewhere, overwriting a block can need new space, and a full disk would then fail both copies.
fn check_file_system(directory: &Path) -> io::Result<()> {
    if [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&statfs(directory)?.filesystem_type()) {
        return Ok(());
    }

    Err(io::Error::other(format!(
        "{} is not on ext4 or XFS: use a StorageClass whose parameter 'path' is",
        directory.display()
    )))
}

fn allocate(file: &File, path: &Path, size: u64) -> io::Result<()> {
    let needed = size.saturating_sub(file.metadata()?.len());
    let available = available_bytes(path);
    if needed > available {
        let directory = path.ancestors().nth(2).unwrap_or(path).display();
        return Err(io::Error::other(format!(
            "not enough space in {directory}: the copy needs {} MiB more. Free some space there",
            needed / MIB
        )));
    }

    fallocate(file, FallocateFlags::empty(), 0, i64::try_from(size).map_err(io::Error::other)?)?;
    file.sync_all()
}

/// The space that copies may take without causing disk pressure.
fn available_bytes(path: &Path) -> u64 {
    let (reserve, free) = disks::reserve_and_free(path);
    free.saturating_sub(reserve)
}

/// Gives the files of a copy their loop devices.
#[derive(Serialize, Deserialize)]
pub struct Open(pub PathBuf);

impl Job for Open {
    const NAME: &'static str = "open-copy";
    type Output = LoopDevices;

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<LoopDevices> {
        let data = self.0.join(DATA);
        let metadata = self.0.join(METADATA);
        if !data.try_exists()? || !metadata.try_exists()? {
            return Err(io::Error::other(format!(
                "the files in {} are missing: mount their disk",
                self.0.display()
            )));
        }

        make_synchronous(&data)?;
        Ok(LoopDevices {
            data: attach_loop_device(&data, DATA_SECTOR_BYTES)?,
            metadata: attach_loop_device(&metadata, METADATA_SECTOR_BYTES)?,
        })
    }
}

/// Makes every write to the file durable when it completes. The DRBD device passes on no flushes.
fn make_synchronous(path: &Path) -> io::Result<()> {
    if let Some(problem) = kernel_problem() {
        return Err(io::Error::other(problem));
    }

    let file = File::open(path)?;
    ioctl_setflags(&file, ioctl_getflags(&file)? | IFlags::SYNC)?;
    if !ioctl_getflags(&file)?.contains(IFlags::SYNC) {
        return Err(settings::not_applied(&format!("the attribute S of {}", path.display())));
    }

    file.sync_all()
}

/// The remedy if the kernel is too old.
pub fn kernel_problem() -> Option<String> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let major_version: u32 = release.split('.').next().and_then(|text| text.parse().ok()).unwrap_or(0);

    (major_version < MIN_KERNEL_VERSION).then(|| {
        format!("Linux {} is too old: install version {MIN_KERNEL_VERSION} or later", release.trim())
    })
}

fn attach_loop_device(file: &Path, sector_bytes: u32) -> io::Result<PathBuf> {
    let mut setup = command("losetup", ["--find", "--show", "--nooverlap", "--direct-io=on"]);
    setup.arg(format!("--sector-size={sector_bytes}"));
    setup.arg(file);
    let device = PathBuf::from(run_blocking(setup)?.trim());

    // A trim would punch holes into the file, and give away the space that is reserved for it.
    settings::set(&device, "queue/discard_max_bytes", "0")?;
    Ok(device)
}

/// The loop devices of the files in a directory.
fn loop_devices(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let directory = match fs::canonicalize(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => directory.to_owned(),
        result => result?,
    };

    let mut devices = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        let backing_file = fs::read_to_string(entry.path().join("loop/backing_file")).unwrap_or_default();
        if Path::new(backing_file.trim_end()).parent() == Some(&directory) {
            devices.push(Path::new("/dev").join(entry.file_name()));
        }
    }

    Ok(devices)
}

fn detach_loop_devices(directory: &Path) -> io::Result<()> {
    let devices = loop_devices(directory)?;
    if devices.is_empty() {
        return Ok(());
    }

    let mut detach = command("losetup", ["--detach"]);
    detach.args(devices);
    run_blocking(detach).map(drop)
}

/// Releases the loop devices of a copy.
#[derive(Serialize, Deserialize)]
pub struct Close(pub PathBuf);

impl Job for Close {
    const NAME: &'static str = "close-copy";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        child::with_long_timeout(|| detach_loop_devices(&self.0))
    }
}

/// Makes everything durable that was written to a loop device.
#[derive(Serialize, Deserialize)]
pub struct Flush(pub PathBuf);

impl Job for Flush {
    const NAME: &'static str = "flush-copy";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        child::with_long_timeout(|| durable::sync(&self.0))
    }
}

/// Extends the files of a copy, and their loop devices.
#[derive(Serialize, Deserialize)]
pub struct Grow {
    pub directory: PathBuf,
    pub size: u64,
}

impl Grow {
    /// The loop devices are extended last, and never beyond their files.
    fn is_complete(&self) -> io::Result<bool> {
        let mut total_bytes = 0;
        for device in loop_devices(&self.directory)? {
            total_bytes += File::open(device)?.seek(SeekFrom::End(0))?;
        }

        Ok(total_bytes == self.size + metadata_size(self.size))
    }
}

impl Job for Grow {
    const NAME: &'static str = "grow-copy";
    type Output = ();

    fn subject(&self) -> String {
        self.directory.join(DATA).display().to_string()
    }

    fn run(self) -> io::Result<()> {
        // The job is repeated whenever its commit loses to another, and its syncs would slow a resynchronization.
        if self.is_complete()? {
            return Ok(());
        }

        child::with_long_timeout(|| {
            // DRBD uses a larger data file as soon as it can, and needs the bitmap for it then.
            for (name, size) in [(METADATA, metadata_size(self.size)), (DATA, self.size)] {
                let path = self.directory.join(name);
                allocate(&OpenOptions::new().write(true).open(&path)?, &path, size)?;
            }

            for device in loop_devices(&self.directory)? {
                let mut reread_size = command("losetup", ["--set-capacity"]);
                reread_size.arg(device);
                run_blocking(reread_size)?;
            }
            Ok(())
        })
    }
}

#[derive(Serialize, Deserialize)]
pub struct Remove(pub PathBuf);

impl Job for Remove {
    const NAME: &'static str = "remove-copy";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        child::with_long_timeout(|| remove(&self.0))
    }
}

fn remove(directory: &Path) -> io::Result<()> {
    detach_loop_devices(directory)?;
    if !directory.try_exists()? {
        return Ok(());
    }

    files::remove_tree(directory)?;
    durable::sync_parent(directory)
}

/// Finds out whether a directory, which need not exist yet, can hold copies.
#[derive(Serialize, Deserialize)]
pub struct Measure(pub PathBuf);

impl Job for Measure {
    const NAME: &'static str = "measure-copy-space";
    type Output = DirectoryCapacity;

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<DirectoryCapacity> {
        let existing = self.0.ancestors().find(|path| path.exists()).unwrap_or(&self.0);
        check_file_system(existing)?;
        Ok(DirectoryCapacity::Available(available_bytes(existing)))
    }
}
