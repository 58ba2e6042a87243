//! The network, UTS and IPC namespaces that a pod's containers share. Bind mounts keep them alive, so no
//! pause container is needed. Only `lo` is brought up here; netfabric configures addresses and routes.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::LinuxNamespaceType::{self, Ipc, Network, Uts};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::sethostname;

use super::{Inner, mounts};
use crate::ids::PodUid;
use crate::paths::Paths;
use crate::spec::PodSpec;
use crate::state::ContainerStatus;
use crate::sys;
use crate::thread::on_own_thread;
use images::files;

/// OCI type and the file's name in /proc/PID/ns (and in our run directory, followed by `ns`).
const POD_NAMESPACES: [(LinuxNamespaceType, &str); 3] = [(Network, "net"), (Uts, "uts"), (Ipc, "ipc")];

#[derive(Debug, thiserror::Error)]
#[error("sysctl {0}")]
pub(super) struct SysctlError(String);

/// The OCI type and path of each of the pod's namespaces, except those shared with the host.
pub(super) fn of_pod(paths: &Paths, spec: &PodSpec) -> Vec<(LinuxNamespaceType, PathBuf)> {
    let is_hosts = |kind| spec.host_network && kind == Network || spec.host_ipc && kind == Ipc;
    let namespaces = POD_NAMESPACES.iter().filter(|(kind, _)| !is_hosts(*kind));
    namespaces.map(|(kind, file)| (*kind, paths.namespace(file, &spec.uid))).collect()
}

/// Creates and pins the namespaces that are not pinned yet.
pub(super) fn pin(paths: &Paths, spec: &PodSpec) -> io::Result<()> {
    let namespaces = of_pod(paths, spec);
    if namespaces.iter().all(|(_, path)| is_pinned(path)) {
        return Ok(());
    }

    unpin(paths, &spec.uid)?;
    for (_, path) in &namespaces {
        if let Some(directory) = path.parent() {
            files::create_private_dir(directory)?;
        }
        File::create(path)?;
    }

    on_own_thread(|| create_and_pin(paths, spec, &namespaces))
}

/// The process of another pod whose PID namespace this pod's containers join.
pub(super) fn joined_process(inner: &Inner, spec: &PodSpec) -> io::Result<Option<i32>> {
    let Some(joined_uid) = &spec.joined.pid else { return Ok(None) };
    let mut containers = inner.find_pod(joined_uid).into_iter().flat_map(|pod| pod.state().containers);
    let running_pid = containers.find_map(|container| match container.status {
        ContainerStatus::Running(started) => Some(started.pid),
        _ => None,
    });

    running_pid.map(Some).ok_or_else(|| io::Error::other("the container that --pid names is not running"))
}

/// Runs `work` in the pod's network namespace, which may be the host's.
pub(super) fn in_network<T: Send>(
    paths: &Paths,
    spec: &PodSpec,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    if spec.host_network {
        return work();
    }

    let network = File::open(paths.namespace("net", &spec.uid))?;
    on_own_thread(|| {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        work()
    })
}

/// Succeeds if the namespaces do not exist.
pub(super) fn unpin(paths: &Paths, uid: &PodUid) -> io::Result<()> {
    for (_, file) in POD_NAMESPACES {
        let path = paths.namespace(file, uid);
        mounts::unmount(&path)?;
        files::remove_file(&path)?;
    }
    Ok(())
}

fn is_pinned(path: &Path) -> bool {
    nix::sys::statfs::statfs(path)
        .is_ok_and(|statfs| statfs.filesystem_type() == nix::sys::statfs::NSFS_MAGIC)
}

/// Runs on a dedicated thread, so the namespace changes end when the thread exits.
fn create_and_pin(
    paths: &Paths,
    spec: &PodSpec,
    namespaces: &[(LinuxNamespaceType, PathBuf)],
) -> io::Result<()> {
    for (uses_host, joined_pod, file, flag) in [
        (spec.host_network, &spec.joined.network, "net", CloneFlags::CLONE_NEWNET),
        (spec.host_ipc, &spec.joined.ipc, "ipc", CloneFlags::CLONE_NEWIPC),
    ] {
        match joined_pod {
            _ if uses_host => {}
            Some(joined_pod) => setns(File::open(paths.namespace(file, joined_pod))?, flag)?,
            None => unshare(flag)?,
        }
    }

    unshare(CloneFlags::CLONE_NEWUTS)?;
    sethostname(&spec.hostname)?;

    if !spec.host_network && spec.joined.network.is_none() {
        sys::loopback_up()?;

        // Allow `ping` without a capability, as containerd does. If the kernel rejects this, only `ping`
        // fails.
        let _ = set_sysctl("net.ipv4.ping_group_range", "0 2147483647");

        // The ports are private to the pod, so low ports need not require root.
        let _ = set_sysctl("net.ipv4.ip_unprivileged_port_start", "0");
    }

    for (name, value) in &spec.sysctls {
        if let Err(cause) = set_sysctl(name, value) {
            return Err(io::Error::new(cause.kind(), SysctlError(format!("{name}={value}: {cause}"))));
        }
    }

    for (kind, target) in namespaces {
        let file =
            POD_NAMESPACES.iter().find(|(candidate, _)| candidate == kind).map_or("", |(_, file)| file);
        let source = format!("/proc/thread-self/ns/{file}");
        mount(Some(source.as_str()), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    }

    Ok(())
}

/// Sets a sysctl in this thread's namespaces.
fn set_sysctl(name: &str, value: &str) -> io::Result<()> {
    std::fs::write(Path::new("/proc/sys").join(name.replace('.', "/")), value)
}
