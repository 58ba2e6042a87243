//! Lists the host's device nodes that a container gets copies of: all for a privileged one, or those it was given.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceType};

use super::PrepareError;
use crate::bundle::{BindMount, GrantedDevice, Origin};
use crate::cdi::{DeviceMount, DeviceNode};
use crate::spec::{Device, Propagation};

/// Entries in /dev that each container has its own instance of.
const PER_CONTAINER_ENTRIES: [&str; 5] = ["console", "ptmx", "pts", "shm", "mqueue"];

pub(super) fn all_on_host() -> Vec<LinuxDevice> {
    devices_below(Path::new("/dev"))
}

/// The devices at a source, which may be a symlink, with their paths in the container.
pub(super) fn resolve(requested: &Device) -> Result<Vec<GrantedDevice>, PrepareError> {
    let device_error = |what| PrepareError::Device { path: requested.source.clone(), what };
    let metadata = fs::metadata(&requested.source)
        .map_err(|_| device_error("it does not exist on this node; check that its driver is loaded"))?;
    let devices = if metadata.is_dir() {
        devices_below(&requested.source)
    } else {
        Vec::from_iter(device_from_metadata(requested.source.clone(), &metadata))
    };

    if devices.is_empty() {
        return Err(device_error(
            "it is neither a device nor a directory with devices; mount files with --volume",
        ));
    }

    let grant = |mut device: LinuxDevice| {
        let source = device.path().clone();
        let relative_path = source.strip_prefix(&requested.source).into_iter().flatten();
        device.set_path(Path::new(&requested.target).iter().chain(relative_path).collect());
        GrantedDevice { device, source, permissions: requested.permissions.clone() }
    };

    Ok(devices.into_iter().map(grant).collect())
}

pub(super) fn grant_cdi_node(node: &DeviceNode) -> GrantedDevice {
    let kind = if node.number.is_block { LinuxDeviceType::B } else { LinuxDeviceType::C };

    let mut device = LinuxDevice::default();
    device.set_path(node.target.clone().into()).set_typ(kind).set_file_mode(Some(node.mode));
    device.set_major(node.number.major.into()).set_minor(node.number.minor.into());
    device.set_uid(node.uid).set_gid(node.gid);

    GrantedDevice { device, source: node.source.clone(), permissions: node.permissions.clone() }
}

pub(super) fn cdi_bind(mount: &DeviceMount) -> BindMount {
    // Nothing can be mounted below a file, and a driver has dozens of them.
    let is_private = mount.is_private && mount.is_directory;

    BindMount {
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        propagation: if is_private { Propagation::Private } else { Propagation::default() },
        origin: Origin::HostPath,
        is_file: !mount.is_directory,
    }
}

/// Symlinks are not followed. A device that cannot be read has just been removed, and is left out.
fn devices_below(root: &Path) -> Vec<LinuxDevice> {
    let mut devices = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let (Ok(name), Ok(file)) = (entry.file_name().into_string(), entry.metadata()) else { continue };
            // Hidden directories belong to udev and to container managers.
            if name.starts_with('.')
                || directory == Path::new("/dev") && PER_CONTAINER_ENTRIES.contains(&name.as_str())
            {
                continue;
            }
            if file.is_dir() {
                directories.push(entry.path());
            }

            devices.extend(device_from_metadata(entry.path(), &file));
        }
    }

    devices
}

fn device_from_metadata(path: PathBuf, metadata: &fs::Metadata) -> Option<LinuxDevice> {
    let kind = match metadata.file_type() {
        kind if kind.is_block_device() => LinuxDeviceType::B,
        kind if kind.is_char_device() => LinuxDeviceType::C,
        _ => return None,
    };

    let mut device = LinuxDevice::default();
    device.set_path(path).set_typ(kind).set_file_mode(Some(metadata.mode() & 0o777));
    device.set_major(libc::major(metadata.rdev()).into()).set_minor(libc::minor(metadata.rdev()).into());
    device.set_uid(Some(metadata.uid())).set_gid(Some(metadata.gid()));

    Some(device)
}
