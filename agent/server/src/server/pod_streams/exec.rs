//! `kubectl exec`, `attach` and `cp`: parses the request and relays the streams until both sides are done.

use std::time::Duration;

use agent_cluster::mesh::wire::{ExecFrame, SessionMode};
use api::errors::ApiError;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::USER_AGENT;
use tokio::sync::mpsc;

use super::channels::{Channel, Channels};
use super::client::{Client, ClientSender, Framing, Negotiated};
use super::ending::{self, OutputEnd};
use super::locate_container;
use super::sessions::{self, Session};
use crate::server::http::Reply;
use crate::server::path::{Query, Resource};
use crate::server::pod_streams::PodAccess;

const WEBSOCKET_PROTOCOLS: [&str; 3] = ["v5.channel.k8s.io", "v4.channel.k8s.io", "channel.k8s.io"];
const SPDY_PROTOCOLS: [&str; 4] =
    ["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
/// How long a client may take to open the streams that it requested.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The time that client-go gets to create its streams, once it is known to read.
const STREAM_CREATION_TIME: Duration = Duration::from_millis(50);
/// The same for any other client, which may be client-go with a user agent of its own.
const FIRST_OUTPUT_DELAY: Duration = Duration::from_millis(20);

/// What precedes the first output.
///
/// Over WebSocket, client-go 1.30 to 1.33 reads before it has created its streams. It discards what arrives until then,
/// and prints an error even for an empty message (kubernetes/kubernetes#131203).
#[derive(Debug, Clone, Copy)]
enum Opening {
    /// Some clients treat the first message as the start of the session.
    EmptyMessage,
    /// For client-go, which needs no such message.
    Ping,
}

impl Opening {
    fn for_client(request: &Request<Incoming>, framing: Framing) -> Opening {
        let user_agent = request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok());
        let is_client_go = user_agent.is_some_and(|name| name.contains(") kubernetes/"));

        if is_client_go && framing == Framing::Channels { Opening::Ping } else { Opening::EmptyMessage }
    }

    async fn send(self, channels: &Channels, sender: &ClientSender) {
        match self {
            Opening::Ping => {
                sender.wait_until_active().await;
                tokio::time::sleep(STREAM_CREATION_TIME).await;
            }
            Opening::EmptyMessage => {
                tokio::time::sleep(FIRST_OUTPUT_DELAY).await;
                if let Some(first_stream) = channels.first_output() {
                    sender.send(first_stream, b"").await;
                }
            }
        }
    }
}

/// `GET` or `POST` of `.../pods/NAME/exec` and `.../attach`.
pub(crate) async fn exec_or_attach(
    access: &PodAccess,
    resource: &Resource,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    let stdin = query.is_true("stdin");
    let tty = query.is_true("tty");
    let streams = [
        (Channel::Stdin, stdin),
        (Channel::Stdout, query.is_true("stdout")),
        // A terminal has one output.
        (Channel::Stderr, query.is_true("stderr") && !tty),
    ];

    let mut channels: Vec<Channel> =
        streams.into_iter().filter(|(_, is_requested)| *is_requested).map(|(channel, _)| channel).collect();
    if channels.is_empty() {
        return Err(ApiError::BadRequest("you must specify at least 1 of stdin, stdout, stderr".into()));
    }

    channels.push(Channel::Error);

    let args: Vec<String> = query.all("command").map(String::from).collect();
    let is_attach = resource.subresource.as_deref() == Some("attach");
    let mode = if is_attach {
        SessionMode::Attach { stdin }
    } else if args.is_empty() {
        return Err(ApiError::BadRequest("you must specify a command for the container".into()));
    } else {
        SessionMode::Exec { args, stdin, tty }
    };

    let namespace = resource.namespace.as_deref().unwrap_or("");
    let name = resource.name.as_deref().unwrap_or("");
    let location = locate_container(&access.objects, namespace, name, query.get("container")).await?;
    let negotiated = Negotiated::from_request(&request, &WEBSOCKET_PROTOCOLS, &SPDY_PROTOCOLS)?;
    let session = sessions::begin(access, location, mode).await?;

    // What is left is a prefix such as `v4.`, or nothing for version 1. Resizing came with version 3.
    let version = negotiated.protocol.strip_suffix("channel.k8s.io").unwrap_or("");
    if tty && !matches!(version, "" | "v2.") {
        channels.push(Channel::Resize);
    }

    let exit_as_status = matches!(version, "v4." | "v5.");
    let channels = match negotiated.framing() {
        Framing::Channels => Channels::numbered(channels, exit_as_status),
        Framing::Spdy => Channels::awaited(channels, exit_as_status),
    };

    let opening = Opening::for_client(&request, negotiated.framing());
    Ok(negotiated.upgrade(request, move |client| relay(client, channels, session, opening, is_attach)))
}

/// Runs until the process's exit has been reported, or the client has disconnected and its input is passed on.
async fn relay(
    mut client: Client,
    mut channels: Channels,
    session: Session,
    opening: Opening,
    is_attach: bool,
) {
    let Session { input, output } = session;
    let sender = client.sender();

    // A SPDY client opens its streams first.
    while !channels.is_complete() {
        let Ok(Some(event)) = tokio::time::timeout(OPEN_TIMEOUT, client.next()).await else { return };
        if let Some(frame) = channels.input_for(event) {
            let _ = input.send(frame).await;
        }
    }

    let open_channels = channels.clone();
    let receiving = async {
        while let Some(event) = client.next().await {
            if let Some(frame) = channels.input_for(event) {
                let _ = input.send(frame).await;
            }
        }
    };

    let sending = async {
        opening.send(&open_channels, &sender).await;
        tokio::select! {
            () = send_output(output, &open_channels, &sender, is_attach) => OutputEnd::SessionOver,
            () = sender.closed() => OutputEnd::Closed,
        }
    };

    ending::run_both_directions(receiving, sending).await;
}

async fn send_output(
    mut output: mpsc::Receiver<ExecFrame>,
    channels: &Channels,
    sender: &ClientSender,
    is_attach: bool,
) {
    let mut has_ended = false;
    while !has_ended {
        // Without a reported exit, clients would assume that the output is complete.
        let connection_lost = || ExecFrame::Failed("lost the connection to the container's node".into());
        let frame = match output.recv().await.unwrap_or_else(connection_lost) {
            // A container's exit is reported in its pod's status.
            ExecFrame::Exit(_) if is_attach => ExecFrame::Exit(0),
            frame => frame,
        };

        has_ended = matches!(frame, ExecFrame::Exit(_) | ExecFrame::Failed(_));
        if let Some((stream, bytes)) = channels.output_for(frame) {
            sender.send(stream, &bytes).await;
        }
    }

    for stream in channels.streams() {
        sender.end(stream).await;
    }
}
