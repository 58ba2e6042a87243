//! The registry's blob endpoints: full and ranged downloads, and monolithic and chunked uploads.
//!
//! The caller has already authorized the request. Data is transferred independently of the request, so an
//! interrupted upload can be resumed.

use std::io::SeekFrom;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client_limits::Share;
use agent_cluster::clock;
use agent_disks::images::manifests::disk_fault;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION,
    RANGE,
};
use hyper::{Request, StatusCode};
use images::distribution::{
    ActiveUpload, DistributionError, Mount, Operation, Uploads, Verb, byte_range, check_chunk_range,
};
use images::{Digest, PutError};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt, AsyncSeekExt};

use super::{DIGEST_HEADER, Outcome, Permission, RegistryRequest, empty_response, header_value};
use crate::server::{http, limits};

/// Idle timeout of a request body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes that are written or read at a time. A slow client holds a few of these in memory.
pub(super) const CHUNK_BYTES: usize = 128 << 10;

/// The range that an upload has received. An empty one is `0-0`, as in Docker's registry.
pub(super) fn set_range_header(headers: &mut HeaderMap, size: u64) {
    headers.insert(RANGE, header_value(&format!("0-{}", size.saturating_sub(1))));
}

fn upload_status(
    status: StatusCode,
    repository: &str,
    id: &str,
    size: u64,
) -> crate::server::http::HttpResponse {
    let mut response = empty_response(status);
    let headers = response.headers_mut();
    headers.insert(LOCATION, header_value(&format!("/v2/{repository}/blobs/uploads/{id}")));
    headers.insert(HeaderName::from_static("docker-upload-uuid"), header_value(id));
    set_range_header(headers, size);
    response
}

fn created_response(repository: &str, digest: &Digest) -> crate::server::http::HttpResponse {
    let mut response = empty_response(StatusCode::CREATED);
    let headers = response.headers_mut();
    headers.insert(LOCATION, header_value(&format!("/v2/{repository}/blobs/{digest}")));
    headers.insert(DIGEST_HEADER, header_value(&digest.to_string()));
    response
}

impl RegistryRequest<'_> {
    pub(super) async fn blobs(&self, operation: Operation, request: Request<Incoming>) -> Outcome {
        let uploads = &self.images.catalog.uploads;
        match operation {
            Operation::Blob { verb: Verb::Delete, repository, digest } => self.delete(&repository, &digest),
            Operation::Blob { verb, repository, digest } => {
                let range = request.headers().get(RANGE).and_then(|range| range.to_str().ok());
                self.serve_blob(verb, &repository, &digest, range).await
            }
            Operation::BeginUpload { repository, digest: monolithic_digest, mount } => {
                if let Some(mount) = mount
                    && self.mount(&repository, &mount).await
                {
                    return Ok(created_response(&repository, &mount.digest));
                }

                let id = clock::uuid();
                let user = if self.images.cluster.config.limits_clients { self.user.as_ref() } else { None };
                let owner = user.map(|user| user.name.as_str());
                uploads.begin(id.clone(), &repository, owner, clock::millis())?;

                match monolithic_digest {
                    Some(digest) => self.finish(&repository, &id, &digest, request).await,
                    None => Ok(upload_status(StatusCode::ACCEPTED, &repository, &id, 0)),
                }
            }
            Operation::UploadStatus { repository, id } => {
                let size = uploads.size(&repository, &id)?;
                Ok(upload_status(StatusCode::NO_CONTENT, &repository, &id, size))
            }
            Operation::Append { repository, id } => {
                let size = append(uploads, &repository, &id, request).await?;
                Ok(upload_status(StatusCode::ACCEPTED, &repository, &id, size))
            }
            Operation::Finish { repository, id, digest } => {
                self.finish(&repository, &id, &digest, request).await
            }
            Operation::Cancel { repository, id } => {
                uploads.size(&repository, &id)?;
                uploads.forget(&id);
                Ok(empty_response(StatusCode::NO_CONTENT))
            }
            _ => Err(DistributionError::Unsupported("this method is not supported for blobs".into())),
        }
    }

    /// Mounts a blob from another repository that the user may read. Returns whether it succeeded.
    async fn mount(&self, repository: &str, mount: &Mount) -> bool {
        let images = &self.images;
        let digest = &mount.digest;
        let may_read = |from: &str| self.authorize(from, Permission::Read).is_ok();
        let size = match &mount.from {
            Some(from) => images.blob_size_in(&self.view, from, digest).filter(|_| may_read(from)),
            None => images.readable_blob_size(&self.view, digest, may_read),
        };
        let Some(size) = size else { return false };

        let is_held = images.reserve_blob(digest, size).await;
        if is_held {
            images.catalog.uploads.link_blob(repository, *digest, size, clock::millis());
        }

        is_held
    }

    fn delete(&self, repository: &str, digest: &Digest) -> Outcome {
        let images = self.images;
        if images.catalog.query(&self.view, |index| index.blob(repository, digest).is_some()) {
            let why = "the blob is in use by an image: it is deleted with the last image that uses it";
            return Err(DistributionError::Unsupported(why.into()));
        }

        if images.catalog.uploads.unlink_blob(repository, digest) {
            Ok(empty_response(StatusCode::ACCEPTED))
        } else {
            Err(DistributionError::NoBlob(*digest, repository.into()))
        }
    }

    async fn serve_blob(
        &self,
        verb: Verb,
        repository: &str,
        digest: &Digest,
        range: Option<&str>,
    ) -> Outcome {
        let images = self.images;
        let not_found = || DistributionError::NoBlob(*digest, repository.into());
        let size = images.blob_size_in(&self.view, repository, digest).ok_or_else(not_found)?;
        let range = range.map(|range| byte_range(range, size)).transpose()?.flatten();
        let (first, last) = range.unwrap_or((0, size.saturating_sub(1)));

        let length = if size == 0 { 0 } else { last - first + 1 };
        let mut response = if verb == Verb::Head {
            if !images.reserve_blob(digest, size).await {
                return Err(not_found());
            }
            empty_response(StatusCode::OK)
        } else {
            images.fetch_to_serve(digest, size).await?;

            let file = images
                .store
                .read(digest)
                .map_err(|error| DistributionError::Unavailable(error.to_string()))?;
            let (sender, chunks) = http::chunks(1);

            let is_whole = length == size;
            let images_store = images.store.clone();
            let digest = *digest;
            let share = self.share.clone();
            clock::spawn(async move {
                let mut file = tokio::fs::File::from_std(file);
                let send_outcome = send_all_but_last(&mut file, first, length, &share, &sender).await;
                match send_outcome {
                    // Without the last chunk the client retries, and gets another node's copy.
                    Some((actual_digest, _)) if is_whole && actual_digest != digest => {
                        let _ = clock::blocking(move || images_store.verify(&digest)).await;
                    }
                    Some((_, last_chunk)) => {
                        let _ = sender.send(last_chunk).await;
                    }
                    None => {}
                }
            });

            http::stream("application/octet-stream", chunks.boxed())
        };

        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(CONTENT_LENGTH, length.into());
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(DIGEST_HEADER, header_value(&digest.to_string()));

        if range.is_some() {
            headers.insert(CONTENT_RANGE, header_value(&format!("bytes {first}-{last}/{size}")));
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }

        Ok(response)
    }

    async fn finish(
        &self,
        repository: &str,
        id: &str,
        digest: &Digest,
        request: Request<Incoming>,
    ) -> Outcome {
        let uploads = &self.images.catalog.uploads;
        append(uploads, repository, id, request).await?;

        let active_upload = uploads.take(repository, id)?;
        uploads.forget(id);

        let expected = *digest;
        let finish_result = clock::blocking(move || active_upload.upload.finish(&expected)).await;
        let size = finish_result.map_err(|error| DistributionError::Unavailable(error.to_string()))?;
        let size = size.map_err(|error| match error {
            PutError::WrongDigest { digest, got } => {
                DistributionError::DigestMismatch { expected: digest, got }
            }
            PutError::Store { source, .. } => disk_fault(&source),
            other_error => DistributionError::Unavailable(other_error.to_string()),
        })?;

        uploads.link_blob(repository, *digest, size, clock::millis());
        Ok(created_response(repository, digest))
    }
}

/// Sends a range of a file except for its last chunk, which it returns with the digest of the whole range.
async fn send_all_but_last(
    file: &mut tokio::fs::File,
    first: u64,
    length: u64,
    share: &Share,
    sender: &tokio::sync::mpsc::Sender<Bytes>,
) -> Option<(Digest, Bytes)> {
    file.seek(SeekFrom::Start(first)).await.ok()?;
    let mut hasher = Sha256::new();
    let mut file = file.take(length);
    let mut held_back = Bytes::new();
    loop {
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        while buffer.len() < CHUNK_BYTES && file.read_buf(&mut buffer).await.ok()? > 0 {}

        if buffer.is_empty() {
            return Some((Digest::from_bytes(hasher.finalize().into()), held_back));
        }

        hasher.update(&buffer);
        let previous = std::mem::replace(&mut held_back, buffer.freeze());
        if !previous.is_empty() {
            limits::send_chunk(share, sender, previous).await.ok()?;
        }
    }
}

/// Appends a request's body to an upload and returns the upload's new size.
async fn append(
    uploads: &Arc<Uploads>,
    repository: &str,
    id: &str,
    request: Request<Incoming>,
) -> Result<u64, DistributionError> {
    let active_upload = uploads.take(repository, id)?;
    let size = active_upload.upload.size();
    if let Some(range) = request.headers().get(CONTENT_RANGE)
        && let Err(fault) =
            check_chunk_range(range.to_str().unwrap_or(""), request.body().size_hint().exact(), size)
    {
        uploads.put_back(active_upload, clock::millis());
        super::drain(request).await;
        return Err(fault);
    }

    let write_task = clock::spawn(write_body(uploads.clone(), active_upload, request.into_body()));
    write_task.await.map_err(|error| DistributionError::Unavailable(error.to_string()))?
}

/// The next chunk is received while the previous one is written.
async fn write_body(
    uploads: Arc<Uploads>,
    active_upload: ActiveUpload,
    mut body: Incoming,
) -> Result<u64, DistributionError> {
    let id = active_upload.id.clone();
    let mut write_task = clock::blocking(move || Ok(active_upload));
    let mut has_body_ended = false;
    let mut is_interrupted = false;
    while !has_body_ended {
        let mut chunk = BytesMut::new();
        while chunk.len() < CHUNK_BYTES && !has_body_ended {
            match tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    if let Some(bytes) = frame.data_ref() {
                        chunk.extend_from_slice(bytes);
                    }
                }
                Ok(None) => has_body_ended = true,
                Ok(Some(Err(_))) | Err(_) => {
                    has_body_ended = true;
                    is_interrupted = true;
                }
            }
        }

        let write_result: Result<ActiveUpload, std::io::Error> =
            write_task.await.map_err(|error| DistributionError::Unavailable(error.to_string()))?;
        let mut active_upload = match write_result {
            Ok(active_upload) => active_upload,
            Err(error) => {
                // It is unknown how much was written, so the upload restarts. A client that is still sending gets the error.
                uploads.forget(&id);
                http::drain(body).await;
                return Err(disk_fault(&error));
            }
        };

        write_task = clock::blocking(move || active_upload.upload.write(&chunk).map(|()| active_upload));
    }

    let write_result = write_task.await.map_err(|error| DistributionError::Unavailable(error.to_string()))?;
    let active_upload = write_result.map_err(|error| {
        uploads.forget(&id);
        disk_fault(&error)
    })?;
    let size = active_upload.upload.size();
    uploads.put_back(active_upload, clock::millis());
    if is_interrupted { Err(DistributionError::SizeMismatch) } else { Ok(size) }
}
