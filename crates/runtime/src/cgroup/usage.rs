//! Reads a container's CPU, memory and process usage. Memory excludes the reclaimable page cache.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

pub use api::skein_v1::usage::{Process, Usage};
use serde::{Deserialize, Serialize};

use super::{Cgroups, directory_in};
use crate::ids::{ContainerName, PodUid};

/// Values from here up mean "unlimited", which cgroup v1 reports as a huge number.
const NO_LIMIT: u64 = 1 << 60;
/// Clock ticks per second in /proc on Linux.
const TICKS_PER_SECOND: u64 = 100;

/// A container's cgroup counters. Unreadable values are zero, because the container may exit at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    pub cpu_ns: u64,
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_ns: u64,
    pub memory_bytes: u64,
    pub working_set_bytes: u64,
    pub anonymous_bytes: u64,
    pub cache_bytes: u64,
    pub swap_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub oom_kills: u64,
    pub threads: u64,
}

impl Cgroups {
    pub fn counters(&self, uid: &PodUid, name: &ContainerName) -> Counters {
        let path = self.container_path(uid, name);
        let read = |controller: &str, file: &str| {
            let directory = self.hierarchy(controller).map(|hierarchy| directory_in(&hierarchy.mount, &path));
            directory.and_then(|directory| fs::read_to_string(directory.join(file)).ok()).unwrap_or_default()
        };

        let by_version = |v2, v1| if self.is_v2 { v2 } else { v1 };
        let cpu = read("cpu", "cpu.stat");
        let memory = read("memory", "memory.stat");
        let (cpu_ns, throttled_ns) = if self.is_v2 {
            (stat_field(&cpu, "usage_usec") * 1000, stat_field(&cpu, "throttled_usec") * 1000)
        } else {
            (parse_number(&read("cpuacct", "cpuacct.usage")), stat_field(&cpu, "throttled_time"))
        };

        let memory_bytes =
            parse_number(&read("memory", by_version("memory.current", "memory.usage_in_bytes")));
        let limit = parse_number(&read("memory", by_version("memory.max", "memory.limit_in_bytes")));
        let swap_bytes = if self.is_v2 {
            parse_number(&read("memory", "memory.swap.current"))
        } else {
            stat_field(&memory, "total_swap")
        };

        Counters {
            cpu_ns,
            periods: stat_field(&cpu, "nr_periods"),
            throttled_periods: stat_field(&cpu, "nr_throttled"),
            throttled_ns,
            memory_bytes,
            working_set_bytes: memory_bytes
                .saturating_sub(stat_field(&memory, by_version("inactive_file", "total_inactive_file"))),
            anonymous_bytes: stat_field(&memory, by_version("anon", "total_rss")),
            cache_bytes: stat_field(&memory, by_version("file", "total_cache")),
            swap_bytes,
            memory_limit_bytes: Some(limit).filter(|limit| (1..NO_LIMIT).contains(limit)),
            oom_kills: stat_field(
                &read("memory", by_version("memory.events", "memory.oom_control")),
                "oom_kill",
            ),
            threads: parse_number(&read("pids", "pids.current")),
        }
    }

    pub fn usage(&self, uid: &PodUid, name: &ContainerName) -> Usage {
        let Counters { cpu_ns, working_set_bytes, memory_limit_bytes, .. } = self.counters(uid, name);
        let pids = self.pids(&self.container_path(uid, name)).unwrap_or_default();
        let processes = pids.into_iter().filter_map(read_process).collect();
        Usage { cpu_ns, memory_bytes: working_set_bytes, memory_limit_bytes, processes }
    }
}

/// Returns zero for anything that is not a number, including `max`.
pub(super) fn parse_number(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

pub(super) fn stat_field(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}

fn read_process(pid: i32) -> Option<Process> {
    let directory = PathBuf::from(format!("/proc/{pid}"));
    let (parent, cpu_seconds, name) = parse_stat(&fs::read_to_string(directory.join("stat")).ok()?)?;
    let cmdline = fs::read(directory.join("cmdline")).ok()?;
    let cmdline = String::from_utf8_lossy(&cmdline).trim_end_matches('\0').replace('\0', " ");

    // Kernel threads and zombies have an empty command line.
    let command = if cmdline.is_empty() { format!("[{name}]") } else { cmdline };
    Some(Process { pid, parent, uid: fs::metadata(&directory).ok()?.uid(), cpu_seconds, command })
}

/// Returns the parent PID, CPU seconds and name. The name may contain any character, including parentheses.
fn parse_stat(text: &str) -> Option<(i32, u64, String)> {
    let (before, after) = text.rsplit_once(')')?;
    let name = before.split_once('(')?.1;
    let fields: Vec<&str> = after.split_whitespace().collect();
    // After the name come the state, the parent's PID and, at 11 and 12, the user and system time.
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some((fields.get(1)?.parse().ok()?, ticks / TICKS_PER_SECOND, name.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parses_names_with_parentheses() {
        let stat = "42 (a) b (c) S 7 42 42 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 1 0 100 0 0";
        assert_eq!(parse_stat(stat), Some((7, 3, "a) b (c".into())));
        assert_eq!(parse_stat("42 (a"), None);
    }
}
