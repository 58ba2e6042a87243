//! Finds this node's running containers without the runtime or the agent's flags, for `skein node reset` and drills.
//!
//! Reads `/proc` and the OCI bundles, which every release writes alike.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;

/// The directories that running pods were started with.
#[derive(Debug, PartialEq, Eq)]
pub struct Directories {
    pub data: PathBuf,
    pub run: PathBuf,
}

/// The directories of a running pod, if they are not the given ones.
pub fn other_directories(data: &Path, run: &Path) -> Option<Directories> {
    // A network namespace has one agent. The shims in other namespaces belong to other nodes.
    let namespace = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    let own_namespace = namespace(Path::new("/proc/thread-self"));
    processes().filter(|process| namespace(&process.path) == own_namespace).find_map(|process| {
        let pod = shim_directory(&process.command)?;
        let directories = Directories {
            data: data_directory(&pod).unwrap_or_else(|| data.into()),
            run: pod.parent()?.parent()?.into(),
        };
        (!is_same_path(&directories.data, data) || !is_same_path(&directories.run, run))
            .then_some(directories)
    })
}

/// The uids of the pods that have files in either directory.
pub fn pod_uids(data: &Path, run: &Path) -> BTreeSet<String> {
    let pods = [data, run].into_iter().flat_map(|directory| directory_entries(&directory.join("pods")));
    pods.filter_map(|pod| Some(pod.file_name()?.to_str()?.to_string())).collect()
}

/// A process of a pod.
#[derive(Debug, PartialEq, Eq)]
pub struct PodProcess {
    pub pid: i32,
    pub cgroup_parent: String,
    pub is_shim: bool,
}

impl PodProcess {
    pub fn kill(&self) {
        // It may have exited since.
        let _ = kill(Pid::from_raw(self.pid), Signal::SIGKILL);
    }
}

/// The processes in the cgroups of these pods, under whatever parent.
pub fn of_pods(uids: &BTreeSet<String>) -> Vec<PodProcess> {
    let pod_processes = processes().filter_map(|process| {
        let cgroups = fs::read_to_string(process.path.join("cgroup")).ok()?;
        cgroups.lines().find_map(|line| pod_process_of_cgroup(process.pid, line, uids))
    });
    pod_processes.collect()
}

/// The cgroup parent of these pods, if one has a process. A container takes precedence: a later agent may have moved the shim.
pub fn cgroup_parent(uids: &BTreeSet<String>) -> Option<String> {
    of_pods(uids).into_iter().min_by_key(|process| process.is_shim).map(|process| process.cgroup_parent)
}

/// Parses a line of `/proc/PID/cgroup` that ends in `PARENT/[limited/]podUID/CONTAINER` or `PARENT/shimUID`.
fn pod_process_of_cgroup(pid: i32, line: &str, uids: &BTreeSet<String>) -> Option<PodProcess> {
    // A line is `ID:CONTROLLERS:PATH`.
    let path = line.splitn(3, ':').nth(2)?;
    path.match_indices('/').find_map(|(slash_index, _)| {
        let name = path[slash_index + 1..].split('/').next()?;
        let uid = name.strip_prefix("pod").or_else(|| name.strip_prefix("shim"))?;
        let is_shim = name.starts_with("shim");

        let parent = &path[..slash_index];
        let above_group = parent.rsplit_once('/').filter(|(_, last)| !is_shim && *last == runtime::POD_GROUP);
        let cgroup_parent = above_group.map_or(parent, |(above, _)| above).into();

        uids.contains(uid).then_some(PodProcess { pid, cgroup_parent, is_shim })
    })
}

/// `RUN/pods/UID`, if this is the command line of a shim.
fn shim_directory(command: &str) -> Option<PathBuf> {
    Some(command.strip_prefix("skein\0shim\0--dir\0")?.split('\0').next()?.into())
}

/// The part of an OCI bundle's `config.json` that is needed here.
#[derive(Deserialize)]
struct Bundle {
    root: Root,
}

#[derive(Deserialize)]
struct Root {
    path: String,
}

/// A container's root is below `DATA/pods/UID`.
fn data_directory(pod: &Path) -> Option<PathBuf> {
    let marker = format!("/pods/{}/", pod.file_name()?.to_str()?);
    directory_entries(&pod.join("bundles")).find_map(|bundle| {
        let config: Bundle = serde_json::from_slice(&fs::read(bundle.join("config.json")).ok()?).ok()?;
        Some(config.root.path.split_once(&marker)?.0.into())
    })
}

fn is_same_path(first: &Path, second: &Path) -> bool {
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
    resolved(first) == resolved(second)
}

struct Process {
    pid: i32,
    path: PathBuf,
    command: String,
}

/// The running user processes: zombies and kernel threads have no command line.
fn processes() -> impl Iterator<Item = Process> {
    directory_entries(Path::new("/proc")).filter_map(|path| {
        let pid = path.file_name()?.to_str()?.parse().ok()?;
        let command = fs::read(path.join("cmdline")).ok().filter(|command| !command.is_empty())?;
        Some(Process { pid, path, command: String::from_utf8_lossy(&command).into_owned() })
    })
}

fn directory_entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_parent_comes_from_known_pods_only() {
        let uids = BTreeSet::from(["1-a".to_string()]);
        let parent = |line| {
            pod_process_of_cgroup(7, line, &uids).map(|process| (process.cgroup_parent, process.is_shim))
        };
        assert_eq!(parent("4:cpu,cpuacct:/pods/skein/pod1-a/web"), Some(("/pods/skein".into(), false)));
        assert_eq!(parent("0::/skein/limited/pod1-a/web"), Some(("/skein".into(), false)));
        assert_eq!(parent("0::/skein/shim1-a"), Some(("/skein".into(), true)));
        assert_eq!(parent("0::/kubepods/pod1-ab/web"), None);
        assert_eq!(parent("0::/"), None);
    }
}
