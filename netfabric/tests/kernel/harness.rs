//! Test networks in namespaces that disappear with the test process. A `World` is a bridge in its own
//! namespace, with nodes and an external host. The host's network is not touched.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use netfabric::*;
use nix::sched::{CloneFlags, setns, unshare};

use crate::slowdown::stretch;

/// A network namespace.
#[derive(Clone, Debug)]
pub struct Netns {
    file: Arc<OwnedFd>,
}

impl Netns {
    pub fn new() -> Self {
        let file = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("tests need root");
            OwnedFd::from(std::fs::File::open("/proc/thread-self/ns/net").unwrap())
        });
        let netns = Self { file: Arc::new(file.join().unwrap()) };
        netns.sh("ip link set lo up");

        netns
    }

    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()))
    }

    /// Runs `work` on a thread inside the namespace.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.spawn(work).join().unwrap()
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> std::thread::JoinHandle<T> {
        let file = self.file.clone();
        std::thread::spawn(move || {
            setns(&*file, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        })
    }

    pub fn try_sh(&self, script: &str) -> Output {
        let script = script.to_owned();
        self.run(move || Command::new("sh").args(["-ec", &script]).output().unwrap())
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        let output = self.try_sh(script);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {errors}{}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Connects and reads the server's greeting.
    pub fn tcp_greeting(&self, to: &str) -> io::Result<String> {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || tcp(to, stretch(Duration::from_secs(2))))
    }

    pub fn udp_greeting(&self, to: &str) -> io::Result<String> {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.set_read_timeout(Some(stretch(Duration::from_millis(800))))?;
            socket.connect(to)?;
            udp(&socket)
        })
    }

    pub fn can_ping(&self, to: Ipv4Addr, payload: usize) -> bool {
        self.try_sh(&format!("ping -n -c1 -W1 -M do -s {payload} {to}")).status.success()
    }

    /// Serves TCP and UDP, responding with `name` and the client's address.
    pub fn serve(&self, name: &str, port: u16) {
        let (tcp, udp) = self.run(move || {
            let wildcard_address = (Ipv4Addr::UNSPECIFIED, port);
            (TcpListener::bind(wildcard_address).unwrap(), UdpSocket::bind(wildcard_address).unwrap())
        });

        let server_name = name.to_owned();
        std::thread::spawn(move || {
            for mut stream in tcp.incoming().flatten() {
                let server_name = server_name.clone();
                std::thread::spawn(move || greet_and_echo(&mut stream, &server_name));
            }
        });

        let server_name = name.to_owned();
        std::thread::spawn(move || {
            let mut buffer = [0; 2000];
            while let Ok((_, from)) = udp.recv_from(&mut buffer) {
                let _ = udp.send_to(format!("{server_name} {}", from.ip()).as_bytes(), from);
            }
        });
    }
}

/// Sends the greeting, then echoes until the client disconnects.
fn greet_and_echo(stream: &mut TcpStream, name: &str) {
    let from = stream.peer_addr().map(|from| from.ip().to_string()).unwrap_or_default();
    let _ = stream.write_all(format!("{name} {from}\n").as_bytes());

    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        if stream.write_all(&buffer[..length]).is_err() {
            return;
        }
    }
}

pub fn tcp(to: SocketAddr, timeout: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut greeting = String::new();
    stream.read_to_string(&mut greeting)?;
    Ok(greeting.trim().to_owned())
}

pub fn udp(socket: &UdpSocket) -> io::Result<String> {
    socket.send(b"?")?;
    let mut buffer = [0; 2000];
    let length = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// A pod of a node.
#[derive(Clone, Debug)]
pub struct Pod {
    pub uid: String,
    pub netns: Netns,
    pub address: Ipv4Addr,
    pub host_ports: Vec<HostPort>,
}

/// A node: a namespace with an address on the bridge.
pub struct Node {
    pub name: String,
    pub number: u8,
    pub netns: Netns,
    pub pods: Vec<Pod>,
    pub fabric: Option<Fabric>,
}

impl Node {
    pub fn underlay(&self) -> Ipv4Addr {
        Ipv4Addr::new(192, 168, 77, self.number)
    }

    pub fn overlay(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 42, self.number, 0)
    }

    fn block(&self) -> Ipv4Net {
        Ipv4Net::new(self.overlay(), 24).unwrap()
    }

    /// A new pod; it is attached at the next pass.
    pub fn add_pod(&mut self) -> Pod {
        let last_octet = self.pods.len() as u8 + 10;
        let pod = Pod {
            uid: format!("{}-{last_octet}", self.name),
            netns: Netns::new(),
            address: Ipv4Addr::new(10, 42, self.number, last_octet),
            host_ports: Vec::new(),
        };

        self.pods.push(pod.clone());
        pod
    }

    /// Like `pod`, with a server on port 8080 that responds with the pod's UID.
    pub fn add_serving_pod(&mut self) -> Pod {
        let pod = self.add_pod();
        pod.netns.serve(&pod.uid, 8080);
        pod
    }

    pub async fn open_fabric(&mut self) {
        let config = FabricConfig { netns: Some(self.netns.path()) };
        self.fabric = Some(Fabric::open(config).await.unwrap());
    }
}

/// A bridge with nodes and an external host.
pub struct World {
    pub bridge: Netns,
    pub outside: Netns,
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
    pub dead_nodes: Vec<u8>,
}

pub const OUTSIDE_ADDRESS: &str = "203.0.113.9";
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 43, 1, 1);

impl World {
    /// Creates only the namespaces, without fabrics or pods.
    pub fn bare(count: u8) -> Self {
        let bridge = Netns::new();
        bridge.sh("ip link add br0 type bridge; ip link set br0 up");

        let outside = Netns::new();
        connect_to_bridge(&bridge, &outside, 254);
        outside.sh(&format!("ip addr add {OUTSIDE_ADDRESS}/32 dev lo"));

        let nodes = (1..=count).map(|number| {
            let netns = Netns::new();
            connect_to_bridge(&bridge, &netns, number);
            netns.sh("ip route add default via 192.168.77.254");
            Node { name: format!("n{number}"), number, netns, pods: Vec::new(), fabric: None }
        });

        let nodes = nodes.collect();
        Self { bridge, outside, nodes, services: Vec::new(), dead_nodes: Vec::new() }
    }

    /// With a fabric on every node, and `pods` serving pods on each.
    pub async fn running(count: u8, pods: u8) -> Self {
        let mut world = Self::bare(count);
        for node in &mut world.nodes {
            for _ in 0..pods {
                node.add_serving_pod();
            }
            node.open_fabric().await;
        }

        world.reconcile_all().await;
        world
    }

    /// One pass on every node; none may fail.
    pub async fn reconcile_all(&mut self) -> Vec<Report> {
        let mut reports = Vec::new();
        for index in 0..self.nodes.len() {
            let report = self.pass(index).await;
            assert_eq!(report.failures, [], "{}", self.nodes[index].name);
            reports.push(report);
        }

        reports
    }

    pub async fn pass(&mut self, index: usize) -> Report {
        let desired = Arc::new(self.desired(index));
        self.nodes[index].fabric.as_mut().unwrap().reconcile(desired).await
    }

    pub async fn full_pass(&mut self, index: usize) -> Report {
        let desired = Arc::new(self.desired(index));
        self.nodes[index].fabric.as_mut().unwrap().reconcile_full(desired).await
    }

    /// One pass on a node, with a change to its usual state. It must not fail.
    pub async fn pass_with(&mut self, index: usize, change: impl FnOnce(&mut Desired)) -> Report {
        let mut desired = self.desired(index);
        change(&mut desired);

        let report = self.nodes[index].fabric.as_mut().unwrap().reconcile(desired.into()).await;
        assert_eq!(report.failures, []);
        report
    }

    pub fn desired(&self, index: usize) -> Desired {
        let node = &self.nodes[index];
        let is_live_peer =
            |other: &&Node| other.number != node.number && !self.dead_nodes.contains(&other.number);
        Desired {
            node: LocalNode { name: node.name.as_str().into(), underlay: node.underlay().into() },
            networks: vec![Network {
                id: NetworkId(0),
                name: "default".to_owned(),
                cidr: "10.42.0.0/16".parse().unwrap(),
                vni: 4200,
                block: node.block(),
                overlay: node.overlay(),
                options: Default::default(),
            }],
            peers: self.nodes.iter().filter(is_live_peer).map(peer).collect(),
            pods: node.pods.iter().map(local_pod).collect(),
            services: self.services.iter().cloned().collect(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            node_port_addresses: [node.underlay()].into(),
            node_port_ranges: Vec::new(),
            vxlan_port: 4789,
            encryption: Default::default(),
            checksum_offload: Default::default(),
            filters: Vec::new(),
            allowed_sources: Vec::new(),
            dead_blocks: self
                .dead_nodes
                .iter()
                .map(|n| Ipv4Net::new([10, 42, *n, 0].into(), 24).unwrap())
                .collect(),
            dns: Some(DnsAddresses { local: [10, 43, 0, 10].into(), fallback: [10, 43, 0, 11].into() }),
        }
    }

    /// Sets the endpoints of the Service `web` at `VIP`, with port 80 over TCP and UDP and NodePort 30080.
    pub fn set_web_endpoints(&mut self, endpoints: &[Ipv4Addr]) {
        self.services.retain(|service| service.vip != VIP);
        let endpoints: Vec<Endpoint> =
            endpoints.iter().map(|address| Endpoint { address: *address, port: 8080 }).collect();
        let port = |protocol| ServicePort {
            protocol,
            port: 80,
            node_port: Some(30080),
            local: Vec::new(),
            endpoints: endpoints.clone(),
        };

        let ports = vec![port(Protocol::Tcp), port(Protocol::Udp)];
        self.services.push(Service {
            id: "default/web".into(),
            vip: VIP,
            ports,
            traffic: Default::default(),
        });
    }
}

fn peer(node: &Node) -> Peer {
    let peer_network = PeerNetwork { id: NetworkId(0), block: node.block(), overlay: node.overlay() };
    Peer {
        name: node.name.as_str().into(),
        underlay: node.underlay().into(),
        networks: vec![peer_network],
        serves_dns: true,
    }
}

fn local_pod(pod: &Pod) -> LocalPod {
    LocalPod {
        uid: pod.uid.as_str().into(),
        address: pod.address,
        netns: pod.netns.path(),
        host_ports: pod.host_ports.clone(),
        interface: Default::default(),
    }
}

/// Connects a namespace to the bridge as 192.168.77.`number`.
pub fn connect_to_bridge(bridge: &Netns, to: &Netns, number: u8) {
    bridge.sh(&format!("ip link add p{number} type veth peer name u0; ip link set p{number} master br0 up"));
    bridge.sh(&format!("ip link set u0 netns {}", to.path().display()));
    to.sh(&format!("ip addr add 192.168.77.{number}/24 dev u0; ip link set u0 up"));
}
