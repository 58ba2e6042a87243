//! Finds what a new pod needs, and the cluster no longer has.

use std::collections::BTreeMap;

use api::needs::{self, FORMER_NAME, Thing};
use api::stacks::history::mounted_files;
use api::typed::{ConfigMap, Image, PodTemplateSpec, Secret};
use api::{Object, keys};
use raft_store::View;

use crate::revision_images::{record_named, short_id};

/// The names that were removed from needed images and not given to another, each with the image's short ID.
pub fn removed_images(view: &View) -> BTreeMap<String, String> {
    let prefix = keys::prefix(Image::KIND, None);
    let entries = view.prefix(prefix.as_bytes(), None);
    let entries =
        entries.filter(|entry| str::from_utf8(entry.value()).is_ok_and(|text| text.contains(FORMER_NAME)));

    let mut names = BTreeMap::new();
    for record in entries.filter_map(|entry| Object::from_slice(entry.value()).ok()) {
        if let Some(name) = record.annotation(FORMER_NAME).filter(|name| record_named(view, name).is_none()) {
            names.insert(name.into(), short_id(Image::of(&record).spec().digest()).into());
        }
    }

    names
}

/// Why a scheduled pod cannot start. The scheduler has checked its claims.
pub(crate) fn obstacle(
    view: &View,
    pod: &Object,
    removed_images: &BTreeMap<String, String>,
) -> Option<String> {
    let exists = |kind, name: &str| view.get(keys::object(kind, pod.namespace(), name).as_bytes()).is_some();
    let has_copy = |kind, name: &str| {
        let mut files = mounted_files(PodTemplateSpec::of(pod)).into_iter();
        files.any(|file| file.kind == kind && file.name == name && exists(kind, &file.copy_name))
    };
    let is_pinned =
        pod.annotation(api::stacks::IMAGE_DIGESTS).is_some() || api::containers::image(pod).is_some();

    needs::of(pod).into_iter().find_map(|need| match need.thing {
        Thing::Object { kind, name, .. } => {
            let kind = [ConfigMap::KIND, Secret::KIND].into_iter().find(|other| other.kind == kind)?;
            (!exists(kind, &name) && !has_copy(kind, &name))
                .then(|| format!("{} {name} does not exist", kind.kind))
        }
        Thing::Image(name) if !is_pinned && removed_images.contains_key(&name) => {
            Some(format!("the name of its image {name} was removed"))
        }
        _ => None,
    })
}
