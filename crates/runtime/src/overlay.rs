//! Mounts the overlay file systems of containers, and tests whether a directory can hold them. The type of a file
//! system does not tell: it also depends on its version and options, and on the agent's privileges.
//!
//! Roots are mounted `volatile`, or every unmount would sync the disk for a layer that is then discarded. The
//! exception is a `skein run` container without `--rm`: its files outlive a power loss, so `fsync` must work.

use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;

use crate::thread::on_own_thread;

/// A fixed name, so that the next check removes what a killed one has left.
const CHECK_DIRECTORY: &str = ".skein-overlay-check";
static CHECK_DIRECTORY_IN_USE: Mutex<()> = Mutex::new(());

pub(crate) struct Overlay<'a> {
    /// Lowest first.
    pub layers: &'a [String],
    pub upper: &'a Path,
    pub work: &'a Path,
    pub flags: MsFlags,
    /// `fsync` works. Unmounting then syncs the whole disk.
    pub syncs: bool,
}

impl Overlay<'_> {
    pub fn mount(&self, target: &Path) -> io::Result<()> {
        let lower = self.layers.iter().rev().map(String::as_str).collect::<Vec<_>>().join(":");
        // The upper directory must contain whole files under their own names, because layers are built from it.
        let options = format!(
            "lowerdir={lower},upperdir={},workdir={},redirect_dir=off,metacopy=off",
            self.upper.display(),
            self.work.display()
        );
        let mount_with =
            |options: &str| mount(Some("overlay"), target, Some("overlay"), self.flags, Some(options));

        if self.syncs {
            return Ok(mount_with(&options)?);
        }

        // `volatile` skips all syncs, including the one on unmount. Kernels before 5.10 reject it.
        match mount_with(&format!("{options},volatile")) {
            Err(Errno::EINVAL) => Ok(mount_with(&options)?),
            result => Ok(result?),
        }
    }
}

/// Mounts an overlay in `data` as for a container, and changes it. Blocks. The mount is private to a thread, and
/// disappears with it.
pub fn check_overlay(data: &Path) -> io::Result<()> {
    let _in_use = CHECK_DIRECTORY_IN_USE.lock();
    let directory = data.join(CHECK_DIRECTORY);

    let _ = fs::remove_dir_all(&directory);
    let result = on_own_thread(|| mount_and_change(&directory));
    let _ = fs::remove_dir_all(&directory);

    result
}

fn mount_and_change(directory: &Path) -> io::Result<()> {
    for name in ["lower/old/file", "upper", "work", "root"] {
        fs::create_dir_all(directory.join(name))?;
    }

    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    // The thread now has its own working directory.
    std::env::set_current_dir(directory)?;

    let overlay = Overlay {
        layers: &["lower".to_owned()],
        upper: Path::new("upper"),
        work: Path::new("work"),
        flags: MsFlags::MS_NODEV,
        syncs: false,
    };
    overlay.mount(Path::new("root"))?;

    let result = replace_directory();

    // A process that another thread is starting holds copies of our descriptors, so the mount may still be busy.
    umount2("root", MntFlags::MNT_DETACH)?;
    result
}

/// Needs whiteouts, extended attributes and file types in directory entries.
fn replace_directory() -> io::Result<()> {
    fs::remove_dir("root/old/file")?;
    fs::remove_dir("root/old")?;
    fs::create_dir("root/old")?;

    match fs::read_dir("root/old")?.next() {
        None => Ok(()),
        Some(_) => Err(io::Error::other("deleted files reappear")),
    }
}
