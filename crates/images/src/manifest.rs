//! Parses and validates OCI and Docker schema 2 manifests and indexes.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::Digest;
use crate::platform::Platform;

/// The size limit for manifests, indexes and configs. The specification requires at least 4 MiB, which is enough.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
pub(crate) const MAX_LAYERS: usize = 200;

pub(crate) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub(crate) const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("cannot read {digest} from the image store: {source}; load the image again")]
    Unreadable { digest: Digest, source: io::Error },
    #[error("{0} was corrupted on this node's disk and has been quarantined; load the image again")]
    Corrupted(Digest),
    #[error("{digest} is not a valid document: {source}")]
    Malformed { digest: Digest, source: serde_json::Error },
    #[error("{digest} is a {media_type:?}, not an image manifest")]
    NotAManifest { digest: Digest, media_type: String },
    #[error("{digest} has {count} layers; at most {MAX_LAYERS} are supported")]
    TooManyLayers { digest: Digest, count: usize },
    #[error("layer {layer} of {digest} has unsupported media type {media_type:?}")]
    UnsupportedLayer { digest: Digest, layer: Digest, media_type: String },
    #[error("{digest} has {layers} layers but its configuration lists {diff_ids}")]
    LayerCount { digest: Digest, layers: usize, diff_ids: usize },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: Digest,
    pub size: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub schema_version: u32,
    #[serde(default)]
    pub media_type: String,
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Index {
    pub manifests: Vec<Descriptor>,
}

impl Manifest {
    pub fn parse(digest: &Digest, bytes: &[u8]) -> Result<Self, ManifestError> {
        let digest = *digest;
        let manifest: Self =
            serde_json::from_slice(bytes).map_err(|source| ManifestError::Malformed { digest, source })?;

        let media_type = manifest.media_type.clone();
        if !matches!(media_type.as_str(), "" | OCI_MANIFEST | DOCKER_MANIFEST) {
            return Err(ManifestError::NotAManifest { digest, media_type });
        }
        if manifest.layers.len() > MAX_LAYERS {
            return Err(ManifestError::TooManyLayers { digest, count: manifest.layers.len() });
        }

        if let Some(layer) = manifest.layers.iter().find(|layer| !is_supported_layer(&layer.media_type)) {
            let media_type = layer.media_type.clone();
            return Err(ManifestError::UnsupportedLayer { digest, layer: layer.digest, media_type });
        }

        Ok(manifest)
    }

    /// Configuration and layers.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        std::iter::once(&self.config).chain(&self.layers)
    }
}

/// Rejects foreign and encrypted layers by media type. Compression is detected later, from the content.
fn is_supported_layer(media_type: &str) -> bool {
    let oci = media_type.strip_prefix("application/vnd.oci.image.layer.v1.tar");
    let docker = media_type.strip_prefix("application/vnd.docker.image.rootfs.diff.tar");
    matches!(oci, Some("" | "+gzip" | "+zstd")) || matches!(docker, Some("" | ".gzip" | ".zstd"))
}

impl Descriptor {
    pub(crate) fn is_index(&self) -> bool {
        matches!(self.media_type.as_str(), OCI_INDEX | DOCKER_INDEX)
    }
}
