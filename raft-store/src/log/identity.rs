//! The header of every store file: magic, format version, cluster ID and node ID. A file from another
//! cluster, node or version is rejected with an error that names it.

use crate::ids::{ClusterId, NodeId};

/// The cluster and node that files belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
}

/// The size of the magic, version, cluster ID and node ID.
pub(crate) const PREFIX_BYTES: usize = 8 + 4 + 16 + 8;

/// A file type: its magic and format version.
#[derive(Clone, Copy)]
pub(crate) struct FileKind {
    pub(crate) magic: &'static [u8; 8],
    pub(crate) version: u32,
}

/// The result of checking a file's header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeaderCheck {
    Ours,
    NotAStoreFile,
    OtherVersion(u32),
    OtherCluster(ClusterId),
    OtherNode(NodeId),
}

impl Identity {
    pub(crate) fn write_prefix(&self, kind: FileKind, out: &mut Vec<u8>) {
        out.extend_from_slice(kind.magic);
        out.extend_from_slice(&kind.version.to_le_bytes());
        out.extend_from_slice(&self.cluster.0);
        out.extend_from_slice(&self.node.0.to_le_bytes());
    }

    /// Checks a file's header against this identity. The caller has already verified its checksum.
    pub(crate) fn check_prefix(&self, kind: FileKind, bytes: &[u8]) -> HeaderCheck {
        if bytes.len() < PREFIX_BYTES || &bytes[..8] != kind.magic {
            return HeaderCheck::NotAStoreFile;
        }

        let version = u32::from_le_bytes(to_array(&bytes[8..12]));
        let cluster = ClusterId(to_array(&bytes[12..28]));
        let node = NodeId(u64::from_le_bytes(to_array(&bytes[28..36])));
        if version != kind.version {
            HeaderCheck::OtherVersion(version)
        } else if cluster != self.cluster {
            HeaderCheck::OtherCluster(cluster)
        } else if node != self.node {
            HeaderCheck::OtherNode(node)
        } else {
            HeaderCheck::Ours
        }
    }
}

/// Copies a slice into an array, padding with zeros if it is too short.
pub(crate) fn to_array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut array = [0; N];
    let length = bytes.len().min(N);
    array[..length].copy_from_slice(&bytes[..length]);
    array
}
