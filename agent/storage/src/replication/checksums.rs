//! Reads a range of this node's copy from its disk, and returns a checksum for each block.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::Response;
use agent_cluster::store;
use api::replication::Record;
use api::typed::PersistentVolume;
use control::replication::verification::{BLOCK_BYTES, Checksum};
use nix::libc::{EILSEQ, EIO, ENODATA, O_DIRECT};
use raft_store::NodeId;
use runtime::helper::Job;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::engine::Engine;

pub(super) const MAX_RANGE_BYTES: u64 = 32 << 20;
/// Every volume's size is a multiple of this.
const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Range {
    pub offset: u64,
    pub length: u64,
}

/// Only the volume's primary is answered, because checksums reveal something about the data.
pub async fn serve(cluster: &Cluster, from: NodeId, volume: &str, range: Range) -> Response {
    let object = store::get(&cluster.store.view(), PersistentVolume::KIND, "", volume);
    let primary =
        object.as_ref().and_then(Record::of).and_then(|record| cluster.roster.by_name(&record.primary.node));
    if primary.is_none_or(|primary| primary.node_id() != from) {
        return Response::Refused("the sender does not have the volume's primary".into());
    }

    match Engine::new(&cluster.config.run, volume).checksums(range).await {
        Ok(checksums) => Response::BlockChecksums(checksums),
        Err(error) => Response::Refused(error.to_string()),
    }
}

#[derive(Serialize, Deserialize)]
pub struct Read {
    pub file: PathBuf,
    pub range: Range,
}

impl Job for Read {
    const NAME: &'static str = "read-checksums";
    type Output = Vec<Checksum>;

    fn subject(&self) -> String {
        self.file.display().to_string()
    }

    fn run(self) -> io::Result<Vec<Checksum>> {
        let Range { offset, length } = self.range;
        if length > MAX_RANGE_BYTES {
            return Err(io::Error::other("the range is too long"));
        }

        // The page cache would hide a bad disk. Direct reads need an aligned buffer.
        let file = OpenOptions::new().read(true).custom_flags(O_DIRECT).open(&self.file)?;
        let block_bytes = BLOCK_BYTES as usize;
        let mut memory = vec![0; READ_BYTES + block_bytes];
        let padding = memory.as_ptr().align_offset(block_bytes);
        let buffer = &mut memory[padding..][..READ_BYTES];

        let mut checksums = Vec::new();
        for position in (offset..offset.saturating_add(length)).step_by(READ_BYTES) {
            let is_readable = match file.read_exact_at(buffer, position) {
                Ok(()) => true,
                Err(error) if matches!(error.raw_os_error(), Some(EIO | ENODATA | EILSEQ)) => false,
                Err(error) => return Err(error),
            };

            let blocks = buffer.chunks(block_bytes);
            checksums.extend(blocks.map(|block| is_readable.then(|| XxHash3_64::oneshot(block))));
        }

        Ok(checksums)
    }
}
