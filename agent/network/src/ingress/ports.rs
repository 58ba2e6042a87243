//! The Ingress proxy's resources on this node: its threads, its ports, its log file, and about half of the
//! file descriptors.

mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::{blocking, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::config::{Ipv6Addresses, PublishAddresses};
use agent_cluster::store::read_unversioned;
use agent_members::members::lifecycle::Lifecycle;
use api::gateway::is_standard_port;
use api::keys;
use api::prefix::Ipv4Net;
use api::typed::{self, Pod, PodPhase};
use ingress::{Dialer, Port, Proxy, Workers};
use nix::sys::resource::{Resource, getrlimit};
use raft_store::View;
use tokio::task::JoinHandle;

use super::acme;
use crate::network::ingress_state::Listening;
use sockets::Sockets;

const MAX_CLIENTS: u64 = 65_536;
/// Below the data directory. When it is full it becomes `access.log.1`.
const ACCESS_LOG: &str = "access.log";
const MAX_LOG_BYTES: u64 = 64 << 20;
const LOG_FLUSH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Ports {
    is_wanted: bool,
    /// The IPv4 addresses on which the ports answer, if not on all.
    restricted_to: Option<Vec<Ipv4Net>>,
    ipv6_addresses: Option<Ipv6Addresses>,
    /// Started for the first Ingress, on separate threads so that its load cannot delay the agent.
    running: Option<(Arc<Proxy>, Arc<Workers>)>,
    /// The ports of the Gateways' listeners.
    gateway_ports: BTreeSet<Port>,
    listener_tasks: BTreeMap<Port, JoinHandle<io::Result<()>>>,
    /// For each port that cannot be opened, the reason.
    pub taken_ports: BTreeMap<Port, String>,
}

impl Ports {
    /// Returns whether the ports have to be opened or closed.
    pub fn set_wanted(
        &mut self,
        cluster: &Cluster,
        lifecycle: &Lifecycle,
        has_routes: bool,
        gateway_ports: BTreeSet<Port>,
    ) -> bool {
        let has_new_ports = self.gateway_ports != gateway_ports;
        self.gateway_ports = gateway_ports;

        let was_wanted = self.is_wanted;
        self.is_wanted = has_routes && cluster.config.is_ingress && !lifecycle.is_removed();

        if self.is_wanted && self.running.is_none() {
            self.restricted_to = allowed_ranges(cluster);
            self.ipv6_addresses.clone_from(&cluster.config.ipv6_addresses);
            self.running = start(cluster)
                .inspect_err(|error| tracing::error!(%error, "the Ingress proxy cannot start"))
                .ok();
        }

        has_new_ports || was_wanted != self.is_wanted
    }

    pub fn proxy(&self) -> Option<&Proxy> {
        self.running.as_ref().map(|(proxy, _)| &**proxy)
    }

    /// Opens or closes the ports to match the desired state. Only ports 80 and 443 decide the result, so that one
    /// Gateway's port cannot take the node away from all others.
    pub fn open_or_close(&mut self, view: &View, node_name: &str) -> Listening {
        self.taken_ports.clear();

        let (true, Some((proxy, workers))) = (self.is_wanted, &self.running) else {
            for listener_task in std::mem::take(&mut self.listener_tasks).into_values() {
                listener_task.abort();
            }
            return Listening::Unwanted;
        };

        proxy.sweep();

        let wanted_ports = &self.gateway_ports | &BTreeSet::from([Port::HTTP, Port::HTTPS]);
        self.listener_tasks.retain(|port, listener_task| {
            let is_wanted = wanted_ports.contains(port);
            if !is_wanted {
                listener_task.abort();
            }
            is_wanted && !listener_task.is_finished()
        });

        for port in wanted_ports {
            if self.listener_tasks.contains_key(&port) {
                continue;
            }

            let bind_result = match host_port_user(view, node_name, port.number) {
                Some(pod) => Err(format!("pod {pod} uses it as a host port")),
                None => Sockets::bind(port, self.restricted_to.as_deref(), self.ipv6_addresses.as_ref())
                    .map_err(|error| {
                        format!("{}; run 'ss -ltnp' to see which program uses it", error.kind())
                    }),
            };

            match bind_result {
                Ok(sockets) => {
                    let serving = sockets.serve(proxy.clone(), workers.clone());
                    self.listener_tasks.insert(port, workers.choose().spawn(serving));
                }
                Err(cause) => {
                    let message = format!(
                        "Port {} on {node_name} will be served once it is free: {cause}",
                        port.number
                    );
                    self.taken_ports.insert(port, message);
                }
            }
        }

        match self.taken_ports.get(&Port::HTTPS).or(self.taken_ports.get(&Port::HTTP)) {
            Some(message) => Listening::PortTaken(message.clone()),
            None => {
                let numbers = self.listener_tasks.keys().map(|port| port.number);
                Listening::Open(numbers.filter(|number| !is_standard_port(*number)).collect())
            }
        }
    }
}

/// Only the agent's flag restricts the ports: earlier releases, too, served Ingresses on all addresses. The
/// node's primary address always answers, because the proxy's Service and the Ingress status lead there.
fn allowed_ranges(cluster: &Cluster) -> Option<Vec<Ipv4Net>> {
    let mut ranges = match cluster.config.publish_addresses.clone()? {
        PublishAddresses::All => return None,
        PublishAddresses::Primary => Vec::new(),
        PublishAddresses::Ranges(ranges) => ranges,
    };

    ranges.push(Ipv4Net::host(Ipv4Addr::LOCALHOST));
    if let IpAddr::V4(primary) = cluster.identity.local_ip() {
        ranges.push(Ipv4Net::host(primary));
    }

    Some(ranges)
}

/// A published port has no socket, but still receives the connections.
fn host_port_user(view: &View, node_name: &str, port: u16) -> Option<String> {
    let prefix = keys::prefix(Pod::KIND, None);
    let text = format!("\"hostPort\":{port}");
    let candidates = view
        .prefix(prefix.as_bytes(), None)
        .filter(|entry| std::str::from_utf8(entry.value()).is_ok_and(|pod| pod.contains(&text)));

    let holder = candidates.filter_map(read_unversioned).find(|pod| {
        let pod = Pod::of(pod);
        let mut ports = pod.spec().ports();
        (pod.spec().node_name(), pod.status().phase()) == (node_name, PodPhase::Running)
            && ports
                .any(|entry| entry.host_port() == i64::from(port) && entry.protocol() != typed::Protocol::UDP)
    });

    holder.map(|pod| pod.name().into())
}

fn start(cluster: &Cluster) -> io::Result<(Arc<Proxy>, Arc<Workers>)> {
    // A quarter of the descriptors for clients, and a quarter for backends.
    let max_connections = (getrlimit(Resource::RLIMIT_NOFILE)?.0 / 4).min(MAX_CLIENTS) as usize;
    let dialer = Dialer::new(&http_client::Trust::any().config(), max_connections);
    let workers = Workers::start(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN))?;
    let proxy = Arc::new(Proxy::new(dialer, acme::challenge_lookup(cluster.store.clone()), max_connections));
    spawn(write_access_log(proxy.clone(), cluster.config.data.join(ACCESS_LOG)));
    Ok((proxy, Arc::new(workers)))
}

async fn write_access_log(proxy: Arc<Proxy>, path: PathBuf) {
    loop {
        let lines = proxy.take_log_lines().await;
        let path = path.clone();
        // A full disk is reported elsewhere.
        let _ = blocking(move || append(&path, &lines)).await;
        tokio::time::sleep(LOG_FLUSH_INTERVAL).await;
    }
}

fn append(path: &Path, lines: &[u8]) -> io::Result<()> {
    if path.metadata().is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        std::fs::rename(path, path.with_extension("log.1"))?;
    }
    std::fs::File::options().append(true).create(true).mode(0o600).open(path)?.write_all(lines)
}
