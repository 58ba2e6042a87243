//! Holds: a copy of the record of every image that a container or a stack's revision is pinned to, stored under
//! that digest.
//!
//! A hold is written in the transaction that creates the container or the revision, so a later change to the image's
//! tag cannot lose the image. `agent_disks::disks::pinned` manages holds from then on.

use agent_cluster::store::{TransactionBuilder, read_unversioned};
use api::kinds::Kind;
use api::typed::{Image, Pod};
use api::{Object, containers, keys};
use raft_store::View;

use super::image_records::has_digest;

/// The prefix of holds; the digest of a manifest or an index follows.
pub const PREFIX: &str = "image-holds/";

pub fn key(digest: &str) -> String {
    format!("{PREFIX}{digest}")
}

/// The image records that are held.
pub fn held_records(view: &View) -> impl Iterator<Item = Object> {
    view.prefix(PREFIX.as_bytes(), None).filter_map(read_unversioned)
}

/// The objects of a kind whose stored form contains `text`. The others are not decoded.
pub(super) fn objects_mentioning(view: &View, kind: &Kind, text: &str) -> Vec<Object> {
    let prefix = keys::prefix(kind, None);
    let finder = memchr::memmem::Finder::new(text);

    let entries = view.prefix(prefix.as_bytes(), None);
    entries.filter(|entry| finder.find(entry.value()).is_some()).filter_map(read_unversioned).collect()
}

/// The pods of all namespaces that are containers.
pub fn container_pods(view: &View) -> Vec<Object> {
    let mut pods = objects_mentioning(view, Pod::KIND, containers::CONTAINER);
    pods.retain(|pod| pod.annotation_is_true(containers::CONTAINER));
    pods
}

/// The record of the image with this digest, under any name; its hold if no name is left.
pub fn record(view: &View, digest: &str) -> Option<Object> {
    let named_record =
        objects_mentioning(view, Image::KIND, digest).into_iter().find(|image| has_digest(image, digest));
    named_record.or_else(|| read_unversioned(view.get(key(digest).as_bytes())?))
}

/// Holds the image of a new container. An existing hold is written again, which makes a concurrent release fail.
pub fn hold_image(pod: &Object, view: &View) -> TransactionBuilder {
    match containers::image(pod).and_then(|digest| record(view, digest)) {
        Some(image) => TransactionBuilder::new().put(&key(Image::of(&image).spec().digest()), image.to_vec()),
        None => TransactionBuilder::new(),
    }
}
