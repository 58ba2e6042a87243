//! skein's own exec protocol over an upgraded connection. A frame is a 32-bit big-endian length followed by
//! the mesh's [`ExecFrame`].

use agent_cluster::clock::spawn;
use agent_cluster::mesh::wire::{ExecFrame, FileAction, SessionMode};
use api::errors::ApiError;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
pub use portable::frames::{read_frame, write_frame};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::ending::{self, OutputEnd};
use super::ports::{self, Connection};
use super::sessions::{self, Session};
use super::{files, locate_container, locate_pod, logs};
use crate::server::http::{self, HttpResponse, Reply};
use crate::server::local_pods;
use crate::server::path::Query;
use crate::server::pod_streams::PodAccess;

/// `POST /skein/v1/exec/NS/POD` with `Upgrade: skein-exec`.
pub(crate) async fn exec(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    let args: Vec<String> = query.all("command").map(String::from).collect();
    if args.is_empty() {
        return Err(ApiError::BadRequest("exec needs a command".into()));
    }

    let stdin = query.is_true("stdin");
    let tty = query.is_true("tty");
    let env = query.all("env").filter_map(|line| line.split_once('='));
    let env: Vec<(String, String)> = env.map(|(name, value)| (name.into(), value.into())).collect();
    let mode = match ["workdir", "user"].map(|name| query.get(name).map(String::from)) {
        [cwd, user] if query.is_true("detach") => SessionMode::ExecDetached { args, env, cwd, user },
        [None, None] if env.is_empty() => SessionMode::Exec { args, stdin, tty },
        [cwd, user] => SessionMode::ExecWith { args, stdin, tty, env, cwd, user },
    };

    let location = locate_container(&access.objects, namespace, name, query.get("container")).await?;
    if query.get("user").is_some() {
        agent_objects::objects::guards::pod_security::check_exec_user(
            &access.cluster.store.view(),
            namespace,
            name,
        )?;
    }

    let session = sessions::begin(access, location, mode).await?;
    Ok(upgrade(request, "skein-exec", |stream| relay(stream, session)))
}

/// `POST /skein/v1/attach/NS/POD`, with frames as for exec.
pub(crate) async fn attach(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    let location = locate_container(&access.objects, namespace, name, query.get("container")).await?;
    let session =
        sessions::begin(access, location, SessionMode::Attach { stdin: query.is_true("stdin") }).await?;
    Ok(upgrade(request, "skein-exec", |stream| relay(stream, session)))
}

/// `POST /skein/v1/logs/NS/POD`, with frames as for exec. It takes the parameters of a pod's log, and `untilTime`.
pub(crate) async fn log(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    let until = query.get("untilTime").map(str::parse).transpose();
    let until =
        until.map_err(|_| ApiError::BadRequest("untilTime must be a time in RFC 3339 format".into()))?;
    let freshness = local_pods::freshness(&query);
    let selection = logs::selection(&query)?;

    let container = query.get("container");
    let session = logs::begin(access, namespace, name, container, selection, until, freshness).await?;
    Ok(upgrade(request, "skein-exec", |stream| relay(stream, session)))
}

/// `POST /skein/v1/copy/NS/POD?path=&action=`, with frames as for exec. The action is `stat`, `read` with a `name`,
/// or `write` with an optional `keepOwners`.
pub(crate) async fn copy(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    let (path, action) = match (query.get("path"), query.get("action"), query.get("name")) {
        (Some(path), Some("stat"), _) => (path, FileAction::Stat),
        (Some(path), Some("read"), Some(name)) => (path, FileAction::Read { name: name.into() }),
        (Some(path), Some("write"), _) => {
            (path, FileAction::Write { keeps_owners: query.is_true("keepOwners"), allows_tmpfs: true })
        }
        _ => {
            return Err(ApiError::BadRequest(
                "a copy needs a path and an action: stat, write, or read with a name".into(),
            ));
        }
    };

    let session = files::begin(access, namespace, name, query.get("container"), path, action).await?;
    Ok(upgrade(request, "skein-exec", |stream| relay(stream, session)))
}

/// `POST /skein/v1/port-forward/NS/POD?port=N` with `Upgrade: skein-port`: from then on the connection is one to that port.
pub(crate) async fn forward(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    let port = query.number("port")?.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
    let port =
        port.ok_or_else(|| ApiError::BadRequest("port-forward needs a port from 1 to 65535".into()))?;
    let (_, location) = locate_pod(&access.objects, namespace, name).await?;
    let Connection { read, write } = ports::dial(access, &location, port).await?;

    Ok(upgrade(request, "skein-port", |stream| {
        ending::splice(stream, tokio::io::join(read, write), std::future::pending::<()>())
    }))
}

/// The response that switches protocols. `serve` then handles the connection.
fn upgrade<F: Future<Output = ()> + Send>(
    request: Request<Incoming>,
    protocol: &'static str,
    serve: impl FnOnce(TokioIo<Upgraded>) -> F + Send + 'static,
) -> HttpResponse {
    let upgrade = hyper::upgrade::on(request);
    spawn(async move {
        if let Ok(upgraded) = upgrade.await {
            serve(TokioIo::new(upgraded)).await;
        }
    });

    let mut response = http::plain(101, "");
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(protocol));
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));

    response
}

/// Relays between a connection and its session. A client that has no more input sends `StdinEnd` and stays connected.
async fn relay<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(stream: S, session: Session) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    ending::run_both_directions(
        receive_input(&mut reader, session.input),
        send_output(session.output, &mut writer),
    )
    .await;
    ending::close(reader, writer).await;
}

async fn receive_input(reader: &mut (impl AsyncRead + Unpin), input: mpsc::Sender<ExecFrame>) {
    while let Some(frame) = read_frame(reader).await {
        // A process that has stopped reading may still write output.
        let _ = input.send(frame).await;
    }
}

async fn send_output(
    mut output: mpsc::Receiver<ExecFrame>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> OutputEnd {
    while let Some(frame) = output.recv().await {
        if write_frame(writer, &frame).await.is_err() {
            return OutputEnd::Closed;
        }
    }
    OutputEnd::SessionOver
}
