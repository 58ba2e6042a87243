//! The cluster's images: this node's image store, and the resolution of an image name to its record and blobs.
//!
//! [`copies`] replicates blobs between nodes, and has the leader repair missing copies. [`pulls`] and `push` talk to
//! other registries; [`catalog`] and [`manifests`] back the cluster's own. [`retention`] removes unused images.

pub mod build_cache;
pub(crate) mod catalog;
pub mod collection_health;
pub mod copies;
mod foreign;
mod incoming;
pub mod logins;
pub mod manifests;
pub mod origin;
pub mod platforms;
pub mod private;
pub mod progress;
pub mod pulls;
mod push;
pub mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::{TransactError, read_object};
use agent_objects::objects::Objects;
use agent_objects::objects::image_records::record_by_name;
use api::kinds::Kind;
use api::reference::{OWN_REGISTRY, Reference, ReferenceError};
use api::typed::{Image, ImageBlob};
use api::{Object, keys};
use images::{Digest, ImageStore, UnpackError};
use raft_store::View;
use serde_json::json;

pub use agent_objects::objects::image_records::{has_digest, object_names};

/// The repository of untagged images.
pub const UNTAGGED: &str = "localhost/untagged";

/// An image operation failed.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error(
        "Container image \"{reference}\" is not present with pull policy of Never: load it with 'skein image load FILE'"
    )]
    Never { reference: String },
    #[error(
        "image {reference} was pulled with another namespace's credentials, and this pod's were not accepted: {why}; \
         add an imagePullSecret for it"
    )]
    Private { reference: String, why: String },
    #[error("image {reference} is being pulled")]
    Pulling { reference: String },
    #[error(
        "{why}; image {reference} is not in this cluster: to run it without a registry, load it with 'skein image load FILE'"
    )]
    NotPulled { reference: String, why: String },
    #[error(
        "blob {digest} of the image is not on any reachable node (holders: {holders}); bring a holder back, or load the image again"
    )]
    NoHolder { digest: String, holders: String },
    #[error(
        "blob {digest} of image {reference} is corrupted on this node, and no reachable node has a good \
         copy (holders: {holders}): load the image again with 'skein image load FILE'"
    )]
    NoGoodCopy { digest: String, reference: String, holders: String },
    #[error(
        "image {reference} is for {present}, but this node is {}: use a multi-platform image, or select nodes \
         by the label kubernetes.io/arch",
        api::ARCHITECTURE
    )]
    WrongPlatform { reference: String, present: String },
    #[error(
        "image {reference} has no version for {platform}: use another image, or do not build for that platform"
    )]
    NoSuchPlatform { reference: String, platform: String },
    #[error("cannot download image {reference} for {platform}: {why}")]
    ForeignNotPulled { reference: String, platform: String, why: String },
    #[error("{mismatch}; pulling it failed: {why}")]
    PlatformNotPulled { mismatch: Box<ImageError>, why: String },
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    #[error("the image's record is corrupted: {0}; remove the image with 'skein image rm' and load it again")]
    Corrupted(String),
    #[error("{0}")]
    Archive(String),
    #[error("fetching a blob from {from} failed: {why}")]
    Fetch { from: String, why: String },
    #[error("{0}")]
    Write(#[from] TransactError),
    #[error("{reference} is on this node only: {why}; check 'skein cluster status' and load it again")]
    TooFewCopies { reference: String, why: copies::repair::PlaceError },
    #[error("invalid image name {name:?}: {why}")]
    Name { name: String, why: ReferenceError },
    #[error("{0}")]
    NotPushed(String),
    #[error("there is no image {name:?}: list the images with 'skein images'")]
    NotFound { name: String },
    #[error("the ID prefix {id:?} matches several images ({}): use a longer prefix", .image_kind.join(", "))]
    Ambiguous { id: String, image_kind: Vec<String> },
    #[error(
        "an image in the archive has no name: save it by name or, if it is the only image, name it with 'skein load --name NAME FILE'"
    )]
    NoName,
    #[error("the cluster's registry is {OWN_REGISTRY}, not {registry}: include the port")]
    WrongPort { registry: String },
    #[error(
        "there is no image {name:?}, but there is localhost/{name} (podman adds this prefix): use that name, or run 'skein tag localhost/{name} {name}'"
    )]
    PodmanName { name: String },
}

/// The kind of images.
pub fn image_kind() -> &'static Kind {
    Image::KIND
}

/// Validates the name of a new image.
pub fn parse_name(name: &str) -> Result<Reference, ImageError> {
    let reference = Reference::parse(name)
        .map_err(|why| ImageError::Name { name: name.chars().take(60).collect(), why })?;
    wrong_port_error(reference.registry()).map_or(Ok(reference), Err)
}

/// Rejects the cluster's own registry with a missing or wrong port.
pub fn wrong_port_error(registry: &str) -> Option<ImageError> {
    let host = |registry: &str| registry.split(':').next().map(str::to_ascii_lowercase);
    let has_wrong_port = registry != OWN_REGISTRY && host(registry) == host(OWN_REGISTRY);
    has_wrong_port.then(|| ImageError::WrongPort { registry: registry.into() })
}

/// Podman names an image built as `app` `localhost/app`, whereas other tools resolve `app` to Docker Hub.
fn podman_name_hint(view: &View, name: &str) -> Option<ImageError> {
    let short_name = name.strip_prefix("docker.io/library/").unwrap_or(name);
    let exists = !short_name.contains(['/', '@']) && find(view, &format!("localhost/{short_name}")).is_some();
    exists.then(|| ImageError::PodmanName { name: short_name.into() })
}

/// The record of an image, by its name or else by the reference's digest under any name.
pub fn find(view: &View, reference: &str) -> Option<Object> {
    if let Some(image) = record_by_name(view, reference) {
        return Some(image);
    }

    let reference = Reference::parse(reference).ok()?;
    let digest = reference.digest()?;
    let prefix = keys::prefix(image_kind(), None);

    view.prefix(prefix.as_bytes(), None)
        .find_map(|entry| read_object(entry).filter(|image| has_digest(image, digest)))
}

/// Resolves a user's argument: the image with this name, or else all names of the image with this ID prefix.
pub fn resolve_argument(view: &View, text: &str) -> Result<Vec<Object>, ImageError> {
    if let Some(image) = find(view, text) {
        return Ok(vec![image]);
    }

    let prefix = keys::prefix(image_kind(), None);
    let records = view.prefix(prefix.as_bytes(), None).filter_map(read_object);
    find_by_id_prefix(records, text).map_err(|error| podman_name_hint(view, text).unwrap_or(error))
}

fn find_by_id_prefix(records: impl Iterator<Item = Object>, text: &str) -> Result<Vec<Object>, ImageError> {
    let truncated_text = || text.chars().take(100).collect::<String>();
    let id = text.strip_prefix("sha256:").unwrap_or(text);
    let is_id = !id.is_empty() && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let has_prefix =
        |image: &Object| Image::of(image).spec().digest().trim_start_matches("sha256:").starts_with(id);

    let matches: Vec<Object> = records.filter(|image| is_id && has_prefix(image)).collect();
    let distinct_digests: BTreeSet<&str> =
        matches.iter().map(|image| Image::of(image).spec().digest()).collect();

    match distinct_digests.len() {
        0 => Err(ImageError::NotFound { name: truncated_text() }),
        1 => Ok(matches),
        _ => {
            let names = matches.iter().map(|image| Image::of(image).spec().reference().to_string());
            Err(ImageError::Ambiguous { id: truncated_text(), image_kind: names.take(5).collect() })
        }
    }
}

/// Whether the image was built locally under a plain name such as `web`. Docker Hub's image of that name is unrelated.
pub fn is_built_locally(image: &Object) -> bool {
    let is_plain = ["docker.io/library/", "localhost/"]
        .iter()
        .any(|prefix| Image::of(image).spec().reference().starts_with(prefix));
    is_plain && Image::of(image).spec().built()
}

/// The blobs of all of an image's platforms, with their sizes.
pub fn blobs_of(image: &Object) -> Result<Vec<(Digest, u64)>, ImageError> {
    parse_blobs(Image::of(image).spec().blobs())
}

/// The blobs of the image's first platform, starting with its manifest and config.
fn primary_blobs(image: &Object) -> Result<Vec<(Digest, u64)>, ImageError> {
    let spec = Image::of(image).spec();
    let is_index = |digest: &str| digest == spec.index() && digest != spec.digest();
    parse_blobs(spec.blobs().filter(|blob| !blob.is_elsewhere() && !is_index(blob.digest())))
}

fn parse_blobs<'a>(blobs: impl Iterator<Item = ImageBlob<'a>>) -> Result<Vec<(Digest, u64)>, ImageError> {
    blobs.map(|blob| Ok((parse_digest(blob.digest())?, u64::try_from(blob.size()).unwrap_or(0)))).collect()
}

/// Every blob that an image needs; `None` if its record is corrupted.
pub fn digests(image: &Object) -> Option<Vec<Digest>> {
    Some(blobs_of(image).ok()?.into_iter().map(|(digest, _)| digest).collect())
}

/// A digest from its text form.
pub fn parse_digest(text: &str) -> Result<Digest, ImageError> {
    serde_json::from_value(json!(text)).map_err(|error| ImageError::Corrupted(error.to_string()))
}

/// Why a garbage collection cannot wait for its usual time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Urgency {
    LowSpace,
    Pressure,
}

/// This node's image store, and its access to the images of other nodes and registries.
pub struct Images {
    pub cluster: Arc<Cluster>,
    pub objects: Objects,
    pub store: Arc<ImageStore>,
    /// One fetch per blob at a time. Waiters then find the blob in the store.
    fetch_locks: parking_lot::Mutex<BTreeMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
    pulls: pulls::Pulls,
    pub logins: logins::Logins,
    pub(crate) incoming: incoming::IncomingBlobs,
    pub catalog: catalog::Catalog,
    pub digest_cache: images::build::DigestCache,
    /// Shared by builds, whose blobs are not recorded yet, and held exclusively by garbage collection.
    pub(crate) build_lock: tokio::sync::RwLock<()>,
    /// The collection that low disk space calls for, while a build prevents it.
    pub(crate) deferred_collection: parking_lot::Mutex<Option<Urgency>>,
    /// One garbage collection at a time.
    pub(crate) collection_lock: tokio::sync::Mutex<()>,
    pub collection_health: parking_lot::Mutex<collection_health::CollectionHealth>,
}

impl Images {
    pub fn new(cluster: Arc<Cluster>, objects: Objects, store: Arc<ImageStore>) -> Images {
        let catalog = catalog::Catalog::new(store.clone());
        Images {
            cluster,
            objects,
            store,
            fetch_locks: Default::default(),
            pulls: pulls::Pulls::default(),
            logins: Default::default(),
            catalog,
            digest_cache: Default::default(),
            incoming: Default::default(),
            build_lock: Default::default(),
            deferred_collection: Default::default(),
            collection_lock: Default::default(),
            collection_health: Default::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_found_by_every_form_of_its_name() {
        let [name, _] = object_names("docker.io/library/nginx:latest");
        for form in ["nginx", "docker.io/nginx", "nginx:latest", "index.docker.io/library/nginx"] {
            assert_eq!(object_names(form)[0], name, "{form}");
        }
        assert_ne!(object_names("a/b")[0], object_names("a-b")[0]);
    }

    #[test]
    fn id_may_be_shortened_while_unambiguous() {
        let image = |name: &str, digest: &str| Object(json!({"spec": {"reference": name, "digest": digest}}));
        let records = [image("a:1", "sha256:12ab"), image("b:1", "sha256:12ab"), image("c:1", "sha256:12cd")];
        let names = |text: &str| {
            let matches =
                find_by_id_prefix(records.iter().cloned(), text).map_err(|error| error.to_string())?;
            Ok(matches.iter().map(|image| image.text("/spec/reference").to_string()).collect::<Vec<_>>())
        };
        assert_eq!(names("12a").unwrap(), ["a:1", "b:1"]);
        assert_eq!(names("sha256:12cd").unwrap(), ["c:1"]);

        let message: String = names("12").unwrap_err();
        assert!(message.contains("several images (a:1, b:1, c:1)"), "{message}");

        for unknown_id in ["", "sha256:", "3", "c:1", "12AB"] {
            assert!(names(unknown_id).unwrap_err().contains("there is no image"), "{unknown_id}");
        }
    }

    #[test]
    fn records_with_legacy_names_are_found() {
        // The names that the first release generated.
        assert_eq!(object_names("docker.io/nginx")[1], "nginx-latest-3f88782c");
        assert_eq!(object_names("Big Name:1"), ["big-name-1-ff46b5a1"; 2]);
    }
}
