//! A container's mounts: those in its OCI configuration, and those that the agent attaches between `create` and
//! `start`.
//!
//! libcontainer makes every mount `rslave` whatever its options, and creates device nodes and symlinks in whatever
//! is mounted at /dev. Mounts that need anything else are therefore [`LateMounts`].

use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::Mount;
use serde::{Deserialize, Serialize};

use super::{BundleError, BundleInput, to_strings};
use crate::spec::Propagation;

const CGROUP_MOUNT_POINT: &str = "/sys/fs/cgroup";
/// The nodes that libcontainer creates in /dev. It fails if one exists.
const STANDARD_DEVICES: [&str; 6] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/tty", "/dev/random", "/dev/urandom"];

/// A resolved mount: an existing host path and its target in the container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BindMount {
    pub source: PathBuf,
    pub target: String,
    pub read_only: bool,
    pub propagation: Propagation,
    pub origin: Origin,
    /// The source is known not to be a directory.
    #[serde(skip)]
    pub is_file: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// Provided without being requested, such as /etc/hosts.
    Implicit,
    /// A volume in the pod's directory.
    Volume,
    HostPath,
}

/// The changes to the mounts of a container that is created but not started.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LateMounts {
    /// Parent paths first.
    pub binds: Vec<LateBind>,
    /// Targets that become private, and whether their submounts do too.
    pub private: Vec<(String, bool)>,
    pub has_console: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LateBind {
    pub bind: BindMount,
    pub allows_devices: bool,
    /// The OCI runtime has mounted the same source there, which gave it a mount point.
    pub replaces: bool,
}

impl BindMount {
    /// Blocks. The source is on one of the node's own file systems.
    pub fn implicit(source: PathBuf, target: String) -> Self {
        let propagation = Propagation::default();
        let is_file = !source.is_dir();

        Self { source, target, read_only: false, propagation, origin: Origin::Implicit, is_file }
    }

    pub fn is_dev(&self) -> bool {
        Path::new(&self.target) == Path::new("/dev")
    }

    /// /dev is never shared: the container's terminals are mounted below it, and would replace the host's.
    pub fn is_shared(&self) -> bool {
        self.propagation == Propagation::Bidirectional && !self.is_dev()
    }

    fn is_below(&self, other: &Self) -> bool {
        let target = Path::new(&self.target);
        let other = Path::new(&other.target);
        target != other && target.starts_with(other)
    }

    /// Whether libcontainer would write into it, or fail because of it.
    fn must_bypass_oci_runtime(&self) -> bool {
        self.is_dev() || STANDARD_DEVICES.iter().any(|path| Path::new(path) == Path::new(&self.target))
    }
}

pub(super) fn mounts(input: &BundleInput) -> Result<Vec<Mount>, BundleError> {
    let mode = if input.spec.security.privileged { "rw" } else { "ro" };
    let system_mount = |target: &str, kind: &str, options: &[&str]| mount(target, kind, kind, options);
    let mut mounts = vec![
        system_mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        system_mount("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        system_mount(
            "/dev/pts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        system_mount("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        system_mount("/sys", "sysfs", &["nosuid", "noexec", "nodev", mode]),
    ];

    if input.host.has_cgroup_v2 {
        mounts.push(system_mount(
            CGROUP_MOUNT_POINT,
            "cgroup",
            &["nosuid", "noexec", "nodev", "relatime", mode],
        ));
    }

    for bind in valid_binds(input)?.into_iter().filter(|bind| !bind.must_bypass_oci_runtime()) {
        let mut options = vec!["rbind", "rslave", "nosuid", if bind.read_only { "ro" } else { "rw" }];
        if !allows_devices(input, bind) {
            // crun 1.8 fails on a recursive option for a file, which has no submounts anyway.
            options.push(if bind.is_file { "nodev" } else { "rnodev" });
        }
        if input.spec.nfs_at(&bind.target).is_some_and(|nfs| nfs.has_option("noexec")) {
            options.push("noexec");
        }

        let volume_options = input.spec.tmpfs_volume_at(&bind.target).map(|volume| &volume.options);
        if let Some(tmpfs) = volume_options.or(input.spec.tmpfs.get(&bind.target)) {
            options.extend(tmpfs.flags.iter().map(String::as_str));
        }

        if let Some(mount) = input.spec.device_edits.mounts.iter().find(|mount| mount.target == bind.target) {
            options.extend(mount.flags.iter().map(String::as_str));
        }

        mounts.push(mount(&bind.target, "bind", &bind.source, &options));
    }

    mounts.extend(v1_cgroups(input, mode));
    Ok(mounts)
}

pub(crate) fn late_mounts(input: &BundleInput) -> Result<LateMounts, BundleError> {
    let binds = valid_binds(input)?;
    let mut late = LateMounts { has_console: input.spec.tty, ..LateMounts::default() };
    for bind in &binds {
        let is_covered = binds.iter().any(|dev| dev.is_dev() && bind.is_below(dev));
        if bind.must_bypass_oci_runtime() || bind.is_shared() || is_covered {
            let allows_devices = allows_devices(input, bind);
            let replaces = !bind.must_bypass_oci_runtime() && !is_covered;
            late.binds.push(LateBind { bind: (*bind).clone(), allows_devices, replaces });
        } else if bind.propagation == Propagation::Private {
            let mut nested_binds = binds.iter().filter(|other| other.is_below(bind));
            let recursive = nested_binds.all(|other| other.propagation == Propagation::Private);
            late.private.push((bind.target.clone(), recursive));
        }
    }

    Ok(late)
}

/// The valid binds. None is below a shared mount, from where it would propagate to the host and outlive the pod.
fn valid_binds<'a>(input: &BundleInput<'a>) -> Result<Vec<&'a BindMount>, BundleError> {
    let mut binds = Vec::new();
    for bind in input.binds {
        if !is_valid_target(&bind.target) {
            return Err(BundleError::BadTarget(bind.target.clone()));
        }
        if bind.propagation == Propagation::Bidirectional && !input.spec.security.privileged {
            return Err(BundleError::SharedWithoutPrivilege(bind.target.clone()));
        }

        match input.binds.iter().find(|outer| outer.is_shared() && bind.is_below(outer)) {
            None => binds.push(bind),
            Some(_) if bind.origin == Origin::Implicit => {}
            Some(outer) => {
                let target = bind.target.clone();
                let shared = outer.target.clone();
                return Err(BundleError::BelowShared { target, shared });
            }
        }
    }

    Ok(binds)
}

/// On a host that cannot filter devices, only `nodev` keeps an unprivileged container from opening the host's
/// disks.
fn allows_devices(input: &BundleInput, bind: &BindMount) -> bool {
    bind.origin == Origin::HostPath && (input.spec.security.privileged || input.host.filters_devices)
}

/// A container's own v1 cgroups, unless it mounts a volume there. libcontainer's `cgroup` mount type would always
/// make them writable.
fn v1_cgroups(input: &BundleInput, mode: &str) -> Vec<Mount> {
    let overlaps = |bind: &BindMount| {
        Path::new(CGROUP_MOUNT_POINT).starts_with(&bind.target)
            || Path::new(&bind.target).starts_with(CGROUP_MOUNT_POINT)
    };
    if input.v1_cgroups.is_empty() || input.binds.iter().any(overlaps) {
        return Vec::new();
    }

    let root =
        mount(CGROUP_MOUNT_POINT, "tmpfs", "tmpfs", &["nosuid", "noexec", "nodev", "mode=755", "size=64k"]);
    let options = ["rbind", "rprivate", "nosuid", "noexec", "nodev", mode];
    let controllers = input.v1_cgroups.iter();
    let controllers = controllers
        .map(|(name, source)| mount(&format!("{CGROUP_MOUNT_POINT}/{name}"), "bind", source, &options));

    [root].into_iter().chain(controllers).collect()
}

fn mount(target: &str, kind: &str, source: impl Into<PathBuf>, options: &[&str]) -> Mount {
    let mut mount = Mount::default();
    mount.set_destination(target.into()).set_typ(Some(kind.into()));
    mount.set_source(Some(source.into())).set_options(Some(to_strings(options)));
    mount
}

/// An absolute path below `/` without `..`.
pub(super) fn is_valid_target(target: &str) -> bool {
    let path = Path::new(target);
    let has_no_parent_part = path.components().all(|part| part != std::path::Component::ParentDir);
    path.is_absolute() && path.parent().is_some() && has_no_parent_part
}
