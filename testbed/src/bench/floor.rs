//! `testbed floor`: the kernel's work for a pod of `true`, with nothing around it.
//!
//! Each pod gets what skein's gets: namespaces, a veth pair, an overlay, cgroups, a confined process and three synced
//! records. It has no nftables rules. The command runs on a testbed's node, in network and mount namespaces of its own.

mod container;
mod network;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use runtime::CgroupVersion;

use crate::{cgroups, small_image};
use network::Network;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
const V1_CONTROLLERS: [&str; 8] =
    ["cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio"];
const ETC_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];
const NO_PATH: Option<&str> = None;

/// Runs `count` pods, one after the other. `directory` must not exist. The process must have one thread.
pub fn run(directory: &Path, cgroup_parent: &str, count: usize) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    mount(NO_PATH, "/", NO_PATH, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NO_PATH)?;

    fs::create_dir(directory)?;
    let layer = directory.join("layer");
    tar::Archive::new(small_image::layer()?.as_slice()).unpack(&layer)?;

    let node = Node {
        layer,
        pod_directory: directory.join("pod"),
        cgroups: Cgroups::below(cgroup_parent),
        network: Network::open()?,
        namespaces: ["net", "uts", "ipc"].into_iter().map(open_namespace).collect::<io::Result<_>>()?,
    };

    let result = (0..count).try_for_each(|_| node.run_pod());
    result.and(fs::remove_dir_all(directory))
}

fn open_namespace(kind: &str) -> io::Result<File> {
    File::open(format!("/proc/self/ns/{kind}"))
}

struct Node {
    layer: PathBuf,
    pod_directory: PathBuf,
    cgroups: Cgroups,
    network: Network,
    /// Those to return to after each pod.
    namespaces: Vec<File>,
}

impl Node {
    fn run_pod(&self) -> io::Result<()> {
        fs::create_dir(&self.pod_directory)?;
        std::env::set_current_dir(&self.pod_directory)?;
        create_files()?;

        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC)?;
        nix::unistd::sethostname("pod")?;
        self.network.connect(&Network::open()?)?;

        let layers = format!("lowerdir={},upperdir=upper,workdir=work,volatile", self.layer.display());
        mount_new("overlay", "root", MsFlags::MS_NODEV, &layers)?;
        mount_new("tmpfs", "shm", MsFlags::MS_NODEV | MsFlags::MS_NOSUID, "mode=1777")?;
        self.cgroups.create()?;

        container::run(&self.cgroups)?;
        write_record("exit.json")?;

        self.network.disconnect()?;
        self.cgroups.remove()?;

        for point in ["root", "shm"] {
            umount2(point, MntFlags::MNT_DETACH)?;
        }
        for namespace in &self.namespaces {
            setns(namespace, CloneFlags::empty())?;
        }

        fs::remove_dir_all(&self.pod_directory)
    }
}

fn create_files() -> io::Result<()> {
    for directory in ["upper", "work", "root", "shm"] {
        fs::create_dir(directory)?;
    }
    for file in ETC_FILES {
        fs::write(file, "\n")?;
    }

    File::create("log")?;
    write_record("pod.json")?;
    write_record("container.json")
}

fn write_record(name: &str) -> io::Result<()> {
    let mut file = File::create(name)?;
    file.write_all(b"{}")?;
    file.sync_all()?;

    File::open(".")?.sync_all()
}

fn mount_new(kind: &str, target: &str, flags: MsFlags, options: &str) -> io::Result<()> {
    Ok(mount(Some(kind), target, Some(kind), flags, Some(options))?)
}

/// A pod's cgroup in each hierarchy. Its container's is below it.
struct Cgroups {
    is_v2: bool,
    pods: Vec<PathBuf>,
}

impl Cgroups {
    fn below(parent: &str) -> Cgroups {
        let is_v2 = CgroupVersion::of_host() == Some(CgroupVersion::V2);
        let hierarchies = if is_v2 { &[""][..] } else { &V1_CONTROLLERS };

        let root = Path::new(CGROUP_ROOT);
        let parents = hierarchies.iter().map(|name| root.join(name).join(parent.trim_start_matches('/')));
        let mut pods: Vec<PathBuf> =
            parents.filter_map(|parent| Some(parent.canonicalize().ok()?.join("floor"))).collect();

        // Some hosts mount cpu and cpuacct together.
        pods.dedup();
        Cgroups { is_v2, pods }
    }

    fn containers(&self) -> impl Iterator<Item = PathBuf> {
        self.pods.iter().map(|pod| pod.join("container"))
    }

    fn create(&self) -> io::Result<()> {
        for directory in self.pods.iter().cloned().chain(self.containers()) {
            fs::create_dir(&directory)?;

            if directory.starts_with(Path::new(CGROUP_ROOT).join("cpuset")) {
                cgroups::inherit_cpuset(&directory.join(".."), &directory)?;
            }
        }
        Ok(())
    }

    fn remove(&self) -> io::Result<()> {
        self.containers().chain(self.pods.iter().cloned()).try_for_each(fs::remove_dir)
    }
}
