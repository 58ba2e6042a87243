//! Serves container logs, selecting the requested lines.

use agent_cluster::client_limits::Share;
use agent_cluster::clock::spawn;
use agent_cluster::mesh::Class;
use agent_cluster::mesh::wire::{self, ExecFrame, LogRequest, LogSelection, Response, SessionMode};
use agent_objects::objects::Freshness;
use api::containers;
use api::errors::ApiError;
use api::skein_v1::LogExcerpt;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;
use quinn::SendStream;
use runtime::Runtime;
use runtime::ids::{ContainerName, PodUid};
use runtime::{LogError, LogOptions, LogReceiver, LogStream};
use tokio::sync::mpsc;

use super::client::{Client, Negotiated};
use super::sessions::{self, Session};
use super::{ContainerLocation, choose_container, locate_container, locate_pod_at, node_of, read_acceptance};
use crate::server::http::{self, HttpResponse, Reply};
use crate::server::path::{Query, Resource};
use crate::server::pod_streams::PodAccess;
use crate::server::{limits, local_pods};

/// Chunks that wait for a slow client.
const QUEUED_CHUNKS: usize = 4;
const MAX_EXCERPT_BYTES: usize = 64 << 10;

/// Whether a log is that of an existing pod or of a deleted one.
pub enum Source {
    Live,
    /// The request was authorized for this namespace and name, so the pod must have both.
    Deleted {
        namespace_uid: String,
        name: String,
    },
}

/// `GET .../pods/NAME/log`.
pub async fn log(access: &PodAccess, resource: &Resource, request: Request<Incoming>) -> Reply {
    let query = Query::parse(request.uri().query());
    let namespace = resource.namespace.as_deref().unwrap_or("");
    let name = resource.name.as_deref().unwrap_or("");
    let (pod, location) =
        locate_pod_at(&access.objects, namespace, name, local_pods::freshness(&query)).await?;
    let location =
        ContainerLocation { container: choose_container(&pod, query.get("container"))?, ..location };

    let is_websocket = request
        .headers()
        .get(UPGRADE)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let negotiated =
        is_websocket.then(|| Negotiated::from_request(&request, &["binary.k8s.io"], &[])).transpose()?;
    let share = limits::share_of(&request);
    let response = stream(access, share, location, Source::Live, &query).await?;

    Ok(match negotiated {
        Some(negotiated) => negotiated.upgrade(request, |client| send_messages(response, client)),
        None => response,
    })
}

/// The end of the log that an excerpt names, for a caller who has been authorized.
pub(crate) async fn last_lines(
    access: &PodAccess,
    share: Share,
    excerpt: &LogExcerpt,
    count: u64,
) -> Option<String> {
    let LogExcerpt { namespace, pod, container, previous, .. } = excerpt;
    let location = locate_container(&access.objects, namespace, pod, Some(container)).await.ok()?;

    let query = format!("tailLines={count}&previous={previous}&limitBytes={MAX_EXCERPT_BYTES}");
    let response = stream(access, share, location, Source::Live, &Query::parse(Some(&query))).await.ok()?;
    let bytes = response.into_body().collect().await.ok()?.to_bytes();

    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends a log as binary WebSocket messages, until it ends or the client disconnects.
async fn send_messages(log: HttpResponse, mut client: Client) {
    let mut body = log.into_body();
    let sender = client.sender();
    let sending = async {
        while let Some(Ok(frame)) = body.frame().await {
            sender.send_message(frame.into_data().unwrap_or_default()).await;
        }
    };

    tokio::select! {
        () = sending => {}
        () = async { while client.next().await.is_some() {} } => {}
    }
}

/// Cuts a chunk to what remains of `limitBytes`, which also counts timestamps.
fn limit_chunk(remaining: &mut u64, mut chunk: Bytes) -> Bytes {
    chunk.truncate(usize::try_from(*remaining).unwrap_or(usize::MAX));
    *remaining -= chunk.len() as u64;
    chunk
}

/// The lines that the parameters of a pod's log select.
pub(super) fn selection(query: &Query) -> Result<LogSelection, ApiError> {
    let since = query.number("sinceSeconds")?.map(|seconds| {
        let since_s =
            agent_cluster::clock::wall().as_second() - i64::try_from(seconds).unwrap_or(i64::MAX / 2);
        jiff::Timestamp::from_second(since_s).map(|time| time.to_string()).unwrap_or_default()
    });
    Ok(LogSelection {
        follow: query.is_true("follow"),
        previous: query.is_true("previous"),
        timestamps: query.is_true("timestamps"),
        tail: query.number("tailLines")?,
        since: since.or_else(|| query.get("sinceTime").map(String::from)),
        limit_bytes: query.number("limitBytes")?,
    })
}

/// Starts a log with separate streams, for any HTTP front end; see [`LogRequest`] for the frames. The log of a
/// Docker-style container covers all its runs. Fails with `NoSuchPath` if the pod's node cannot do this yet.
pub(crate) async fn begin(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    container: Option<&str>,
    selection: LogSelection,
    until: Option<jiff::Timestamp>,
    freshness: Freshness,
) -> Result<Session, ApiError> {
    let (pod, location) = locate_pod_at(&access.objects, namespace, name, freshness).await?;
    if !sessions::has_container_modes(access, &location) {
        return Err(ApiError::NoSuchPath);
    }

    let all_runs = pod.annotation_is_true(containers::CONTAINER) && !selection.previous;
    let request = LogRequest { selection, until: until.map(|time| time.to_string()), all_runs };
    sessions::begin(
        access,
        ContainerLocation { container: choose_container(&pod, container)?, ..location },
        SessionMode::Log(request),
    )
    .await
}

/// The open log of a container on this node.
pub(super) struct OpenLog {
    lines: LogReceiver,
    timestamps: bool,
}

impl OpenLog {
    pub fn open(
        runtime: &Runtime,
        uid: &PodUid,
        name: &ContainerName,
        request: LogRequest,
    ) -> Result<OpenLog, String> {
        let LogRequest { selection, until, all_runs } = request;
        let options = LogOptions {
            until: parse_time(until.as_deref()),
            all_attempts: all_runs,
            ..log_options(&selection)
        };
        let lines = runtime.logs(uid, name, options);
        let lines = lines.map_err(|error| format!("cannot read the log of container \"{name}\": {error}"))?;
        Ok(OpenLog { lines, timestamps: selection.timestamps })
    }

    /// Consecutive lines of one stream share a frame.
    pub async fn send(mut self, output: mpsc::Sender<ExecFrame>) {
        let sending = async {
            let mut next_line = self.lines.recv().await;
            while let Some(first_line) = next_line {
                let mut bytes = first_line.render(self.timestamps);
                next_line = self.lines.try_recv().ok();

                while let Some(line) =
                    next_line.take_if(|line| line.stream == first_line.stream && bytes.len() < 32 << 10)
                {
                    bytes.extend(line.render(self.timestamps));
                    next_line = self.lines.try_recv().ok();
                }

                let frame = if first_line.stream == LogStream::Stderr {
                    ExecFrame::Stderr
                } else {
                    ExecFrame::Stdout
                };
                let _ = output.send(frame(bytes)).await;

                if next_line.is_none() {
                    next_line = self.lines.recv().await;
                }
            }

            let _ = output.send(ExecFrame::Exit(0)).await;
        };

        tokio::select! {
            () = sending => {}
            () = output.closed() => {}
        }
    }
}

/// Streams a log from the node that has it.
pub(super) async fn stream(
    access: &PodAccess,
    share: Share,
    location: ContainerLocation,
    source: Source,
    query: &Query,
) -> Reply {
    let cluster = &access.cluster;
    let log_selection = selection(query)?;
    let (sender, body) = http::chunks(QUEUED_CHUNKS);
    let abort = body.abort_handle();
    let mut remaining = log_selection.limit_bytes.unwrap_or(u64::MAX);

    if location.node == cluster.name() {
        let mut lines = open_log(&access.runtime, source, &location.uid, &location.container, &log_selection)
            .map_err(ApiError::BadRequest)?;
        spawn(async move {
            let sending = async {
                while let Some(bytes) = next_lines(&mut lines, log_selection.timestamps).await {
                    let chunk = limit_chunk(&mut remaining, bytes.into());
                    if limits::send_chunk(&share, &sender, chunk).await.is_err() {
                        return abort();
                    }
                }
            };

            tokio::select! {
                () = sending => {}
                () = sender.closed() => {}
            }
        });
    } else {
        let member = node_of(&cluster.roster, &location)?;
        let ContainerLocation { uid, container, .. } = location;
        let request = match source {
            Source::Live => wire::Request::Logs { uid, container, options: log_selection },
            Source::Deleted { namespace_uid, name } => {
                wire::Request::DeletedLogs { namespace_uid, name, uid, container, options: log_selection }
            }
        };

        let open_result = cluster.mesh.open(member, Class::Bulk, &request).await;
        let (_send, mut receive) = open_result.map_err(|error| ApiError::Unavailable(error.to_string()))?;
        read_acceptance(&mut receive).await?;

        spawn(async move {
            let sending = async {
                while let Some(chunk) = receive.read_chunk(64 << 10, true).await.transpose() {
                    let Ok(chunk) = chunk else { return abort() };
                    let chunk = limit_chunk(&mut remaining, chunk.bytes);
                    if limits::send_chunk(&share, &sender, chunk).await.is_err() {
                        return abort();
                    }
                }
            };

            tokio::select! {
                () = sending => {}
                () = sender.closed() => {}
            }
        });
    }

    Ok(http::stream("text/plain; charset=utf-8", body.boxed()))
}

fn parse_time(text: Option<&str>) -> Option<runtime::clock::Timestamp> {
    let nanos = text?.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
    let limit = if nanos < 0 { i64::MIN } else { i64::MAX };
    Some(runtime::clock::Timestamp::from_nanos(i64::try_from(nanos).unwrap_or(limit)))
}

fn log_options(log_selection: &LogSelection) -> LogOptions {
    LogOptions {
        follow: log_selection.follow,
        tail: log_selection.tail.and_then(|tail| usize::try_from(tail).ok()),
        since: parse_time(log_selection.since.as_deref()),
        previous: log_selection.previous,
        timestamps: log_selection.timestamps,
        limit_bytes: log_selection.limit_bytes,
        ..LogOptions::default()
    }
}

fn open_log(
    runtime: &Runtime,
    source: Source,
    uid: &str,
    container: &str,
    log_selection: &LogSelection,
) -> Result<LogReceiver, String> {
    let uid = PodUid::new(uid).map_err(|error| error.to_string())?;
    let container_id = ContainerName::new(container).map_err(|error| error.to_string())?;
    let options = log_options(log_selection);
    let open_result = match source {
        Source::Live => runtime.logs(&uid, &container_id, options),
        Source::Deleted { namespace_uid, name } => {
            let deleted_pods = runtime
                .deleted_pods(|pod| pod.uid == uid && pod.namespace_uid == namespace_uid && pod.name == name);
            deleted_pods
                .first()
                .map_or(Err(LogError::NotKept), |pod| runtime.deleted_logs(pod, &container_id, options))
        }
    };

    open_result.map_err(|error| format!("cannot read the log of container \"{container}\": {error}"))
}

async fn next_lines(lines: &mut LogReceiver, timestamps: bool) -> Option<Vec<u8>> {
    let mut bytes = lines.recv().await?.render(timestamps);
    while bytes.len() < 32 << 10 {
        match lines.try_recv() {
            Ok(line) => bytes.extend_from_slice(&line.render(timestamps)),
            Err(_) => break,
        }
    }

    Some(bytes)
}

/// Serves a log to another agent.
pub async fn serve_log(
    runtime: &Runtime,
    source: Source,
    uid: &str,
    container: &str,
    log_selection: LogSelection,
    mut send: SendStream,
) {
    match open_log(runtime, source, uid, container, &log_selection) {
        Err(why) => {
            let _ = wire::write_frame(&mut send, &Response::Refused(why)).await;
        }
        Ok(mut lines) => {
            if wire::write_frame(&mut send, &Response::Done).await.is_err() {
                return;
            }

            loop {
                tokio::select! {
                    bytes = next_lines(&mut lines, log_selection.timestamps) => match bytes {
                        Some(bytes) => if send.write_all(&bytes).await.is_err() { return },
                        None => break,
                    },
                    _ = send.stopped() => return,
                }
            }
        }
    }

    let _ = send.finish();
    let _ = send.stopped().await;
}
