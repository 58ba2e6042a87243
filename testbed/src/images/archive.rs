//! Writes self-contained OCI archives, atomically.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::layer::{Entry, Layer};

const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_MEDIA_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
/// A fixed time, so that the same content has the same digest.
const CREATION_TIME: &str = "2023-06-10T00:00:00Z";

/// What an image adds to its base layer.
pub struct Image {
    pub name: &'static str,
    pub files: Vec<Entry>,
    /// The `config` object of the image configuration.
    pub config: Value,
}

pub fn write(archive: &Path, image: &Image, layers: &[&Layer]) -> io::Result<()> {
    let diff_ids: Vec<String> = layers.iter().map(|layer| format!("sha256:{}", layer.diff_id)).collect();
    let configuration = json!({
        "architecture": api::ARCHITECTURE,
        "os": "linux",
        "created": CREATION_TIME,
        "config": image.config,
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    });

    let config = serde_json::to_vec(&configuration)?;
    let layer_descriptor = |layer: &&Layer| descriptor(LAYER_MEDIA_TYPE, &layer.digest, layer.size);
    let manifest = serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_MEDIA_TYPE,
        "config": descriptor(CONFIG_MEDIA_TYPE, &digest(&config), config.len() as u64),
        "layers": layers.iter().map(layer_descriptor).collect::<Vec<_>>(),
    }))?;

    let mut entry = descriptor(MANIFEST_MEDIA_TYPE, &digest(&manifest), manifest.len() as u64);
    entry["annotations"] = json!({ "org.opencontainers.image.ref.name": image.name });

    let index = serde_json::to_vec(&json!({ "schemaVersion": 2, "manifests": [entry] }))?;
    let layout = br#"{"imageLayoutVersion":"1.0.0"}"#;

    let temporary_path = archive.with_extension("new");
    let mut tar = Builder::new(BufWriter::new(File::create(&temporary_path)?));
    append_file(&mut tar, "oci-layout", layout.len() as u64, &layout[..])?;
    append_file(&mut tar, "index.json", index.len() as u64, index.as_slice())?;

    for blob in [&manifest, &config] {
        append_file(&mut tar, &format!("blobs/sha256/{}", digest(blob)), blob.len() as u64, blob.as_slice())?;
    }

    for layer in layers {
        append_file(
            &mut tar,
            &format!("blobs/sha256/{}", layer.digest),
            layer.size,
            File::open(&layer.file)?,
        )?;
    }

    tar.into_inner()?.flush()?;
    fs::rename(temporary_path, archive)
}

fn descriptor(kind: &str, digest: &str, size: u64) -> Value {
    json!({ "mediaType": kind, "digest": format!("sha256:{digest}"), "size": size })
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn append_file(tar: &mut Builder<impl Write>, path: &str, size: u64, bytes: impl Read) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_mtime(0);
    header.set_size(size);
    tar.append_data(&mut header, path, bytes)
}
