//! Gives the files of a persistent volume to a pod's `fsGroup`.
//!
//! Other pods may change the volume meanwhile. Every file is therefore opened from the volume's root, without
//! following a symlink or crossing a mount point, and changed through its descriptor.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use api::typed::GroupChangePolicy;
use images::durable;
use runtime::helper::child;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

const FILE_BITS: u32 = 0o660;
/// With the setgid bit, new files inherit the directory's group.
const DIRECTORY_BITS: u32 = 0o2770;

/// Which files to change if the volume's root already belongs to the group. Otherwise all are changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    Nothing,
    /// The group's own files keep their mode, which programs such as PostgreSQL restrict and check.
    OtherGroups,
    All,
}

impl From<GroupChangePolicy<'_>> for Scope {
    fn from(policy: GroupChangePolicy<'_>) -> Scope {
        match policy {
            GroupChangePolicy::OnRootMismatch => Scope::Nothing,
            GroupChangePolicy::Always => Scope::All,
            _ => Scope::OtherGroups,
        }
    }
}

/// Makes the files readable and writable for the group. The root comes last, so an interrupted run is repeated.
pub fn assign_to_group(path: &Path, group: u32, scope: Scope) -> io::Result<()> {
    let root = File::open(path)?;
    let metadata = root.metadata()?;
    let scope = if is_assigned(&metadata, group) { scope } else { Scope::All };
    let mut directories = Vec::from_iter((scope != Scope::Nothing).then(|| PathBuf::from(".")));
    let mut has_changed = false;

    while let Some(directory) = directories.pop() {
        let Some(directory_handle) = open_below(&root, &directory)? else { continue };
        if !directory_handle.metadata()?.is_dir() {
            continue;
        }

        for entry in fs::read_dir(descriptor_path(&directory_handle))? {
            let name = entry?.file_name();
            let Some(file) = open_below(&directory_handle, Path::new(&name))? else { continue };

            let metadata = file.metadata()?;
            if !metadata.is_symlink() && (scope == Scope::All || metadata.gid() != group) {
                has_changed |= assign_file(&file, &metadata, group)?;
            }

            if metadata.is_dir() {
                directories.push(directory.join(name));
            }
        }
    }

    if has_changed {
        child::with_long_timeout(|| rustix::fs::syncfs(&root))?;
    }
    if assign_file(&root, &metadata, group)? {
        durable::sync(path)?;
    }
    Ok(())
}

fn group_bits(file: &Metadata) -> u32 {
    if file.is_dir() { DIRECTORY_BITS } else { FILE_BITS }
}

fn is_assigned(file: &Metadata, group: u32) -> bool {
    file.gid() == group && file.mode() & group_bits(file) == group_bits(file)
}

/// Returns whether the file needed a change.
fn assign_file(file: &File, metadata: &Metadata, group: u32) -> io::Result<bool> {
    if is_assigned(metadata, group) {
        return Ok(false);
    }

    chown(descriptor_path(file), None, Some(group))?;
    fs::set_permissions(
        descriptor_path(file),
        Permissions::from_mode(metadata.mode() | group_bits(metadata)),
    )?;
    Ok(true)
}

/// `None` for what is gone, behind a symlink, on another mount, or nested too deeply to have a path.
fn open_below(directory: &File, path: &Path) -> io::Result<Option<File>> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match openat2(directory, path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), resolve)
    {
        Ok(file) => Ok(Some(file.into())),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn descriptor_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn assign_follows_the_policy_but_no_symlinks() {
        let base = std::env::temp_dir().join(format!("skein-ownership-{}", std::process::id()));
        let volume = base.join("volume");
        let file = base.join("volume/a/b/file");
        let outside = base.join("outside");
        fs::create_dir_all(volume.join("a/b")).unwrap();

        let restrict = |path: &Path| {
            fs::write(path, "x").unwrap();
            fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
        };
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        restrict(&outside);
        symlink(&outside, volume.join("a/to-file")).unwrap();
        symlink(&base, volume.join("a/to-directory")).unwrap();

        let group = fs::metadata(&volume).unwrap().gid();
        // Only the first run finds a root that does not match.
        for (scope, expected) in [
            (Scope::Nothing, 0o660),
            (Scope::Nothing, 0o600),
            (Scope::OtherGroups, 0o600),
            (Scope::All, 0o660),
        ] {
            restrict(&file);
            assign_to_group(&volume, group, scope).unwrap();
            assert_eq!(mode(&file), expected, "{scope:?}");
        }

        assert_eq!(
            (mode(&volume.join("a/b")) & 0o2770, mode(&outside), mode(&base) & 0o2000),
            (0o2770, 0o600, 0)
        );

        fs::remove_dir_all(base).unwrap();
    }
}
