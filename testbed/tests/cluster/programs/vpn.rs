//! Nodes beside `wg-quick` and OpenVPN, and clusters whose traffic runs through them. The last host is the VPN's server.
//! Without WireGuard in the kernel, `wg-quick` starts `wireguard-go`.

use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use testbed::clock;
use testbed::formation::{Formation, init_command};

use super::install_packages;
use crate::network::two_networks::{join_line, moves, until_works_at};
use crate::support::services::{expose, start_server};
use crate::support::shell::{expect_exit, sh, srv_file, try_sh};
use crate::support::traffic::{self, Request};
use crate::support::world::{World, pod};

const CLIENT: usize = 0;
const CLIENT_ADDRESS: &str = "10.99.0.1";
const SERVER_ADDRESS: &str = "10.99.0.2";
/// A host that only the VPN's server reaches.
const BEHIND_VPN: &str = "198.51.100.7";
const SERVICE_RANGE: &str = "10.43.0.0/16";
/// Far below the interval of the agent's full passes, which would hide a change that it has missed.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
enum Program {
    WgQuick,
    OpenVpn,
}

/// What the client sends through the VPN.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Everything,
    Server,
}

struct Vpn<'a> {
    world: &'a World,
    program: Program,
    server: usize,
}

impl<'a> Vpn<'a> {
    fn connect(world: &'a World, program: Program, scope: Scope) -> Vpn<'a> {
        let vpn = Vpn { world, program, server: world.testbed.hosts().len() - 1 };
        for index in [CLIENT, vpn.server] {
            install_packages(world, "network-clients", index);
            vpn.create_key(index);
        }

        for index in [vpn.server, CLIENT] {
            let text = match program {
                Program::WgQuick => vpn.wg_quick_settings(index, scope),
                Program::OpenVpn => vpn.openvpn_settings(index, scope),
            };
            std::fs::write(world.host(index).srv_path().join("vpn0.conf"), text).unwrap();
        }

        vpn.start(vpn.server);
        vpn.start(CLIENT);
        vpn.until_connected();
        vpn
    }

    /// Writes the private key to `/srv/key`, and what the peer knows it by to `/srv/identity`.
    fn create_key(&self, index: usize) {
        let line = match self.program {
            Program::WgQuick => "wg genkey >key && wg pubkey <key >identity",
            Program::OpenVpn => {
                "openssl req -x509 -newkey ed25519 -nodes -subj /CN=vpn -keyout key -out certificate &&
                 openssl x509 -in certificate -noout -fingerprint -sha256 | cut -d= -f2 >identity"
            }
        };
        sh(self.world, index, &format!("cd /srv && {line}"));
    }

    fn peer_identity(&self, index: usize) -> String {
        let peer = if index == CLIENT { self.server } else { CLIENT };
        srv_file(self.world, peer, "identity")
    }

    fn wg_quick_settings(&self, index: usize, scope: Scope) -> String {
        let key = srv_file(self.world, index, "key");
        let peer = self.peer_identity(index);
        let common = format!("[Interface]\nPrivateKey = {key}ListenPort = 51820\n");

        if index == self.server {
            return format!(
                "{common}Address = {SERVER_ADDRESS}/24\n[Peer]\nPublicKey = {peer}AllowedIPs = {CLIENT_ADDRESS}/32\n"
            );
        }

        let endpoint = self.world.host(self.server).address();
        let allowed = if scope == Scope::Everything { "0.0.0.0/0" } else { "10.99.0.0/24" };
        format!(
            "{common}Address = {CLIENT_ADDRESS}/24\n[Peer]\nPublicKey = {peer}AllowedIPs = {allowed}\n\
             Endpoint = {endpoint}:51820\nPersistentKeepalive = 25\n"
        )
    }

    fn openvpn_settings(&self, index: usize, scope: Scope) -> String {
        let peer = self.peer_identity(index);
        let common = format!(
            "dev vpn0\ndev-type tun\ntopology subnet\ncert /srv/certificate\nkey /srv/key\npeer-fingerprint {peer}\
             daemon\nwritepid /srv/vpn.pid\nlog-append /srv/vpn.log\n"
        );

        if index == self.server {
            return format!("{common}tls-server\ndh none\nifconfig {SERVER_ADDRESS} 255.255.255.0\n");
        }

        let remote = self.world.host(self.server).address();
        let redirect = if scope == Scope::Everything { "redirect-gateway local def1\n" } else { "" };
        format!(
            "{common}tls-client\nremote {remote}\nifconfig {CLIENT_ADDRESS} 255.255.255.0\n\
             route-gateway {SERVER_ADDRESS}\n{redirect}"
        )
    }

    fn start(&self, index: usize) {
        let line = match self.program {
            Program::WgQuick => "wg-quick up /srv/vpn0.conf",
            Program::OpenVpn => "openvpn --config /srv/vpn0.conf",
        };

        // The daemon would keep the command's pipes open.
        sh(
            self.world,
            index,
            &format!("{line} >/srv/start.log 2>&1 || {{ cat /srv/start.log >&2; false; }}"),
        );
    }

    fn stop_client(&self) {
        let line = match self.program {
            Program::WgQuick => "wg-quick down /srv/vpn0.conf",
            Program::OpenVpn => "kill $(cat /srv/vpn.pid)",
        };

        sh(self.world, CLIENT, line);
        self.world.until("the tunnel is gone", || try_sh(self.world, CLIENT, "ip link show vpn0").0 != 0);
    }

    fn until_connected(&self) {
        let ping = format!("ping -c 1 -W 1 {SERVER_ADDRESS}");
        self.world.until("the VPN is connected", || try_sh(self.world, CLIENT, &ping).0 == 0);
    }
}

fn start_client_pod(world: &World) {
    let mut client = pod("client", "exec sleep 100000", "Always");
    client["spec"]["nodeName"] = json!("host1");
    world.apply(0, &client);
    world.until("the client runs", || world.pod_phase(0, "client") == "Running");
}

fn pod_fetches(world: &World, url: &str) -> Result<(), String> {
    let (_, output) = try_sh(world, 0, &format!("skein exec client -- busybox timeout 20 wget -qO- {url}"));
    if output == "hello\n" { Ok(()) } else { Err(output) }
}

/// After repeated changes by another program, the agent delays its repair by up to a second.
fn expect_network_is_repaired(world: &World) {
    let matches_state = || (try_sh(world, 0, "skein net check").0 == 0).then_some(());
    let _ = clock::poll_with_back_off(REPAIR_TIMEOUT, matches_state);

    expect_exit(world, 0, "skein net check", 0, "");
}

/// Two nodes, and a third host for the VPN's server.
fn cluster_beside_server(name: &str) -> World {
    let world = World::without_agents(3, name);
    let nodes = &world.testbed.hosts()[..2];
    world.start_agents(nodes).unwrap();
    world.init_and_join(nodes, &init_command()).unwrap();
    world.load_image(0);

    world
}

/// Starts a web server on host2. Returns a request to host1's NodePort, and one from host1 to the ClusterIP.
fn requests_through_host1(world: &World) -> [Request<'_>; 2] {
    start_server(world, "web", "web", 1);
    let service: SocketAddr = format!("{}:80", expose(world, "web", "NodePort")).parse().unwrap();
    let node_port = &world.get(0, "service", "web")["spec"]["ports"][0]["nodePort"];
    let published: SocketAddr = format!("{}:{node_port}", world.host(0).address()).parse().unwrap();

    let from_node = move || world.host(0).connect(service, Duration::from_secs(60)).unwrap();
    [traffic::from_outside(world, published, "web"), Box::new(move || traffic::get(from_node(), "web"))]
}

/// The number of host1's open connections to a ClusterIP that have the tunnel's address as their source.
fn connections_from_tunnel(world: &World) -> usize {
    let list = format!("ss -Htn state syn-sent state established src {CLIENT_ADDRESS} dst {SERVICE_RANGE}");
    sh(world, CLIENT, &list).lines().count()
}

/// The VPN takes all traffic of host1, and is started and restarted under requests to a pod on host2.
fn node_works_beside(program: Program, name: &str) {
    let world = &cluster_beside_server(name);
    let requests = requests_through_host1(world);
    start_client_pod(world);

    sh(world, 2, &format!("ip address add {BEHIND_VPN}/32 dev lo && echo hello >/srv/index.html"));
    let _remote_server =
        world.host(2).spawn(["busybox", "httpd", "-f", "-p", BEHIND_VPN, "-h", "/srv"]).unwrap();
    let until_pods_take_the_vpn =
        || world.until("a pod reaches a host behind the VPN", || pod_fetches(world, BEHIND_VPN).is_ok());

    let started = clock::now();
    let (attempts, ()) = traffic::during(world, &requests, || {
        let vpn = Vpn::connect(world, program, Scope::Everything);
        until_pods_take_the_vpn();

        for _ in 0..2 {
            assert_eq!(pod_fetches(world, "web"), Ok(()));

            // A connection that began as the VPN started has its address, and cannot outlive that.
            world.until("no request has the tunnel's address", || connections_from_tunnel(world) == 0);
            vpn.stop_client();
            assert_eq!(pod_fetches(world, "web"), Ok(()));

            vpn.start(CLIENT);
            until_pods_take_the_vpn();
        }
    });

    traffic::assert_none_failed(&attempts, started);
    expect_network_is_repaired(world);
    assert_eq!(moves(world, 0), [""; 0]);
}

/// Both nodes have their addresses in the tunnel.
fn cluster_runs_through(program: Program, name: &str) {
    let world = &World::unjoined(2, name);
    let vpn = Vpn::connect(world, program, Scope::Server);
    sh(world, 0, "skein init --interface vpn0");
    sh(world, 1, &join_line(world, CLIENT_ADDRESS));
    world.load_image(0);

    start_server(world, "web", "web", 1);
    start_client_pod(world);
    expose(world, "web", "ClusterIP");

    // Its packets have the full size that the tunnel allows.
    sh(world, 0, "skein exec web -- busybox dd if=/dev/zero of=/www/large bs=1M count=2");
    let download = "skein exec client -- busybox timeout 20 wget -qO- web/large | wc -c";
    let until_pods_connect =
        || world.until("a large response passes", || try_sh(world, 0, download).1 == "2097152\n");
    until_pods_connect();

    vpn.stop_client();
    world.until("the nodes have lost each other", || world.member_state(0, "host2") != "alive");
    vpn.start(CLIENT);

    until_works_at(world, 0, CLIENT_ADDRESS);
    until_pods_connect();
    assert_eq!(moves(world, 0), [""; 0]);
}

#[test]
fn node_works_beside_wg_quick() {
    node_works_beside(Program::WgQuick, "beside-wg-quick");
}

#[test]
fn node_works_beside_openvpn() {
    node_works_beside(Program::OpenVpn, "beside-openvpn");
}

/// The agent is frozen, to prolong the gap between the VPN's routing rule and its own.
#[test]
fn connections_that_a_new_vpn_diverted_are_only_delayed() {
    let world = &cluster_beside_server("diverted");
    let requests = requests_through_host1(world);
    Vpn::connect(world, Program::OpenVpn, Scope::Server);

    let host = world.host(CLIENT);
    let agent = Pid::from_raw(host.machine_pid(host.agent_pid().unwrap().unwrap()).unwrap().unwrap());

    let started = clock::now();
    let (attempts, ()) = traffic::during(world, &requests, || {
        kill(agent, Signal::SIGSTOP).unwrap();
        sh(world, CLIENT, "ip route add 10.42.0.0/15 dev vpn0 table 52 && ip rule add pref 5270 lookup 52");

        // The requests alternate, so one to the NodePort lies between these.
        world.until("requests are diverted", || connections_from_tunnel(world) >= 2);
        kill(agent, Signal::SIGCONT).unwrap();
    });

    traffic::assert_none_failed(&attempts, started);
}

#[test]
fn cluster_runs_through_wg_quick() {
    cluster_runs_through(Program::WgQuick, "through-wg-quick");
}

#[test]
fn cluster_runs_through_openvpn() {
    cluster_runs_through(Program::OpenVpn, "through-openvpn");
}
