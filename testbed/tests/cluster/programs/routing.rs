//! Routed address pools with the manual's configurations of BIRD and FRR. The fourth host is the router and the
//! client.

use std::collections::BTreeSet;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;
use testbed::formation::{Formation, init_command};

use super::copy_program;
use crate::support::ingress::ingress;
use crate::support::services::{apply_service, echo_pod};
use crate::support::shell::{sh, try_sh};
use crate::support::world::World;

const NODES: [usize; 3] = [0, 1, 2];
const ROUTER: usize = 3;

/// A load balancer address, and a request to it.
struct Target {
    address: &'static str,
    curl_arguments: &'static str,
    expected: &'static str,
}

const SERVICE: Target = Target { address: "198.51.100.1", curl_arguments: "198.51.100.1", expected: "web-" };
const INGRESS: Target =
    Target { address: "198.51.100.2", curl_arguments: "-H 'Host: web.test' 198.51.100.2", expected: "web-" };
const API: Target =
    Target { address: "198.51.100.3", curl_arguments: "-k https://198.51.100.3:6443/readyz", expected: "ok" };

struct Site {
    world: World,
    /// The nodes' routing daemon: `bird` or `frr`.
    daemon: &'static str,
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

impl Site {
    fn new(daemon: &'static str) -> Site {
        let site = Site { world: World::without_agents(4, &format!("routed-{daemon}")), daemon };
        let world = &site.world;

        let nodes = &world.testbed.hosts()[..ROUTER];
        world.start_agents(nodes).unwrap();
        world.init_and_join(nodes, &init_command()).unwrap();
        world.wait_for_voters(3);
        world.load_image(0);

        for host in 0..=ROUTER {
            copy_program(world, "programs/routing", host);
            site.start_daemon(host);
        }

        site
    }

    fn start_daemon(&self, index: usize) {
        let host = self.world.host(index);
        let daemon = if index == ROUTER { "bird" } else { self.daemon };
        let configuration = if index == ROUTER {
            read("tests/cluster/programs/routing/router.conf")
        } else {
            read(&format!("../examples/routing/{daemon}.conf"))
                .replace("192.0.2.11", &host.address().to_string())
                .replace("192.0.2.1", &self.world.host(ROUTER).address().to_string())
        };

        std::fs::write(host.srv_path().join("routing.conf"), configuration).unwrap();
        std::fs::write(host.srv_path().join("start.sh"), read("tests/cluster/programs/routing/start.sh"))
            .unwrap();

        let start = format!("unshare --mount sh /srv/start.sh {daemon} >/srv/start.log 2>&1");
        sh(&self.world, index, &format!("{start} || {{ cat /srv/start.log >&2; false; }}"));
    }

    /// The new daemon finds addresses that are already on both interfaces.
    fn restart_holders_daemon(&self, target: &Target) {
        let holder = self.until_settled(target);
        let pids = sh(&self.world, holder, "cat /run/routing/*.pid");
        for pid in pids.split_whitespace() {
            sh(&self.world, holder, &format!("kill {pid}"));
            self.world
                .until("the daemon exits", || try_sh(&self.world, holder, &format!("kill -0 {pid}")).0 != 0);
        }

        self.world.until("the route is withdrawn", || self.next_hop(target).is_none());
        self.start_daemon(holder);
    }

    fn publish(&self) {
        let world = &self.world;
        for node in NODES {
            let name = world.host(node).name();
            world.apply(0, &echo_pod(&format!("web-{name}"), "web", name));
        }

        // The Ingress address comes from the only pool that exists at the time.
        sh(world, 0, &format!("skein address-pool add --routed {}", INGRESS.address));
        apply_service(world, "web", json!({}));
        world.apply(0, &ingress("web", json!({}), Value::Null));
        self.until_served(&INGRESS, None);

        sh(world, 0, &format!("skein address-pool add --routed {} {}", SERVICE.address, API.address));
        sh(world, 0, &format!("skein cluster api-address {}", API.address));
        apply_service(world, "public", json!({"type": "LoadBalancer", "selector": {"app": "web"}}));
    }

    /// The destinations of the routes that the router has learned.
    fn routes(&self) -> BTreeSet<String> {
        let routes = sh(&self.world, ROUTER, "ip -4 route show proto bird");
        routes.lines().filter_map(|line| line.split(' ').next()).map(String::from).collect()
    }

    /// Whether the router has a route with the low MED from this node.
    fn has_active_route(&self, target: &Target, node: usize) -> bool {
        let client = "LD_LIBRARY_PATH=$(echo /srv/routing/usr/lib/*-linux-gnu) /srv/routing/usr/sbin/birdc";
        let query = format!("show route protocol {} where bgp_med = 10", self.world.host(node).name());
        sh(&self.world, ROUTER, &format!("{client} -s /run/routing/bird.ctl {query}"))
            .contains(target.address)
    }

    fn next_hop(&self, target: &Target) -> Option<usize> {
        let route = sh(&self.world, ROUTER, &format!("ip route show {}", target.address));
        NODES.into_iter().find(|node| route.contains(&format!("via {} ", self.world.host(*node).address())))
    }

    fn responds(&self, target: &Target) -> bool {
        let line = format!("curl -sf -m 1 --noproxy '*' {}", target.curl_arguments);
        try_sh(&self.world, ROUTER, &line).1.starts_with(target.expected)
    }

    /// Waits until the router leads to a node other than `not_by` that responds, and returns that node.
    fn until_served(&self, target: &Target, not_by: Option<usize>) -> usize {
        let mut next_hop = None;
        self.world.until(&format!("{} is served, not by {not_by:?}", target.address), || {
            next_hop = self.next_hop(target);
            next_hop.is_some() && next_hop != not_by && self.responds(target)
        });

        next_hop.unwrap()
    }

    /// The nodes that have the address on this interface.
    fn nodes_with(&self, target: &Target, link: &str) -> Vec<usize> {
        let line = format!("ip -4 address show dev {link}");
        let has_address = |node: &usize| try_sh(&self.world, *node, &line).1.contains(target.address);
        NODES.into_iter().filter(has_address).collect()
    }

    /// Waits until all nodes are healthy and only the holder exports the address, and returns the holder.
    fn until_settled(&self, target: &Target) -> usize {
        let world = &self.world;
        let is_alive = |node: usize| world.member_state(0, world.host(node).name()) == "alive";
        world.until("all nodes are alive", || NODES.into_iter().all(is_alive));

        let mut next_hop = None;
        world.until(&format!("only the holder exports {}", target.address), || {
            next_hop = self.next_hop(target);
            let Some(holder) = next_hop else { return false };
            ["skr-active", "skr-standby"].iter().all(|link| self.nodes_with(target, link) == [holder])
                && self.has_active_route(target, holder)
                && self.responds(target)
        });

        next_hop.unwrap()
    }

    /// Injects a fault into the holder, waits for another node to serve the address, and undoes the fault.
    fn fail_over(&self, target: &Target, fault: Fault) {
        let world = &self.world;
        let holder = self.until_settled(target);
        let host = world.host(holder);
        let started = testbed::clock::now();

        match fault {
            Fault::KilledAgent => {
                host.stop_agent(Signal::SIGKILL).unwrap();
            }
            Fault::Partition => {
                for other in NODES.into_iter().filter(|node| *node != holder) {
                    world.testbed.cut(host.name(), world.host(other).name()).unwrap();
                    world.testbed.cut(world.host(other).name(), host.name()).unwrap();
                }
            }
            Fault::KilledMachine => host.kill(KillMode::Silent).unwrap(),
        }

        // Between equal routes the router might choose the new holder by chance.
        if !matches!(fault, Fault::KilledMachine) {
            world.until("the old route is no longer preferred", || !self.has_active_route(target, holder));
        }

        self.until_served(target, Some(holder));
        println!("{}: {fault:?}: {} moved after {:?}", self.daemon, target.address, started.elapsed());

        match fault {
            Fault::KilledAgent => {
                host.start_agent().unwrap();
            }
            Fault::Partition => world.testbed.heal().unwrap(),
            Fault::KilledMachine => {
                host.boot().unwrap();
                self.start_daemon(holder);
                host.start_agent().unwrap();
            }
        }
    }

    /// Stops the agents of the Ingress address's holder and of another node.
    fn lose_quorum(&self) {
        self.until_settled(&SERVICE);
        let holder = self.until_settled(&INGRESS);
        let stopped = [holder, (holder + 1) % NODES.len()];
        for node in stopped {
            self.world.host(node).stop_agent(Signal::SIGKILL).unwrap();
        }

        self.until_served(&INGRESS, Some(holder));
        self.world
            .until("only a standby route is left", || self.nodes_with(&SERVICE, "skr-active").is_empty());
        self.until_served(&SERVICE, None);

        for node in stopped {
            self.world.host(node).start_agent().unwrap();
        }
    }
}

/// The routing daemon keeps its session in all but the last.
#[derive(Debug, Clone, Copy)]
enum Fault {
    KilledAgent,
    Partition,
    KilledMachine,
}

fn addresses_follow_their_holder(daemon: &'static str) {
    let site = Site::new(daemon);
    site.publish();

    for target in [&SERVICE, &INGRESS, &API] {
        site.until_settled(target);
    }
    assert_eq!(site.routes(), [SERVICE.address, INGRESS.address, API.address].map(String::from).into());

    for fault in [Fault::KilledAgent, Fault::Partition, Fault::KilledMachine] {
        site.fail_over(&INGRESS, fault);
        site.fail_over(&SERVICE, fault);
    }

    site.restart_holders_daemon(&API);
    site.fail_over(&API, Fault::KilledAgent);

    site.lose_quorum();
    site.until_settled(&INGRESS);
    site.until_settled(&SERVICE);

    sh(&site.world, 0, "skein delete service public");
    site.world.until("the route is withdrawn", || !site.routes().contains(SERVICE.address));
}

#[test]
fn routed_addresses_fail_over_with_bird() {
    addresses_follow_their_holder("bird");
}

#[test]
fn routed_addresses_fail_over_with_frr() {
    addresses_follow_their_holder("frr");
}
