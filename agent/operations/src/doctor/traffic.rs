//! Sends pod traffic from this node's test client: TCP to the test servers of all nodes and to a Service
//! address, and a query to the cluster DNS.

mod diagnosis;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::Class;
use agent_cluster::mesh::wire::{self, Request, Response};
use agent_network::network::FabricHandle;
use agent_network::network::paths::echo::Echo;
use futures_util::future::join_all;
use raft_store::Version;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::layout::Layout;
use super::peer::{has_replied, with_retries};
use super::test_pods::{START_TIMEOUT, StartError, TestPods, tcp_socket};
use diagnosis::{DnsFailure, Failure, Measurements, Remote};
pub use diagnosis::{KnownFaults, diagnose};

/// The cluster version that added `Request::RunTestPods`.
const TEST_PODS_VERSION: Version = Version(5);
/// Several full packets, even with jumbo frames.
const PAYLOAD_BYTES: usize = 32 << 10;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);

pub async fn measure(
    cluster: &Cluster,
    fabric: &FabricHandle,
    layout: &Layout,
    peers: &[Member],
) -> Result<Measurements, StartError> {
    let addresses = layout.test_addresses(&cluster.identity.member).ok_or(StartError::NoBlock)?;
    let pods = TestPods::start(cluster, fabric, layout).await?;
    let remote =
        async |member: &Member| (member.name.clone(), test_remote_node(cluster, &pods, layout, member).await);
    let (local, service, dns, remote) = tokio::join!(
        exchange(&pods, addresses.server),
        exchange(&pods, layout.test_service()),
        resolve(&pods, layout.dns()),
        join_all(peers.iter().map(remote)),
    );

    Ok(Measurements { local, service, dns, remote })
}

async fn test_remote_node(cluster: &Cluster, pods: &TestPods, layout: &Layout, member: &Member) -> Remote {
    if member.version_range().newest < TEST_PODS_VERSION {
        return Remote::TooOld;
    }

    let Some(addresses) = layout.test_addresses(member) else {
        return Remote::NoServer(StartError::NoBlock.to_string());
    };

    let request = async {
        let (_, mut receive) =
            cluster.mesh.open(member.node_id(), Class::Control, &Request::RunTestPods).await.ok()?;
        Some((wire::read_frame::<Response>(&mut receive).await.ok()?, receive))
    };

    // A node that is known to be down would only delay the result.
    let is_suspected = cluster.suspects.borrow().contains(&member.node_id());
    let limit = if is_suspected { Duration::from_secs(2) } else { START_TIMEOUT + Duration::from_secs(1) };
    match timeout(limit, request).await.ok().flatten() {
        // The node's pods run while the stream is open.
        Some((Response::Done, _stream)) => Remote::Tested(exchange(pods, addresses.server).await),
        Some((Response::Refused(why), _)) => Remote::NoServer(why),
        _ => Remote::NoServer("its agent does not respond".into()),
    }
}

/// Sends random bytes to an echo server and compares the response.
async fn exchange(pods: &TestPods, server: SocketAddrV4) -> Result<(), Failure> {
    let mut stream = connect(pods, server).await?;
    let mut sent = vec![0; PAYLOAD_BYTES];
    let mut received = vec![0; PAYLOAD_BYTES];
    clock::fill_random(&mut sent);

    let (mut reader, mut writer) = stream.split();
    let transfer = async { tokio::try_join!(writer.write_all(&sent), reader.read_exact(&mut received)) };
    match timeout(TRANSFER_TIMEOUT, transfer).await {
        Ok(Ok(_)) if sent == received => Ok(()),
        Ok(Ok(_)) => Err(Failure::Corrupted),
        Ok(Err(error)) => Err(Failure::Rejected(error.kind())),
        Err(_) => Err(Failure::Stalled),
    }
}

async fn connect(pods: &TestPods, server: SocketAddrV4) -> Result<TcpStream, Failure> {
    // Rejections are rate-limited, so some attempts may time out instead.
    let rejection = OnceLock::new();

    let attempt = || async {
        let connection = async { pods.in_client(tcp_socket).await?.connect(server.into()).await };
        connection.await.inspect_err(|error| _ = rejection.set(error.kind())).ok()
    };
    if let Some(stream) = with_retries(attempt).await {
        return Ok(stream);
    }
    if let Some(kind) = rejection.get() {
        return Err(Failure::Rejected(*kind));
    }

    let address = *server.ip();
    let echo = pods.in_client(move || Ok(Echo::send([address; 3].into_iter()))).await;
    Err(if has_replied(echo.ok().flatten(), address).await { Failure::OnlyPings } else { Failure::Dropped })
}

/// Looks up the name of the DNS server itself, which exists in every cluster.
async fn resolve(pods: &TestPods, server: Ipv4Addr) -> Result<(), DnsFailure> {
    let id = (clock::random_u64() as u16).to_be_bytes();
    let attempt = || async {
        let socket = pods.in_client(|| std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).await?;
        socket.set_nonblocking(true)?;

        let socket = UdpSocket::from_std(socket)?;
        socket.connect((server, 53)).await?;
        socket.send(&dns_query(id, netfabric::dns::SERVER)).await?;

        let mut response = [0; 512];
        socket.recv(&mut response).await?;
        io::Result::Ok(response)
    };

    // Right after this agent starts, another node may answer for it, and an older one does not know the name.
    let has_responded = AtomicBool::new(false);
    let lookup = with_retries(|| async {
        let response = attempt().await.ok()?;
        has_responded.store(true, Relaxed);
        // The header has the ID, the response code and the number of answers (RFC 1035, 4.1.1).
        (response[..2] == id && response[3] & 0x0f == 0 && response[6..8] != [0, 0]).then_some(())
    });

    lookup.await.ok_or_else(|| {
        if has_responded.load(Relaxed) { DnsFailure::NoAnswer } else { DnsFailure::NoResponse }
    })
}

/// A recursive query for the name's IPv4 addresses.
fn dns_query(id: [u8; 2], name: &str) -> Vec<u8> {
    let labels = name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    // The header has the flag for recursion and one question. The name's final zero is followed by type A and
    // class IN.
    id.into_iter().chain([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]).chain(labels).chain([0, 0, 1, 0, 1]).collect()
}
