//! Caps the memory and processes of a whole testbed, so that a large one cannot exhaust the machine.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{Testbed, cgroups};

/// The cgroup of the hosts' inits, agents and shims, beside those of the hosts' pods.
const SYSTEM_CGROUP: &str = "system";
/// The cgroup of the agents that do not queue for the CPU with the others.
const FAVOURED_CGROUP: &str = "favoured";

/// One resource, with its files in cgroup v2 and v1.
struct Resource {
    limit_files: &'static [&'static str],
    /// Before Linux 5.19 and 6.1, there is no peak, and the current use takes its place.
    peak_files: &'static [&'static str],
}

const MEMORY: Resource = Resource {
    limit_files: &["memory.max", "memory.limit_in_bytes"],
    peak_files: &["memory.peak", "memory.max_usage_in_bytes", "memory.current"],
};
const TASKS: Resource = Resource { limit_files: &["pids.max"], peak_files: &["pids.peak", "pids.current"] };

/// An amount of both resources.
#[derive(Debug, Clone, Copy)]
pub struct Amounts {
    /// Includes the kernel's memory and the page cache.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub tasks: u64,
}

/// The caps of one testbed. They end with it.
#[derive(Debug)]
pub struct Limits {
    pub caps: Amounts,
    memory_cgroup: PathBuf,
    tasks_cgroup: PathBuf,
}

impl Limits {
    /// Caps the hosts that are up at a percentage of what the machine has. They must not run anything yet.
    pub fn impose(testbed: &Testbed, percent: u64) -> io::Result<Limits> {
        let machine = machine_amounts()?;
        let caps = Amounts {
            memory_bytes: machine.memory_bytes / 100 * percent,
            tasks: machine.tasks * percent / 100,
        };

        let limits = Limits {
            caps,
            memory_cgroup: MEMORY.cap(testbed, caps.memory_bytes)?,
            tasks_cgroup: TASKS.cap(testbed, caps.tasks)?,
        };

        // With an equal share for each host, the leader would get a hundredth of the machine, and its heartbeats would wait
        // for the other hosts' background work in spite of their priority.
        let cpu_cgroup = create_heavy_cgroup(testbed, SYSTEM_CGROUP)?;
        for cgroup in [&limits.memory_cgroup, &limits.tasks_cgroup].into_iter().chain(&cpu_cgroup) {
            let system = cgroup.join(SYSTEM_CGROUP);
            fs::create_dir_all(&system)?;

            for pid in testbed.hosts().iter().filter_map(|host| host.init_pid().ok()) {
                fs::write(system.join("cgroup.procs"), pid.to_string())?;
            }
        }

        Ok(limits)
    }

    /// The most that the testbed has used.
    pub fn peak(&self) -> io::Result<Amounts> {
        Ok(Amounts {
            memory_bytes: MEMORY.peak(&self.memory_cgroup)?,
            tasks: TASKS.peak(&self.tasks_cgroup)?,
        })
    }
}

impl Resource {
    /// Sets the limit in the hierarchy that controls the resource, and returns the testbed's cgroup there.
    fn cap(&self, testbed: &Testbed, limit: u64) -> io::Result<PathBuf> {
        for cgroup in cgroups::directories_of_run(testbed.run_id()) {
            if let Some(file) = first_existing(&cgroup, self.limit_files) {
                fs::write(file, limit.to_string())?;
                return Ok(cgroup);
            }
        }

        Err(io::Error::other(format!("no cgroup has {}: enable its controller", self.limit_files[0])))
    }

    fn peak(&self, cgroup: &Path) -> io::Result<u64> {
        read_number(&first_existing(cgroup, self.peak_files).ok_or(io::ErrorKind::NotFound)?)
    }
}

/// Gives these processes together as much CPU weight as all other agents. They stay within the caps.
pub fn favour(testbed: &Testbed, pids: &[i32]) -> io::Result<()> {
    let cgroup = create_heavy_cgroup(testbed, FAVOURED_CGROUP)?;
    let cgroup = cgroup.ok_or(io::Error::other("no cgroup has a CPU weight: enable its controller"))?;

    for pid in pids {
        fs::write(cgroup.join(FAVOURED_CGROUP).join("cgroup.procs"), pid.to_string())?;
    }
    Ok(())
}

/// Creates a cgroup with the CPU weight of all hosts, and returns its parent: the testbed's cgroup in that hierarchy.
fn create_heavy_cgroup(testbed: &Testbed, name: &str) -> io::Result<Option<PathBuf>> {
    let hosts = testbed.hosts().len();
    let weights = [("cpu.weight", (100 * hosts).min(10_000)), ("cpu.shares", 1_024 * hosts)];

    for cgroup in cgroups::directories_of_run(testbed.run_id()) {
        if let Some((file, weight)) = weights.iter().find(|(file, _)| cgroup.join(file).exists()) {
            let child = cgroup.join(name);
            fs::create_dir_all(&child)?;
            fs::write(child.join(file), weight.to_string())?;
            return Ok(Some(cgroup));
        }
    }

    Ok(None)
}

fn first_existing(directory: &Path, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| directory.join(name)).find(|path| path.exists())
}

fn machine_amounts() -> io::Result<Amounts> {
    let pids = read_number("/proc/sys/kernel/pid_max".as_ref())?;
    let threads = read_number("/proc/sys/kernel/threads-max".as_ref())?;

    Ok(Amounts { memory_bytes: nix::sys::sysinfo::sysinfo()?.ram_total(), tasks: pids.min(threads) })
}

fn read_number(path: &Path) -> io::Result<u64> {
    fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
}
