//! Copies files from and to a container as tar archives, and exports its root file system.

use agent_cluster::clock;
use agent_cluster::mesh::wire::{ExecFrame, FileAction, FileStat};
use api::Object;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use nix::libc::{S_IFDIR, S_IFLNK, S_IFMT, S_ISGID, S_ISUID, S_ISVTX};
use serde_json::json;

use super::{Call, Failure, NAMESPACE, Outcome, empty_response, invalid};
use crate::server::http::{self, HttpResponse};
use crate::server::pod_streams::files;
use crate::server::pod_streams::sessions::Session;

fn path_parameter(call: &Call) -> Outcome<String> {
    let path = call.parameter("path").ok_or_else(|| invalid("the parameter path is missing"))?;
    Ok(format!("/{}", path.trim_start_matches('/')))
}

async fn open_session(
    call: &Call,
    pod: &Object,
    path: &str,
    action: FileAction,
) -> Outcome<(Session, FileStat)> {
    let mut session = files::begin(&call.server.access, NAMESPACE, pod.name(), None, path, action).await?;
    match session.output.recv().await {
        Some(ExecFrame::Stat(Some(stat))) => Ok((session, stat)),
        Some(ExecFrame::Failed(why)) => Err(invalid(why)),
        None => Err(Failure(500, "the copy was interrupted".into())),
        Some(_) => Err(Failure(404, format!("the container has no file {path}"))),
    }
}

/// The mode as Go's `fs.FileMode`.
fn go_mode(mode: u32) -> u32 {
    let kind = mode & S_IFMT;
    // Each flag, with its bit's position in Go.
    let bits = [
        (kind == S_IFDIR, 31),
        (kind == S_IFLNK, 27),
        (mode & S_ISUID != 0, 23),
        (mode & S_ISGID != 0, 22),
        (mode & S_ISVTX != 0, 20),
    ];

    bits.into_iter().fold(mode & 0o777, |mode, (is_set, bit)| mode | u32::from(is_set) << bit)
}

fn archive_response(mut session: Session) -> HttpResponse {
    let (sender, body) = http::chunks(4);
    let abort = body.abort_handle();
    clock::spawn(async move {
        let sending = async {
            while let Some(frame) = session.output.recv().await {
                let _ = match frame {
                    ExecFrame::Stdout(bytes) => sender.send(bytes.into()).await,
                    // An archive that merely ends would pass for complete. An invalid header does not.
                    ExecFrame::Failed(why) => {
                        // Padded to more than a tar block of 512 bytes.
                        let _ = sender.send(format!("{why:!<700}").into()).await;
                        return;
                    }
                    _ => return,
                };
            }

            abort();
        };

        tokio::select! {
            () = sending => {}
            () = sender.closed() => {}
        }
    });

    http::stream("application/x-tar", body.boxed())
}

pub(super) async fn export(call: &Call, pod: &Object) -> Outcome {
    let (session, _) = open_session(call, pod, "/", FileAction::ReadUnmounted).await?;
    Ok(archive_response(session))
}

pub(super) async fn read(call: &Call, pod: &Object, with_content: bool) -> Outcome {
    let path = path_parameter(call)?;
    let name = path.rsplit('/').find(|name| !name.is_empty()).unwrap_or(".").to_string();
    let action = if with_content { FileAction::Read { name: name.clone() } } else { FileAction::Stat };
    let (session, stat) = open_session(call, pod, &path, action).await?;

    // The modification time is in seconds and nanoseconds.
    let modified = jiff::Timestamp::new(stat.modified.0, stat.modified.1 as i32).unwrap_or_default();
    let stat = json!({
        "name": name, "size": stat.size, "mode": go_mode(stat.mode), "mtime": modified.to_string(),
        "linkTarget": stat.link_target.unwrap_or_default(),
    });

    let mut response = archive_response(session);
    if let Ok(value) = HeaderValue::try_from(STANDARD.encode(stat.to_string())) {
        response.headers_mut().insert("x-docker-container-path-stat", value);
    }

    Ok(response)
}

pub(super) async fn write(call: &Call, pod: &Object, request: Request<Incoming>) -> Outcome {
    // As in Docker, a container without a user keeps the archive's owners. Compose relies on it for a secret's `uid`.
    let keeps_owners = !call.is_flag_set("copyUIDGID") || api::containers::user(pod).is_none();
    let action = FileAction::Write { keeps_owners, allows_tmpfs: true };
    let (Session { input, mut output }, _) = open_session(call, pod, &path_parameter(call)?, action).await?;

    let mut body = request.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| invalid(format!("the upload was interrupted: {error}")))?;
        if input.send(ExecFrame::Stdin(frame.into_data().unwrap_or_default().into())).await.is_err() {
            break;
        }
    }

    let _ = input.send(ExecFrame::StdinEnd).await;
    match output.recv().await {
        Some(ExecFrame::Exit(_)) => empty_response(200),
        Some(ExecFrame::Failed(why)) => Err(invalid(why)),
        _ => Err(Failure(500, "the copy was interrupted".into())),
    }
}
