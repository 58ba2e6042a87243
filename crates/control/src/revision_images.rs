//! Determines which images a revision of a workload starts, and whether it ran others before.
//!
//! A stack's template names each image by its tag, and lists the digests that it was deployed with. A *pin* is a
//! store key that says which of them a name stands for. Only the cluster writes pins, and only for a name that
//! resolves to the digest at that moment. So a forged list selects no image that the pod could not run by name.

use std::collections::BTreeSet;

use api::reference::Reference;
use api::stacks::{self, IMAGE_DIGESTS};
use api::typed::{Image, Pod, PodTemplateSpec};
use api::{Object, keys};
use raft_store::View;
use sha2::{Digest, Sha256};

pub const PIN_PREFIX: &str = "image-pins/";
/// The annotation of an earlier ReplicaSet with the images that its pods ran last: `CONTAINER=ID`, separated by commas.
pub const LAST_IMAGES: &str = "skein.dev/last-images";

/// The key of the pin of an image's name in a template. `None` if the template lists no digests.
pub fn pin_key(namespace: &str, template: PodTemplateSpec<'_>, image: &str) -> Option<String> {
    let digests = template.metadata().annotations().get(IMAGE_DIGESTS)?;
    let hash = Sha256::digest(format!("{image} {digests}"));
    let hash: Vec<String> = hash[..16].iter().map(|byte| format!("{byte:02x}")).collect();

    Some(format!("{PIN_PREFIX}{namespace}/{}", hash.concat()))
}

/// The digest that an image's name is pinned to in a template.
pub fn pinned_digest<'a>(
    view: &'a View,
    namespace: &str,
    template: PodTemplateSpec<'_>,
    image: &str,
) -> Option<&'a str> {
    let entry = view.get(pin_key(namespace, template, image)?.as_bytes())?;
    str::from_utf8(entry.value()).ok()
}

/// Whether this is the digest of the image, of its index, or of its manifest for another architecture.
pub fn has_digest(image: &Object, digest: &str) -> bool {
    let spec = Image::of(image).spec();
    [spec.digest(), spec.index()].contains(&digest) || spec.platforms().any(|entry| entry.digest() == digest)
}

/// The digests of an image's index, and of its manifests for each architecture.
pub fn digests_of(image: &Object) -> BTreeSet<&str> {
    let spec = Image::of(image).spec();
    let digests = spec.platforms().map(|platform| platform.digest()).chain([spec.digest(), spec.index()]);

    digests.filter(|digest| !digest.is_empty()).collect()
}

/// The value of [`LAST_IMAGES`] for a pod. `None` unless all its containers have started.
pub(crate) fn images_of(pod: &Object) -> Option<String> {
    let status = Pod::of(pod).status();

    let mut entries = Vec::new();
    for container in status.init_container_statuses().chain(status.container_statuses()) {
        if container.image_id().is_empty() {
            return None;
        }
        entries.push(format!("{}={}", container.name(), container.image_id()));
    }

    (!entries.is_empty()).then(|| entries.join(","))
}

/// A sentence for each container that would start another image than the revision had. `last_images` is the revision's
/// [`LAST_IMAGES`].
pub fn changes(
    view: &View,
    namespace: &str,
    template: PodTemplateSpec<'_>,
    last_images: Option<&str>,
) -> Vec<String> {
    let last_ids = || last_images.unwrap_or_default().split(',').filter_map(|entry| entry.split_once('='));

    let mut sentences = Vec::new();
    for container in template.spec().init_containers().chain(template.spec().containers()) {
        let name = container.name();
        let image = container.image();
        let earlier_digests: Vec<&str> = match last_ids().find(|(other, _)| *other == name) {
            Some((_, id)) => vec![id],
            None => stacks::image_digests(template).collect(),
        };
        if earlier_digests.is_empty() || pinned_digest(view, namespace, template, image).is_some() {
            continue;
        }

        if let Some(record) = record_named(view, image)
            && !earlier_digests.iter().any(|digest| has_digest(&record, digest))
        {
            sentences.push(format!(
                "container {name} starts another image than this revision had before, because {image} now names {}",
                short_id(Image::of(&record).spec().digest())
            ));
        }
    }

    sentences
}

/// A digest as `skein images` shows it.
pub fn short_id(digest: &str) -> &str {
    let id = digest.trim_start_matches("sha256:");
    id.get(..12).unwrap_or(id)
}

pub(crate) fn record_named(view: &View, name: &str) -> Option<Object> {
    let reference = Reference::parse(name).ok()?.to_string();
    let prefix = keys::prefix(Image::KIND, None);

    let entries = view.prefix(prefix.as_bytes(), None);
    let entries =
        entries.filter(|entry| str::from_utf8(entry.value()).is_ok_and(|text| text.contains(&reference)));
    let mut records = entries.filter_map(|entry| Object::from_slice(entry.value()).ok());

    records.find(|record| Image::of(record).spec().reference() == reference)
}
