//! Upgrades a client connection to a multiplexed one: negotiates the protocol and manages the connection's
//! lifetime.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent_cluster::clock::spawn;
use api::errors::ApiError;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt, StreamExt};
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    UPGRADE,
};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};
use tracing::debug;

use super::ending::{self, InfallibleWriter, OutputEnd};
use super::multiplex::{Event, channel_data, channel_message};
use super::spdy;
use crate::server::http::{self, HttpResponse};

/// Where a client of SPDY names its protocols.
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// Longest message of a client, as Kubernetes has it.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
const BUFFER_BYTES: usize = 32 << 10;
/// Chunks buffered for a slow peer.
const QUEUE_LENGTH: usize = 16;
/// Interval of unsolicited pongs. A client's ping may be stuck behind input that the process has not read yet.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long after the end of a session the connection is half-closed, unless the client closes it first.
const LINGER: Duration = Duration::from_secs(10);
/// How long a ping is waited for. A proxy may not pass it on.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// How streams are multiplexed on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// Numbered by the protocol, and without an end of their own.
    Channels,
    /// Opened by the client.
    Spdy,
}

/// The protocol that was negotiated with a client.
#[derive(Debug)]
pub(super) struct Negotiated {
    /// The response to a WebSocket client's key.
    websocket_accept: Option<String>,
    /// Empty when the client named none.
    pub protocol: &'static str,
}

impl Negotiated {
    /// The first protocol that the client names and that is known.
    pub fn from_request(
        request: &Request<Incoming>,
        websocket: &[&'static str],
        spdy: &[&'static str],
    ) -> Result<Negotiated, ApiError> {
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        let upgrade = header(UPGRADE).unwrap_or("").to_ascii_lowercase();
        let (accept, protocol_header, supported) = match (upgrade.as_str(), header(SEC_WEBSOCKET_KEY)) {
            ("websocket", Some(key)) => (Some(websocket_accept(key)), SEC_WEBSOCKET_PROTOCOL, websocket),
            ("spdy/3.1", _) => (None, STREAM_PROTOCOL, spdy),
            _ => {
                return Err(ApiError::BadRequest(
                    "this request requires an upgrade to WebSocket or SPDY/3.1".into(),
                ));
            }
        };

        let offered_protocols =
            request.headers().get_all(protocol_header).iter().filter_map(|value| value.to_str().ok());
        let offered_protocols: Vec<&str> =
            offered_protocols.flat_map(|value| value.split(',')).map(str::trim).collect();
        let protocol =
            offered_protocols.iter().find_map(|name| supported.iter().find(|supported| *supported == name));
        let Some(protocol) = protocol.or(offered_protocols.is_empty().then_some(&"")) else {
            let offered_protocols = offered_protocols.join(", ");
            let supported = supported.join(", ");
            return Err(ApiError::BadRequest(format!(
                "{offered_protocols} is not supported; use one of {supported}"
            )));
        };

        Ok(Negotiated { websocket_accept: accept, protocol })
    }

    pub fn framing(&self) -> Framing {
        match self.websocket_accept {
            Some(_) if !self.protocol.starts_with("SPDY/") => Framing::Channels,
            _ => Framing::Spdy,
        }
    }

    /// Upgrades the connection and passes the client to `session`.
    pub fn upgrade<F>(
        self,
        request: Request<Incoming>,
        session: impl FnOnce(Client) -> F + Send + 'static,
    ) -> HttpResponse
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let upgrade = hyper::upgrade::on(request);
        let (from_client, incoming) = mpsc::channel(QUEUE_LENGTH);
        let (out, to_client) = mpsc::channel(QUEUE_LENGTH);
        let sender = ClientSender { outgoing: out, framing: self.framing() };
        let decoder = match sender.framing {
            Framing::Channels => Decoder::Channels { closes: self.protocol.starts_with("v5.") },
            Framing::Spdy => Decoder::Spdy(Box::new(spdy::Decoder::new())),
        };
        let client = Client { incoming, sender, decoder, events: VecDeque::new() };

        let mut response = http::plain(101, "");
        let headers = response.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));

        let (upgraded_to, protocol_header) = match &self.websocket_accept {
            Some(accept) => {
                if let Ok(accept) = HeaderValue::from_str(accept) {
                    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
                }
                ("websocket", SEC_WEBSOCKET_PROTOCOL)
            }
            None => ("SPDY/3.1", STREAM_PROTOCOL),
        };

        headers.insert(UPGRADE, HeaderValue::from_static(upgraded_to));
        if !self.protocol.is_empty() {
            headers.insert(protocol_header, HeaderValue::from_static(self.protocol));
        }

        spawn(async move {
            let Ok(connection) = upgrade.await.map(TokioIo::new) else { return };
            spawn(session(client));

            let (mut reader, mut writer) = tokio::io::split(connection);
            match self.websocket_accept {
                Some(_) => pump_websocket(&mut reader, &mut writer, from_client, to_client).await,
                None => pump_bytes(&mut reader, &mut writer, from_client, to_client).await,
            }
            ending::close(reader, writer).await;
        });

        response
    }
}

/// The `Sec-WebSocket-Accept` value for a client's key (RFC 6455, 1.3).
fn websocket_accept(key: &str) -> String {
    const SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{SUFFIX}").as_bytes()))
}

enum Decoder {
    Channels { closes: bool },
    Spdy(Box<spdy::Decoder>),
}

/// The client's side of a session. Its connection ends when this and all its senders are dropped.
pub(super) struct Client {
    incoming: mpsc::Receiver<Bytes>,
    sender: ClientSender,
    decoder: Decoder,
    events: VecDeque<Event>,
}

impl Client {
    /// The client's next event; `None` after the last one that it sent before it disconnected.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            match self.events.pop_front() {
                Some(Event::Reply(bytes)) => self.sender.send_message(bytes).await,
                Some(event) => return Some(event),
                None => {
                    let bytes = self.incoming.recv().await?;
                    self.receive(bytes).await?;
                }
            }
        }
    }

    async fn receive(&mut self, bytes: Bytes) -> Option<()> {
        let decode_result = match &mut self.decoder {
            Decoder::Channels { closes } => Ok(channel_message(bytes, *closes)),
            Decoder::Spdy(decoder) => decoder.feed(&bytes),
        };
        match decode_result {
            Ok(events) => self.events.extend(events),
            Err(error) => {
                debug!(%error, "client streams closed");
                self.sender.send_message(spdy::go_away()).await;
                return None;
            }
        }

        Some(())
    }

    pub fn sender(&self) -> ClientSender {
        self.sender.clone()
    }
}

enum Outgoing {
    Message(Bytes),
    /// Pings a WebSocket client, and reports when anything has come from it.
    Ping(oneshot::Sender<()>),
    /// Ends the output, while the session still takes input.
    Close,
}

/// Where bytes for the client go.
#[derive(Clone)]
pub(super) struct ClientSender {
    outgoing: mpsc::Sender<Outgoing>,
    framing: Framing,
}

impl ClientSender {
    /// Returns whether the client is still connected.
    pub async fn send(&self, stream: u32, bytes: &[u8]) -> bool {
        let framed = match self.framing {
            Framing::Channels => channel_data(stream, bytes),
            Framing::Spdy => spdy::data(stream, bytes),
        };
        self.outgoing.send(Outgoing::Message(framed)).await.is_ok()
    }

    /// Sends bytes as they are, for a protocol without streams.
    pub async fn send_message(&self, bytes: Bytes) {
        let _ = self.outgoing.send(Outgoing::Message(bytes)).await;
    }

    /// Waits until a WebSocket client has begun to use the connection, or for [`PING_TIMEOUT`].
    pub async fn wait_until_active(&self) {
        let (reply, response) = oneshot::channel();
        let _ = self.outgoing.send(Outgoing::Ping(reply)).await;
        let _ = response.await;
    }

    /// Ends this stream.
    pub async fn end(&self, stream: u32) {
        if self.framing == Framing::Spdy {
            self.send_message(spdy::end(stream)).await;
        }
    }

    /// Asks a WebSocket client to close the connection. What it sends until then still arrives.
    pub async fn close(&self) {
        let _ = self.outgoing.send(Outgoing::Close).await;
    }

    /// Waits until the client takes no more output.
    pub async fn closed(&self) {
        self.outgoing.closed().await;
    }

    /// Rejects a stream that the client has opened.
    pub async fn refuse(&self, stream: u32) {
        self.send_message(spdy::refuse(stream)).await;
    }
}

/// Carries messages until the client has closed, or the session is over.
async fn pump_websocket(
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    incoming: mpsc::Sender<Bytes>,
    mut outgoing: mpsc::Receiver<Outgoing>,
) {
    let has_failed = &AtomicBool::new(false);
    let socket = tokio::io::join(reader, InfallibleWriter { writer, has_failed });
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_MESSAGE_BYTES));
    let stream = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
    let (mut writer, mut reader) = stream.split();
    let activity = &Notify::new();

    let reading = async {
        while let Some(Ok(message)) = reader.next().await {
            activity.notify_one();
            if let Message::Binary(_) | Message::Text(_) = message {
                // There is no receiver after the session has ended.
                let _ = incoming.send(message.into_data()).await;
            }
        }
    };

    let writing = async move {
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        let end = loop {
            let message = tokio::select! {
                next = outgoing.recv() => match next {
                    Some(Outgoing::Message(bytes)) => Message::Binary(bytes),
                    Some(Outgoing::Ping(reply)) => {
                        let _ = writer.send(Message::Ping(Bytes::new())).await;
                        let _ = tokio::time::timeout(PING_TIMEOUT, activity.notified()).await;
                        let _ = reply.send(());
                        continue;
                    }
                    Some(Outgoing::Close) => break OutputEnd::Closed,
                    None => break OutputEnd::SessionOver,
                },
                _ = heartbeat.tick() => Message::Pong(Bytes::new()),
            };

            if writer.send(message).await.is_err() || has_failed.load(Ordering::Relaxed) {
                return OutputEnd::Closed;
            }
        };

        let close = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        let _ = writer.send(Message::Close(Some(close))).await;

        if end == OutputEnd::SessionOver {
            tokio::time::sleep(LINGER).await;
        }

        end
    };

    ending::run_both_directions(reading, writing).await;
}

/// Carries bytes until the client has closed, or the session is over.
async fn pump_bytes(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    incoming: mpsc::Sender<Bytes>,
    mut outgoing: mpsc::Receiver<Outgoing>,
) {
    let reading = async {
        let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
        while reader.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
            let _ = incoming.send(buffer.split().freeze()).await;
            buffer.reserve(BUFFER_BYTES);
        }
    };

    let writing = async move {
        while let Some(next) = outgoing.recv().await {
            let bytes = match next {
                Outgoing::Message(bytes) => bytes,
                Outgoing::Ping(_) => continue,
                Outgoing::Close => return OutputEnd::Closed,
            };

            if writer.write_all(&bytes).await.is_err() || writer.flush().await.is_err() {
                return OutputEnd::Closed;
            }
        }

        tokio::time::sleep(LINGER).await;
        OutputEnd::SessionOver
    };

    ending::run_both_directions(reading, writing).await;
}
