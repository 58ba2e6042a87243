//! A file that tells the next agent that this one has served nothing beyond the log on disk.
//!
//! A node whose disk is full or hangs serves entries that a restart loses, and cannot record that on this disk.
//! So the opposite is recorded, in the runtime directory. An agent that finds no marker, as after every boot,
//! lets a quorum confirm its state before it serves it (`serving`).

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use tracing::warn;

use crate::identity;

const FILE_NAME: &str = "store-is-durable";

pub struct DurableMarker {
    path: PathBuf,
    is_set: bool,
}

impl DurableMarker {
    /// `run` is the runtime directory, which must not outlast a boot.
    pub fn open(run: &Path) -> DurableMarker {
        let path = run.join(FILE_NAME);
        DurableMarker { is_set: path.exists(), path }
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set
    }

    /// A failure only delays the next start.
    pub(super) fn set(&mut self) {
        if !std::mem::replace(&mut self.is_set, true)
            && let Err(error) = identity::write_runtime_file(&self.path, b"")
        {
            warn!(path = %self.path.display(), %error, "cannot create the file: the next start waits for a quorum");
        }
    }

    pub(super) fn clear(&mut self) {
        if std::mem::take(&mut self.is_set)
            && let Err(error) = fs::remove_file(&self.path)
            && error.kind() != ErrorKind::NotFound
        {
            warn!(path = %self.path.display(), %error, "cannot remove the file: the next start may briefly serve older state");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_agent_finds_the_marker_as_it_was_left() {
        let run = tempfile::tempdir().unwrap();
        let mut marker = DurableMarker::open(run.path());
        assert!(!marker.is_set());

        marker.set();
        assert!(DurableMarker::open(run.path()).is_set());

        DurableMarker::open(run.path()).clear();
        assert!(!DurableMarker::open(run.path()).is_set());
    }
}
