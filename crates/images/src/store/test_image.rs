//! The image of a node's test pod, which is recreated for each test and depends on no registry or other node.
//!
//! Its only file is empty and executable. The runtime therefore takes every step of a start on any CPU architecture, and the
//! process then exits at once.

use std::io;

use serde_json::json;
use tar::{Builder, EntryType, Header};

use super::ImageStore;
use crate::Digest;
use crate::manifest::OCI_MANIFEST;

const PROGRAM: &str = "skein-test-pod";

/// The blobs of the image. Its unpacked layer is left to the garbage collection, because unpacking syncs the whole disk.
pub struct TestImage {
    pub manifest: Digest,
    blobs: [(Digest, Vec<u8>); 3],
}

impl TestImage {
    pub fn new() -> io::Result<TestImage> {
        let layer = layer()?;
        let config = serde_json::to_vec(&json!({
            "architecture": api::ARCHITECTURE, "os": "linux", "config": {"Cmd": [format!("/{PROGRAM}")]},
            "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer)]},
        }))?;

        let descriptor = |media_type: &str, blob: &[u8]| json!({"mediaType": media_type, "digest": Digest::of(blob), "size": blob.len()});
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2, "mediaType": OCI_MANIFEST,
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
            "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
        }))?;

        Ok(TestImage {
            manifest: Digest::of(&manifest),
            blobs: [layer, config, manifest].map(|blob| (Digest::of(&blob), blob)),
        })
    }

    pub fn add_to(&self, store: &ImageStore) -> io::Result<()> {
        for (digest, blob) in &self.blobs {
            store.put(digest, blob.len() as u64, blob.as_slice()).map_err(io::Error::other)?;
        }

        Ok(())
    }

    pub fn remove_from(&self, store: &ImageStore) -> io::Result<()> {
        for (digest, _) in &self.blobs {
            store.remove(digest).map_err(io::Error::other)?;
        }

        Ok(())
    }
}

fn layer() -> io::Result<Vec<u8>> {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(0);

    let mut archive = Builder::new(Vec::new());
    archive.append_data(&mut header, PROGRAM, io::empty())?;
    archive.into_inner()
}
