//! Presents container usage under the names of cAdvisor and the kubelet, which existing dashboards query.

use runtime::DiskCounters;
use serde_json::{Value, json};

use super::page::{Labels, Page, labels};
use super::usage::{ContainerUsage, NodeUsage, PodUsage, ResourceUsage};

type Column = (&'static str, &'static str, fn(&ContainerUsage) -> Option<f64>);

fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// The first three are also the kubelet's resource metrics.
const COLUMNS: [Column; 13] = [
    ("container_cpu_usage_seconds_total", "CPU time", |c| Some(seconds(c.used.cpu_ns))),
    ("container_memory_working_set_bytes", "Memory that cannot be reclaimed", |c| {
        Some(c.used.memory_bytes as f64)
    }),
    ("container_start_time_seconds", "When the container started", |c| Some(c.started.as_second() as f64)),
    ("container_memory_usage_bytes", "Memory including all caches", |c| Some(c.counters.memory_bytes as f64)),
    ("container_memory_rss", "Anonymous memory", |c| Some(c.counters.anonymous_bytes as f64)),
    ("container_memory_cache", "Page cache", |c| Some(c.counters.cache_bytes as f64)),
    ("container_memory_swap", "Swap in use", |c| Some(c.counters.swap_bytes as f64)),
    ("container_spec_memory_limit_bytes", "Memory limit, or 0", |c| {
        Some(c.counters.memory_limit_bytes.unwrap_or(0) as f64)
    }),
    ("container_cpu_cfs_periods_total", "Periods under a CPU limit", |c| {
        if_cpu_limited(c, c.counters.periods as f64)
    }),
    ("container_cpu_cfs_throttled_periods_total", "Periods in which the limit was reached", |c| {
        if_cpu_limited(c, c.counters.throttled_periods as f64)
    }),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent throttled", |c| {
        if_cpu_limited(c, seconds(c.counters.throttled_ns))
    }),
    ("container_oom_events_total", "Processes killed for lack of memory", |c| {
        Some(c.counters.oom_kills as f64)
    }),
    ("container_threads", "Processes and threads", |c| Some(c.counters.threads as f64)),
];

type DiskColumn = (&'static str, &'static str, fn(&DiskCounters) -> u64);

const DISK_COLUMNS: [DiskColumn; 4] = [
    ("container_fs_reads_total", "Reads from a block device", |disk| disk.reads),
    ("container_fs_writes_total", "Writes to a block device", |disk| disk.writes),
    ("container_fs_reads_bytes_total", "Bytes read from a block device", |disk| disk.read_bytes),
    ("container_fs_writes_bytes_total", "Bytes written to a block device", |disk| disk.written_bytes),
];

/// The value is that of a direction: 0 for received, and 1 for sent.
type NetworkColumn = (&'static str, &'static str, fn(&PodUsage, usize) -> Option<u64>);

const NETWORK_COLUMNS: [NetworkColumn; 4] = [
    ("bytes", "The pod's network traffic", |pod, direction| Some(pod.network?[direction])),
    ("packets", "The pod's packets", |pod, direction| Some(pod.packets?[direction].total)),
    ("packets_dropped", "Packets that were dropped", |pod, direction| Some(pod.packets?[direction].dropped)),
    ("errors", "Packets with errors", |pod, direction| Some(pod.packets?[direction].errors)),
];

fn if_cpu_limited(container: &ContainerUsage, value: f64) -> Option<f64> {
    (container.counters.periods > 0).then_some(value)
}

fn pod_labels(pod: &PodUsage) -> Labels {
    labels([("namespace", &pod.namespace), ("pod", &pod.name)])
}

/// `extra_labels` gives further labels from a pod's UID and a container's name and image.
fn add_columns(
    page: &mut Page,
    node: &NodeUsage,
    columns: &[Column],
    extra_labels: fn(&str, &str, &str) -> Labels,
) {
    for (metric, help, value) in columns {
        let rows = node.pods.iter().flat_map(|(uid, pod)| {
            pod.containers.iter().filter_map(move |(name, container)| {
                let label_groups = [
                    pod_labels(pod),
                    labels([("container", name)]),
                    extra_labels(uid, name, &container.image),
                ];
                Some((label_groups.concat(), value(container)?))
            })
        });
        page.add(metric, help, rows);
    }
}

/// Dashboards select containers by a non-empty `image` or `name`.
fn cadvisor_labels(uid: &str, name: &str, image: &str) -> Labels {
    labels([("name", &format!("{uid}/{name}")), ("image", image)])
}

fn add_disks(page: &mut Page, node: &NodeUsage) {
    let mut disks = Vec::new();
    for (uid, pod) in &node.pods {
        for (name, container) in &pod.containers {
            for (device, counters) in &container.disks {
                let label_groups = [
                    pod_labels(pod),
                    labels([("container", name), ("device", device)]),
                    cadvisor_labels(uid, name, &container.image),
                ];
                disks.push((label_groups.concat(), counters));
            }
        }
    }

    for (metric, help, value) in DISK_COLUMNS {
        page.add(
            metric,
            help,
            disks.iter().map(|(labels, counters)| (labels.clone(), value(counters) as f64)),
        );
    }
}

fn add_network(page: &mut Page, node: &NodeUsage) {
    for (index, direction) in ["receive", "transmit"].into_iter().enumerate() {
        for (what, help, value) in NETWORK_COLUMNS {
            let rows = node.pods.iter().filter_map(|(uid, pod)| {
                let image = &pod.containers.values().next()?.image;
                let label_groups =
                    [pod_labels(pod), labels([("interface", "eth0"), ("name", uid), ("image", image)])];
                Some((label_groups.concat(), value(pod, index)? as f64))
            });
            page.add(&format!("container_network_{direction}_{what}_total"), help, rows);
        }
    }
}

/// `/metrics/cadvisor`.
pub fn cadvisor(node: &NodeUsage) -> String {
    let mut page = Page::default();
    add_columns(&mut page, node, &COLUMNS, cadvisor_labels);
    add_disks(&mut page, node);
    add_network(&mut page, node);

    page.gauge(
        "machine_cpu_cores",
        "CPU cores",
        std::thread::available_parallelism().map_or(0, usize::from) as f64,
    );

    page.gauge("machine_memory_bytes", "Installed memory", node.memory_total as f64);
    page.text()
}

/// `/metrics/resource`.
pub fn resources(node: &NodeUsage) -> String {
    let mut page = Page::default();
    add_columns(&mut page, node, &COLUMNS[..3], |_, _, _| Vec::new());

    let pods: Vec<(Labels, ResourceUsage)> =
        node.pods.values().map(|pod| (pod_labels(pod), pod.total())).collect();
    for (scope, rows) in [("pod", pods), ("node", vec![(Vec::new(), node.used)])] {
        let cpu = rows.iter().map(|(labels, usage)| (labels.clone(), seconds(usage.cpu_ns)));
        page.add(&format!("{scope}_cpu_usage_seconds_total"), COLUMNS[0].1, cpu);
        let memory = rows.iter().map(|(labels, usage)| (labels.clone(), usage.memory_bytes as f64));
        page.add(&format!("{scope}_memory_working_set_bytes"), COLUMNS[1].1, memory);
    }

    page.text()
}

/// `/stats/summary`.
pub fn summary(name: &str, node: &NodeUsage) -> Value {
    let time = api::duration::rfc3339(node.time);
    let with_usage = |usage: ResourceUsage, mut fields: Value| {
        fields["cpu"] =
            json!({"time": time, "usageNanoCores": usage.nanocores, "usageCoreNanoSeconds": usage.cpu_ns});
        fields["memory"] = json!({"time": time, "workingSetBytes": usage.memory_bytes});
        fields
    };

    let pods = node.pods.iter().map(|(uid, pod)| {
        let containers = pod.containers.iter().map(|(name, container)| {
            with_usage(
                container.used,
                json!({"name": name, "startTime": api::duration::rfc3339(container.started)}),
            )
        });

        let network =
            pod.network.map(|[rx, tx]| json!({"time": time, "name": "eth0", "rxBytes": rx, "txBytes": tx}));
        let reference = json!({"name": pod.name, "namespace": pod.namespace, "uid": uid});

        with_usage(
            pod.total(),
            json!({"podRef": reference, "containers": containers.collect::<Vec<_>>(), "network": network}),
        )
    });

    let mut node_stats = with_usage(node.used, json!({"nodeName": name}));
    node_stats["memory"]["availableBytes"] = json!(node.memory_total.saturating_sub(node.used.memory_bytes));
    json!({"node": node_stats, "pods": pods.collect::<Vec<_>>()})
}
