//! `kubectl port-forward`: maps a client's streams to connections to pod ports.
//!
//! A connection that the pod does not read from blocks the client's other connections.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::clock::spawn;
use api::errors::ApiError;
use bytes::Bytes;
use hyper::Request;
use hyper::body::Incoming;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::client::{Client, ClientSender, Framing, Negotiated};
use super::ending::{self, CHUNK_BYTES, FORWARD_LINGER, OutputEnd};
use super::multiplex::Event;
use super::ports::{self, Connection};
use super::{ContainerLocation, locate_pod};
use crate::server::http::Reply;
use crate::server::path::{Query, Resource};
use crate::server::pod_streams::PodAccess;

/// Chunks buffered for a pod.
const QUEUE_LENGTH: usize = 64;
/// Connections of one client at a time.
const MAX_CONNECTIONS: usize = 1_000;

/// `GET` or `POST` of `.../pods/NAME/portforward`.
pub(crate) async fn forward(
    access: &Arc<PodAccess>,
    resource: &Resource,
    request: Request<Incoming>,
) -> Reply {
    let namespace = resource.namespace.as_deref().unwrap_or("");
    let name = resource.name.as_deref().unwrap_or("");
    let (_, location) = locate_pod(&access.objects, namespace, name).await?;
    let negotiated = Negotiated::from_request(
        &request,
        &["SPDY/3.1+portforward.k8s.io", "v4.channel.k8s.io"],
        &["portforward.k8s.io"],
    )?;

    let ports = match negotiated.framing() {
        Framing::Channels => requested_ports(&Query::parse(request.uri().query()))?,
        Framing::Spdy => Vec::new(),
    };
    let pod = Arc::new(TargetPod { access: access.clone(), location, name: name.into() });

    Ok(negotiated.upgrade(request, |client| relay(client, pod, ports)))
}

/// `ports=80&ports=81`, or `ports=80,81`.
fn requested_ports(query: &Query) -> Result<Vec<u16>, ApiError> {
    let port = |text: &str| text.parse().ok().filter(|port| *port > 0);
    let ports: Option<Vec<u16>> = query.all("ports").flat_map(|list| list.split(',')).map(port).collect();

    // Two channels each, whose numbers have one byte.
    ports.filter(|ports| (1..=127).contains(&ports.len())).ok_or_else(|| {
        ApiError::BadRequest("'ports' must list 1 to 127 port numbers, each from 1 to 65535".into())
    })
}

struct TargetPod {
    access: Arc<PodAccess>,
    location: ContainerLocation,
    name: String,
}

/// The two streams of a connection to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StreamPair {
    port: u16,
    data: u32,
    error: u32,
}

/// What a new stream is for.
#[derive(Debug, PartialEq, Eq)]
enum NewStream {
    Connection(StreamPair),
    /// Its data stream is to come.
    Errors,
    Invalid,
}

/// Error streams without their data streams, by the client's numbers for connections.
#[derive(Default)]
struct UnpairedStreams(BTreeMap<String, u32>);

impl UnpairedStreams {
    /// Clients open the error stream first.
    fn register_stream(&mut self, stream: u32, headers: &BTreeMap<String, String>) -> NewStream {
        let header = |name| headers.get(name).map_or("", String::as_str);
        let id = header("requestid");
        let port = header("port").parse().unwrap_or(0);
        match header("streamtype") {
            "error" if port > 0 && self.0.len() < MAX_CONNECTIONS => {
                self.0.insert(id.into(), stream);
                NewStream::Errors
            }
            "data" if port > 0 => match self.0.remove(id) {
                Some(error) => NewStream::Connection(StreamPair { port, data: stream, error }),
                None => NewStream::Invalid,
            },
            _ => NewStream::Invalid,
        }
    }
}

/// How far a connection has come towards its end.
#[derive(Default)]
struct Progress {
    /// The client has reset the stream, or has disconnected.
    is_abandoned: bool,
    has_input_ended: bool,
    has_output_ended: bool,
}

async fn wait_until(progress: &watch::Sender<Progress>, is_reached: fn(&Progress) -> bool) {
    let _ = progress.subscribe().wait_for(is_reached).await;
}

/// The client's end of a connection. Data that it has queued is delivered even after it is dropped.
struct ConnectionHandle {
    /// `None` after a half-close.
    input: Option<mpsc::Sender<Bytes>>,
    progress: watch::Sender<Progress>,
}

impl ConnectionHandle {
    fn is_open(&self) -> bool {
        let progress = self.progress.borrow();
        !(progress.has_input_ended && progress.has_output_ended)
    }
}

impl Drop for ConnectionHandle {
    fn drop(&mut self) {
        self.progress.send_modify(|progress| progress.is_abandoned = true);
    }
}

/// Runs until the client disconnects, which it is asked to do once the pod has ended all connections to `ports`.
async fn relay(client: Client, pod: Arc<TargetPod>, ports: Vec<u16>) {
    let sender = client.sender();
    let mut connections = BTreeMap::new();
    // Over WebSocket, each port has a data channel and an error channel. Both begin with the port's number.
    for (port, data) in ports.into_iter().zip((0..).step_by(2)) {
        let pair = StreamPair { port, data, error: data + 1 };
        for stream in [pair.data, pair.error] {
            sender.send(stream, &port.to_le_bytes()).await;
        }
        connections.insert(pair.data, connect(pod.clone(), pair, sender.clone()));
    }

    // A SPDY client names no ports in advance.
    if connections.is_empty() {
        return dispatch(client, pod, connections).await;
    }

    let progress_handles: Vec<_> = connections.values().map(|handle| handle.progress.clone()).collect();
    let closing = async {
        for progress in &progress_handles {
            wait_until(progress, |progress| progress.has_output_ended).await;
        }

        sender.close().await;
        OutputEnd::Closed
    };

    ending::run_both_directions(dispatch(client, pod, connections), closing).await;
}

/// Passes the client's events to its connections, which are indexed by their data streams.
async fn dispatch(mut client: Client, pod: Arc<TargetPod>, mut connections: BTreeMap<u32, ConnectionHandle>) {
    let sender = client.sender();
    let mut unpaired = UnpairedStreams::default();

    while let Some(event) = client.next().await {
        match event {
            Event::Opened { stream, headers } => {
                connections.retain(|_, handle| handle.is_open());
                match unpaired.register_stream(stream, &headers) {
                    NewStream::Connection(pair) if connections.len() < MAX_CONNECTIONS => {
                        connections.insert(pair.data, connect(pod.clone(), pair, sender.clone()));
                    }
                    NewStream::Errors => {}
                    _ => sender.refuse(stream).await,
                }
            }
            Event::Data { stream, bytes } => {
                if let Some(ConnectionHandle { input: Some(input), .. }) = connections.get(&stream) {
                    // A pod that has stopped reading may still send data.
                    let _ = input.send(bytes).await;
                }
            }
            Event::Ended(stream) => {
                if let Some(handle) = connections.get_mut(&stream) {
                    handle.input = None;
                }
            }
            Event::Reset(stream) => {
                connections.remove(&stream);
            }
            Event::Reply(_) => {}
        }
    }
}

fn connect(pod: Arc<TargetPod>, pair: StreamPair, sender: ClientSender) -> ConnectionHandle {
    let (to_pod, input) = mpsc::channel(QUEUE_LENGTH);
    let progress = watch::Sender::new(Progress::default());
    let handle = ConnectionHandle { input: Some(to_pod), progress: progress.clone() };

    spawn(async move {
        let Connection { read, write } = match ports::dial(&pod.access, &pod.location, pair.port).await {
            Ok(connection) => connection,
            Err(error) => {
                let why = format!("error forwarding port {} to pod {}: {error}", pair.port, pod.name);
                sender.send(pair.error, why.as_bytes()).await;
                progress.send_modify(|progress| progress.has_input_ended = true);
                return end_output(pair, sender, &progress).await;
            }
        };

        let copying =
            async { tokio::join!(upload(input, write, &progress), download(read, pair, sender, &progress)) };
        let linger_expiry = async {
            wait_until(&progress, |progress| progress.is_abandoned && progress.has_input_ended).await;
            sleep(FORWARD_LINGER).await;
        };
        tokio::select! {
            _ = copying => {}
            () = linger_expiry => {}
        }
    });

    handle
}

/// Writes the client's data to the pod, followed by a half-close.
async fn upload(
    mut input: mpsc::Receiver<Bytes>,
    mut pod: impl AsyncWrite + Unpin,
    progress: &watch::Sender<Progress>,
) {
    loop {
        // Not every client closes its half of a stream that the pod has ended.
        let idle_expiry = async {
            wait_until(progress, |progress| progress.has_output_ended).await;
            sleep(FORWARD_LINGER).await;
        };
        let next = tokio::select! {
            next = input.recv() => next,
            () = idle_expiry => None,
        };

        let Some(bytes) = next else { break };
        if pod.write_all(&bytes).await.is_err() {
            break;
        }
    }

    let _ = pod.shutdown().await;
    progress.send_modify(|progress| progress.has_input_ended = true);
}

/// Reads the pod's data to its end, and sends it to the client for as long as that takes it.
async fn download(
    mut pod: impl AsyncRead + Unpin,
    pair: StreamPair,
    sender: ClientSender,
    progress: &watch::Sender<Progress>,
) {
    let sending = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = pod.read(&mut buffer).await {
            if !sender.send(pair.data, &buffer[..count]).await {
                return;
            }
        }
    };
    tokio::select! {
        () = sending => {}
        () = wait_until(progress, |progress| progress.is_abandoned) => {}
    }

    end_output(pair, sender, progress).await;
    ending::discard(pod).await;
}

async fn end_output(pair: StreamPair, sender: ClientSender, progress: &watch::Sender<Progress>) {
    sender.end(pair.error).await;
    sender.end(pair.data).await;
    progress.send_modify(|progress| progress.has_output_ended = true);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_an_error_stream_and_the_data_stream_after_it() {
        let mut unpaired = UnpairedStreams::default();
        let mut open_stream = |stream, kind: &str, port: &str, id: &str| {
            let headers = [("streamtype", kind), ("port", port), ("requestid", id)];
            let headers = headers.map(|(name, value)| (name.to_string(), value.to_string())).into();
            unpaired.register_stream(stream, &headers)
        };
        assert_eq!(open_stream(1, "error", "80", "0"), NewStream::Errors);
        assert_eq!(open_stream(3, "error", "81", "1"), NewStream::Errors);
        assert_eq!(
            open_stream(5, "data", "80", "0"),
            NewStream::Connection(StreamPair { port: 80, data: 5, error: 1 })
        );
        assert_eq!(open_stream(7, "data", "80", "0"), NewStream::Invalid, "it has its data stream");

        for (kind, port) in [("error", "0"), ("data", "70000"), ("stdin", "80")] {
            assert_eq!(open_stream(9, kind, port, "1"), NewStream::Invalid);
        }

        assert_eq!(
            open_stream(9, "data", "81", "1"),
            NewStream::Connection(StreamPair { port: 81, data: 9, error: 3 })
        );
    }

    #[test]
    fn ports_are_numbers_in_one_list_or_several() {
        let ports = |query| requested_ports(&Query::parse(Some(query))).ok();
        assert_eq!(ports("ports=80,81&ports=82"), Some(vec![80, 81, 82]));
        assert_eq!([ports("ports=0"), ports("ports="), ports("ports=x"), ports("")], [const { None }; 4]);
    }
}
