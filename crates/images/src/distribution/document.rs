//! Validates pushed manifests and indexes, and lists the blobs that they reference. Artifacts that are not
//! runnable images, such as charts and signatures, are accepted.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::DistributionError;
use crate::Digest;
use crate::manifest::{DOCKER_INDEX, DOCKER_MANIFEST, Descriptor, OCI_INDEX, OCI_MANIFEST};

/// A manifest or an index.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Document {
    #[serde(default)]
    schema_version: u32,
    #[serde(default)]
    pub media_type: String,
    #[serde(default)]
    artifact_type: Option<String>,
    #[serde(default)]
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Option<Vec<Descriptor>>,
    #[serde(default)]
    manifests: Option<Vec<Descriptor>>,
    #[serde(default)]
    subject: Option<Descriptor>,
    #[serde(default)]
    annotations: Option<BTreeMap<String, String>>,
}

impl Document {
    /// `content_type` is the request's header.
    pub fn parse(bytes: &[u8], content_type: &str) -> Result<Document, DistributionError> {
        let invalid = |why: &str| DistributionError::InvalidManifest(why.into());
        let mut document: Document = serde_json::from_slice(bytes)
            .map_err(|error| DistributionError::InvalidManifest(format!("invalid JSON document: {error}")))?;
        if document.schema_version != 2 {
            return Err(invalid("schemaVersion must be 2; older versions are not supported"));
        }

        let declared_type = std::mem::take(&mut document.media_type);
        let is_known = |text: &str| [OCI_MANIFEST, DOCKER_MANIFEST, OCI_INDEX, DOCKER_INDEX].contains(&text);
        if !declared_type.is_empty() && is_known(content_type) && declared_type != content_type {
            return Err(invalid("mediaType does not match the request's Content-Type"));
        }

        let guessed_type = if document.manifests.is_some() { OCI_INDEX } else { OCI_MANIFEST };
        document.media_type = if !declared_type.is_empty() {
            declared_type
        } else if is_known(content_type) {
            content_type.into()
        } else {
            guessed_type.into()
        };

        let is_index = [OCI_INDEX, DOCKER_INDEX].contains(&document.media_type.as_str());
        match (is_index, &document.manifests, &document.config, &document.layers) {
            (true, Some(_), None, None) | (false, None, Some(_), Some(_)) => Ok(document),
            _ if !is_known(&document.media_type) => {
                Err(invalid("mediaType is neither a manifest nor an index type"))
            }
            _ => Err(invalid(
                "expected either config and layers (a manifest) or manifests (an index), but not both",
            )),
        }
    }

    /// The blobs that the manifest requires. Foreign and non-distributable layers are excluded.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        let is_distributable = |layer: &&Descriptor| {
            !layer.media_type.contains("foreign") && !layer.media_type.contains("nondistributable")
        };
        self.config.iter().chain(self.layers.iter().flatten().filter(is_distributable))
    }

    /// The manifests that an index lists.
    pub fn manifests(&self) -> impl Iterator<Item = &Descriptor> {
        self.manifests.iter().flatten()
    }

    /// The images of an index that a node of this architecture can run, best first.
    pub fn images_for(&self, architecture: &str) -> impl Iterator<Item = Digest> {
        let candidates =
            crate::platform::candidates(self.manifests.as_deref().unwrap_or_default(), architecture);
        candidates.into_iter().filter(|manifest| !manifest.is_index()).map(|manifest| manifest.digest)
    }

    /// The manifest that this one refers to, such as the image that a signature signs.
    pub fn subject(&self) -> Option<Digest> {
        self.subject.as_ref().map(|subject| subject.digest)
    }
}

/// A manifest's descriptor for the referrers list, or `None` if its artifact type is not `wanted`.
pub fn referrer(bytes: &[u8], wanted: Option<&str>) -> Option<Value> {
    let document = Document::parse(bytes, "").ok()?;
    let config = document.config.as_ref().map(|config| config.media_type.clone());
    let kind = document.artifact_type.filter(|kind| !kind.is_empty()).or(config);
    if wanted.is_some_and(|wanted| kind.as_deref() != Some(wanted)) {
        return None;
    }

    let mut descriptor =
        json!({"mediaType": document.media_type, "digest": Digest::of(bytes), "size": bytes.len()});
    if let Some(kind) = kind {
        descriptor["artifactType"] = json!(kind);
    }
    if let Some(annotations) = document.annotations.filter(|annotations| !annotations.is_empty()) {
        descriptor["annotations"] = json!(annotations);
    }

    Some(descriptor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor(kind: &str) -> Value {
        json!({"mediaType": kind, "digest": Digest::of(b"x"), "size": 1})
    }

    fn parsed(document: &Value, content_type: &str) -> Result<Document, DistributionError> {
        Document::parse(document.to_string().as_bytes(), content_type)
    }

    #[test]
    fn media_type_must_match_the_content_and_header() {
        let mut manifest = json!({"schemaVersion": 2, "config": descriptor("c"), "layers": [descriptor("l"), descriptor("l.foreign")]});
        assert_eq!(parsed(&manifest, "").unwrap().media_type, OCI_MANIFEST);
        assert_eq!(parsed(&manifest, DOCKER_MANIFEST).unwrap().media_type, DOCKER_MANIFEST);
        assert_eq!(parsed(&manifest, "").unwrap().blobs().count(), 2);
        assert!(parsed(&manifest, OCI_INDEX).is_err());

        manifest["mediaType"] = json!(OCI_MANIFEST);
        assert!(parsed(&manifest, DOCKER_MANIFEST).is_err());

        manifest["manifests"] = json!([]);
        assert!(parsed(&manifest, "").is_err());
        assert!(parsed(&json!({"schemaVersion": 1, "manifests": []}), "").is_err());
        assert!(parsed(&json!({"schemaVersion": 2, "manifests": []}), "").is_ok());
    }

    #[test]
    fn referrer_type_falls_back_to_the_config_type() {
        let mut manifest = json!({"schemaVersion": 2, "config": descriptor("application/x"), "layers": [], "annotations": {"a": "b"}});
        let referrer_of = |manifest: &Value, wanted| referrer(manifest.to_string().as_bytes(), wanted);
        let entry = referrer_of(&manifest, Some("application/x")).unwrap();
        assert_eq!(
            (&entry["artifactType"], &entry["annotations"]["a"]),
            (&json!("application/x"), &json!("b"))
        );

        manifest["artifactType"] = json!("application/y");
        assert!(referrer_of(&manifest, Some("application/x")).is_none());
        assert_eq!(referrer_of(&manifest, None).unwrap()["artifactType"], "application/y");
    }
}
