//! Adds a blob to the store: it is written to the staging directory, checked against its digest and size,
//! synced, and only then renamed into place.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::ImageStore;
use super::upload::Upload;
use crate::Digest;

/// The file name suffix of a quarantined blob.
pub(crate) const QUARANTINE_SUFFIX: &str = ".damaged";

#[derive(Debug, thiserror::Error)]
pub enum PutError {
    #[error("blob {digest}: received {got} bytes, expected {expected}; fetch it again")]
    WrongSize { digest: Digest, expected: u64, got: u64 },
    #[error("blob {digest}: the received data has the digest {got}; fetch it from another source")]
    WrongDigest { digest: Digest, got: Digest },
    #[error("blob {digest}: read failed: {source}")]
    Source { digest: Digest, source: io::Error },
    #[error("blob {digest}: cannot write it to the store: {source}; is the disk full?")]
    Store { digest: Digest, source: io::Error },
}

/// A blob that is being written. Dropping it before `finish` discards the data.
#[derive(Debug)]
pub struct Ingest {
    upload: Upload,
    digest: Digest,
    expected: u64,
}

impl ImageStore {
    /// Adds a blob from a reader, such as a stream from another node.
    pub fn put(&self, digest: &Digest, size: u64, mut reader: impl Read) -> Result<(), PutError> {
        let digest = *digest;
        let mut ingest = self.ingest(&digest, size)?;
        let mut buffer = vec![0; 128 << 10];
        loop {
            let count = match reader.read(&mut buffer) {
                Ok(0) => return ingest.finish(),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(source) => return Err(PutError::Source { digest, source }),
            };
            ingest.write(&buffer[..count])?;
        }
    }

    /// Starts adding a blob in chunks.
    pub fn ingest(&self, digest: &Digest, size: u64) -> Result<Ingest, PutError> {
        let upload = self.upload().map_err(|source| PutError::Store { digest: *digest, source })?;
        Ok(Ingest { upload, digest: *digest, expected: size })
    }

    /// Rereads a blob. If it no longer matches its digest, quarantines it and returns false.
    pub fn verify(&self, digest: &Digest) -> bool {
        let read = File::open(self.blob_path(digest)).and_then(Digest::of_reader);
        let is_corrupt = is_corrupt_read(digest, read.as_ref().copied());
        if is_corrupt {
            self.quarantine(digest);
        }
        !is_corrupt
    }

    /// Quarantines a corrupted blob, so that it counts as missing. Its data is kept until a good copy
    /// arrives.
    pub(crate) fn quarantine(&self, digest: &Digest) {
        // If the rename fails, the corruption is detected again next time.
        let _ = fs::rename(self.blob_path(digest), quarantine_path(&self.blobs, digest));
    }

    /// Whether the blob is missing because it was quarantined.
    pub fn is_quarantined(&self, digest: &Digest) -> bool {
        !self.has(digest) && quarantine_path(&self.blobs, digest).exists()
    }

    /// Makes a staged, verified and synced file visible under its digest.
    pub(crate) fn publish(&self, staged: &Path, digest: &Digest) -> io::Result<()> {
        publish(&self.blobs, staged, digest)
    }
}

impl Ingest {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), PutError> {
        let got = self.upload.size() + bytes.len() as u64;
        if got > self.expected {
            return Err(self.wrong_size(got));
        }
        self.upload.write(bytes).map_err(|source| PutError::Store { digest: self.digest, source })
    }

    pub fn finish(self) -> Result<(), PutError> {
        let got = self.upload.size();
        if got != self.expected {
            return Err(self.wrong_size(got));
        }
        self.upload.finish(&self.digest).map(drop)
    }

    fn wrong_size(&self, got: u64) -> PutError {
        PutError::WrongSize { digest: self.digest, expected: self.expected, got }
    }
}

pub(super) fn publish(blobs: &Path, staged: &Path, digest: &Digest) -> io::Result<()> {
    fs::rename(staged, blobs.join(digest.hex()))?;
    let _ = fs::remove_file(quarantine_path(blobs, digest));
    File::open(blobs)?.sync_all()
}

/// Whether the data has the wrong digest or the disk cannot read it. Other errors do not indicate corruption.
pub(crate) fn is_corrupt_read(digest: &Digest, read: Result<Digest, &io::Error>) -> bool {
    read.map_or_else(|error| error.raw_os_error() == Some(libc::EIO), |got| got != *digest)
}

/// The path of a quarantined blob. It is not a valid digest, so it is never mistaken for a blob.
fn quarantine_path(blobs: &Path, digest: &Digest) -> PathBuf {
    blobs.join(format!("{}{QUARANTINE_SUFFIX}", digest.hex()))
}

/// A file in the staging directory that is deleted on drop, unless it has been renamed.
#[derive(Debug)]
pub(crate) struct Staged(pub PathBuf);

impl Drop for Staged {
    fn drop(&mut self) {
        // On success the file has already been renamed. If removal fails, the next `open` cleans up.
        let _ = fs::remove_file(&self.0);
    }
}
