//! A running skein cluster that faults can be injected into, made of namespaces or virtual machines.
//!
//! A driver runs the nodes, and all network faults act on the switch, so they are the same with every driver.

mod delay;
mod distance;
mod driver;
mod error;
pub mod forward;
mod full_disk;
mod full_memory;
mod inject;
mod missing_address;
mod namespaces;
mod network;
mod nodes;
mod proxy;
mod qemu;
mod system;
mod wrong_clock;

use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use distance::Distance;
pub use driver::DriverKind;
pub use error::ClusterError;
pub use namespaces::shell_command;
pub use scenario::cluster::{Applied, NodeState, NodeStatus};
pub use scenario::fault::{Fault, Group, Percent, Port, Span, Target};
pub use system::{MachineSize, Machines, System};

use crate::outside::Outside;
use crate::process::Output;
use crate::testbed::{MAX_HOSTS, OUTSIDE_ADDRESS, Testbed, TestbedConfig, TestbedError};
use crate::{clock, images, slowdown, small_image};
use driver::Driver;
use forward::Forward;
use network::Network;
use nodes::{Node, Nodes, QUERY_TIMEOUT};

/// The port of the API on every node, and on the loopback interface of the outside namespace.
pub const API_PORT: u16 = 6443;
/// An image that needs no registry.
pub const BUSYBOX: &str = "testbed-busybox:1";
const KUBECONFIG: &str = "outside.kubeconfig";
const LOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// Settings of a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterConfig {
    pub nodes: usize,
    /// Holds the nodes' disks and logs. It is emptied at the start.
    pub directory: PathBuf,
    pub driver: DriverKind,
    /// Whether nodes can pull images, through an HTTP proxy in this process.
    pub allow_pulls: bool,
    pub machines: Machines,
}

/// A cluster. Dropping it stops the nodes and deletes their disks; logs stay.
pub struct Cluster {
    listeners: Vec<Forward>,
    inner: Arc<Nodes>,
}

fn busybox_archive() -> Result<Vec<u8>, ClusterError> {
    let name = format!("docker.io/library/{BUSYBOX}");
    let archive = small_image::layer().and_then(|layer| small_image::archive_of(&layer, &name));

    archive.map_err(|source| ClusterError::MissingProgram {
        program: "busybox",
        package: "busybox-static",
        source,
    })
}

impl Cluster {
    /// Returns when all nodes are Ready and the voters are promoted. The nodes are host1 to hostN.
    pub fn start(config: &ClusterConfig) -> Result<Cluster, ClusterError> {
        let cluster = Cluster::create(config, false)?;
        cluster.inner.form(config.nodes)?;
        cluster.save_kubeconfig(&cluster.kubeconfig()?)?;

        Ok(cluster)
    }

    /// Virtual machines without skein, powered off, for tests of the installation.
    pub fn create_bare(config: &ClusterConfig) -> Result<Cluster, ClusterError> {
        Cluster::create(&ClusterConfig { driver: DriverKind::Qemu, ..config.clone() }, true)
    }

    fn create(config: &ClusterConfig, is_bare: bool) -> Result<Cluster, ClusterError> {
        if !(1..=usize::from(MAX_HOSTS)).contains(&config.nodes) {
            return Err(TestbedError::HostCount { requested: config.nodes }.into());
        }

        let directory =
            std::path::absolute(&config.directory).map_err(error::file_error(&config.directory))?;
        // Every possible node has its name and address from the start, and costs nothing until it boots.
        let mut testbed = TestbedConfig::new("cluster", MAX_HOSTS.into(), &directory);
        testbed.has_second_interface = config.machines.has_second_interface;
        testbed.binds.push(namespaces::settings_bind(&directory));

        let testbed = Arc::new(Testbed::powered_off(testbed)?);
        if testbed.skein().is_none() && !is_bare {
            return Err(ClusterError::NoSkein);
        }

        let env = if config.allow_pulls { proxy::environment() } else { Vec::new() };
        let driver: Box<dyn Driver> = match config.driver {
            DriverKind::Namespaces => Box::new(namespaces::Namespaces::new(
                Arc::clone(&testbed),
                env,
                config.machines.is_upgradable,
            )?),
            DriverKind::Qemu => Box::new(qemu::Qemu::new(
                Arc::clone(&testbed),
                &images::cache().join("vm"),
                config.machines.clone(),
                env,
                is_bare,
            )?),
        };

        let network = Network::new(Arc::clone(&testbed));
        let nodes = vec![Node::default(); config.nodes];
        let inner = Nodes {
            network,
            driver,
            testbed,
            records: nodes.into(),
            injection_lock: Mutex::new(()),
            has_ballast: Mutex::new(false),
            driver_kind: config.driver,
            is_bare,
        };

        let mut cluster = Cluster { listeners: Vec::new(), inner: Arc::new(inner) };

        let listen = |address: Ipv4Addr, port: u16| {
            let bind_result = cluster.outside().within(|| TcpListener::bind((address, port)));
            bind_result
                .and_then(|listener| listener)
                .map_err(error::io_error("listen in the outside namespace"))
        };
        let mut listeners = vec![cluster.forward(listen(Ipv4Addr::LOCALHOST, API_PORT)?, None, API_PORT)?];
        if config.allow_pulls {
            listeners.push(proxy::serve(listen(OUTSIDE_ADDRESS, proxy::PORT)?)?);
        }

        listeners.push(cluster.forward_agent(&cluster.socket())?);
        cluster.listeners = listeners;
        Ok(cluster)
    }

    /// All nodes that ever existed, removed ones included.
    pub fn nodes(&self) -> Vec<NodeStatus> {
        self.inner.nodes()
    }

    /// The time to allow on these nodes for what takes `timeout` in namespaces.
    pub fn scaled(&self, timeout: Duration) -> Duration {
        slowdown::stretch(self.inner.scaled(timeout))
    }

    /// Runs a command as root on a node, and kills it at the [scaled](Cluster::scaled) timeout.
    pub fn run(
        &self,
        node: &str,
        argv: &[&str],
        stdin: &[u8],
        timeout: Duration,
    ) -> Result<Output, ClusterError> {
        self.inner.driver.run(self.inner.find_awake(node)?, argv, stdin, self.inner.scaled(timeout))
    }

    /// The command line that runs a command, or a shell, on a node with the caller's terminal.
    pub fn shell(&self, node: &str, command: &[String]) -> Result<Vec<String>, ClusterError> {
        self.inner.driver.shell(self.inner.find_awake(node)?, command)
    }

    /// The network namespace of clients.
    pub fn outside(&self) -> &Outside {
        self.inner.testbed.outside()
    }

    /// A socket on this machine that connects to any running agent.
    pub fn socket(&self) -> PathBuf {
        self.directory().join("skein.sock")
    }

    /// Variables that direct clients in the outside namespace to this cluster, and not to the machine's own agent
    /// or proxies.
    pub fn client_environment(&self) -> [String; 4] {
        [
            format!("KUBECONFIG={}", self.directory().join(KUBECONFIG).display()),
            format!("SKEIN_SOCKET={}", self.socket().display()),
            "no_proxy=*".to_owned(),
            "NO_PROXY=*".to_owned(),
        ]
    }

    /// An administrator's kubeconfig for clients in the outside namespace. It works while any node does.
    pub fn kubeconfig(&self) -> Result<String, ClusterError> {
        self.kubeconfig_for(API_PORT)
    }

    /// An administrator's kubeconfig for a forward of the API on this loopback port.
    pub fn kubeconfig_for(&self, port: u16) -> Result<String, ClusterError> {
        let text = self.inner.run_on_any(&["skein", "kubeconfig", "--name", "skein-testbed"])?;
        Ok(with_loopback_server(&text, port))
    }

    /// Replaces the kubeconfig of [`Cluster::client_environment`] atomically. Only its owner can read it.
    pub fn save_kubeconfig(&self, kubeconfig: &str) -> Result<(), ClusterError> {
        let path = self.directory().join(KUBECONFIG);
        let text = with_loopback_server(kubeconfig, API_PORT);

        let mut file = tempfile::NamedTempFile::new_in(self.directory()).map_err(error::file_error(&path))?;
        file.write_all(text.as_bytes()).map_err(error::file_error(&path))?;
        file.persist(&path).map_err(|failure| failure.error).map_err(error::file_error(&path))?;

        Ok(())
    }

    /// Loads an image archive of this machine into the cluster.
    pub fn load_image(&self, archive: &Path) -> Result<(), ClusterError> {
        self.load_archive(&fs::read(archive).map_err(error::file_error(archive))?)
    }

    /// Loads this machine's static BusyBox as the image [`BUSYBOX`].
    pub fn load_busybox(&self) -> Result<(), ClusterError> {
        self.load_archive(&busybox_archive()?)
    }

    fn load_archive(&self, archive: &[u8]) -> Result<(), ClusterError> {
        let host = *self.inner.serving_hosts().first().ok_or(ClusterError::NoAgent)?;
        self.inner.driver.run_ok(host, &["skein", "image", "load"], archive, LOAD_TIMEOUT).map(drop)
    }

    /// The leader, according to the best-connected nodes.
    pub fn leader(&self) -> Option<String> {
        self.inner.leader_and_voters().map(|(leader, _)| leader)
    }

    /// The nodes whose agent runs, least impaired first.
    pub fn serving_nodes(&self) -> Vec<String> {
        self.inner.serving_hosts().iter().map(|host| host.name().to_owned()).collect()
    }

    /// The output of `skein ARGS -o json` on the first node that answers.
    pub fn query(&self, args: &[&str]) -> Result<Value, ClusterError> {
        self.inner.query(args)
    }

    /// Everything that a node's agent has logged, over all its starts.
    pub fn log(&self, node: &str) -> Result<String, ClusterError> {
        self.inner.find(node)?;
        Ok(self.inner.testbed.logs(node)?)
    }

    pub fn directory(&self) -> &Path {
        self.inner.testbed.directory()
    }

    /// The skein binary that the nodes run.
    pub fn skein(&self) -> Option<&Path> {
        self.inner.testbed.skein()
    }

    /// Applies a fault. `rng` resolves the targets `random` and `follower`.
    pub fn inject(&self, fault: &Fault, rng: &mut impl rand::Rng) -> Result<Applied, ClusterError> {
        self.inner.inject(fault, rng)
    }

    /// Joins a new node as a witness, and returns its name.
    pub fn add_witness(&self) -> Result<String, ClusterError> {
        self.inner.add_witness()
    }

    /// The active network, disk and clock faults, as the commands that inject them.
    pub fn faults(&self) -> Vec<String> {
        let mut faults = self.inner.network.describe();
        for (node, host) in self.inner.records.lock().iter().zip(self.inner.testbed.hosts()) {
            faults.extend(node.slow_disk.map(|delay| format!("slow-disk {} {delay}", host.name())));
            faults.extend(node.slow_cpu.map(|share| format!("slow-cpu {} {share}", host.name())));
            faults.extend(node.leak.map(|rate| format!("fill-memory {} {rate}", host.name())));
            if node.lacks_address {
                faults.push(format!("remove-address {}", host.name()));
            }
            if node.full_disk {
                faults.push(format!("fill-disk {}", host.name()));
            }
            faults.extend(node.clock.map(|clock| format!("clock {} {}", host.name(), clock.offset)));
        }

        faults
    }

    /// Relays a listener's connections to a port of `address`, or of any node that accepts them.
    pub fn forward(
        &self,
        listener: TcpListener,
        address: Option<Ipv4Addr>,
        port: u16,
    ) -> Result<Forward, ClusterError> {
        let inner = Arc::downgrade(&self.inner);
        let outside = self.outside().clone();
        Forward::tcp(listener, move |client| {
            let addresses: Vec<Ipv4Addr> = match address {
                Some(address) => vec![address],
                None => {
                    let Some(inner) = inner.upgrade() else { return };
                    inner.reachable_hosts().iter().map(|host| host.address()).collect()
                }
            };

            let connect = |address| forward::connect(&outside, SocketAddr::from((address, port))).ok();
            if let Some(server) = addresses.into_iter().find_map(connect) {
                forward::relay(client.into(), server.into());
            }
        })
        .map_err(error::io_error("start a forward"))
    }

    /// Relays the connections of a new Unix socket to the socket of any running agent.
    fn forward_agent(&self, path: &Path) -> Result<Forward, ClusterError> {
        let inner = Arc::downgrade(&self.inner);
        let connect = move || -> Option<UnixStream> {
            let inner = inner.upgrade()?;
            inner
                .serving_hosts()
                .into_iter()
                .find_map(|host| forward::connect_unix(&inner.driver.socket(host)?).ok())
        };

        Forward::unix(path, move |client| {
            if let Some(server) = connect() {
                forward::relay(client.into(), server.into());
            }
        })
        .map_err(error::file_error(path))
    }
}

fn with_loopback_server(kubeconfig: &str, port: u16) -> String {
    let line = |line: &str| match line.split_once("server: ") {
        Some((indent, _)) => format!("{indent}server: https://localhost:{port}\n"),
        None => format!("{line}\n"),
    };
    kubeconfig.lines().map(line).collect()
}

impl Drop for Cluster {
    /// A relay may hold `inner` briefly, and the process could exit before it is released.
    fn drop(&mut self) {
        self.listeners.clear();
        let _ = fs::remove_file(self.directory().join(KUBECONFIG));
        clock::poll(QUERY_TIMEOUT, Duration::from_millis(5), || {
            (Arc::strong_count(&self.inner) == 1).then_some(())
        });
    }
}
