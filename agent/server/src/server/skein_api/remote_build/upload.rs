//! Reads the body of a remote build: its request, and then its contexts, which are unpacked as they arrive.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::Path;
use std::time::Duration;

use agent_cluster::clock;
use agent_disks::disks;
use api::errors::ApiError;
use api::skein_v1::{MAX_CONTEXT_BYTES, MAX_CONTEXT_ENTRIES, RemoteBuildRequest};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use images::build::unpack_upload;
use images::files;
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::server::http::MAX_BODY_BYTES;
use crate::server::skein_api::images::ChunkReader;

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const BUFFERED_CHUNKS: usize = 16;
/// The entries of a build's directory. The client chooses only what is inside the first.
const CONTEXTS: &str = "contexts";
const EXPORT: &str = "export.tar";

/// `None` at the end of the body.
async fn next_chunk(body: &mut Incoming) -> Option<io::Result<Bytes>> {
    match tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await {
        Ok(frame) => {
            Some(frame?.map(|frame| frame.into_data().unwrap_or_default()).map_err(io::Error::other))
        }
        Err(_) => Some(Err(io::Error::other(format!("no data arrived for {IDLE_TIMEOUT:?}")))),
    }
}

/// Returns the first line, and the bytes that arrived after it.
pub async fn read_request(body: &mut Incoming) -> Result<(RemoteBuildRequest, Bytes), ApiError> {
    let invalid = |why: &dyn std::fmt::Display| ApiError::BadRequest(format!("invalid build request: {why}"));

    let mut line = Vec::new();
    while line.len() <= MAX_BODY_BYTES {
        let chunk = next_chunk(body).await.ok_or_else(|| invalid(&"the first line does not end"))?;
        let chunk = chunk.map_err(|error| invalid(&error))?;

        let Some(end) = memchr::memchr(b'\n', &chunk) else {
            line.extend_from_slice(&chunk);
            continue;
        };

        line.extend_from_slice(&chunk[..end]);
        let request = serde_json::from_slice(&line).map_err(|error| invalid(&error))?;
        return Ok((request, chunk.slice(end + 1..)));
    }

    Err(ApiError::TooLarge { limit: MAX_BODY_BYTES })
}

/// Unpacks the rest of the body, and fills in the request's empty paths. They exist as long as the result.
pub async fn receive_contexts(
    data: &Path,
    request: &mut RemoteBuildRequest,
    first_bytes: Bytes,
    body: &mut Incoming,
) -> Result<TempDir, ApiError> {
    let options = &mut request.build.options;
    let named_paths = options.contexts.values_mut().filter(|source| source.is_empty());
    let paths: Vec<&mut String> = std::iter::once(&mut options.context).chain(named_paths).collect();

    let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS);
    let archive = BufReader::new(ChunkReader { chunks, chunk: first_bytes });
    let data = data.to_owned();
    let count = paths.len();
    let unpacking = clock::blocking(move || unpack(archive, &data, count));

    while let Some(chunk) = next_chunk(body).await {
        let has_failed = chunk.is_err();
        if sender.send(chunk).await.is_err() || has_failed {
            break;
        }
    }
    drop(sender);

    let directory = unpacking.await.map_err(|error| ApiError::Internal(error.to_string()))??;
    for (number, path) in paths.into_iter().enumerate() {
        *path = directory.path().join(CONTEXTS).join(number.to_string()).to_string_lossy().into();
    }
    if request.exports_files {
        request.build.options.export = Some(directory.path().join(EXPORT).to_string_lossy().into());
    }

    Ok(directory)
}

fn unpack(archive: impl BufRead, data: &Path, count: usize) -> Result<TempDir, ApiError> {
    let directory = create_directory(&data.join("uploads"))
        .map_err(|error| ApiError::Internal(format!("cannot store the build context: {error}")))?;
    let contexts = directory.path().join(CONTEXTS);

    let (reserve, free) = disks::reserve_and_free(&contexts);
    let max_bytes = free.saturating_sub(reserve).min(MAX_CONTEXT_BYTES);
    unpack_upload(archive, &contexts, max_bytes, MAX_CONTEXT_ENTRIES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => ApiError::BadRequest(format!(
            "the build context is too large: this node has room for {} MiB in at most {MAX_CONTEXT_ENTRIES} files; exclude some in .dockerignore",
            max_bytes >> 20
        )),
        _ => ApiError::BadRequest(format!("invalid build context: {error}")),
    })?;

    // A symbolic link would make one of this node's directories the context.
    for number in 0..count {
        if !contexts.join(number.to_string()).symlink_metadata().is_ok_and(|context| context.is_dir()) {
            let why = format!("invalid build context: the archive has no directory {number}");
            return Err(ApiError::BadRequest(why));
        }
    }

    Ok(directory)
}

/// The agent empties `uploads` when it starts, so a crash leaves nothing behind.
fn create_directory(uploads: &Path) -> io::Result<TempDir> {
    files::create_private_dir(uploads)?;
    let directory = tempfile::tempdir_in(uploads)?;

    files::create_private_dir(&directory.path().join(CONTEXTS))?;
    File::create_new(directory.path().join(EXPORT))?;
    Ok(directory)
}
