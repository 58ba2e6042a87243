//! The mesh: QUIC between nodes, with separate connections for control messages, bulk data and Raft.
//!
//! Peers are authenticated by their public key on the member list. Gossip, Raft messages and requests are
//! passed on uninterpreted, with the authenticated sender. QUIC runs on two threads (`mesh/thread.rs`) that
//! share one port (`mesh/port.rs`). Connections are dialled on demand and released when idle; gossip needs none
//! (`mesh/packets.rs`).

mod address_limits;
pub(crate) mod connection;
mod datagrams;
mod hints;
mod idleness;
pub mod join;
mod links;
pub mod original;
pub(crate) mod packets;
mod port;
pub(crate) mod priority;
mod refusals;
pub mod stand_in;
mod sys;
mod thread;
mod timers;
pub(crate) mod tls;
mod udp;
pub(crate) mod unknown_nodes;
pub mod wire;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use agent_cores::timing;
use parking_lot::Mutex;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use raft_store::{NodeId, Supported};
use tokio::sync::mpsc;
use tracing::{debug, info};

use crate::clock;
use crate::identity::Identity;
use crate::identity::credential::Credential;
use crate::identity::roster::Roster;
use links::Links;
use port::Half;
use refusals::Refusals;
pub use timers::{Timer, Timers};
use udp::MeshSocket;
use unknown_nodes::UnknownNodes;
use wire::{Request, Response};

/// The kinds of connection between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Class {
    /// Gossip, small requests.
    Control,
    /// Snapshots, blobs, forwarded API calls, logs.
    Bulk,
    /// Raft messages, on the replica thread.
    Raft,
}

impl Class {
    fn half(self) -> Half {
        match self {
            Class::Control | Class::Bulk => Half::Mesh,
            Class::Raft => Half::Raft,
        }
    }
}

/// A thread and its endpoint.
struct Lane {
    thread: thread::Handle,
    endpoint: Endpoint,
    /// Weak, so that the port is released with the endpoint.
    socket: Arc<OnceLock<Weak<MeshSocket>>>,
}

/// A message from a peer, with its authenticated sender.
pub enum Incoming {
    /// The response to one of this node's pings.
    Pong {
        from: NodeId,
        number: u64,
    },
    /// A member's notice about its own disk.
    DiskFull {
        from: NodeId,
        full: bool,
    },
    Raft {
        from: NodeId,
        bytes: Vec<u8>,
    },
    /// The delivery result of Raft messages to a member. Bulk messages are always reported, others only when
    /// sending failed.
    RaftSent {
        to: NodeId,
        class: Class,
        delivered: bool,
    },
    Request {
        from: NodeId,
        request: Request,
        send: SendStream,
        receive: RecvStream,
        /// Keeps the connection in use. Must be held until the streams are finished.
        serving: Arc<()>,
    },
    /// A request from a node that is not a member yet. It has verified this node's certificate, but is
    /// unauthenticated itself.
    Join {
        request: wire::JoinRequest,
        /// The cluster versions that its binary supports.
        supported: Supported,
        send: SendStream,
    },
}

/// Communication with a member failed.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("{0} is not a member of this cluster")]
    NotAMember(NodeId),
    #[error("no response from {name} at {address}: {why}")]
    Unreachable { name: String, address: SocketAddr, why: String },
    #[error("lost the connection to {name}: {why}")]
    Broken { name: String, why: String },
    #[error(
        "cannot listen on {address} (UDP): {cause}; another agent or program may be using the port: find it with 'ss -lunp' and stop it"
    )]
    Listen { address: SocketAddr, cause: std::io::Error },
    #[error("setting up TLS failed: {0}")]
    Tls(String),
}

/// Outgoing Raft messages, in one queue per peer and connection.
type RaftQueues = HashMap<(NodeId, Class), mpsc::Sender<Vec<u8>>>;

struct Inner {
    mesh_lane: Lane,
    raft_lane: Lane,
    roster: Roster,
    me: NodeId,
    /// The ALPN protocol of replicas in this node's cluster epoch.
    raft_protocol: Vec<u8>,
    /// Sent to joining nodes.
    network: api::network::ClusterNetwork,
    wireguard_ports: tokio::sync::watch::Sender<Vec<u16>>,
    is_behind_nat: bool,
    client_configs: HashMap<Class, quinn::ClientConfig>,
    links: Links,
    packets: Mutex<packets::Packets>,
    is_on_demand: AtomicBool,
    limits_addresses: AtomicBool,
    refusals: Refusals,
    unknown_nodes: Arc<UnknownNodes>,
    hints: hints::Hints,
    raft_queues: Mutex<RaftQueues>,
    incoming: mpsc::Sender<Incoming>,
    /// Receives Raft messages, once the store is open.
    raft_sink: OnceLock<Sink>,
    /// Receives gossip, once its driver runs.
    gossip_sink: OnceLock<Sink<GossipMessage>>,
}

/// Checks that the port can be bound, without keeping it. The mesh of an attempt that just failed holds the
/// port while it closes, so only a longer conflict means that another process has it.
pub async fn check_port(port: u16) -> Result<(), MeshError> {
    let address = listen_address(port);
    let deadline = clock::millis() + 2 * timing::MESH_CLOSE_TIMEOUT.as_millis() as u64;
    loop {
        match port::bind_both(address) {
            Ok(_) => return Ok(()),
            Err(cause) if clock::millis() > deadline => return Err(MeshError::Listen { address, cause }),
            Err(_) => tokio::time::sleep(timing::MESH_PORT_PAUSE).await,
        }
    }
}

fn listen_address(port: u16) -> SocketAddr {
    SocketAddr::new(std::net::Ipv4Addr::UNSPECIFIED.into(), port)
}

/// Handles a message from a member. Must not block.
pub type Sink<T = Vec<u8>> = Box<dyn Fn(NodeId, T) + Send + Sync>;

/// The datagrams that the gossip driver handles.
pub enum GossipMessage {
    Packet(Vec<u8>),
    Digest(u32),
}

/// This node's end of the mesh. Cheap to clone.
#[derive(Clone)]
pub struct Mesh(Arc<Inner>);

impl Mesh {
    /// Starts listening and accepting connections. Received messages are sent to `incoming`.
    pub fn start(
        identity: &Identity,
        credential: &Credential,
        roster: Roster,
        incoming: mpsc::Sender<Incoming>,
    ) -> Result<Mesh, MeshError> {
        let address = listen_address(identity.member.address.port());
        let listen_error = |cause| MeshError::Listen { address, cause };
        let (mesh_socket, raft_socket) = port::bind_both(address).map_err(listen_error)?;

        let (packets, packet_receiver) = mpsc::channel(1024);
        let unknown_nodes = Arc::new(UnknownNodes::new(&identity.ca_certificate));
        let start_lane = |half: Half, socket| {
            let server =
                tls::server_config(credential, roster.clone(), unknown_nodes.clone(), half, identity.epoch)?;
            Lane::start(half, socket, server, packets.clone()).map_err(listen_error)
        };
        let mesh = start_lane(Half::Mesh, mesh_socket)?;
        let raft_lane = start_lane(Half::Raft, raft_socket)?;

        let mut client_configs = HashMap::new();
        for class in [Class::Control, Class::Bulk, Class::Raft] {
            let config =
                tls::client_config(credential, roster.clone(), unknown_nodes.clone(), class, identity.epoch)?;
            client_configs.insert(class, config);
        }

        let inner = Inner {
            mesh_lane: mesh,
            raft_lane,
            roster,
            me: identity.member.node_id(),
            raft_protocol: tls::raft_alpn(identity.epoch),
            network: identity.network,
            wireguard_ports: Default::default(),
            is_behind_nat: identity.local_address.is_some(),
            client_configs,
            links: Links::default(),
            packets: Mutex::new(packets::Packets::new(identity.member.node_id())),
            is_on_demand: AtomicBool::new(false),
            limits_addresses: AtomicBool::new(true),
            refusals: Refusals::default(),
            unknown_nodes,
            hints: Default::default(),
            raft_queues: Mutex::default(),
            incoming,
            raft_sink: OnceLock::new(),
            gossip_sink: OnceLock::new(),
        };

        let mesh = Mesh(Arc::new(inner));
        for half in [Half::Mesh, Half::Raft] {
            let endpoint = mesh.lane(half).endpoint.clone();
            mesh.spawn_on(half, connection::accept_all(mesh.clone(), half, endpoint));
        }

        mesh.spawn(datagrams::receive(mesh.clone(), packet_receiver));
        info!(%address, "mesh is listening");
        Ok(mesh)
    }

    /// Runs a task on the mesh's thread, until the mesh is closed. It must neither block nor compute for long.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(Half::Mesh, task);
    }

    /// The timers of the mesh's thread.
    pub fn timers(&self) -> &Timers {
        self.0.mesh_lane.thread.timers()
    }

    /// Runs the replica on the thread that handles its messages, with that thread's timers. It may block on the disk.
    pub fn spawn_replica<R>(&self, replica: impl FnOnce(Timers) -> R)
    where
        R: Future<Output = ()> + Send + 'static,
    {
        let timers = self.lane(Half::Raft).thread.timers().clone();
        self.spawn_on(Half::Raft, replica(timers));
    }

    fn spawn_on(&self, half: Half, task: impl Future<Output = ()> + Send + 'static) {
        self.lane(half).thread.spawn(task);
    }

    fn lane(&self, half: Half) -> &Lane {
        match half {
            Half::Mesh => &self.0.mesh_lane,
            Half::Raft => &self.0.raft_lane,
        }
    }

    pub fn me(&self) -> NodeId {
        self.0.me
    }

    /// Lets one address have any number of unauthenticated connections, for `--no-client-limits`.
    pub fn disable_address_limits(&self) {
        self.0.limits_addresses.store(false, Ordering::Relaxed);
    }

    fn limits_addresses(&self) -> bool {
        self.0.limits_addresses.load(Ordering::Relaxed)
    }

    /// Delivers Raft messages directly to `sink` from now on, bypassing `incoming`.
    pub fn set_raft_sink(&self, sink: Sink) {
        let _ = self.0.raft_sink.set(sink);
    }

    /// Delivers gossip to `sink`. Until then it is dropped, as any datagram may be.
    pub fn set_gossip_sink(&self, sink: Sink<GossipMessage>) {
        let _ = self.0.gossip_sink.set(sink);
    }

    /// The number of open connections, and of those that were ever opened.
    pub fn connection_counts(&self) -> (usize, u64) {
        self.0.links.counts()
    }

    /// Whether the peers that respond reject this node's key, and none has accepted it since.
    pub fn is_key_refused(&self) -> bool {
        self.0.refusals.is_reported()
    }

    /// The names of the recently rejected peers that have a node certificate of this cluster.
    pub fn unknown_nodes(&self) -> BTreeSet<String> {
        self.0.unknown_nodes.names(&self.0.roster, clock::millis())
    }

    /// Whether the members' rejections prove that this node has been removed. `is_unlisted` if its own member list agrees.
    pub fn is_removal_confirmed(&self, voters: &[NodeId], is_unlisted: bool) -> bool {
        self.0.refusals.is_removal_proven(voters, is_unlisted)
    }

    /// Whether a control connection to this member is open.
    pub fn is_connected(&self, id: NodeId) -> bool {
        self.0.links.active((id, Class::Control)).is_some()
    }

    /// A member's name, or its ID if it is not listed.
    pub fn name_of(&self, id: NodeId) -> String {
        self.0.roster.get(id).map_or_else(|| id.to_string(), |member| member.name)
    }

    /// Queues a Raft message. If 1,024 messages or one snapshot are already queued, the new one is dropped,
    /// as Raft allows. The result is reported as [`Incoming::RaftSent`].
    pub fn send_raft(&self, to: NodeId, bytes: Vec<u8>, bulk: bool) {
        let class = if bulk { Class::Bulk } else { Class::Raft };
        let mut queues = self.0.raft_queues.lock();
        let queue = queues.entry((to, class)).or_insert_with(|| {
            // A snapshot is the whole state, so only one may be queued behind the one in flight.
            let (sender, receiver) = mpsc::channel(if bulk { 1 } else { 1024 });
            self.spawn_on(class.half(), connection::send_raft(self.clone(), to, class, receiver));
            sender
        });

        if queue.try_send(bytes).is_err() {
            debug!(%to, "raft queue is full, message dropped");
            // The caller must not block. Losing this report only delays the next attempt.
            let _ = self.0.incoming.try_send(Incoming::RaftSent { to, class, delivered: false });
        }
    }

    /// Sends a request and waits for its response.
    pub async fn request(&self, to: NodeId, request: Request) -> Result<Response, MeshError> {
        self.request_with_timeout(to, request, timing::MESH_REQUEST_TIMEOUT.get()).await
    }

    /// Like [`Mesh::request`], with the given timeout.
    pub async fn request_with_timeout(
        &self,
        to: NodeId,
        request: Request,
        timeout: std::time::Duration,
    ) -> Result<Response, MeshError> {
        let work = async {
            let (_send, mut receive) = self.open(to, Class::Control, &request).await?;
            wire::read_frame::<Response>(&mut receive)
                .await
                .map_err(|why| self.broken_error(to, why.to_string()))
        };
        match tokio::time::timeout(timeout, work).await {
            Ok(response) => response,
            Err(_) => Err(self.broken_error(to, "request timed out".into())),
        }
    }

    /// Sends a request on the bulk connection and waits without a timeout. For large transfers.
    pub async fn request_bulk(&self, to: NodeId, request: Request) -> Result<Response, MeshError> {
        let (_send, mut receive) = self.open(to, Class::Bulk, &request).await?;
        wire::read_frame::<Response>(&mut receive).await.map_err(|why| self.broken_error(to, why.to_string()))
    }

    /// Opens a stream that starts with a request. The rest of the stream is up to the caller.
    pub async fn open(
        &self,
        to: NodeId,
        class: Class,
        request: &Request,
    ) -> Result<(SendStream, RecvStream), MeshError> {
        let connection = self.connection(to, class).await?;
        let broken = |why: String| self.broken_error(to, why);
        let (mut send, receive) = connection.open_bi().await.map_err(|error| broken(error.to_string()))?;
        wire::write_frame(&mut send, request).await.map_err(|error| broken(error.to_string()))?;
        Ok((send, receive))
    }

    /// Closes the mesh and releases its port.
    pub fn close(&self) {
        for lane in [&self.0.mesh_lane, &self.0.raft_lane] {
            lane.close();
        }
    }

    /// Like [`Mesh::close`], but waits until the peers have been notified.
    pub async fn shutdown(&self) {
        self.close();

        // The timeout covers connections that were still being established, whose peer may never respond.
        let idle = async {
            self.0.mesh_lane.endpoint.wait_idle().await;
            self.0.raft_lane.endpoint.wait_idle().await;
        };
        let _ = tokio::time::timeout(timing::MESH_CLOSE_TIMEOUT, idle).await;
    }

    /// Closes the connections to members that are no longer listed.
    pub fn disconnect_non_members(&self) {
        let is_listed = |id: NodeId| self.0.roster.get(id).is_some();
        self.0.links.close_non_members(is_listed);

        self.packets().retain(is_listed);
        self.0.raft_queues.lock().retain(|(id, _), _| is_listed(*id));
    }

    fn broken_error(&self, to: NodeId, why: String) -> MeshError {
        MeshError::Broken { name: self.name_of(to), why }
    }

    /// Returns the open connection, or dials one. Callers that wait for another's dial share its result.
    async fn connection(&self, to: NodeId, class: Class) -> Result<Connection, MeshError> {
        let pair = (to, class);
        if let Some(connection) = self.0.links.active(pair) {
            return Ok(connection);
        }

        let started = clock::millis();
        let dial_lock = self.0.links.dial_lock(pair);
        let mut last_failure = dial_lock.lock().await;

        if let Some(connection) = self.0.links.active(pair) {
            return Ok(connection);
        }

        match last_failure.as_ref().filter(|(at, _)| *at > started) {
            Some((_, why)) => Err(self.unreachable_error(to, why.clone())),
            None => self.dial(pair, &mut last_failure).await,
        }
    }

    async fn dial(
        &self,
        pair: links::Pair,
        last_failure: &mut links::LastFailure,
    ) -> Result<Connection, MeshError> {
        match connection::dial(self, pair.0, pair.1).await {
            Ok(connection) => {
                *last_failure = None;
                Ok(connection)
            }
            Err(why) => {
                *last_failure = Some((clock::millis(), why.clone()));
                Err(self.unreachable_error(pair.0, why))
            }
        }
    }

    /// Starts dialling in the runtime of the class's thread, because quinn spawns the connection's task in
    /// the current runtime.
    fn connect(
        &self,
        class: Class,
        config: quinn::ClientConfig,
        address: SocketAddr,
    ) -> Result<quinn::Connecting, quinn::ConnectError> {
        let lane = self.lane(class.half());
        let _runtime = lane.thread.enter();
        lane.endpoint.connect_with(config, address, crate::identity::pki::SERVER_NAME)
    }

    /// Dials a member ahead of any message, unless a connection is open.
    pub fn preconnect(&self, to: NodeId, class: Class) {
        if self.0.links.active((to, class)).is_none() {
            self.dial_in_background(to, class);
        }
    }

    fn unreachable_error(&self, to: NodeId, why: String) -> MeshError {
        match self.0.roster.get(to) {
            Some(member) => MeshError::Unreachable { name: member.name, address: member.address, why },
            None => MeshError::NotAMember(to),
        }
    }

    fn dial_in_background(&self, to: NodeId, class: Class) {
        let Some(mut last_failure) = self.0.links.try_lock_dial((to, class)) else { return };
        let mesh = self.clone();
        self.spawn_on(class.half(), async move {
            let _ = mesh.dial((to, class), &mut last_failure).await;
        });
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.close();
    }
}

impl Lane {
    /// Releases the port. Idempotent.
    fn close(&self) {
        self.endpoint.close(0u32.into(), b"closing");
        self.thread.stop();
    }

    fn start(
        half: Half,
        socket: std::net::UdpSocket,
        server: quinn::ServerConfig,
        packets: mpsc::Sender<Vec<u8>>,
    ) -> std::io::Result<Lane> {
        let name = match half {
            Half::Mesh => "mesh",
            Half::Raft => "replica",
        };
        let mut config = quinn::EndpointConfig::default();
        config.cid_generator(move || Box::new(port::IdGenerator(half)));

        let socket_slot = Arc::new(OnceLock::new());
        let slot = socket_slot.clone();
        let listen = move |timers| {
            let socket = Arc::new(MeshSocket::new(socket, packets)?);
            let _ = slot.set(Arc::downgrade(&socket));

            Endpoint::new_with_abstract_socket(
                config,
                Some(server),
                socket,
                Arc::new(timers::Runtime(timers)),
            )
        };

        let (thread, endpoint) = thread::start(name, listen)?;
        Ok(Lane { thread, endpoint, socket: socket_slot })
    }
}

#[cfg(test)]
mod tests;
