//! The legacy `docker save` formats: `manifest.json` with layers, and the older `repositories` file. The same
//! layers always produce the same manifest. Digests and sizes are computed from the data, not taken from the
//! archive's metadata.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{ArchiveError, FULL_NAME_ANNOTATION, Loader, Staged};
use crate::Digest;
use crate::manifest::{Descriptor, Index, MAX_LAYERS, ManifestError, OCI_MANIFEST};

const CONFIG_MEDIA_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
/// Fields of the oldest format's layer metadata that do not belong in an image configuration.
const LAYER_ONLY_FIELDS: [&str; 6] = ["id", "parent", "layer_id", "parent_id", "Size", "throwaway"];

/// An entry of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManifestEntry {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

/// The tags in `manifest.json`, by configuration digest.
pub(super) fn tags(loader: &Loader<'_>) -> Result<BTreeMap<Digest, Vec<String>>, ArchiveError> {
    let entries: Vec<ManifestEntry> = loader.parse_json("manifest.json")?.unwrap_or_default();
    let tagged = entries.into_iter().filter_map(|image| {
        let tags = image.repo_tags.filter(|tags| !tags.is_empty())?;
        Some((loader.file_digest(&image.config)?, tags))
    });
    Ok(tagged.collect())
}

/// Generates the index and manifests for an archive without `index.json`. `None` if it is not a Docker archive.
pub(super) fn index(loader: &mut Loader<'_>) -> Result<Option<Index>, ArchiveError> {
    let mut manifests = Vec::new();
    if let Some(entries) = loader.parse_json::<Vec<ManifestEntry>>("manifest.json")? {
        for image in entries {
            let config = require_file(loader, &image.config)?;
            let layers = image.layers.unwrap_or_default();
            let layers =
                layers.iter().map(|path| require_file(loader, path)).collect::<Result<Vec<_>, _>>()?;
            manifests.extend(manifest(loader, config, &layers, &image.repo_tags.unwrap_or_default())?);
        }
    } else if let Some(names) =
        loader.parse_json::<BTreeMap<String, BTreeMap<String, String>>>("repositories")?
    {
        for (name, tags) in names {
            for (tag, id) in tags {
                let (config, layers) = follow_parents(loader, id)?;
                manifests.extend(manifest(loader, config, &layers, &[format!("{name}:{tag}")])?);
            }
        }
    } else {
        return Ok(None);
    }

    Ok(Some(Index { manifests }))
}

fn require_file(loader: &Loader<'_>, path: &str) -> Result<Digest, ArchiveError> {
    loader.file_digest(path).ok_or_else(|| ArchiveError::MissingFile(path.chars().take(200).collect()))
}

/// Generates an image's manifest, and returns one descriptor per tag.
fn manifest(
    loader: &mut Loader<'_>,
    config: Digest,
    layers: &[Digest],
    tags: &[String],
) -> Result<Vec<Descriptor>, ArchiveError> {
    let descriptor = |kind: &str, digest: &Digest| {
        let size = loader.staged.get(digest).map_or(0, |(_, size)| *size);
        json!({"mediaType": kind, "digest": digest, "size": size})
    };
    let layers = layers.iter().map(|digest| {
        Ok(descriptor(&format!("{LAYER_MEDIA_TYPE}{}", loader.compression_suffix(digest)?), digest))
    });
    let document = json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor(CONFIG_MEDIA_TYPE, &config),
        "layers": layers.collect::<Result<Vec<_>, ArchiveError>>()?,
    });
    let (digest, size) = loader.stage_document(document.to_string().as_bytes())?;

    let descriptor_for_tag = |tag: Option<&String>| Descriptor {
        media_type: OCI_MANIFEST.into(),
        digest,
        size,
        annotations: tag.map(|tag| (FULL_NAME_ANNOTATION.to_string(), tag.clone())).into_iter().collect(),
        platform: None,
    };

    Ok(if tags.is_empty() {
        vec![descriptor_for_tag(None)]
    } else {
        tags.iter().map(|tag| descriptor_for_tag(Some(tag))).collect()
    })
}

/// Configuration and layers of the oldest format, in which each layer is an image that names its parent.
fn follow_parents(loader: &mut Loader<'_>, top: String) -> Result<(Digest, Vec<Digest>), ArchiveError> {
    let mut next = Some(top);
    let mut layers = Vec::new();
    let mut config = None;
    while let Some(id) = next {
        if layers.len() >= MAX_LAYERS {
            let digest = layers[0];
            let count = layers.len() + 1;
            return Err(ManifestError::TooManyLayers { digest, count }.into());
        }

        layers.push(require_file(loader, &format!("{id}/layer.tar"))?);
        let document = require_file(loader, &format!("{id}/json"))?;
        let malformed = |source| ManifestError::Malformed { digest: document, source };
        let image: Value = serde_json::from_slice(&loader.bytes(&document)?).map_err(malformed)?;
        next = image["parent"].as_str().filter(|parent| !parent.is_empty()).map(String::from);
        config.get_or_insert(image);
    }

    layers.reverse();
    let mut config = config.unwrap_or_default();
    if let Some(fields) = config.as_object_mut() {
        fields.retain(|name, _| !LAYER_ONLY_FIELDS.contains(&name.as_str()));
        fields.insert("rootfs".into(), json!({"type": "layers", "diff_ids": layers}));
    }

    let (config, _) = loader.stage_document(config.to_string().as_bytes())?;
    Ok((config, layers))
}

impl Loader<'_> {
    /// Stages a generated document as if it were in the archive.
    fn stage_document(&mut self, bytes: &[u8]) -> Result<(Digest, u64), ArchiveError> {
        let staged = Staged(self.store.staging_path());
        std::fs::write(&staged.0, bytes).map_err(ArchiveError::Store)?;
        let digest = Digest::of(bytes);
        let size = bytes.len() as u64;
        self.staged.insert(digest, (staged, size));
        Ok((digest, size))
    }

    /// The compression suffix of a layer's media type.
    fn compression_suffix(&self, digest: &Digest) -> Result<&'static str, ArchiveError> {
        use std::io::Read;

        let Some((staged, _)) = self.staged.get(digest) else { return Ok("") };
        let mut start = Vec::new();
        let file = std::fs::File::open(&staged.0).map_err(ArchiveError::Store)?;
        file.take(4).read_to_end(&mut start).map_err(ArchiveError::Store)?;

        Ok(match start.as_slice() {
            [0x1f, 0x8b, ..] => "+gzip",
            [0x28, 0xb5, 0x2f, 0xfd] => "+zstd",
            _ => "",
        })
    }
}
