//! Reads the resource usage of this node and its containers, and derives CPU rates from two readings.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_disks::volumes::jobs::Space;
use jiff::Timestamp;
use runtime::ids::{ContainerName, PodUid};
use runtime::state::ContainerStatus;
use runtime::{DiskCounters, Runtime};
use serde::{Deserialize, Serialize};

/// A clock tick of /proc on Linux.
const TICK_NS: u64 = 10_000_000;
/// Columns of /proc/stat's first line: user, nice, system, irq, softirq.
const BUSY_COLUMNS: [usize; 5] = [1, 2, 3, 6, 7];
/// A sample is reused for this long, and is the start of the next one's window for that long.
const REUSE_MS: u64 = 5_000;
const MAX_WINDOW_MS: u64 = 60_000;
/// The window of a sample that has no usable predecessor.
const FIRST_WINDOW: Duration = Duration::from_secs(1);
/// A disk that hangs must not hold back the other figures.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceUsage {
    pub cpu_ns: u64,
    /// The rate during the sample's window.
    pub nanocores: u64,
    /// Excludes what the kernel can reclaim.
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeUsage {
    pub time: Timestamp,
    pub window_ms: u64,
    pub used: ResourceUsage,
    pub memory_total: u64,
    /// See [`read_disk`]. Only the report for the metrics API has it.
    pub disk_bytes: Option<u64>,
    /// By UID. Only pods with a running container.
    pub pods: BTreeMap<String, PodUsage>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PodUsage {
    pub namespace: String,
    pub name: String,
    /// Bytes received and sent. `None` on the host's network.
    pub network: Option<[u64; 2]>,
    /// Received and sent. Other nodes have no use for them.
    #[serde(skip)]
    pub packets: Option<[Packets; 2]>,
    pub containers: BTreeMap<String, ContainerUsage>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerUsage {
    pub image: String,
    pub started: Timestamp,
    pub used: ResourceUsage,
    pub counters: runtime::Counters,
    /// By device. Only [`read_with_disks`] fills it.
    #[serde(skip)]
    pub disks: BTreeMap<String, DiskCounters>,
}

/// An interface's packets in one direction.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Packets {
    pub total: u64,
    pub errors: u64,
    pub dropped: u64,
}

fn parse_column(text: &str, name: &str, column: usize) -> Option<u64> {
    text.lines()
        .find(|line| line.trim_start().starts_with(name))?
        .split_whitespace()
        .nth(column)?
        .parse()
        .ok()
}

/// The machine's CPU time that is neither idle nor stolen, its memory in use, and its total memory.
pub fn read_machine() -> (ResourceUsage, u64) {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    parse_machine(&read("/proc/stat"), &read("/proc/meminfo"))
}

fn parse_machine(stat: &str, meminfo: &str) -> (ResourceUsage, u64) {
    let ticks: u64 = BUSY_COLUMNS.iter().filter_map(|column| parse_column(stat, "cpu ", *column)).sum();
    let [total, available] =
        ["MemTotal:", "MemAvailable:"].map(|name| parse_column(meminfo, name, 1).unwrap_or(0) << 10);

    let cpu_ns = ticks.wrapping_mul(TICK_NS);
    let used = ResourceUsage { cpu_ns, nanocores: 0, memory_bytes: total.saturating_sub(available) };
    (used, total)
}

/// The bytes that are not available on the disk whose size is the node's `ephemeral-storage` capacity.
pub async fn read_disk(data: PathBuf) -> Option<u64> {
    let measurement = clock::blocking(move || Space::of(&data.join("pods")).or_else(|| Space::of(&data)));
    let space = tokio::time::timeout(DISK_TIMEOUT, measurement).await.ok()?.ok()??;
    Some(space.capacity.saturating_sub(space.available))
}

/// The bytes and the packets of a pod's first interface, from its /proc/net/dev.
fn parse_network(table: &str) -> Option<([u64; 2], [Packets; 2])> {
    // A long count follows the colon without a space.
    let table = table.replace(':', ": ");
    let column = |index| parse_column(&table, "eth0:", index);
    let packets = |first| {
        Some(Packets { total: column(first)?, errors: column(first + 1)?, dropped: column(first + 2)? })
    };

    // Column 1 has the received bytes, and column 9 the sent bytes.
    Some(([column(1)?, column(9)?], [packets(2)?, packets(10)?]))
}

/// Like [`read`], with each container's disk operations.
pub async fn read_with_disks(runtime: &Runtime) -> NodeUsage {
    let mut node = read(runtime).await;
    for (uid, pod) in &mut node.pods {
        for (name, container) in &mut pod.containers {
            if let (Ok(uid), Ok(name)) = (PodUid::new(uid.as_str()), ContainerName::new(name.as_str())) {
                container.disks = runtime.disk_counters(&uid, &name).await;
            }
        }
    }

    node
}

/// The current counters, without rates.
pub async fn read(runtime: &Runtime) -> NodeUsage {
    let mut pods = BTreeMap::new();
    for pod in runtime.pods().await {
        let mut usage = PodUsage::default();
        let spec = pod.spec;

        for container in pod.containers {
            let ContainerStatus::Running(started) = container.status else { continue };
            let counters = runtime.counters(&spec.uid, &container.name).await;
            let used = ResourceUsage {
                cpu_ns: counters.cpu_ns,
                nanocores: 0,
                memory_bytes: counters.working_set_bytes,
            };
            let image = container.image_name.unwrap_or_else(|| container.image.to_string());
            let container_usage = ContainerUsage {
                image,
                started: Timestamp::from_millisecond(started.started_at.nanos() / 1_000_000)
                    .unwrap_or_default(),
                used,
                counters,
                disks: BTreeMap::new(),
            };

            usage.containers.insert(container.name.as_str().into(), container_usage);
            if usage.network.is_none() && !spec.host_network {
                let table = std::fs::read_to_string(format!("/proc/{}/net/dev", started.pid));
                (usage.network, usage.packets) = parse_network(&table.unwrap_or_default()).unzip();
            }
        }

        if !usage.containers.is_empty() {
            pods.insert(
                spec.uid.as_str().into(),
                PodUsage { namespace: spec.namespace, name: spec.name, ..usage },
            );
        }
    }

    let (used, memory_total) = read_machine();
    NodeUsage { time: clock::wall(), window_ms: 0, used, memory_total, disk_bytes: None, pods }
}

impl NodeUsage {
    /// Adds the CPU rates since an earlier reading. A container that has started since then is averaged over its life.
    pub(super) fn with_rates_since(mut self, earlier_reading: &NodeUsage, window_ms: u64) -> NodeUsage {
        let rate = |ns: u64, ms: u64| (u128::from(ns) * 1000 / u128::from(ms.max(1))) as u64;
        self.used.nanocores = rate(self.used.cpu_ns.saturating_sub(earlier_reading.used.cpu_ns), window_ms);

        for (uid, pod) in &mut self.pods {
            for (name, current) in &mut pod.containers {
                let earlier_usage = earlier_reading.pods.get(uid).and_then(|pod| pod.containers.get(name));
                current.used.nanocores =
                    match earlier_usage.filter(|earlier_usage| earlier_usage.started == current.started) {
                        Some(earlier_usage) => {
                            rate(current.used.cpu_ns.saturating_sub(earlier_usage.used.cpu_ns), window_ms)
                        }
                        None => {
                            let life_ms =
                                u64::try_from(self.time.as_millisecond() - current.started.as_millisecond());
                            rate(current.used.cpu_ns, life_ms.unwrap_or(0).max(1000))
                        }
                    };
            }
        }

        NodeUsage { window_ms, ..self }
    }
}

impl PodUsage {
    pub fn total(&self) -> ResourceUsage {
        let sum = |field: fn(&ResourceUsage) -> u64| {
            self.containers.values().map(|container| field(&container.used)).sum()
        };
        ResourceUsage {
            cpu_ns: sum(|used| used.cpu_ns),
            nanocores: sum(|used| used.nanocores),
            memory_bytes: sum(|used| used.memory_bytes),
        }
    }
}

/// The latest sample, and when it was taken.
#[derive(Default)]
pub struct Sampler(tokio::sync::Mutex<Option<(u64, Arc<NodeUsage>)>>);

impl Sampler {
    pub async fn sample(&self, runtime: &Runtime) -> Arc<NodeUsage> {
        let mut last_sample = self.0.lock().await;
        let (window_start_ms, earlier_reading) = match last_sample.clone() {
            Some((taken_ms, sample)) if clock::millis() - taken_ms < REUSE_MS => return sample,
            Some((taken_ms, sample)) if clock::millis() - taken_ms < MAX_WINDOW_MS => (taken_ms, sample),
            _ => {
                let first_reading = Arc::new(read(runtime).await);
                let taken_ms = clock::millis();
                tokio::time::sleep(FIRST_WINDOW).await;
                (taken_ms, first_reading)
            }
        };

        let reading = read(runtime).await;
        let now = clock::millis();
        let sample = Arc::new(reading.with_rates_since(&earlier_reading, now - window_start_ms));
        *last_sample = Some((now, sample.clone()));
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_and_caches_do_not_count() {
        let meminfo = "MemTotal:  100 kB\nMemFree:  5 kB\nMemAvailable:  98 kB\n";
        let (used, total) = parse_machine("cpu  1 2 3 900 800 4 5 700 1 0\ncpu0 1 1 1\n", meminfo);
        assert_eq!((used.cpu_ns, used.memory_bytes, total), (150_000_000, 2048, 102_400));
    }

    #[test]
    fn network_counters_are_read_by_direction() {
        let table = "    lo: 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n  eth0:100 1 2 3 0 0 0 0 200 4 5 6 0 0 0 0\n";
        let packets = [1, 4].map(|total| Packets { total, errors: total + 1, dropped: total + 2 });
        assert_eq!(parse_network(table), Some(([100, 200], packets)));
    }

    #[test]
    fn a_restarted_container_is_averaged_over_its_new_life() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let reading = |time, started, cpu_seconds: u64| {
            let used = ResourceUsage { cpu_ns: cpu_seconds * 1_000_000_000, ..ResourceUsage::default() };
            let container = ContainerUsage { started: at(started), used, ..ContainerUsage::default() };
            let pod = PodUsage { containers: [("c".into(), container)].into(), ..PodUsage::default() };
            NodeUsage { time: at(time), pods: [("u".into(), pod)].into(), ..NodeUsage::default() }
        };

        let rate =
            |now: NodeUsage| now.with_rates_since(&reading(100, 0, 50), 10_000).pods["u"].total().nanocores;
        assert_eq!([rate(reading(110, 0, 55)), rate(reading(110, 106, 1))], [500_000_000, 250_000_000]);
    }
}
