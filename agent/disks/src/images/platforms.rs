//! The CPU architectures of an image.
//!
//! A record holds one manifest for each architecture that the cluster's nodes had when it was written. `spec.digest`, the
//! image's ID, is that of the first. An entry without a digest notes that the image's index offers none, so that the registry
//! is not asked again. Records without entries date from releases that ran only on amd64.

use agent_cluster::store::read_object;
use api::typed::{Image, Node};
use api::{ARCHITECTURE, Object, keys};
use control::features;
use raft_store::View;
use serde_json::{Value, json};

use super::ImageError;

const LEGACY_ARCHITECTURE: &str = "amd64";

/// The architectures of the cluster's nodes, in alphabetical order.
pub fn cluster_architectures(view: &View) -> Vec<String> {
    if view.version() < features::PLATFORMS {
        return vec![LEGACY_ARCHITECTURE.into()];
    }

    let prefix = keys::prefix(Node::KIND, None);
    let nodes = view.prefix(prefix.as_bytes(), None).filter_map(read_object);
    let node_architectures =
        nodes.map(|node| Node::of(&node).status().node_info().architecture().to_string());
    let architectures: std::collections::BTreeSet<String> =
        node_architectures.chain([ARCHITECTURE.into()]).collect();

    architectures.into_iter().filter(|architecture| !architecture.is_empty()).collect()
}

/// Records architectures and their manifests in an image's spec, if the cluster's version allows it.
pub fn record_in_spec(spec: &mut Value, view: &View, entries: Vec<(String, Option<images::Digest>)>) {
    if view.version() >= features::PLATFORMS && !entries.is_empty() {
        let entry = |(architecture, digest)| match digest {
            Some(digest) => json!({"architecture": architecture, "digest": digest}),
            None => json!({"architecture": architecture}),
        };
        api::typed::ImageSpec::edit_json(spec)
            .platforms()
            .set_json(entries.into_iter().map(entry).collect::<Value>());
    }
}

/// Each architecture with its manifest's digest, which is empty if there is none.
pub fn entries(image: &Object) -> Vec<(&str, &str)> {
    let spec = Image::of(image).spec();
    let entries: Vec<_> = spec.platforms().map(|entry| (entry.architecture(), entry.digest())).collect();
    if entries.is_empty() { vec![(LEGACY_ARCHITECTURE, spec.digest())] } else { entries }
}

/// The manifest that this node uses: that of its architecture, or else the image's first.
pub fn manifest(image: &Object) -> &str {
    native_manifest(image).unwrap_or(Image::of(image).spec().digest())
}

fn native_manifest(image: &Object) -> Option<&str> {
    let entry = entries(image).into_iter().find(|(architecture, _)| *architecture == ARCHITECTURE);
    entry.map(|(_, digest)| digest).filter(|digest| !digest.is_empty())
}

/// Whether the image's index may offer a manifest for this architecture that the record lacks.
pub fn is_pending(image: &Object, architecture: &str) -> bool {
    has_index(image)
        && entries(image).iter().all(|(recorded_architecture, _)| *recorded_architecture != architecture)
}

fn has_index(image: &Object) -> bool {
    !Image::of(image).spec().index().is_empty()
}

/// Fails if the image's index has nothing for this node. An image without an index is tried anyway, as by Docker and
/// containerd, because its config may be mislabelled or the node may have an emulator.
pub fn check(image: &Object) -> Result<(), ImageError> {
    match mismatch(image) {
        Some(error) if has_index(image) => Err(error),
        _ => Ok(()),
    }
}

/// Describes an image that is not for this node's architecture.
pub fn mismatch(image: &Object) -> Option<ImageError> {
    if native_manifest(image).is_some() {
        return None;
    }

    let available_architectures = entries(image).into_iter().filter(|(_, digest)| !digest.is_empty());
    let available_architectures: Vec<&str> =
        available_architectures.map(|(architecture, _)| architecture).collect();
    let reference = Image::of(image).spec().reference().into();

    Some(ImageError::WrongPlatform { reference, present: available_architectures.join(", ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_uses_the_manifest_of_its_architecture() {
        let image = |index: &str, native_entry: &[Value]| {
            let platforms = [&[json!({"architecture": "s390x", "digest": "first"})], native_entry].concat();
            Object(json!({"spec": {"digest": "first", "index": index, "platforms": platforms}}))
        };
        let state = |image: Object| {
            let manifest = manifest(&image).to_string();
            (manifest, is_pending(&image, ARCHITECTURE), check(&image).is_ok(), mismatch(&image).is_some())
        };
        let native_entry = json!({"architecture": ARCHITECTURE, "digest": "own"});
        assert_eq!(state(image("i", &[native_entry])), ("own".into(), false, true, false));
        assert_eq!(state(image("i", &[])), ("first".into(), true, false, true));

        let not_offered = json!({"architecture": ARCHITECTURE});
        assert_eq!(state(image("i", &[not_offered])), ("first".into(), false, false, true));
        assert_eq!(state(image("", &[])), ("first".into(), false, true, true));

        let legacy = Object(json!({"spec": {"digest": "first", "index": "i"}}));
        assert!(!is_pending(&legacy, "amd64") && is_pending(&legacy, "arm64"));
    }
}
