//! Uploads of blobs whose digest is known only at the end. As in [`super::blob`], the blob becomes visible
//! only after it is verified and synced.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use sha2::{Digest as _, Sha256};

use super::ImageStore;
use super::blob::{PutError, Staged, publish};
use crate::Digest;

/// A blob being uploaded. Dropping it before `finish` discards the data.
#[derive(Debug)]
pub struct Upload {
    blobs: PathBuf,
    staged: Staged,
    file: File,
    hasher: Sha256,
    size: u64,
}

impl ImageStore {
    pub fn upload(&self) -> io::Result<Upload> {
        let staged = Staged(self.staging_path());
        let file = File::create_new(&staged.0)?;
        Ok(Upload { blobs: self.blobs.clone(), staged, file, hasher: Sha256::new(), size: 0 })
    }
}

impl Upload {
    /// The number of bytes written so far.
    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        Ok(())
    }

    /// The digest of the bytes so far.
    pub(crate) fn digest(&self) -> Digest {
        Digest::from_bytes(self.hasher.clone().finalize().into())
    }

    /// Verifies and publishes the blob. Returns its size.
    pub fn finish(self, digest: &Digest) -> Result<u64, PutError> {
        let digest = *digest;
        let got = Digest::from_bytes(self.hasher.finalize().into());
        if got != digest {
            return Err(PutError::WrongDigest { digest, got });
        }

        let result = self.file.sync_all().and_then(|()| publish(&self.blobs, &self.staged.0, &digest));
        result.map(|()| self.size).map_err(|source| PutError::Store { digest, source })
    }
}
