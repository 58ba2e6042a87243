//! The floor's container: a process that mounts its root, confines itself and executes `true`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::{execv, pivot_root};

use super::{Cgroups, ETC_FILES, NO_PATH, mount_new, open_namespace};
use crate::sys;

/// The number of v1 hierarchies whose limits a container sees.
const VISIBLE_HIERARCHIES: usize = 5;
/// skein denies about 60 calls, for each of three ABIs.
const SECCOMP_COMPARISONS: u8 = 180;
/// Docker's defaults, as a mask.
const KEPT_CAPABILITIES: u64 = 0xa804_25fb;
const LAST_CAPABILITY: u32 = 40;

const DEVICES: [(&str, u64, u64); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// Runs the container of the pod in the current directory, and waits for its exit.
pub fn run(cgroups: &Cgroups) -> io::Result<()> {
    let own_namespace = open_namespace("pid")?;
    unshare(CloneFlags::CLONE_NEWPID)?;

    if sys::fork_child()? {
        let Err(error) = enter(cgroups);
        eprintln!("error: the container did not start: {error}");
        std::process::exit(1);
    }

    setns(own_namespace, CloneFlags::CLONE_NEWPID)?;
    match wait()? {
        WaitStatus::Exited(_, 0) => Ok(()),
        status => Err(io::Error::other(format!("the container has failed: {status:?}"))),
    }
}

fn enter(cgroups: &Cgroups) -> io::Result<!> {
    for cgroup in cgroups.containers() {
        fs::write(cgroup.join("cgroup.procs"), "0")?;
    }
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWCGROUP)?;

    mount_new("proc", "root/proc", MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "")?;
    mount_new("sysfs", "root/sys", MsFlags::MS_RDONLY, "")?;
    mount_devices()?;
    mount_cgroups(cgroups)?;

    for file in ETC_FILES {
        let target = Path::new("root/etc").join(file);
        File::create(&target)?;
        bind(Path::new(file), &target)?;
    }

    std::env::set_current_dir("root")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    hide_kernel_files()?;

    sys::deny_unassigned_calls(SECCOMP_COMPARISONS)?;
    for capability in (0..=LAST_CAPABILITY).filter(|bit| KEPT_CAPABILITIES >> bit & 1 == 0) {
        sys::drop_capability(capability)?;
    }

    execv(c"/bin/true", &[c"true"]).map_err(io::Error::from)
}

fn mount_devices() -> io::Result<()> {
    mount_new("tmpfs", "root/dev", MsFlags::MS_NOSUID, "mode=755")?;
    for directory in ["root/dev/pts", "root/dev/mqueue", "root/dev/shm"] {
        fs::create_dir(directory)?;
    }

    mount_new("devpts", "root/dev/pts", MsFlags::MS_NOSUID, "newinstance")?;
    mount_new("mqueue", "root/dev/mqueue", MsFlags::MS_NOSUID, "")?;
    bind(Path::new("shm"), Path::new("root/dev/shm"))?;

    for (name, major, minor) in DEVICES {
        let mode = Mode::from_bits_truncate(0o666);
        mknod(&Path::new("root/dev").join(name), SFlag::S_IFCHR, mode, makedev(major, minor))?;
    }
    Ok(())
}

fn mount_cgroups(cgroups: &Cgroups) -> io::Result<()> {
    let root = "root/sys/fs/cgroup";
    if cgroups.is_v2 {
        return mount_new("cgroup2", root, MsFlags::MS_RDONLY, "");
    }

    mount_new("tmpfs", root, MsFlags::empty(), "")?;
    for (index, cgroup) in cgroups.containers().take(VISIBLE_HIERARCHIES).enumerate() {
        let target = Path::new(root).join(index.to_string());
        fs::create_dir(&target)?;
        bind_read_only(&cgroup, &target)?;
    }
    Ok(())
}

/// A kernel has only some of these paths.
fn hide_kernel_files() -> io::Result<()> {
    for path in READ_ONLY_PATHS.map(Path::new) {
        match bind_read_only(path, path) {
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(error) => return Err(error.into()),
        }
    }

    for path in MASKED_PATHS {
        match bind(Path::new("/dev/null"), Path::new(path)) {
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(Errno::ENOTDIR) => mount_new("tmpfs", path, MsFlags::MS_RDONLY, "")?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn bind(source: &Path, target: &Path) -> nix::Result<()> {
    mount(Some(source), target, NO_PATH, MsFlags::MS_BIND | MsFlags::MS_REC, NO_PATH)
}

fn bind_read_only(source: &Path, target: &Path) -> nix::Result<()> {
    bind(source, target)?;
    mount(NO_PATH, target, NO_PATH, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, NO_PATH)
}
