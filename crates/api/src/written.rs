//! Finds the lasting data that a pod or a template can write to.

use std::path::Path;

use crate::Object;
use crate::containers::names;
use crate::typed::{HostPathType, HostPathVolumeSource, PodSpec, Volume};

/// Host paths that hold no application data, although manifests often mount them without `readOnly`.
const SYSTEM_PATHS: [&str; 11] = [
    "/dev",
    "/etc/localtime",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/usr/share/zoneinfo",
    "/var/log",
    "/var/run",
];

/// A volume or a bind mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data<'a> {
    Claim(&'a str),
    Directory(&'a str),
}

impl Data<'_> {
    /// Assumes one namespace and one node.
    pub fn overlaps(self, other: Data<'_>) -> bool {
        match (self, other) {
            (Data::Directory(first), Data::Directory(second)) => {
                Path::new(first).starts_with(second) || Path::new(second).starts_with(first)
            }
            _ => self == other,
        }
    }

    /// For messages. A volume of Docker has another name than its claim, which `find_claim` gives.
    pub fn describe(self, find_claim: impl FnOnce(&str) -> Option<Object>) -> String {
        match self {
            Data::Claim(name) => match find_claim(name) {
                Some(claim) => format!("volume {}", names::display_name(&claim.0)),
                None => format!("volume {name}"),
            },
            Data::Directory(path) => format!("directory {path}"),
        }
    }
}

/// The lasting data that a pod can write to.
pub fn by(spec: PodSpec<'_>) -> impl Iterator<Item = Data<'_>> {
    writable_volumes(spec).filter_map(|volume| {
        let claim = volume.persistent_volume_claim();
        if claim.exists() {
            return Some(Data::Claim(claim.claim_name()));
        }

        holds_data(volume.host_path()).then(|| Data::Directory(volume.host_path().path()))
    })
}

/// Whether a pod or template can write to this data.
pub fn includes(spec: PodSpec<'_>, data: Data<'_>) -> bool {
    by(spec).any(|other| other.overlaps(data))
}

/// Whether a host path may have an application's data.
pub fn holds_data(source: HostPathVolumeSource<'_>) -> bool {
    let is_special_file =
        matches!(source.type_(), HostPathType::Socket | HostPathType::CharDevice | HostPathType::BlockDevice);
    let is_system_path = SYSTEM_PATHS.iter().any(|path| Path::new(source.path()).starts_with(path));

    source.exists() && !is_special_file && !is_system_path
}

/// The volumes that a container mounts without `readOnly`.
pub fn writable_volumes(spec: PodSpec<'_>) -> impl Iterator<Item = Volume<'_>> {
    spec.volumes().filter(move |volume| {
        let is_read_only = volume.persistent_volume_claim().read_only() || volume.nfs().read_only();
        let containers = spec.containers().chain(spec.init_containers());
        let mut mounts = containers.flat_map(|container| container.volume_mounts());

        !is_read_only && mounts.any(|mount| mount.name() == volume.name() && !mount.read_only())
    })
}
