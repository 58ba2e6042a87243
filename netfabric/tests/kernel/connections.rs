//! Tests that connections to a lost endpoint end, also for a client that only waits.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use netfabric::{Ipv4Net, end_connections};

use crate::harness::{Netns, VIP, World};
use crate::slowdown::stretch;

/// An established connection, after the server's greeting.
fn open(from: &Netns, address: Ipv4Addr, port: u16) -> TcpStream {
    let stream = from.run(move || TcpStream::connect(SocketAddr::from((address, port))).unwrap());
    stream.set_read_timeout(Some(stretch(Duration::from_secs(2)))).unwrap();

    BufReader::new(&stream).read_line(&mut String::new()).unwrap();
    stream
}

#[track_caller]
fn assert_is_reset(mut stream: &TcpStream) {
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset, "{stream:?}");
}

#[track_caller]
fn assert_echoes(mut stream: &TcpStream) {
    stream.write_all(b"?").unwrap();
    stream.read_exact(&mut [0]).unwrap();
}

fn open_through_each_frontend(world: &World) -> [TcpStream; 3] {
    let node = &world.nodes[0];

    [
        open(&node.pods[0].netns, VIP, 80),
        open(&node.netns, VIP, 80),
        open(&world.outside, node.underlay(), 30080),
    ]
}

#[tokio::test]
async fn waiting_clients_of_a_dead_node_are_reset() {
    for has_replacement in [true, false] {
        let mut world = World::running(2, 2).await;
        let remote = world.nodes[1].pods[0].address;
        world.set_web_endpoints(&[remote]);
        world.reconcile_all().await;
        let streams = open_through_each_frontend(&world);

        world.nodes[1].netns.sh("ip link set u0 down");
        world.set_web_endpoints(has_replacement.then_some(world.nodes[0].pods[1].address).as_slice());
        world.dead_nodes = vec![2];
        world.pass_with(0, |_| ()).await;

        for stream in &streams {
            assert_is_reset(stream);
        }
    }
}

#[tokio::test]
async fn only_a_services_connections_to_the_address_of_a_dead_node_end() {
    let mut world = World::running(2, 1).await;
    let remote = world.nodes[1].underlay();
    world.nodes[1].netns.serve("host", 8080);
    world.set_web_endpoints(&[remote]);
    world.reconcile_all().await;

    let node = &world.nodes[0];
    node.netns.sh(&format!(
        "nft 'table ip other {{ chain out {{ type nat hook output priority -90; tcp dport 9999 dnat to {remote}:8080; }}; }}'"
    ));
    let translated = open_through_each_frontend(&world);
    let others = [open(&node.pods[0].netns, remote, 8080), open(&node.netns, node.underlay(), 9999)];

    world.set_web_endpoints(&[]);
    world.pass_with(0, |desired| desired.dead_blocks = [Ipv4Net::host(remote)].into()).await;

    for stream in &translated {
        assert_is_reset(stream);
    }
    for stream in &others {
        assert_echoes(stream);
    }
}

#[tokio::test]
async fn connections_to_a_departed_pod_end_and_those_to_others_stay() {
    let mut world = World::running(2, 2).await;
    let [departed, remaining] = [0, 1].map(|index| world.nodes[1].pods[index].address);
    let stable_address = Ipv4Addr::new(10, 42, 255, 255);
    let client = world.nodes[0].pods[0].netns.clone();

    let lead_to = async |world: &mut World, address: Ipv4Addr| {
        let stable_addresses = [(stable_address, [address].into())].into();
        world.set_web_endpoints(&[address]);
        world.pass_with(0, |desired| desired.services.set_stable_addresses(stable_addresses)).await;

        [open(&client, VIP, 80), open(&client, stable_address, 8080)]
    };
    let old_streams = lead_to(&mut world, departed).await;
    let new_streams = lead_to(&mut world, remaining).await;
    let direct_stream = open(&client, departed, 8080);

    world.nodes[0].netns.run(move || end_connections(|address| address == departed)).unwrap();

    for stream in &old_streams {
        assert_is_reset(stream);
    }
    for stream in new_streams.iter().chain([&direct_stream]) {
        assert_echoes(stream);
    }
}
