//! The nodes have two networks. In that of the cluster, host3 gets its address from dnsmasq through ISC's `dhclient`. The
//! fourth host is the DHCP server.

use testbed::TestbedConfig;
use testbed::formation::Formation;
use testbed::host::Process;

use super::install_packages;
use crate::network::two_networks::{assert_moved, join_line, listed, moves, until_works_at};
use crate::support::services::start_server;
use crate::support::shell::{sh, until_prints};
use crate::support::world::World;

const CLIENT: usize = 2;
const SERVER: usize = 3;
const FIRST_ADDRESS: &str = "10.77.0.113";
const SECOND_ADDRESS: &str = "10.77.0.123";

/// dnsmasq grants no lease under two minutes, so the client shortens it.
const CLIENT_SETTINGS: &str = "
request subnet-mask, routers;
supersede dhcp-lease-time 20;
supersede dhcp-renewal-time 4;
supersede dhcp-rebinding-time 12;
initial-interval 1;
backoff-cutoff 2;
timeout 5;
retry 2;
";

/// A server that has only this address to offer, and knows no earlier lease.
fn start_dhcp_server(world: &World, address: &str) -> Process {
    let line = format!(
        "exec dnsmasq --no-daemon --conf-file=/dev/null --port=0 --interface=eth0 --leasefile-ro --no-ping \
         --dhcp-authoritative --dhcp-option=option:router,10.77.0.100 --dhcp-range={address},{address},2m"
    );
    world.host(SERVER).spawn(["sh", "-c", &line]).unwrap()
}

fn stop(world: &World, server: Process) {
    drop(server);
    world.until("the server has ended", || sh(world, SERVER, "ss -Hlun sport = 67").is_empty());
}

fn start_dhcp_client(world: &World) -> Process {
    install_packages(world, "network-clients", CLIENT);
    std::fs::write(world.host(CLIENT).srv_path().join("dhclient.conf"), CLIENT_SETTINGS).unwrap();
    sh(world, CLIENT, "ip -4 address flush dev eth0");

    let line =
        "exec dhclient -d -cf /srv/dhclient.conf -lf /srv/leases -sf /usr/local/bin/dhclient-script eth0";
    let client = world.host(CLIENT).spawn(["sh", "-c", line]).unwrap();
    world.until("the client has a lease", || interface_addresses(world).contains(FIRST_ADDRESS));

    client
}

fn interface_addresses(world: &World) -> String {
    sh(world, CLIENT, "ip -4 -brief address show dev eth0")
}

fn form_cluster(world: &World) {
    world.start_agents(&world.testbed.hosts()[..SERVER]).unwrap();
    sh(world, 0, "skein init --interface eth0");
    for index in 1..SERVER {
        sh(world, index, &join_line(world, "10.77.0.11"));
    }

    world.wait_for_voters(3);
    world.load_image(0);
    start_server(world, "web", "web", 0);
    start_server(world, "stays", "stays", CLIENT);
}

#[test]
fn node_follows_a_new_lease_and_outlasts_an_expired_one() {
    let world = &World::with_config(TestbedConfig { has_second_interface: true, ..World::config(4, "dhcp") });
    let server = start_dhcp_server(world, FIRST_ADDRESS);
    let client = start_dhcp_client(world);
    form_cluster(world);
    until_works_at(world, CLIENT, FIRST_ADDRESS);

    let container = || sh(world, CLIENT, "pgrep -xf 'httpd -f -p 8080 -h /www'");
    let first_container = container();

    // Renewals change nothing.
    let agent = world.host(CLIENT).agent_pid().unwrap();
    let acknowledgments = || client.stderr().matches("DHCPACK").count();
    let earlier_count = acknowledgments();
    world.until("the lease is renewed twice", || acknowledgments() >= earlier_count + 2);
    assert_eq!(world.host(CLIENT).agent_pid().unwrap(), agent);
    assert_eq!(moves(world, CLIENT), [""; 0]);

    // The server refuses a renewal, and offers another address.
    stop(world, server);
    let server = start_dhcp_server(world, SECOND_ADDRESS);
    until_works_at(world, CLIENT, SECOND_ADDRESS);
    assert_moved(world, CLIENT, &format!("to {SECOND_ADDRESS}, because its interface has a new address"));

    // The lease expires. The node waits for it, although its other interface has an address.
    stop(world, server);
    world.until("the lease has expired", || !interface_addresses(world).contains(SECOND_ADDRESS));
    until_prints(world, "skein why -A", "host3");
    assert_eq!(listed(world, CLIENT), SECOND_ADDRESS);

    let _server = start_dhcp_server(world, SECOND_ADDRESS);
    until_works_at(world, CLIENT, SECOND_ADDRESS);
    world.until("the node is alive", || world.member_state(0, "host3") == "alive");

    assert_eq!(moves(world, CLIENT).len(), 1);
    assert_eq!(container(), first_container);
}
