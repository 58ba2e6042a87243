//! The Ingress proxy's resources on this node: its threads, two ports, its log file, and at most half of the
//! file descriptors.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::keys;
use api::prefix::Ipv4Net;
use api::typed::{self, Pod, PodPhase};
use ingress::{Dialer, Proxy};
use nix::sys::resource::{Resource, getrlimit};
use raft_store::View;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::acme;
use crate::clock::{blocking, spawn};
use crate::cluster::Cluster;
use crate::config::PublishAddresses;
use crate::members::lifecycle::Lifecycle;
use crate::network::ingress_state::Listening;
use crate::pods::probing::tls;
use crate::store::read_unversioned;

const PORTS: [u16; 2] = [80, 443];
const MAX_CLIENTS: u64 = 65_536;
/// Below the data directory. When it is full it becomes `access.log.1`.
const ACCESS_LOG: &str = "access.log";
const MAX_LOG_BYTES: u64 = 64 << 20;
const LOG_FLUSH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Ports {
    is_wanted: bool,
    /// The addresses on which the ports answer, if not on all.
    restricted_to: Option<Vec<Ipv4Net>>,
    /// Started for the first Ingress, on a separate runtime so that its load cannot delay the agent.
    running: Option<(Arc<Proxy>, &'static Runtime)>,
    listener_tasks: [Option<JoinHandle<io::Result<()>>>; 2],
}

impl Ports {
    /// Returns whether the ports have to be opened or closed.
    pub fn set_wanted(&mut self, cluster: &Cluster, lifecycle: &Lifecycle, has_ingresses: bool) -> bool {
        let was_wanted = self.is_wanted;
        self.is_wanted = has_ingresses && cluster.config.is_ingress && !lifecycle.is_removed();

        if self.is_wanted && self.running.is_none() {
            self.restricted_to = allowed_ranges(cluster);
            self.running = start(cluster)
                .inspect_err(|error| tracing::error!(%error, "the Ingress proxy cannot start"))
                .ok();
        }

        was_wanted != self.is_wanted
    }

    pub fn proxy(&self) -> Option<&Proxy> {
        self.running.as_ref().map(|(proxy, _)| &**proxy)
    }

    /// Opens or closes the ports to match the desired state.
    pub fn open_or_close(&mut self, view: &View, node_name: &str) -> Listening {
        let (true, Some((proxy, runtime))) = (self.is_wanted, &self.running) else {
            for listener_task in self.listener_tasks.iter_mut().filter_map(Option::take) {
                listener_task.abort();
            }
            return Listening::Unwanted;
        };

        proxy.sweep();
        let _runtime_guard = runtime.enter();

        let mut state = Listening::Open;
        for (listener_task, port) in self.listener_tasks.iter_mut().zip(PORTS) {
            if listener_task.as_ref().is_some_and(|task| !task.is_finished()) {
                continue;
            }

            let bind_result = match host_port_user(view, node_name, port) {
                Some(pod) => Err(format!("pod {pod} uses it as a host port")),
                None => bind(port, self.restricted_to.as_deref()).map_err(|error| {
                    format!("{}; run 'ss -ltnp' to see which program uses it", error.kind())
                }),
            };

            match bind_result {
                Ok(listener) => {
                    *listener_task = Some(spawn(ingress::serve(proxy.clone(), listener, port == 443)))
                }
                Err(cause) => {
                    state = Listening::PortTaken(format!(
                        "Port {port} on {node_name} will be served once it is free: {cause}"
                    ))
                }
            }
        }

        state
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

fn bind(port: u16, restricted_to: Option<&[Ipv4Net]>) -> io::Result<TcpListener> {
    let listener = ingress::bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    if let Some(ranges) = restricted_to {
        netfabric::listener::restrict(&listener, ranges)?;
    }
    Ok(listener)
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

fn start(cluster: &Cluster) -> io::Result<(Arc<Proxy>, &'static Runtime)> {
    // A quarter of the descriptors for clients, and a quarter for backends.
    let max_connections = (getrlimit(Resource::RLIMIT_NOFILE)?.0 / 4).min(MAX_CLIENTS) as usize;
    let dialer = Dialer::new(&tls::without_verification().map_err(io::Error::other)?, max_connections);
    let runtime = tokio::runtime::Builder::new_multi_thread().thread_name("ingress").enable_all().build()?;
    let proxy = Arc::new(Proxy::new(dialer, acme::challenge_lookup(cluster.store.clone()), max_connections));
    spawn(write_access_log(proxy.clone(), cluster.config.data.join(ACCESS_LOG)));
    Ok((proxy, Box::leak(Box::new(runtime))))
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
