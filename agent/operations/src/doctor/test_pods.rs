//! A client and an echo server that are attached to the network exactly like pods, but have no containers.
//!
//! Their namespaces exist only as this process's file descriptors, so the kernel removes them and their
//! interfaces if the agent dies. The next agent removes their entries from the packet rules.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::clock::{blocking, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{self, Response};
use agent_network::network::{BUILD_STEP_PREFIX, FabricError, FabricHandle};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use netfabric::{HostPort, LocalPod, Protocol};
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{setsockopt, sockopt};
use quinn::SendStream;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

use super::layout::Layout;

/// How long to wait until the pods are attached.
pub const START_TIMEOUT: Duration = Duration::from_secs(8);
/// The longest time for which another node keeps the pods running, and a client keeps a connection.
const MAX_USE_TIME: Duration = Duration::from_secs(30);
const MAX_CONNECTIONS: usize = 1024;

/// The pods have fixed addresses, so concurrent checks share them.
static RUNNING: Mutex<Weak<TestPods>> = Mutex::const_new(Weak::new());
/// Held from before the pods are attached until they are detached.
static ADDRESSES_IN_USE: Mutex<()> = Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("this node has no block of the pod range")]
    NoBlock,
    #[error("cannot create a network namespace: {0}")]
    Namespace(#[from] io::Error),
    #[error(transparent)]
    Fabric(#[from] FabricError),
    #[error("the agent has not configured the network in time: see 'journalctl -u skein'")]
    Timeout,
}

/// The pods run until this is dropped.
pub struct TestPods {
    client: Namespace,
    _stop: oneshot::Sender<()>,
}

/// A network namespace.
#[derive(Clone)]
struct Namespace(Arc<File>);

impl Namespace {
    async fn create() -> io::Result<Namespace> {
        let file = in_namespace("/proc/thread-self/ns/net".into(), || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net")
        });
        Ok(Namespace(Arc::new(file.await?)))
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Like build steps, test pods are exempt from NetworkPolicies.
    fn pod(&self, name: &str, address: Ipv4Addr, host_ports: Vec<HostPort>) -> LocalPod {
        let uid = format!("{BUILD_STEP_PREFIX}doctor-{name}").as_str().into();
        LocalPod { uid, address, netns: self.path(), host_ports, interface: Default::default() }
    }
}

/// Runs `work` on a short-lived thread in this network namespace.
async fn in_namespace<T: Send + 'static>(
    netns: PathBuf,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    blocking(move || netfabric::inside(&netns, work)).await?
}

/// A socket that closes at once. One that lingers would keep its namespace alive.
pub fn tcp_socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    setsockopt(&socket, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
    Ok(socket)
}

impl TestPods {
    /// Starts this node's test pods, unless they are running.
    pub async fn start(
        cluster: &Cluster,
        fabric: &FabricHandle,
        layout: &Layout,
    ) -> Result<Arc<TestPods>, StartError> {
        let addresses = layout.test_addresses(&cluster.identity.member).ok_or(StartError::NoBlock)?;
        let start = async {
            let mut running_pods = RUNNING.lock().await;
            if let Some(pods) = running_pods.upgrade() {
                return Ok(pods);
            }

            let client = Namespace::create().await?;
            let server = Namespace::create().await?;
            let listener = listen(&server, addresses.server.port()).await?;
            let service = service_port(layout.test_service(), addresses.server);
            let pods = [
                client.pod("client", addresses.client, Vec::new()),
                server.pod("server", *addresses.server.ip(), vec![service]),
            ];

            let (stop_sender, stop_receiver) = oneshot::channel();
            let (attach_sender, attach_receiver) = oneshot::channel();

            let fabric = fabric.clone();
            let namespaces = (client.clone(), server);
            spawn(async move {
                run(&fabric, pods, listener, attach_sender, stop_receiver).await;
                drop(namespaces);
            });
            attach_receiver.await.map_err(|_| FabricError::Stopped)??;

            let pods = Arc::new(TestPods { client, _stop: stop_sender });
            *running_pods = Arc::downgrade(&pods);
            Ok(pods)
        };

        timeout(START_TIMEOUT, start).await.unwrap_or(Err(StartError::Timeout))
    }

    /// Runs `work`, which opens a socket, in the client pod.
    pub async fn in_client<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        in_namespace(self.client.path(), work).await
    }
}

/// A host port with an address uses the same rules and maps as a Service.
fn service_port(service: SocketAddrV4, server: SocketAddrV4) -> HostPort {
    HostPort {
        protocol: Protocol::Tcp,
        port: service.port(),
        target: server.port(),
        address: Some(*service.ip()),
    }
}

async fn listen(namespace: &Namespace, port: u16) -> io::Result<TcpListener> {
    let socket = in_namespace(namespace.path(), tcp_socket).await?;
    socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    socket.listen(MAX_CONNECTIONS as u32)
}

/// Runs as its own task, so that the pods are detached even if the check is cancelled.
async fn run(
    fabric: &FabricHandle,
    pods: [LocalPod; 2],
    listener: TcpListener,
    attach_sender: oneshot::Sender<Result<(), FabricError>>,
    stop_receiver: oneshot::Receiver<()>,
) {
    let _in_use = ADDRESSES_IN_USE.lock().await;
    let results = join_all(pods.iter().map(|pod| fabric.attach(pod.clone()))).await;
    let _ = attach_sender.send(results.into_iter().collect());

    tokio::select! {
        _ = stop_receiver => {}
        () = echo_all(listener) => {}
    }

    join_all(pods.iter().map(|pod| fabric.detach(&pod.uid.0))).await;
}

async fn echo_all(listener: TcpListener) {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => connections.push(timeout(MAX_USE_TIME, echo(stream))),
                Err(_) => tokio::time::sleep(agent_cores::timing::RETRY_PAUSE).await,
            },
            Some(_) = connections.next() => {}
        }
    }
}

async fn echo(mut stream: TcpStream) {
    let (mut from, mut to) = stream.split();
    let _ = tokio::io::copy(&mut from, &mut to).await;
}

/// Runs the pods for another node, until it closes the stream.
pub async fn serve(cluster: &Cluster, fabric: &FabricHandle, mut send: SendStream) {
    let pods = TestPods::start(cluster, fabric, &Layout::of(cluster)).await;
    let response =
        pods.as_ref().map_or_else(|error| Response::Refused(error.to_string()), |_| Response::Done);
    if wire::write_frame(&mut send, &response).await.is_ok() {
        let _ = timeout(MAX_USE_TIME, send.stopped()).await;
    }
}
