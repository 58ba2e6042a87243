//! Dials, accepts and reads mesh connections, and queues Raft messages.
//!
//! Only messages from a peer with a key on the member list are delivered.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cores::timing;
use quinn::{Connection, ConnectionError, Endpoint, Incoming as Handshake, RecvStream, SendStream, VarInt};
use raft_store::NodeId;
use rustls_pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::MissedTickBehavior;
use tracing::{debug, error};

use super::address_limits::{AddressLimiter, AddressPermit};
use super::idleness::{Idleness, Verdict};
use super::links::{Link, Pair};
use super::port::Half;
use super::refusals::NOT_A_MEMBER_REASON;
use super::wire::{self, Datagram};
use super::{Class, Incoming, Mesh, tls};
use crate::clock;
use crate::config::short_timers::Timer;
use crate::identity::pki;

/// The approximate number of bytes of Raft messages in one write.
const BURST_BYTES: usize = 256 << 10;
/// The limits on concurrent unauthenticated connections: from anywhere, and from a member's address and port.
/// A member's pods share its address but not its port.
const MAX_UNAUTHENTICATED: usize = 256;
const MAX_FROM_MEMBER_ADDRESSES: usize = 1_024;

/// Accepts connections until the endpoint closes. When many are unauthenticated, each new peer must first
/// validate its address (RFC 9000, section 8.1.2). Beyond `MAX_UNAUTHENTICATED`, only members' addresses are
/// accepted.
pub async fn accept_all(mesh: Mesh, half: Half, endpoint: Endpoint) {
    let slots = Arc::new(Semaphore::new(MAX_UNAUTHENTICATED));
    let member_slots = Arc::new(Semaphore::new(MAX_FROM_MEMBER_ADDRESSES));
    let mut addresses = AddressLimiter::default();
    while let Some(handshake) = endpoint.accept().await {
        // The Raft endpoint serves only members, so it computes no handshake for an unvalidated address.
        let is_crowded = half == Half::Raft
            || slots.available_permits() < MAX_UNAUTHENTICATED / 2
            || member_slots.available_permits() < MAX_FROM_MEMBER_ADDRESSES / 2;
        if is_crowded && handshake.may_retry() {
            let _ = handshake.retry();
            continue;
        }

        let from = canonical(handshake.remote_address());
        let is_member_address = mesh.0.roster.find(|member| canonical(member.address) == from).is_some();
        let slots = if is_member_address { &member_slots } else { &slots };

        let is_counted =
            !is_member_address && handshake.remote_address_validated() && mesh.limits_addresses();
        let address_permit = if is_counted { addresses.admit(from.ip()) } else { None };
        if is_counted && address_permit.is_none() {
            handshake.refuse();
            continue;
        }

        match slots.clone().try_acquire_owned() {
            Ok(permit) => {
                mesh.spawn_on(half, accept(mesh.clone(), handshake, permit, address_permit));
            }
            Err(_) => handshake.refuse(),
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

async fn accept(
    mesh: Mesh,
    handshake: Handshake,
    permit: OwnedSemaphorePermit,
    address_permit: Option<AddressPermit>,
) {
    let connection = match tokio::time::timeout(timing::UNAUTHENTICATED_TIMEOUT.get(), handshake).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return debug!(%error, "mesh handshake failed"),
        Err(_) => return debug!("mesh handshake timed out"),
    };

    let class = match protocol(&connection).as_deref() {
        Some(tls::JOIN_ALPN | tls::OLD_JOIN_ALPN) => {
            return super::join::serve(mesh, connection, permit).await;
        }
        Some(tls::ORIGINAL_ALPN) if authenticated_peer(&mesh, &connection) == Some(mesh.me()) => {
            return super::original::serve(mesh, connection).await;
        }
        Some(tls::CONTROL_ALPN) => Class::Control,
        Some(tls::BULK_ALPN) => Class::Bulk,
        Some(protocol) if *protocol == mesh.0.raft_protocol => Class::Raft,
        _ => return connection.close(VarInt::from_u32(2), b"unknown protocol"),
    };

    drop(permit);
    drop(address_permit);

    match authenticated_peer(&mesh, &connection) {
        Some(id) => {
            tls::lift_limits(&connection);
            mesh.0.refusals.record_accepted(id);
            mesh.record_address(id, connection.remote_address());
            let link = mesh.0.links.add((id, class), id, connection, clock::millis());
            serve(mesh, link, (id, class)).await;
        }
        None => connection.close(VarInt::from_u32(1), NOT_A_MEMBER_REASON),
    }
}

/// Dials a member and starts reading from it.
pub async fn dial(mesh: &Mesh, to: NodeId, class: Class) -> Result<Connection, String> {
    let member = mesh.0.roster.get(to).ok_or("the peer is not a member of this cluster")?;
    let mut last_error = String::new();
    for address in [member.address].into_iter().chain(mesh.address_hint(to)) {
        match dial_address(mesh, Some(to), address, class).await {
            Ok((_, connection)) => return Ok(connection),
            Err(why) => last_error = why,
        }
    }

    Err(last_error)
}

/// Dials an address, expecting the given member or, if none is given, any other. Records which member
/// responded either way.
pub async fn dial_address(
    mesh: &Mesh,
    expected: Option<NodeId>,
    address: SocketAddr,
    class: Class,
) -> Result<(NodeId, Connection), String> {
    let config = mesh.0.client_configs.get(&class).cloned().ok_or("no client configuration")?;
    let dialling = mesh.connect(class, config, address).map_err(|error| error.to_string())?;
    let connection = match tokio::time::timeout(timing::DIAL_TIMEOUT.get(), dialling).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return Err(handle_close(mesh, expected, &error)),
        Err(_) => return Err("timed out".into()),
    };

    let responder =
        authenticated_peer(mesh, &connection).inspect(|responder| mesh.record_address(*responder, address));
    let Some(to) =
        responder.filter(|responder| *responder != mesh.me() && expected.is_none_or(|to| to == *responder))
    else {
        connection.close(VarInt::from_u32(1), b"another member answered");
        let who = if responder == Some(mesh.me()) { "this node itself" } else { "a different node" };
        return Err(format!("{who} responded at this address"));
    };

    let link = mesh.0.links.add((to, class), mesh.me(), connection.clone(), clock::millis());
    mesh.spawn_on(class.half(), serve(mesh.clone(), link, (to, class)));
    Ok((to, connection))
}

/// Reads datagrams, Raft streams and requests until the connection ends or is no longer needed.
async fn serve(mesh: Mesh, link: Link, pair: Pair) {
    let (peer_id, class) = pair;
    let Link { connection, redundant } = link;
    mesh.packets().reset_static_replay_window(peer_id);
    if class == Class::Control {
        mesh.export_packet_key(peer_id, &connection);
    }

    let send = |datagram| {
        let _ = connection.send_datagram(wire::encode(&datagram).into());
    };
    let serving = Arc::new(());
    let mut idleness = Idleness::default();
    let mut checks = tokio::time::interval(Timer::MeshIdleCheck.get());
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks.reset();

    let error = loop {
        tokio::select! {
            datagram = connection.read_datagram() => match datagram {
                Ok(bytes) => {
                    if let Some(reply) = mesh.handle_datagram(peer_id, &bytes) {
                        send(reply);
                    }
                }
                Err(error) => break handle_close(&mesh, Some(peer_id), &error),
            },
            stream = connection.accept_uni() => match stream {
                Ok(stream) => { mesh.spawn_on(class.half(), read_raft(mesh.clone(), peer_id, stream)); }
                Err(error) => break handle_close(&mesh, Some(peer_id), &error),
            },
            streams = connection.accept_bi() => match streams {
                Ok(streams) => { mesh.spawn(read_request(mesh.clone(), peer_id, streams, serving.clone())); }
                Err(error) => break handle_close(&mesh, Some(peer_id), &error),
            },
            _ = checks.tick() => {
                // Each request in progress holds a clone of `serving`.
                let is_busy = Arc::strong_count(&serving) > 1;
                // The peer must keep its handle too, to close the connection if this node is removed.
                if is_busy && mesh.is_on_demand() {
                    send(Datagram::InUse);
                }
                match idleness.check(data_frames(&connection), is_busy, *redundant.borrow(), mesh.is_on_demand()) {
                    Verdict::Keep => {}
                    Verdict::Retire => mesh.0.links.retire(pair, &connection),
                    Verdict::Release => {
                        // Other connections close with their last stream. Raft's streams never end.
                        if class == Class::Raft {
                            connection.close(VarInt::from_u32(0), b"idle");
                        }
                        break "no longer needed".into();
                    }
                }
            }
        }
    };

    debug!(from = %peer_id, why = %error, "mesh connection closed");
    mesh.0.links.remove(pair, &connection);
}

fn data_frames(connection: &Connection) -> u64 {
    let stats = connection.stats();
    [stats.frame_tx, stats.frame_rx].iter().map(|frames| frames.stream + frames.datagram).sum()
}

/// Describes why a connection ended. A rejection arrives after this end has completed its handshake, so the
/// connection first appears open.
fn handle_close(mesh: &Mesh, peer: Option<NodeId>, why: &ConnectionError) -> String {
    if peer.is_some_and(|peer| mesh.0.refusals.record_close(peer, why, clock::millis())) {
        error!(
            "other nodes reject this node's key. If 'skein cluster status' shows no leader here, this node \
             was removed from the cluster: run 'skein node reset' and join again. If it shows a leader, the \
             rejecting nodes were down when this node joined: they will learn about it from other nodes, \
             and must be reset if there are none"
        );
    }

    match why {
        ConnectionError::ConnectionClosed(close) if close.error_code == tls::no_such_protocol() => {
            format!("the peer is in another cluster epoch, or its binary uses another protocol ({why})")
        }
        why => why.to_string(),
    }
}

async fn read_raft(mesh: Mesh, from: NodeId, mut stream: RecvStream) {
    while let Ok(bytes) = wire::read_bytes(&mut stream, wire::MAX_RAFT_MESSAGE_BYTES).await {
        match mesh.0.raft_sink.get() {
            Some(sink) => sink(from, bytes),
            None if mesh.0.incoming.send(Incoming::Raft { from, bytes }).await.is_err() => return,
            None => {}
        }
    }
}

pub(super) async fn read_request(
    mesh: Mesh,
    from: NodeId,
    (send, mut receive): (SendStream, RecvStream),
    serving: Arc<()>,
) {
    match wire::read_frame(&mut receive).await {
        Ok(request) => {
            let _ = mesh.0.incoming.send(Incoming::Request { from, request, send, receive, serving }).await;
        }
        Err(error) => debug!(%from, %error, "request rejected"),
    }
}

/// Sends one peer's Raft messages in order over its current connection, until the peer leaves the member list.
pub async fn send_raft(mesh: Mesh, to: NodeId, class: Class, mut queue: mpsc::Receiver<Vec<u8>>) {
    let mut open_stream: Option<(usize, SendStream)> = None;
    while let Some(bytes) = queue.recv().await {
        let result = match class {
            Class::Bulk => send_bulk(&mesh, to, &bytes).await,
            Class::Control | Class::Raft => {
                send_on_raft_stream(&mesh, to, frame_burst(bytes, &mut queue), &mut open_stream).await
            }
        };
        if let Err(error) = &result {
            debug!(%to, %error, "raft message not delivered");
            // The messages queued behind it are just as stale. Raft resends what is needed.
            while class != Class::Bulk && queue.try_recv().is_ok() {}
        }

        if class == Class::Bulk || result.is_err() {
            let report = Incoming::RaftSent { to, class, delivered: result.is_ok() };
            let _ = mesh.0.incoming.send(report).await;
        }
    }
}

/// Frames a message and those queued behind it, up to a burst.
fn frame_burst(first: Vec<u8>, queue: &mut mpsc::Receiver<Vec<u8>>) -> Vec<u8> {
    let mut frames = Vec::with_capacity(4 + first.len());
    wire::put_bytes(&first, &mut frames);

    while frames.len() < BURST_BYTES
        && let Ok(next) = queue.try_recv()
    {
        wire::put_bytes(&next, &mut frames);
    }

    frames
}

/// Sends messages on a stream that stays open.
async fn send_on_raft_stream(
    mesh: &Mesh,
    to: NodeId,
    frames: Vec<u8>,
    open_stream: &mut Option<(usize, SendStream)>,
) -> Result<(), String> {
    let connection = mesh.connection(to, Class::Raft).await.map_err(|error| error.to_string())?;
    let id = connection.stable_id();
    let mut stream = match open_stream.take() {
        Some((stream_connection_id, stream)) if stream_connection_id == id => stream,
        _ => connection.open_uni().await.map_err(|error| error.to_string())?,
    };

    tokio::select! {
        biased;
        written = stream.write_chunk(frames.into()) => written.map_err(|error| error.to_string())?,
        // The peer has restarted and no longer reads the old connection. Do not wait for that to time out.
        () = wait_until_replaced(mesh, to, id) => return Err("the connection was replaced by a newer one".into()),
    }
    *open_stream = Some((id, stream));

    Ok(())
}

/// Returns once another connection than `id` is used for a peer's raft messages.
async fn wait_until_replaced(mesh: &Mesh, to: NodeId, id: usize) {
    loop {
        tokio::time::sleep(timing::RETRY_PAUSE).await;
        if mesh.0.links.active((to, Class::Raft)).is_some_and(|active| active.stable_id() != id) {
            return;
        }
    }
}

/// Sends a message on its own stream, and waits until the peer has received all of it.
async fn send_bulk(mesh: &Mesh, to: NodeId, bytes: &[u8]) -> Result<(), String> {
    let work = async {
        let connection = mesh.connection(to, Class::Bulk).await.map_err(|error| error.to_string())?;
        let mut stream = connection.open_uni().await.map_err(|error| error.to_string())?;
        wire::write_bytes(&mut stream, bytes).await.map_err(|error| error.to_string())?;
        stream.finish().map_err(|error| error.to_string())?;

        match stream.stopped().await {
            Ok(None) => Ok(()),
            Ok(Some(code)) => Err(format!("rejected by the peer ({code})")),
            Err(error) => Err(error.to_string()),
        }
    };

    tokio::time::timeout(timing::SNAPSHOT_TRANSFER, work).await.unwrap_or_else(|_| Err("timed out".into()))
}

pub(super) fn protocol(connection: &Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
    data.protocol
}

/// The member that authenticated on this connection.
fn authenticated_peer(mesh: &Mesh, connection: &Connection) -> Option<NodeId> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    let hash = pki::key_hash(chain.first()?).ok()?;
    mesh.0.roster.by_key(&hash).map(|member| member.node_id())
}
