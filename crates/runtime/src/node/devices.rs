//! Lists the host's device nodes that a container gets copies of: all for a privileged one, or those it was given.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceType};

use super::PrepareError;
use crate::bundle::GrantedDevice;
use crate::spec::Device;

/// Entries in /dev that each container has its own instance of.
const PER_CONTAINER: [&str; 5] = ["console", "ptmx", "pts", "shm", "mqueue"];

pub(super) fn of_host() -> Vec<LinuxDevice> {
    below(Path::new("/dev"))
}

/// The devices at a source, which may be a symlink, with their paths in the container.
pub(super) fn granted(wanted: &Device) -> Result<Vec<GrantedDevice>, PrepareError> {
    let missing = |what| PrepareError::Device { path: wanted.source.clone(), what };
    let file = fs::metadata(&wanted.source)
        .map_err(|_| missing("it does not exist on this node; check that its driver is loaded"))?;
    let found = if file.is_dir() {
        below(&wanted.source)
    } else {
        Vec::from_iter(device(wanted.source.clone(), &file))
    };

    if found.is_empty() {
        return Err(missing(
            "it is neither a device nor a directory with devices; mount files with --volume",
        ));
    }

    let grant = |mut device: LinuxDevice| {
        let source = device.path().clone();
        let rest = source.strip_prefix(&wanted.source).into_iter().flatten();
        device.set_path(Path::new(&wanted.target).iter().chain(rest).collect());
        GrantedDevice { device, source, permissions: wanted.permissions.clone() }
    };

    Ok(found.into_iter().map(grant).collect())
}

/// Symlinks are not followed. A device that cannot be read has just been removed, and is left out.
fn below(top: &Path) -> Vec<LinuxDevice> {
    let mut devices = Vec::new();
    let mut directories = vec![top.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let (Ok(name), Ok(file)) = (entry.file_name().into_string(), entry.metadata()) else { continue };
            // Hidden directories belong to udev and to container managers.
            if name.starts_with('.')
                || directory == Path::new("/dev") && PER_CONTAINER.contains(&name.as_str())
            {
                continue;
            }
            if file.is_dir() {
                directories.push(entry.path());
            }

            devices.extend(device(entry.path(), &file));
        }
    }

    devices
}

fn device(path: PathBuf, file: &fs::Metadata) -> Option<LinuxDevice> {
    let kind = match file.file_type() {
        kind if kind.is_block_device() => LinuxDeviceType::B,
        kind if kind.is_char_device() => LinuxDeviceType::C,
        _ => return None,
    };

    let mut device = LinuxDevice::default();
    device.set_path(path).set_typ(kind).set_file_mode(Some(file.mode() & 0o777));
    device.set_major(libc::major(file.rdev()).into()).set_minor(libc::minor(file.rdev()).into());
    device.set_uid(Some(file.uid())).set_gid(Some(file.gid()));

    Some(device)
}
