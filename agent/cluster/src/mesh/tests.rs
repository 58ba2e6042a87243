//! Tests two nodes with real QUIC over loopback.

use std::time::Duration;

use api::network::ClusterNetwork;
use quinn::ConnectionError;
use sha2::Sha256;

use super::*;
use crate::identity::pki;
use crate::identity::roster::{Member, id_of_key};

struct TestNode {
    mesh: Mesh,
    /// PEM.
    authority: String,
    roster: Roster,
    member: Member,
    incoming: mpsc::Receiver<Incoming>,
}

fn start_node(name: &str) -> TestNode {
    start_node_in_epoch(name, 0)
}

fn start_node_in_epoch(name: &str, epoch: u64) -> TestNode {
    start_node_with(name, epoch, ClusterNetwork::default())
}

fn start_node_with(name: &str, epoch: u64, network: ClusterNetwork) -> TestNode {
    let now = clock::wall();
    let authority = pki::Authority::create("test").unwrap();
    let key = pki::new_key().unwrap();
    let request = pki::signing_request(&key).unwrap();
    let certificate = authority.sign_member(&request, name, &[], now, Duration::from_secs(60)).unwrap();

    let hash = pki::key_hash(&pki::certificate_der(&certificate).unwrap()).unwrap();
    let mut member = Member {
        name: name.into(),
        id: id_of_key(&hash),
        key: pki::hex(&hash),
        address: "127.0.0.1:0".parse().unwrap(),
        api_port: 0,
        block: 0,
        no_voter: false,
        witness: false,
        seal_key: String::new(),
        versions: None,
    };

    let identity = Identity {
        local_address: None,
        network,
        cluster: "00".repeat(16),
        epoch,
        member: member.clone(),
        key,
        certificate,
        ca_certificate: authority.certificate.clone(),
        known: Vec::new(),
    };

    let (sender, incoming) = mpsc::channel(16);
    let roster = Roster::default();
    let credential = Credential::new(&identity).unwrap();
    let mesh = Mesh::start(&identity, &credential, roster.clone(), sender).unwrap();
    member.address.set_port(mesh.0.mesh_lane.endpoint.local_addr().unwrap().port());

    TestNode { mesh, authority: authority.certificate.clone(), roster, member, incoming }
}

/// Sends a request over the connection of this class, and has the other end respond.
async fn round_trip(from: &TestNode, to: &mut TestNode, class: Class) -> Result<Response, MeshError> {
    let id = to.member.node_id();
    let responder = async {
        while let Some(incoming) = to.incoming.recv().await {
            if let Incoming::Request { mut send, .. } = incoming {
                wire::write_frame(&mut send, &Response::Exchanged(vec![7])).await.unwrap();
                let _ = send.finish();
            }
        }

        unreachable!("the mesh runs");
    };

    let requester = async {
        let (_send, mut receive) = from.mesh.open(id, class, &Request::Exchange(Vec::new())).await?;
        let response = wire::read_frame(&mut receive).await;
        response.map_err(|why| from.mesh.broken_error(id, why.to_string()))
    };

    tokio::select! {
        response = tokio::time::timeout(Duration::from_secs(5), requester) => response.unwrap(),
        () = responder => unreachable!(),
    }
}

async fn close_reason(connection: &Connection) -> ConnectionError {
    tokio::time::timeout(Duration::from_secs(5), connection.closed()).await.unwrap()
}

#[tokio::test]
async fn removed_member_is_disconnected_and_refused() {
    let mut remaining_node = start_node("stays");
    let removed_node = start_node("removed");
    let both = vec![remaining_node.member.clone(), removed_node.member.clone()];
    remaining_node.roster.replace(both.clone());

    removed_node.roster.replace(both);

    let to = remaining_node.member.node_id();
    let classes = [Class::Control, Class::Bulk, Class::Raft];
    let mut connections = Vec::new();
    for class in classes {
        assert!(matches!(
            round_trip(&removed_node, &mut remaining_node, class).await,
            Ok(Response::Exchanged(_))
        ));
        connections.push(removed_node.mesh.0.links.active((to, class)).unwrap());
    }

    // The removed node does not know yet: its own roster still lists both.
    remaining_node.roster.replace(vec![remaining_node.member.clone()]);
    remaining_node.mesh.disconnect_non_members();

    for connection in connections {
        let ConnectionError::ApplicationClosed(close) = close_reason(&connection).await else { panic!() };
        assert_eq!(&close.reason[..], refusals::REMOVED_REASON);
    }

    for class in classes {
        assert!(round_trip(&removed_node, &mut remaining_node, class).await.is_err(), "{class:?}");

        // A dial may appear to succeed, because this end completes its handshake before the other checks its key.
        if let Ok(connection) = removed_node.mesh.connection(to, class).await {
            let why = close_reason(&connection).await;
            assert!(refusals::is_refusal(&why), "{class:?}: {why}");
        }
    }

    let reverse_request =
        remaining_node.mesh.request(removed_node.member.node_id(), Request::Exchange(Vec::new())).await;
    assert!(matches!(reverse_request, Err(MeshError::NotAMember(_))), "it is not dialled either");
}

#[tokio::test]
async fn only_raft_handshakes_fail_across_epochs() {
    const RECOVERED: u64 = 0x1234_0001;

    for (ours, theirs) in [(0, RECOVERED), (RECOVERED, 0), (RECOVERED, RECOVERED + 1)] {
        let mut here = start_node_in_epoch("here", ours);
        let mut there = start_node_in_epoch("there", theirs);
        let both = vec![here.member.clone(), there.member.clone()];
        here.roster.replace(both.clone());
        there.roster.replace(both);

        let error = round_trip(&here, &mut there, Class::Raft).await.err();
        let why = error.map(|why| why.to_string()).unwrap_or_default();
        assert!(why.contains("in another cluster epoch"), "{why}");
        assert!(
            round_trip(&here, &mut there, Class::Control).await.is_ok(),
            "needed to announce the new epoch"
        );
        assert!(round_trip(&there, &mut here, Class::Raft).await.is_err());
    }

    let here = start_node_in_epoch("here", RECOVERED);
    let mut there = start_node_in_epoch("there", RECOVERED);
    let both = vec![here.member.clone(), there.member.clone()];
    here.roster.replace(both.clone());
    there.roster.replace(both);
    assert!(round_trip(&here, &mut there, Class::Raft).await.is_ok());
}

#[tokio::test]
async fn a_snapshots_delivery_result_is_always_reported() {
    let mut here = start_node("here");
    let there = start_node("there");
    let both = vec![here.member.clone(), there.member.clone()];
    here.roster.replace(both.clone());
    there.roster.replace(both);

    let to = there.member.node_id();
    let (sender, mut received) = mpsc::unbounded_channel();
    there.mesh.set_raft_sink(Box::new(move |_, bytes| sender.send(bytes.len()).unwrap()));

    let delivery_result = async |here: &mut TestNode| {
        let report =
            tokio::time::timeout(Duration::from_secs(10), here.incoming.recv()).await.unwrap().unwrap();
        let Incoming::RaftSent { to: peer, class: Class::Bulk, delivered } = report else { panic!() };
        assert_eq!(peer, to);
        delivered
    };

    here.mesh.send_raft(to, vec![7; 1 << 20], true);
    assert!(delivery_result(&mut here).await, "it arrived completely");
    assert_eq!(received.recv().await, Some(1 << 20));

    // The connection closes during the transfer.
    let connection = there.mesh.0.links.active((here.member.node_id(), Class::Bulk)).unwrap();
    let bytes_before = connection.stats().udp_rx.bytes;
    here.mesh.send_raft(to, vec![7; 60 << 20], true);

    let started = async {
        while connection.stats().udp_rx.bytes < bytes_before + (1 << 20) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };

    tokio::time::timeout(Duration::from_secs(10), started).await.unwrap();
    connection.close(quinn::VarInt::from_u32(9), b"broken");
    assert!(!delivery_result(&mut here).await);
    assert!(received.try_recv().is_err(), "a partial message is not delivered");

    // The peer is no longer a member.
    here.roster.replace(vec![here.member.clone()]);
    here.mesh.send_raft(to, vec![7; 100], true);
    assert!(!delivery_result(&mut here).await);
}

#[tokio::test]
async fn unauthenticated_peer_is_limited_to_one_stream() {
    let here = start_node("here");
    let member = start_node("member");
    let both = vec![here.member.clone(), member.member.clone()];
    here.roster.replace(both.clone());
    member.roster.replace(both);
    let within = |millis| Duration::from_millis(millis);

    let authority = pki::certificate_der(&here.authority).unwrap();
    let config =
        tls::joining_client_config(<Sha256 as sha2::Digest>::digest(&authority).into(), &[tls::JOIN_ALPN])
            .unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let dialling = endpoint.connect_with(config, here.member.address, pki::SERVER_NAME).unwrap();
    let joiner = dialling.await.unwrap();
    let _first = tokio::time::timeout(within(5_000), joiner.open_bi()).await.unwrap().unwrap();
    assert!(tokio::time::timeout(within(100), joiner.open_bi()).await.is_err(), "a second stream");
    assert!(tokio::time::timeout(within(100), joiner.open_uni()).await.is_err(), "a unidirectional stream");
    joiner.send_datagram(vec![0; 100].into()).unwrap();

    // It is closed immediately, not by the timeout.
    let close_error = tokio::time::timeout(within(2_000), joiner.closed()).await.unwrap();
    let ConnectionError::ApplicationClosed(close) = close_error else { panic!() };
    assert_eq!(&close.reason[..], b"no join request");

    let connection = member.mesh.connection(here.member.node_id(), Class::Control).await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..100 {
        streams.push(tokio::time::timeout(within(5_000), connection.open_bi()).await.unwrap().unwrap());
    }
}

#[tokio::test]
async fn old_join_protocol_needs_default_network_settings() {
    let custom = ClusterNetwork { vxlan_port: 8472, ..ClusterNetwork::default() };
    let default_addressing = ClusterNetwork { publish_on_all_addresses: true, ..ClusterNetwork::default() };
    for (network, protocol, expected) in [
        (custom, tls::JOIN_ALPN, "passed on"),
        (default_addressing, tls::OLD_JOIN_ALPN, "passed on"),
        (custom, tls::OLD_JOIN_ALPN, "upgrade skein"),
    ] {
        let mut here = start_node_with("here", 0, network);
        let ca_hash = <Sha256 as sha2::Digest>::digest(pki::certificate_der(&here.authority).unwrap()).into();
        let address = here.member.address;
        let token = pki::Token { ca_hash, secret: String::new() };
        let joining =
            join::connect_with(address, &token, raft_store::Supported::OURS, &[protocol]).await.unwrap();
        assert!(protocol == tls::OLD_JOIN_ALPN || joining.greeting.network == network);

        let [secret, name, signing_request] = Default::default();
        let request = wire::JoinRequest { secret, name, address, api_port: 0, signing_request };
        let outcome = tokio::select! {
            expected = joining.send_request(&request) => expected.unwrap_err().to_string(),
            Some(Incoming::Join { .. }) = here.incoming.recv() => "passed on".into(),
        };
        assert!(outcome.contains(expected), "{outcome}");
    }
}

/// Two members of a cluster of version 6.
fn start_pair() -> [TestNode; 2] {
    let nodes = [start_node("here"), start_node("there")];
    for node in &nodes {
        node.roster.replace(nodes.iter().map(|node| node.member.clone()).collect());
        node.mesh.connect_on_demand();
    }

    nodes
}

async fn until(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), polling).await.unwrap();
}

fn has_confirmed_key(from: &TestNode, to: &TestNode) -> bool {
    let mut nonce = packets::Nonce::default();
    clock::fill_random(&mut nonce);
    from.mesh.packets().seal(&to.member, nonce, &[]).is_readable
}

/// Sends a single ping, and waits for its pong.
async fn ping(from: &mut TestNode, to: &TestNode, number: u64) {
    from.mesh.send_datagram(to.member.node_id(), &wire::Datagram::Ping(number));

    let pong = async {
        while !matches!(from.incoming.recv().await.unwrap(), Incoming::Pong { number: echoed, .. } if echoed == number)
        {
        }
    };
    tokio::time::timeout(Duration::from_secs(10), pong).await.unwrap();
}

async fn disconnect(here: &TestNode, there: &TestNode) {
    until(|| has_confirmed_key(here, there) && has_confirmed_key(there, here)).await;

    let connection = here.mesh.0.links.active((there.member.node_id(), Class::Control)).unwrap();
    connection.close(quinn::VarInt::from_u32(9), b"lost");
    until(|| here.mesh.connection_counts().0 == 0 && there.mesh.connection_counts().0 == 0).await;
}

#[tokio::test]
async fn datagrams_use_packets_only_once_all_members_support_them() {
    let mut here = start_node("here");
    let mut there = start_node("there");
    for side in [&here, &there] {
        side.roster.replace(vec![here.member.clone(), there.member.clone()]);
    }

    here.mesh.connection(there.member.node_id(), Class::Control).await.unwrap();
    ping(&mut here, &there, 1).await;
    assert!(!has_confirmed_key(&there, &here));

    // The recipient has confirmed no key yet, so it gets the datagram in both ways.
    here.mesh.connect_on_demand();
    here.mesh.send_datagram(there.member.node_id(), &wire::Datagram::DiskFull(true));
    for _ in 0..2 {
        let incoming = tokio::time::timeout(Duration::from_secs(5), there.incoming.recv()).await;
        assert!(matches!(incoming, Ok(Some(Incoming::DiskFull { full: true, .. }))));
    }
    assert!(has_confirmed_key(&there, &here));
}

#[tokio::test]
async fn first_datagram_waits_for_a_key_that_outlives_its_connection() {
    let [mut here, mut there] = start_pair();
    ping(&mut here, &there, 1).await;
    disconnect(&here, &there).await;

    ping(&mut here, &there, 2).await;
    ping(&mut there, &here, 3).await;
    assert_eq!(here.mesh.connection_counts(), (0, 1), "no further connection was needed");
}

#[tokio::test]
async fn node_that_lost_its_keys_dials_the_sender_of_a_packet() {
    let [mut here, there] = start_pair();
    ping(&mut here, &there, 1).await;
    disconnect(&here, &there).await;

    // As after a restart whose first dial has failed.
    there.mesh.packets().retain(|_| false);
    here.mesh.send_datagram(there.member.node_id(), &wire::Datagram::Ping(2));

    until(|| has_confirmed_key(&there, &here)).await;
    ping(&mut here, &there, 3).await;
}
