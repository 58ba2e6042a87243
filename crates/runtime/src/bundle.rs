//! Builds a container's OCI `config.json` from the agent's spec, the image and the host's capabilities:
//! command, user, environment, namespaces, capabilities, limits and masked paths.
//!
//! Only the process configuration and the user database are taken from the image. Reading that database is
//! the only I/O.
//!
//! The builders of `Spec`, `Root`, `Linux`, `Process` and `LinuxCapabilities` start from an example container.
//! Every field that the example fills must be set or cleared here.

mod capabilities;
mod limits;
mod mounts;
mod process;
mod seccomp;
mod user;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{
    Capability, Hook, Hooks, Linux, LinuxBuilder, LinuxDevice, LinuxNamespace, LinuxNamespaceType,
    RootBuilder, Spec, SpecBuilder, User,
};

pub use user::UserError;

pub(crate) use limits::{max_rlimits, validate_cpuset};
pub(crate) use mounts::{BindMount, LateBind, LateMounts, Origin, late_mounts};
pub(crate) use process::{exec_as, exec_process, working_dir};
pub(crate) use user::resolve as resolve_user;

use crate::cdi::{Edits, HookStage};
use crate::spec::ContainerSpec;
use images::ImageConfig;

#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    #[error("neither the image nor the pod specifies a command; set `command` in the pod")]
    NoCommand,
    #[error(transparent)]
    User(#[from] UserError),
    #[error("the container has runAsNonRoot but would run as root: set runAsUser")]
    Root,
    #[error("unknown capability {0:?}; use a name such as NET_ADMIN, or ALL")]
    UnknownCapability(String),
    #[error("cannot grant capability {0}: the agent does not have it on this node")]
    CapabilityNotHeld(Capability),
    #[error("unknown ulimit {0:?}; use a name such as nofile")]
    UnknownRlimit(String),
    #[error("the CPUs {wanted:?} are not available: this node has {online}")]
    NoSuchCpus { wanted: String, online: String },
    #[error("{what} contains a zero byte")]
    ZeroByte { what: &'static str },
    #[error("the mount target {0:?} is not an absolute path below /")]
    BadTarget(String),
    #[error("the mount at {0} has Bidirectional propagation, which needs a privileged container")]
    SharedWithoutPrivilege(String),
    #[error(
        "the mount at {target} is below the Bidirectional mount at {shared}, so it would stay mounted on the node; move it out of {shared}"
    )]
    BelowShared { target: String, shared: String },
    #[error("invalid OCI configuration: {0}")]
    Oci(#[from] OciSpecError),
}

/// The host's features and limits, which are the same for all containers.
#[derive(Clone, Debug)]
pub(crate) struct HostFacts {
    pub has_cgroup_v2: bool,
    /// Whether cgroups prevent an unprivileged container from opening the host's devices.
    pub filters_devices: bool,
    pub swap_accounting: bool,
    /// The highest resource limits that the agent can set, by name.
    pub max_rlimits: BTreeMap<&'static str, u64>,
    /// A list such as `0-3`; empty if it is unknown.
    pub online_cpus: String,
    /// The bit set of the agent's own capabilities.
    pub capabilities: u64,
    /// The lowest score that the agent can assign: its own, unless it has `CAP_SYS_RESOURCE`.
    pub oom_score_adj_min: i32,
}

/// A device that a container was given, at its path in the container.
#[derive(Clone, Debug)]
pub(crate) struct GrantedDevice {
    pub device: LinuxDevice,
    /// Its path on the host.
    pub source: PathBuf,
    /// A subset of `rwm`.
    pub permissions: String,
}

pub(crate) struct BundleInput<'a> {
    pub spec: &'a ContainerSpec,
    pub image: &'a ImageConfig,
    pub host: &'a HostFacts,
    pub hostname: &'a str,
    pub rootfs: &'a Path,
    /// The mounted root, for the image's user database.
    pub root: &'a OwnedFd,
    pub cgroup: String,
    /// Namespaces to join by path.
    pub namespaces: &'a [(LinuxNamespaceType, PathBuf)],
    pub host_pid: bool,
    /// Parent paths first.
    pub binds: &'a [BindMount],
    /// The host's devices, for a privileged container.
    pub host_devices: &'a [LinuxDevice],
    pub granted_devices: &'a [GrantedDevice],
    /// On cgroup v1, the directories that the container sees, by their names in /sys/fs/cgroup.
    pub v1_cgroups: &'a [(&'a str, PathBuf)],
    /// A profile that is loaded, or `None` to run unconfined.
    pub apparmor_profile: Option<String>,
}

pub(crate) fn config(input: &BundleInput) -> Result<Spec, BundleError> {
    let root = RootBuilder::default().path(input.rootfs).readonly(input.spec.security.read_only_root);
    let process = process::process(input)?;
    let linux = linux(input, process.user())?;

    let mut config = SpecBuilder::default()
        .version("1.0.2")
        .process(process)
        .root(root.build()?)
        .mounts(mounts::mounts(input)?)
        .linux(linux)
        .build()?;

    // The pod's UTS namespace already has its hostname.
    config.set_hostname(None).set_annotations(None);
    config.set_hooks(hooks(&input.spec.device_edits)?);
    Ok(config)
}

fn hooks(edits: &Edits) -> Result<Option<Hooks>, OciSpecError> {
    if edits.hooks.is_empty() {
        return Ok(None);
    }

    let mut by_stage = BTreeMap::<HookStage, Vec<Hook>>::new();
    for source in &edits.hooks {
        let mut hook = Hook::default();
        hook.set_path(source.path.clone()).set_args(source.args.clone()).set_env(source.env.clone());
        hook.set_timeout(source.timeout_seconds.map(|seconds| seconds.get().into()));
        by_stage.entry(source.stage).or_default().push(hook);
    }

    // The stages have the same names in both specifications.
    Ok(Some(serde_json::from_value(serde_json::to_value(by_stage)?)?))
}

fn linux(input: &BundleInput, user: &User) -> Result<Linux, BundleError> {
    let security = &input.spec.security;
    let mut linux = LinuxBuilder::default()
        .cgroups_path(&input.cgroup)
        .resources(limits::resources(input)?)
        .namespaces(namespaces(input))
        .build()?;

    let is_confined = !security.privileged;
    linux.set_devices(Some(devices(input, user)).filter(|devices| !devices.is_empty()));
    linux.set_masked_paths(is_confined.then(|| to_strings(MASKED_PATHS)));
    linux.set_readonly_paths(is_confined.then(|| to_strings(READ_ONLY_PATHS)));

    if is_confined && !security.seccomp_unconfined {
        let capabilities = capabilities::capabilities(security, input.host)?;
        linux.set_seccomp(Some(seccomp::profile(&capabilities, security.allows_socketcall)?));
    }

    Ok(linux)
}

/// A device below a volume would be created in that volume, which may be a directory of the host.
fn devices(input: &BundleInput, user: &User) -> Vec<LinuxDevice> {
    let is_in_volume =
        |device: &LinuxDevice| input.binds.iter().any(|bind| device.path().starts_with(&bind.target));
    let all_devices =
        input.host_devices.iter().chain(input.granted_devices.iter().map(|granted| &granted.device));
    let by_path: BTreeMap<_, _> = all_devices.map(|device| (device.path(), device)).collect();

    let with_owner = |device: &LinuxDevice| {
        let mut owned = device.clone();
        owned.set_uid(device.uid().or(Some(user.uid()))).set_gid(device.gid().or(Some(user.gid())));
        owned
    };
    by_path.into_values().filter(|device| !is_in_volume(device)).map(with_owner).collect()
}

fn to_strings(texts: &[&str]) -> Vec<String> {
    texts.iter().copied().map(String::from).collect()
}

const MASKED_PATHS: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

const READ_ONLY_PATHS: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

fn namespaces(input: &BundleInput) -> Vec<LinuxNamespace> {
    use LinuxNamespaceType::{Cgroup, Mount, Pid};

    let joined = input.namespaces.iter().map(|(kind, path)| (*kind, Some(path.clone())));
    let is_joined = |kind| input.namespaces.iter().any(|(joined, _)| *joined == kind);
    let created =
        [Pid, Mount, Cgroup].into_iter().filter(|kind| !(is_joined(*kind) || input.host_pid && *kind == Pid));
    let all_namespaces = joined.chain(created.map(|kind| (kind, None)));
    all_namespaces
        .map(|(kind, path)| LinuxNamespace::default().set_typ(kind).set_path(path).clone())
        .collect()
}

#[cfg(test)]
mod tests;
