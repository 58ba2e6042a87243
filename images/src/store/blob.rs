//! Bringing one blob in: written to the staging directory, verified, synced, renamed.
//!
//! Must not let a blob appear under its digest before its bytes are known to have that digest and size
//! and are on the disk.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::ImageStore;
use super::upload::Upload;
use crate::Digest;

/// How the name of a blob ends that was put aside.
pub(crate) const DAMAGED: &str = ".damaged";

#[derive(Debug, thiserror::Error)]
pub enum PutError {
    #[error("blob {digest}: {got} bytes came where {expected} were announced; fetch it again")]
    WrongSize { digest: Digest, expected: u64, got: u64 },
    #[error("blob {digest}: the bytes that came have the digest {got}; fetch it from elsewhere")]
    WrongDigest { digest: Digest, got: Digest },
    #[error("blob {digest}: reading it failed: {source}")]
    Source { digest: Digest, source: io::Error },
    #[error("blob {digest}: cannot write it to the store: {source}; is the disk full?")]
    Store { digest: Digest, source: io::Error },
}

/// A blob on its way in. Dropped before `finish`, it leaves nothing.
#[derive(Debug)]
pub struct Ingest {
    upload: Upload,
    digest: Digest,
    expected: u64,
}

impl ImageStore {
    /// Takes a blob from a reader, for example a peer's stream.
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

    /// The same piece by piece.
    pub fn ingest(&self, digest: &Digest, size: u64) -> Result<Ingest, PutError> {
        let upload = self.upload().map_err(|source| PutError::Store { digest: *digest, source })?;
        Ok(Ingest { upload, digest: *digest, expected: size })
    }

    /// Reads the blob again: false, and it is put aside, if its bytes are not those of its digest any more.
    pub fn verify(&self, digest: &Digest) -> bool {
        let read = File::open(self.blob(digest)).and_then(Digest::of_reader);
        let damaged = reads_damaged(digest, read.as_ref().copied());
        if damaged {
            self.put_aside(digest);
        }
        !damaged
    }

    /// A damaged blob counts as missing from now on. Its bytes stay until a good copy comes.
    pub(crate) fn put_aside(&self, digest: &Digest) {
        // One that cannot be renamed is found damaged again.
        let _ = fs::rename(self.blob(digest), aside(&self.blobs, digest));
    }

    /// Whether the blob is missing because it was damaged.
    pub fn is_damaged(&self, digest: &Digest) -> bool {
        !self.has(digest) && aside(&self.blobs, digest).exists()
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
    let _ = fs::remove_file(aside(blobs, digest));
    File::open(blobs)?.sync_all()
}

/// Other bytes, or such as the disk does not give back. Any other error says nothing about them.
pub(crate) fn reads_damaged(digest: &Digest, read: Result<Digest, &io::Error>) -> bool {
    read.map_or_else(|error| error.raw_os_error() == Some(libc::EIO), |got| got != *digest)
}

/// No digest's name: nothing takes it for a blob.
fn aside(blobs: &Path, digest: &Digest) -> PathBuf {
    blobs.join(format!("{}{DAMAGED}", digest.hex()))
}

/// A file in the staging directory that goes when its owner does, unless it was renamed away.
#[derive(Debug)]
pub(crate) struct Staged(pub PathBuf);

impl Drop for Staged {
    fn drop(&mut self) {
        // Renamed away in the good case; a leftover is cleared at the next open.
        let _ = fs::remove_file(&self.0);
    }
}
