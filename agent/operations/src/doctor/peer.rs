//! Checks of the connection to another node: its three ports, the MTU and the clock offset.
//!
//! Every probe opens a new connection, so that firewall rules apply to it, and works before the node has
//! joined.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use agent_cluster::clock;
use agent_network::network::paths::echo::Echo;
use jiff::Timestamp;
use nix::sys::socket::{getsockopt, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::Finding;

/// The timeout of each attempt of a probe.
const ATTEMPT_TIMEOUTS_MS: [u64; 4] = [100, 400, 1000, 1500];
/// The size of the IPv4 and UDP headers, and of the smallest packet that QUIC responds to.
const HEADER_BYTES: usize = 28;
const MIN_PACKET_BYTES: usize = 1200 + HEADER_BYTES;
/// How long to wait for replies to pings.
const PING_TIMEOUT: Duration = Duration::from_millis(500);
/// The tolerated clock offset, in seconds.
const MAX_SKEW_S: i64 = 2;

pub struct Peer {
    pub name: String,
    pub mesh: SocketAddr,
    pub api_port: u16,
    /// `None` if this node is not attached to the default network.
    pub overlay: Option<Overlay>,
    /// Whether the cluster has an Ingress, whose ports are then probed too.
    pub has_ingress: bool,
}

/// How a peer is reached in the default network.
#[derive(Clone, Copy)]
pub struct Overlay {
    pub address: Ipv4Addr,
    /// The UDP port that carries it: VXLAN's or WireGuard's.
    pub port: u16,
}

impl Peer {
    pub async fn examine(self) -> Vec<Finding> {
        self.examine_member(std::future::ready(true)).await
    }

    /// `overlay_is_ready` waits for both nodes to set up the overlay, and yields whether they have.
    pub(super) async fn examine_member(self, overlay_is_ready: impl Future<Output = bool>) -> Vec<Finding> {
        let Peer { name, mesh, api_port, .. } = &self;
        let mut faults = Vec::new();
        let connect =
            |to: IpAddr| with_retries(move || async move { TcpStream::connect((to, *api_port)).await.ok() });
        let (mtu, api) =
            tokio::join!(with_retries(|| probe_mesh(*mesh, MIN_PACKET_BYTES)), connect(mesh.ip()));

        let closed_port_message = |port, protocol| {
            format!(
                "port {port}/{protocol} of {name} is closed; on that node, run {}",
                open_port_commands(port, protocol)
            )
        };

        // The mesh port and the API port.
        match (mtu, &api) {
            (None, None) => faults.push(("ports", format!("{name} does not respond on {api_port}/tcp or {0}/udp. If it is up and has joined a cluster, \
             open both ports there, for example with 'ufw allow {api_port}/tcp; ufw allow {0}/udp'", mesh.port()))),
            (None, _) if mesh.port() == *api_port => faults.push(("ports", agent_cluster::mesh::join::unreachable_advice(*mesh))),
            (None, _) => faults.push(("ports", closed_port_message(mesh.port(), "udp"))),
            (_, None) => faults.push(("ports", closed_port_message(*api_port, "tcp"))),
            _ => {}
        }

        // The Ingress ports, which may be closed on purpose.
        let ports = if self.has_ingress && api.is_some() { vec![80, 443] } else { Vec::new() };
        let notes = futures_util::future::join_all(ports.into_iter().map(async |port| {
            let text = format!("as seen from this node, {}", closed_port_message(port, "tcp"));
            let note = Finding::note("ingress", text);
            with_retries(|| probe_tcp((mesh.ip(), port).into())).await.is_none().then_some(note)
        }))
        .await;

        // The clock and the overlay, both through the API port.
        if let Some(api) = api {
            let sent_at = clock::wall();
            let remote_time = timeout(Duration::from_secs(5), peer_time(api)).await.ok().flatten();
            match remote_time {
                None => {
                    let text = format!(
                        "cannot read the clock of {name}: run 'ss -ltnp' there to see which program uses port {api_port}"
                    );
                    faults.push(("clock", text));
                }
                Some(remote_time) => {
                    if let Some(seconds) = clock_skew_seconds(sent_at, remote_time, clock::wall()) {
                        let text = format!(
                            "the clock of {name} differs by {seconds:+} s; on both nodes, run 'timedatectl set-ntp true'. If that fails, first {}",
                            portable::packages::Package::TimeSync.advice()
                        );
                        faults.push(("clock", text));
                    }
                }
            }

            if let Some(overlay) = self.overlay {
                // Only a probe that starts after the set-up says something about the port.
                let is_ready = overlay_is_ready.await;
                match connect(overlay.address.into()).await {
                    Some(_) => {}
                    None if is_ready => faults.push(overlay_fault(name, overlay).await),
                    None => faults.push(overlay_not_ready(name)),
                }
            }
        }

        // A packet of the full MTU.
        if let Some(mtu) = mtu
            && with_retries(|| probe_mesh(*mesh, mtu)).await.is_none()
        {
            let path_mtu = find_path_mtu(*mesh, mtu).await;
            faults.push(("MTU", format!("packets to {name} larger than {path_mtu} bytes are dropped, but the local MTU is {mtu}; on all nodes, run 'ip link set INTERFACE mtu {path_mtu}'")));
        }

        let success_finding = faults.is_empty().then(|| {
            Finding::of("peer", Ok(format!("{name}: ports open, clock in sync, MTU {}", mtu.unwrap_or(0))))
        });
        faults
            .into_iter()
            .map(|(topic, text)| Finding::of(topic, Err(text)))
            .chain(success_finding)
            .chain(notes.into_iter().flatten())
            .collect()
    }
}

/// The advice for a path on which the overlay carries pings but no TCP.
pub(super) fn offload_advice(vxlan_port: u16) -> String {
    format!(
        "this is typical of VXLAN checksum offload on VMware: on all nodes, start the agent with '--vxlan-checksum-offload off'. \
         If that does not help, the network may filter port {vxlan_port}/udp, as VMware NSX does with 4789: create \
         the cluster with another port ('skein init --vxlan-port PORT')"
    )
}

/// Whether the address replies to a ping that `echo` has sent.
pub(super) async fn has_replied(echo: Option<Echo>, address: Ipv4Addr) -> bool {
    tokio::time::sleep(PING_TIMEOUT).await;
    echo.is_some_and(|echo| echo.responders().contains(&address))
}

fn overlay_not_ready(name: &str) -> (&'static str, String) {
    let text = format!(
        "the overlay to {name} is not ready yet: run 'skein doctor' in a minute. If this lasts, 'skein net check' shows what is missing"
    );
    ("overlay", text)
}

async fn overlay_fault(name: &str, Overlay { address, port }: Overlay) -> (&'static str, String) {
    if has_replied(Echo::send([address; 3].into_iter()), address).await {
        let advice = offload_advice(port);
        return (
            "overlay",
            format!(
                "pings reach {name} through the overlay, but TCP does not; unless a firewall there drops TCP from the skx* interfaces, {advice}"
            ),
        );
    }

    let commands = open_port_commands(port, "udp");
    ("ports", format!("port {port}/udp is closed to or from {name}; on both nodes, run {commands}"))
}

fn open_port_commands(port: u16, protocol: &str) -> String {
    format!(
        "'ufw allow {port}/{protocol}', 'firewall-cmd --permanent --add-port {port}/{protocol} && firewall-cmd --reload', 'iptables -I INPUT -p {protocol} --dport {port} -j ACCEPT' or 'nft insert rule inet filter input {protocol} dport {port} accept'"
    )
}

pub(super) async fn with_retries<T, F: Future<Output = Option<T>>>(probe: impl Fn() -> F) -> Option<T> {
    for attempt_timeout in ATTEMPT_TIMEOUTS_MS.map(Duration::from_millis) {
        match timeout(attempt_timeout, probe()).await {
            Ok(Some(result)) => return Some(result),
            Ok(None) => tokio::time::sleep(attempt_timeout / 2).await,
            Err(_) => {}
        }
    }

    None
}

/// The shortest of several TCP handshakes. The peer's kernel answers them, however busy its agent is.
pub(super) async fn round_trip(api: SocketAddr) -> Option<Duration> {
    let mut shortest = None;
    for _ in 0..5 {
        let started = clock::millis();
        match timeout(Duration::from_millis(900), probe_tcp(api)).await {
            Ok(Some(())) => shortest = shortest.into_iter().chain([clock::millis() - started]).min(),
            // A node that is down must not delay the other checks.
            _ if shortest.is_none() => break,
            _ => {}
        }
    }

    shortest.map(Duration::from_millis)
}

/// Also succeeds if the connection is refused because nothing listens, as with `--no-ingress`.
async fn probe_tcp(to: SocketAddr) -> Option<()> {
    let error = TcpStream::connect(to).await.err();
    error.is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionRefused).then_some(())
}

/// Returns the route's MTU if a packet of this size gets a response. QUIC answers any packet with an unknown
/// version (RFC 9000, 6.3).
async fn probe_mesh(mesh: SocketAddr, size: usize) -> Option<usize> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect(mesh).await.ok()?;

    // A long header, a reserved version, and the length of the connection ID.
    let mut packet = vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8];
    packet.resize(size.max(MIN_PACKET_BYTES) - HEADER_BYTES, 0);
    socket.send(&packet).await.ok()?;
    socket.recv(&mut packet).await.ok()?;

    getsockopt(&socket, sockopt::IpMtu).ok()?.try_into().ok()
}

async fn find_path_mtu(mesh: SocketAddr, mut smallest_lost: usize) -> usize {
    let mut largest_delivered = MIN_PACKET_BYTES;
    while largest_delivered + 1 < smallest_lost {
        let size = largest_delivered.midpoint(smallest_lost);
        match timeout(Duration::from_millis(400), probe_mesh(mesh, size)).await {
            Ok(Some(_)) => largest_delivered = size,
            _ => smallest_lost = size,
        }
    }

    largest_delivered
}

/// Reads the peer's time from the `Date` header of an API response.
async fn peer_time(api: TcpStream) -> Option<Timestamp> {
    let mut api = http_client::handshake_unverified(api, "skein").await.ok()?;
    let mut response = [0; 512];
    api.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.ok()?;

    let count = api.read(&mut response).await.ok()?;
    let date =
        std::str::from_utf8(&response[..count]).ok()?.lines().find_map(|line| line.strip_prefix("date: "))?;

    jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date).ok()
}

/// How far the peer's time lies outside the duration of the request, if that exceeds the tolerance.
fn clock_skew_seconds(sent: Timestamp, peer_time: Timestamp, received: Timestamp) -> Option<i64> {
    Some(peer_time.as_second() - peer_time.max(sent).min(received).as_second())
        .filter(|seconds| seconds.abs() > MAX_SKEW_S)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_slow_response_is_not_clock_skew() {
        let at = |second| jiff::Timestamp::from_second(second).unwrap();
        assert_eq!(
            [90, 99, 104, 165].map(|theirs| super::clock_skew_seconds(at(100), at(theirs), at(105))),
            [Some(-10), None, None, Some(60)]
        );
    }
}
