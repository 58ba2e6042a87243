//! Mounts and unmounts filesystems below the runtime's directories. Nothing outside the given directory is
//! ever unmounted.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::paths::ContainerPaths;

/// The kernel accepts one page of mount options.
const OPTIONS_MAX: usize = 4000;

/// Mounts a container's root: the layers, lowest first, under a new writable directory.
pub(super) fn overlay(layers: &[PathBuf], paths: &ContainerPaths) -> io::Result<()> {
    let plain: Vec<String> = layers.iter().map(|layer| layer.display().to_string()).collect();
    let length: usize = plain.iter().map(|layer| layer.len() + 1).sum();
    if length < OPTIONS_MAX - 1000 {
        return mount_overlay(&plain, paths);
    }
    // With many layers, refer to them by file descriptor to keep the options short.
    let open = |layer: &PathBuf| fs::File::open(layer).map(OwnedFd::from);
    let descriptors: Vec<OwnedFd> = layers.iter().map(open).collect::<io::Result<_>>()?;
    let named: Vec<String> =
        descriptors.iter().map(|fd| format!("/proc/self/fd/{}", fd.as_raw_fd())).collect();
    mount_overlay(&named, paths)
}

/// `volatile` skips syncs, especially on unmount, for a writable layer that is discarded on restart.
fn mount_overlay(layers: &[String], paths: &ContainerPaths) -> io::Result<()> {
    let lower = layers.iter().rev().map(String::as_str).collect::<Vec<_>>().join(":");
    let (upper, work) = (paths.upper(), paths.work());
    // The upper directory must contain whole files under their own names, because layers are built from it.
    let options = format!(
        "lowerdir={lower},upperdir={},workdir={},redirect_dir=off,metacopy=off",
        upper.display(),
        work.display()
    );
    // Device files in an image must not work as devices.
    let mount_with = |options: &str| {
        mount(Some("overlay"), &paths.rootfs(), Some("overlay"), MsFlags::MS_NODEV, Some(options))
    };
    match mount_with(&format!("{options},volatile")) {
        Err(Errno::EINVAL) => Ok(mount_with(&options)?),
        done => Ok(done?),
    }
}

pub(super) fn tmpfs(target: &Path, options: &str) -> io::Result<()> {
    let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    Ok(mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options))?)
}

/// Bind-mounts an open file or directory onto an existing target of the same type.
pub(super) fn bind(source: &OwnedFd, target: &Path) -> io::Result<()> {
    let source = PathBuf::from(format!("/proc/self/fd/{}", source.as_raw_fd()));
    Ok(mount(Some(&source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Opens a path only as a reference (`O_PATH`).
pub(super) fn handle(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    Ok(nix::fcntl::open(path, flags, nix::sys::stat::Mode::empty())?)
}

/// Unmounts everything at or below `directory`, newest first.
pub(super) fn unmount_below(directory: &Path) -> io::Result<()> {
    let table = fs::read_to_string("/proc/thread-self/mountinfo")?;
    let mounts = table.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape);
    let mut ours: Vec<PathBuf> = mounts.filter(|mount| mount.starts_with(directory)).collect();
    ours.reverse();
    for mount in ours {
        unmount(&mount)?;
    }
    Ok(())
}

/// Unmounts lazily, so that an open file cannot block it. It is not an error if nothing is mounted.
pub(super) fn unmount(target: &Path) -> io::Result<()> {
    match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The mount table escapes whitespace and backslashes as three octal digits.
fn unescape(field: &str) -> PathBuf {
    use std::os::unix::ffi::OsStringExt;
    let (mut bytes, mut rest) = (Vec::new(), field.as_bytes());
    while let Some((first, after)) = rest.split_first() {
        let octal = after.get(..3).filter(|_| *first == b'\\');
        let octal = octal.and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[3..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    PathBuf::from(std::ffi::OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_of_the_mount_table() {
        assert_eq!(unescape("/a\\040b\\134c"), PathBuf::from("/a b\\c"));
        assert_eq!(unescape("/plain\\"), PathBuf::from("/plain\\"));
    }
}
