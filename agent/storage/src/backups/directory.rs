//! Gives all nodes access to a repository that is a directory on one of them.
//!
//! restic talks its REST protocol to a [`Tunnel`] on the loopback address, which carries each connection over the mesh.
//! The directory's node answers it in [`serve`], and sees only encrypted files.

use std::io::{self, SeekFrom};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::{Class, wire};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raft_store::NodeId;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tracing::warn;

const FILE_KINDS: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
/// How long a connection may take to present the tunnel's token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest start of a request up to the end of the token: `DELETE /` and a UUID.
const TOKEN_END: usize = 8 + 36;
/// restic opens five at a time.
const MAX_CONNECTIONS: usize = 64;
const CHUNK_BYTES: usize = 64 << 10;

/// A listener that leads to another node's repository until it is dropped.
pub struct Tunnel {
    /// The repository's address for restic. It holds a random token, without which other users of this machine get no answer.
    pub location: String,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Tunnel {
    pub async fn open(cluster: Arc<Cluster>, to: NodeId) -> io::Result<Tunnel> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let token = clock::uuid();
        let location = format!("rest:http://{}/{token}/", listener.local_addr()?);

        let task = clock::spawn(async move {
            let mut connections = FuturesUnordered::new();
            loop {
                tokio::select! {
                    accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                        Ok((stream, _)) => connections.push(forward(&cluster, to, &token, stream)),
                        Err(_) => tokio::time::sleep(agent_cores::timing::RETRY_PAUSE).await,
                    },
                    Some(_) = connections.next() => {}
                }
            }
        });

        Ok(Tunnel { location, task })
    }
}

async fn forward(cluster: &Cluster, to: NodeId, token: &str, mut stream: TcpStream) -> io::Result<()> {
    let mut request_start = [0; TOKEN_END];
    tokio::time::timeout(TOKEN_TIMEOUT, stream.read_exact(&mut request_start)).await??;

    // The request starts with `METHOD /TOKEN/`.
    let presented_token = request_start.split(|byte| *byte == b'/').nth(1).unwrap_or_default();
    // Digests are compared, so that the time taken says nothing about the token.
    if images::Digest::of(presented_token) != images::Digest::of(token.as_bytes()) {
        return Ok(());
    }

    stream.set_nodelay(true)?;
    let opened = cluster.mesh.open(to, Class::Bulk, &wire::Request::BackupDirectory).await;
    let (send, receive) = opened.map_err(io::Error::other)?;
    let mut remote = tokio::io::join(receive, send);
    remote.write_all(&request_start).await?;

    tokio::io::copy_bidirectional_with_sizes(&mut stream, &mut remote, CHUNK_BYTES, CHUNK_BYTES)
        .await
        .map(drop)
}

type HttpResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// Answers the requests of one connection from the repository in `root`.
pub async fn serve(root: &Path, connection: impl AsyncRead + AsyncWrite + Unpin) {
    let service = hyper::service::service_fn(|request| async {
        Ok::<_, !>(handle(root, request).await.unwrap_or_else(|error| {
            let code = match error.kind() {
                io::ErrorKind::NotFound => return status_response(StatusCode::NOT_FOUND),
                io::ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };

            warn!(%error, root = %root.display(), "a request to the backup repository failed");
            status_response(code)
        }))
    });

    let _ =
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
}

fn bytes_response(bytes: Vec<u8>) -> HttpResponse {
    Response::new(Full::from(bytes).map_err(|never| match never {}).boxed_unsync())
}

fn status_response(code: StatusCode) -> HttpResponse {
    let mut response = bytes_response(Vec::new());
    *response.status_mut() = code;
    response
}

/// What a request's path names. Its first segment is the tunnel's token.
#[derive(Debug, PartialEq, Eq)]
enum Target {
    Config,
    List(PathBuf),
    File(PathBuf),
}

fn parse_target(root: &Path, path: &str) -> Option<Target> {
    let is_id = |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    // Skips the empty segment before the leading slash, and the token.
    Some(match *path.split('/').skip(2).collect::<Vec<_>>() {
        ["config"] => Target::Config,
        [kind, ""] if FILE_KINDS.contains(&kind) => Target::List(root.join(kind)),
        // restic keeps data files in subdirectories named after their first two digits.
        ["data", name] if is_id(name) => Target::File(root.join("data").join(&name[..2]).join(name)),
        [kind, name] if FILE_KINDS.contains(&kind) && is_id(name) => Target::File(root.join(kind).join(name)),
        _ => return None,
    })
}

async fn handle(root: &Path, request: Request<Incoming>) -> io::Result<HttpResponse> {
    let config = root.join("config");
    // Nothing may be written below a mount point whose disk is missing.
    tokio::fs::metadata(&config).await?;

    match (request.method().clone(), parse_target(root, request.uri().path())) {
        (Method::GET | Method::HEAD, Some(Target::Config)) => download(&config, request).await,
        (Method::GET | Method::HEAD, Some(Target::File(path))) => download(&path, request).await,
        (Method::POST, Some(Target::File(path))) => upload(path, request.into_body()).await,
        (Method::DELETE, Some(Target::File(path))) => {
            tokio::fs::remove_file(path).await.map(|()| status_response(StatusCode::OK))
        }
        (Method::GET, Some(Target::List(path))) => {
            let mut response = bytes_response(clock::blocking(move || list_as_json(&path)).await??);
            let version = hyper::header::HeaderValue::from_static("application/vnd.x.restic.rest.v2");
            response.headers_mut().insert(CONTENT_TYPE, version);
            Ok(response)
        }
        _ => Ok(status_response(StatusCode::BAD_REQUEST)),
    }
}

/// Lists the files in a directory and below it. An error must never look like a shorter list, because restic
/// deletes data that no listed file refers to.
fn list_as_json(directory: &Path) -> io::Result<Vec<u8>> {
    let mut directories = vec![directory.to_path_buf()];
    let mut json = b"[".to_vec();
    while let Some(directory) = directories.pop() {
        let entries = match std::fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match std::fs::metadata(entry.path()) {
                Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                Ok(metadata) if name.len() == 64 => {
                    if json.len() > 1 {
                        json.push(b',');
                    }
                    let item: Value = json!({"name": name, "size": metadata.len()});
                    serde_json::to_writer(&mut json, &item)?;
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }

    json.push(b']');
    Ok(json)
}

/// The first byte and the end of the part that a `Range` header asks for.
fn parse_range(header: &str, size: u64) -> Option<(u64, u64)> {
    let (first, last) = header.strip_prefix("bytes=")?.split_once('-')?;
    let end = if last.is_empty() { size } else { last.parse::<u64>().ok()?.saturating_add(1).min(size) };
    Some((first.parse().ok()?, end)).filter(|(first, end)| first < end || (*first, size) == (0, 0))
}

async fn download(path: &Path, request: Request<Incoming>) -> io::Result<HttpResponse> {
    let mut file = tokio::fs::File::open(path).await?;
    let size = file.metadata().await?.len();
    let range_header = request.headers().get(RANGE).and_then(|header| header.to_str().ok());
    let Some((first, end)) = range_header.map_or(Some((0, size)), |header| parse_range(header, size)) else {
        return Ok(status_response(StatusCode::RANGE_NOT_SATISFIABLE));
    };

    file.seek(SeekFrom::Start(first)).await?;
    let chunks = stream::try_unfold(file.take(end - first), |mut file| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let count = file.read_buf(&mut chunk).await?;
        Ok::<_, io::Error>((count > 0).then(|| (Frame::data(Bytes::from(chunk)), file)))
    });

    let mut response = Response::builder().header(CONTENT_LENGTH, end - first);
    if end - first < size {
        let content_range = format!("bytes {first}-{}/{size}", end - 1);
        response = response.status(StatusCode::PARTIAL_CONTENT).header(CONTENT_RANGE, content_range);
    }

    response.body(BodyExt::boxed_unsync(StreamBody::new(chunks))).map_err(io::Error::other)
}

/// The file gets its name only when it is complete and synced.
async fn upload(path: PathBuf, mut body: Incoming) -> io::Result<HttpResponse> {
    let parent = path.parent().unwrap_or(&path).to_path_buf();
    tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(&parent).await?;

    let directory = parent.clone();
    let (file, temporary) =
        clock::blocking(move || tempfile::NamedTempFile::new_in(directory)).await??.into_parts();

    let mut file = tokio::io::BufWriter::with_capacity(4 * CHUNK_BYTES, tokio::fs::File::from_std(file));
    while let Some(frame) = body.frame().await {
        if let Some(bytes) = frame.map_err(io::Error::other)?.data_ref() {
            file.write_all(bytes).await?;
        }
    }

    file.flush().await?;
    file.get_ref().sync_all().await?;

    let publish = move || {
        temporary.persist(path)?;
        std::fs::File::open(parent)?.sync_all()
    };

    clock::blocking(publish).await?.map(|()| status_response(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_a_repository_can_be_named() {
        let id = "ab".repeat(32);
        let named = |path: &str| parse_target(Path::new("/r"), &format!("/token/{path}"));
        assert_eq!(named("config"), Some(Target::Config));
        assert_eq!(named("locks/"), Some(Target::List("/r/locks".into())));
        assert_eq!(named(&format!("data/{id}")), Some(Target::File(format!("/r/data/ab/{id}").into())));
        assert_eq!(named(&format!("keys/{id}")), Some(Target::File(format!("/r/keys/{id}").into())));

        for path in
            ["", "../", "keys/..", "keys/../../x", "data/a", &format!("../{id}"), &format!("keys/{id}/")]
        {
            assert_eq!(named(path), None, "{path}");
        }
    }

    #[test]
    fn a_range_ends_with_the_file() {
        assert_eq!(parse_range("bytes=0-", 10), Some((0, 10)));
        assert_eq!(parse_range("bytes=2-4", 10), Some((2, 5)));
        assert_eq!(parse_range("bytes=2-18446744073709551615", 10), Some((2, 10)));
        assert_eq!(parse_range("bytes=0-", 0), Some((0, 0)));

        for header in ["bytes=10-", "bytes=4-2", "bytes=-", "2-4"] {
            assert_eq!(parse_range(header, 10), None, "{header}");
        }
    }
}
