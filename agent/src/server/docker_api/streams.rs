//! Docker's streams: logs and attach, and the connection that `exec` uses too.
//!
//! Without a terminal, each piece of output has a header of 8 bytes: the stream's number and the length.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use api::{Object, containers};
use bytes::Bytes;
use container::progress::{Status, is_current, status_of};
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};

use super::{Call, Failure, NAMESPACE, Outcome, empty, invalid, lifecycle};
use crate::clock;
use crate::mesh::wire::{ExecFrame, LogSelection, SessionMode};
use crate::objects::Freshness;
use crate::server::http::{self, Answer};
use crate::server::pod_streams::sessions::{self, Session};
use crate::server::pod_streams::{logs, place};

const WAITING: usize = 16;
/// The requested width and height of a terminal.
type Size = watch::Sender<Option<(u16, u16)>>;
pub(super) type Terminal = Arc<Size>;

/// The containers and execs that clients are attached to, by ID.
#[derive(Default)]
pub(super) struct Terminals(Mutex<BTreeMap<String, Weak<Size>>>);

impl Terminals {
    /// The entry lasts as long as any client holds the result.
    pub fn open(&self, id: &str) -> Terminal {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, terminal| terminal.strong_count() > 0);
        let terminal = all.get(id).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(id.into(), Arc::downgrade(&terminal));
        terminal
    }

    pub fn has(&self, id: &str) -> bool {
        Arc::strong_count(&self.open(id)) > 1
    }
}

pub(super) fn resize(call: &Call, id: &str) -> Outcome {
    let size = |name| call.text(name).and_then(|text| text.parse().ok());
    let size = size("w").zip(size("h")).ok_or_else(|| invalid("w and h must be numbers from 0 to 65535"))?;
    if !call.sessions.terminals.has(id) {
        return Err(Failure(409, "no client is attached to this terminal".into()));
    }
    call.sessions.terminals.open(id).send_replace(Some(size));
    empty(200)
}

/// Which streams a client wants, and in which form.
#[derive(Clone, Copy)]
pub(super) struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// A client's connection. Dropping it ends the response.
pub(super) struct Client {
    streams: Streams,
    input: mpsc::Receiver<ExecFrame>,
    output: mpsc::Sender<Bytes>,
}

pub(super) fn upgrade(request: &mut Request<Incoming>) -> Option<OnUpgrade> {
    request.headers().contains_key(UPGRADE).then(|| hyper::upgrade::on(request))
}

/// Without an upgrade, the output is the response's body, and there is no input.
pub(super) fn connect(upgrade: Option<OnUpgrade>, streams: Streams) -> (Answer, Client) {
    let kind = if streams.tty {
        "application/vnd.docker.raw-stream"
    } else {
        "application/vnd.docker.multiplexed-stream"
    };
    let ((typed, input), (output, mut body)) = (mpsc::channel(WAITING), http::chunks(WAITING));
    let client = Client { streams, input, output };
    let Some(upgrade) = upgrade else { return (http::stream(kind, body.boxed()), client) };
    clock::spawn(async move {
        let Ok(connection) = upgrade.await else { return };
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(connection));
        let reading = async {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                // Input that nothing reads is discarded.
                let _ = typed.send(ExecFrame::Stdin(buffer[..count].to_vec())).await;
            }
            drop(typed);
            std::future::pending().await
        };
        let writing = async {
            while let Some(Ok(frame)) = body.frame().await {
                writer.write_all(&frame.into_data().unwrap_or_default()).await?;
            }
            writer.shutdown().await
        };
        tokio::select! {
            () = reading => {}
            _ = writing => {}
        }
    });
    let mut answer = http::text(101, kind, Vec::new());
    answer.headers_mut().extend([
        (CONNECTION, HeaderValue::from_static("Upgrade")),
        (UPGRADE, HeaderValue::from_static("tcp")),
    ]);
    (answer, client)
}

impl Client {
    /// Reports a failure in the stream, because the response has begun.
    pub async fn fail(&mut self, why: String) {
        let ((input, _), (sender, output)) = (mpsc::channel(1), mpsc::channel(1));
        let _ = sender.try_send(ExecFrame::Failed(why));
        drop(sender);
        self.relay(Session { input, output }, &Terminal::default()).await;
    }

    /// Returns the exit code, or `None` if the session failed or the client has disconnected.
    pub async fn relay(
        &mut self,
        Session { input, mut output }: Session,
        terminal: &Terminal,
    ) -> Option<i32> {
        let (Client { streams, input: typed, output: sink }, mut sizes) = (self, terminal.subscribe());
        sizes.mark_changed();
        let resizing = async {
            while sizes.changed().await.is_ok() {
                let size = *sizes.borrow_and_update();
                if let Some((width, height)) = size {
                    let _ = input.send(ExecFrame::Resize { width, height }).await;
                }
            }
        };
        let typing = async {
            while streams.stdin
                && let Some(frame) = typed.recv().await
            {
                let _ = input.send(frame).await;
            }
            // A terminal has no end of input.
            if streams.stdin && !streams.tty {
                let _ = input.send(ExecFrame::StdinEnd).await;
            }
        };
        let showing = async {
            loop {
                let (number, bytes) = match output.recv().await? {
                    ExecFrame::Stdout(bytes) if streams.stdout => (1, bytes),
                    ExecFrame::Stderr(bytes) if streams.stderr => (2, bytes),
                    ExecFrame::Failed(why) => (2, format!("{why}\n").into_bytes()),
                    ExecFrame::Exit(code) => return Some(code),
                    _ => continue,
                };
                let header = [[number, 0, 0, 0], (bytes.len() as u32).to_be_bytes()].concat();
                sink.send(if streams.tty { bytes } else { [header, bytes].concat() }.into()).await.ok()?;
            }
        };
        tokio::select! {
            code = showing => code,
            _ = async { tokio::join!(resizing, typing) } => None,
            () = sink.closed() => None,
        }
    }
}

fn streams(call: &Call, pod: &Object) -> Streams {
    let spec = &pod.0["spec"]["containers"][0];
    let stdin = call.is_set("stdin") && spec["stdin"] == true;
    Streams { stdin, stdout: call.is_set("stdout"), stderr: call.is_set("stderr"), tty: spec["tty"] == true }
}

fn selection(since: Option<jiff::Timestamp>) -> LogSelection {
    let since = since.map(|time| time.to_string());
    LogSelection { follow: false, previous: false, timestamps: false, tail: None, since, limit_bytes: None }
}

pub(super) async fn logs(call: &Call, pod: &Object) -> Outcome {
    let streams = Streams { stdin: false, ..streams(call, pod) };
    if !streams.stdout && !streams.stderr {
        return Err(invalid("choose at least one of stdout and stderr"));
    }
    let tail = call.text("tail").and_then(|text| text.parse().ok());
    let selection = LogSelection {
        follow: call.is_set("follow"),
        timestamps: call.is_set("timestamps"),
        tail,
        ..selection(call.time("since")?)
    };
    let (answer, mut client) = connect(None, streams);
    if containers::lifecycle::status(pod).container_id().is_empty() {
        return Ok(answer);
    }
    // The container was just looked up, with a quorum if there is one.
    let session = logs::begin(
        &call.server.access,
        NAMESPACE,
        pod.name(),
        None,
        selection,
        call.time("until")?,
        Freshness::Any,
    )
    .await?;
    clock::spawn(async move {
        client.relay(session, &Terminal::default()).await;
    });
    Ok(answer)
}

/// Attaches to the current run, or else to the next one, whose output the node then holds for this client.
pub(super) fn attach(call: &Call, pod: &Object, mut request: Request<Incoming>) -> Outcome {
    if containers::lifecycle::is_paused(pod) {
        return Err(Failure(409, "the container is paused: unpause it before you attach".into()));
    }
    let (terminal, began) = (call.sessions.terminals.open(&containers::id(&pod.0)), clock::wall());
    let (answer, mut client) = connect(upgrade(&mut request), streams(call, pod));
    let (call, pod) = (call.clone(), pod.clone());
    clock::spawn(async move {
        let access = &call.server.access;
        let log = async |since| {
            logs::begin(access, NAMESPACE, pod.name(), None, selection(since), None, Freshness::Linearizable)
                .await
        };
        if call.is_set("logs")
            && let Ok(session) = log(None).await
        {
            client.relay(session, &Terminal::default()).await;
        }
        if !call.is_set("stream") {
            return;
        }
        let was_idle = matches!(status_of(&pod.0), Status::Ended(_) | Status::Created | Status::Blocked(_));
        let asked = containers::lifecycle::Request::of(&pod);
        let started = lifecycle::until(&call, &pod, |now, status| match status {
            _ if was_idle && containers::lifecycle::Request::of(now) == asked => None,
            Status::Blocked(_) | Status::Created => Some(false),
            Status::Waiting => None,
            _ => is_current(now).then_some(true),
        });
        if let Ok(Some(true)) = started.await {
            let mode = SessionMode::Attach { stdin: client.streams.stdin };
            let live = async {
                sessions::begin(access, place(&access.objects, NAMESPACE, pod.name(), None).await?, mode)
                    .await
            };
            // It may have exited already.
            let session = match live.await {
                Err(_) => log(Some(began)).await,
                live => live,
            };
            if let Ok(session) = session {
                client.relay(session, &terminal).await;
            }
        }
        drop((client, terminal));
        if was_idle {
            lifecycle::release(&call, &pod).await;
        }
    });
    Ok(answer)
}
