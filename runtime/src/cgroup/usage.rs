//! Reads a container's CPU, memory and process usage. Memory excludes the reclaimable page cache.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Cgroups, below};
use crate::ids::{ContainerName, PodUid};

/// More is no limit: what the first version of cgroups says where there is none.
const NO_LIMIT: u64 = 1 << 60;
/// Clock ticks a second in /proc on Linux.
const TICKS: u64 = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub cpu_ns: u64,
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub processes: Vec<Process>,
}

/// As the host sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    pub parent: i32,
    pub uid: u32,
    pub cpu_seconds: u64,
    pub command: String,
}

impl Cgroups {
    /// What cannot be read is nothing: the container may end meanwhile.
    pub fn usage(&self, uid: &PodUid, name: &ContainerName) -> Usage {
        let path = self.container(uid, name);
        let at = |controller: &str| -> Option<PathBuf> {
            let wanted =
                |h: &&super::Hierarchy| self.unified || h.controllers.iter().any(|c| c == controller);
            self.hierarchies.iter().find(wanted).map(|h| below(&h.mount, &path))
        };
        let (cpu, memory) = (at("cpuacct").unwrap_or_default(), at("memory").unwrap_or_default());
        let (cpu_ns, used, limit, idle) = match self.unified {
            true => (
                field(&cpu.join("cpu.stat"), "usage_usec") * 1000,
                "memory.current",
                "memory.max",
                "inactive_file",
            ),
            false => (
                number(&cpu.join("cpuacct.usage")),
                "memory.usage_in_bytes",
                "memory.limit_in_bytes",
                "total_inactive_file",
            ),
        };
        let idle = field(&memory.join("memory.stat"), idle);
        let limit = Some(number(&memory.join(limit))).filter(|limit| (1..NO_LIMIT).contains(limit));
        let pids = self.pids(&path).unwrap_or_default();
        Usage {
            cpu_ns,
            memory_bytes: number(&memory.join(used)).saturating_sub(idle),
            memory_limit_bytes: limit,
            processes: pids.into_iter().filter_map(process).collect(),
        }
    }
}

/// Zero also for `max`.
fn number(file: &Path) -> u64 {
    fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

fn field(file: &Path, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}

fn process(pid: i32) -> Option<Process> {
    let folder = PathBuf::from(format!("/proc/{pid}"));
    let (parent, cpu_seconds, name) = parse_stat(&fs::read_to_string(folder.join("stat")).ok()?)?;
    let words = fs::read(folder.join("cmdline")).ok()?;
    let words = String::from_utf8_lossy(&words).trim_end_matches('\0').replace('\0', " ");
    // A process of the kernel, or one that has ended, has no words.
    let command = if words.is_empty() { format!("[{name}]") } else { words };
    Some(Process { pid, parent, uid: fs::metadata(&folder).ok()?.uid(), cpu_seconds, command })
}

/// Parent, seconds of processor time and name. The name may hold anything, brackets too.
fn parse_stat(text: &str) -> Option<(i32, u64, String)> {
    let (before, after) = text.rsplit_once(')')?;
    let name = before.split_once('(')?.1;
    let fields: Vec<&str> = after.split_whitespace().collect();
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some((fields.get(1)?.parse().ok()?, ticks / TICKS, name.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_may_be_called_anything() {
        let stat = "42 (a) b (c) S 7 42 42 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 1 0 100 0 0";
        assert_eq!(parse_stat(stat), Some((7, 3, "a) b (c".into())));
        assert_eq!(parse_stat("42 (a"), None);
    }
}
