//! Finds the TCP addresses on which pods listen, on any node.
//!
//! They are read from the kernel's socket table. A test connection would show up in the program's log, and some
//! servers block a client that keeps connecting without a request.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use control::features;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_store::View;
use runtime::Runtime;
use runtime::ids::PodUid;
use runtime::state::ContainerStatus;

use super::{CACHE_LIFETIME_MS, REQUEST_TIMEOUT};

/// By the pod's UID. `None` if its node has not told.
pub type Listeners = BTreeMap<String, Option<Vec<SocketAddr>>>;
/// The UIDs of pods, by the name of their node.
pub type Wanted = BTreeMap<String, BTreeSet<String>>;

const MAX_SOCKETS_PER_TABLE: usize = 256;
/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// The latest answers, each with its time.
static CACHE: Mutex<Vec<(u64, Listeners)>> = Mutex::new(Vec::new());

/// What the nodes have answered lately.
pub(super) fn recent() -> Listeners {
    let now = clock::millis();
    let cache = CACHE.lock();
    let fresh = cache.iter().filter(|(time, _)| now.saturating_sub(*time) < CACHE_LIFETIME_MS);

    fresh.flat_map(|(_, listeners)| listeners.clone()).collect()
}

/// Asks all nodes at once. The result has an entry for each wanted pod.
pub(super) async fn fetch(cluster: &Cluster, runtime: &Runtime, view: &View, wanted: Wanted) -> Listeners {
    let mut listeners: Listeners = wanted.values().flatten().map(|uid| (uid.clone(), None)).collect();

    let requests =
        wanted.into_iter().map(|(node, uids)| of_node(cluster, runtime, view, node, Vec::from_iter(uids)));
    for (uid, addresses) in join_all(requests).await.into_iter().flatten() {
        if let Some(entry) = listeners.get_mut(&uid) {
            *entry = Some(addresses);
        }
    }

    let now = clock::millis();
    let mut cache = CACHE.lock();
    cache.retain(|(time, _)| now.saturating_sub(*time) < CACHE_LIFETIME_MS);
    cache.push((now, listeners.clone()));

    listeners
}

async fn of_node(
    cluster: &Cluster,
    runtime: &Runtime,
    view: &View,
    node: String,
    uids: Vec<String>,
) -> Vec<(String, Vec<SocketAddr>)> {
    if node == cluster.name() {
        return read_local(runtime, uids).await;
    }

    let Some(id) = cluster.roster.by_name(&node).map(|member| member.node_id()) else { return Vec::new() };
    if view.version() < features::POD_LISTENERS || cluster.suspects().contains(&id) {
        return Vec::new();
    }

    match cluster.mesh.request_with_timeout(id, Request::Listeners { uids }, REQUEST_TIMEOUT).await {
        Ok(Response::Listeners(listeners)) => listeners,
        _ => Vec::new(),
    }
}

/// The listeners of those of the pods that have a running container on this node.
pub async fn read_local(runtime: &Runtime, uids: Vec<String>) -> Vec<(String, Vec<SocketAddr>)> {
    let mut processes = Vec::new();
    for uid in uids {
        let Ok(pod_uid) = PodUid::new(uid.as_str()) else { continue };
        let containers = runtime.pod(&pod_uid).await.map(|state| state.containers).unwrap_or_default();

        let pid = containers.iter().find_map(|container| match &container.status {
            ContainerStatus::Running(started) => Some(started.pid),
            _ => None,
        });
        processes.extend(pid.map(|pid| (uid, pid)));
    }

    let read = move || processes.into_iter().filter_map(|(uid, pid)| Some((uid, of_process(pid)?))).collect();
    clock::blocking(read).await.unwrap_or_default()
}

/// The listeners in the network namespace of a process. `None` if it has exited, or has too many.
fn of_process(pid: i32) -> Option<Vec<SocketAddr>> {
    let open = |table: &str| File::open(format!("/proc/{pid}/net/{table}")).map(BufReader::new);

    let ipv4 = parse_table(open("tcp").ok()?)?;
    let ipv6 = match open("tcp6") {
        Ok(table) => parse_table(table)?,
        // The kernel has no IPv6, unless the process has exited meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound && open("tcp").is_ok() => Vec::new(),
        Err(_) => return None,
    };

    Some([ipv4, ipv6].concat())
}

/// The kernel lists listening sockets first, so the connections of a busy pod are not read.
pub fn parse_table(table: impl BufRead) -> Option<Vec<SocketAddr>> {
    let mut listeners = BTreeSet::new();

    for line in table.lines().skip(1) {
        let line = line.ok()?;
        let columns: Vec<&str> = line.split_whitespace().take(4).collect();
        let [_, local_address, _, LISTEN] = columns[..] else { break };

        listeners.insert(parse_address(local_address)?);
        if listeners.len() > MAX_SOCKETS_PER_TABLE {
            return None;
        }
    }

    Some(Vec::from_iter(listeners))
}

/// An address is printed as 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;

    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(8) {
        octets.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }

    let address = match <[u8; 4]>::try_from(octets.as_slice()) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn only_listening_sockets_are_read() {
        let table = "sl local_address rem_address st\n\
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000\n\
            1: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0\n\
            2: 0000000000000000FFFF000005002A0A:0051 00000000000000000000000000000000:0000 0A 0\n\
            3: 05002A0A:0050 06002A0A:D431 01 00000000:00000000\n";

        let listeners: Vec<String> =
            parse_table(table.as_bytes()).unwrap().iter().map(SocketAddr::to_string).collect();
        assert_eq!(listeners, ["10.42.0.5:81", "127.0.0.1:8080", "[::]:80"]);
    }

    #[test]
    fn malformed_address_leaves_the_listeners_unknown() {
        for address in ["", ":50", "0100007:50", "0100007F", "0100007F:10000", "0100007é:50"] {
            assert_eq!(parse_address(address), None, "{address}");
        }
        assert_eq!(parse_table("header\n0: x 0 0A\n".as_bytes()), None);
    }
}
