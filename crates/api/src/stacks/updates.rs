//! The annotations of a stack's workloads that its updates read. They are not in the templates, so they replace no pods.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::image_digests;
use crate::Object;
use crate::typed::Workload;

/// JSON: the [`Milestone`] of each service that must be reached before this one starts.
pub const DEPENDS_ON: &str = "skein.dev/depends-on";
/// JSON: for each image that an update has replaced, the digests `tag` and `running`.
pub const UPDATED_IMAGES: &str = "skein.dev/updated-images";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Milestone {
    Started,
    Healthy,
    Completed,
}

pub fn dependencies(workload: &Object) -> BTreeMap<String, Milestone> {
    read(workload, DEPENDS_ON)
}

pub fn set_dependencies(workload: &mut Object, dependencies: &BTreeMap<String, Milestone>) {
    if !dependencies.is_empty() {
        workload.set_annotation(DEPENDS_ON, &json!(dependencies).to_string());
    }
}

/// An update pulls by digest, so the cluster's tag still names an earlier image.
#[derive(Serialize, Deserialize)]
struct UpdatedImage {
    tag: String,
    running: String,
}

/// The digest that an update has given the workload in place of `tag_digest`, which the cluster's tag names.
///
/// `None` once the tag has moved, or the workload has left that digest.
pub fn updated_digest(workload: &Object, image: &str, tag_digest: &str) -> Option<String> {
    let UpdatedImage { tag, running } = read(workload, UPDATED_IMAGES).remove(image)?;
    let mut digests = image_digests(Workload::of(workload).spec().template());

    (tag == tag_digest && digests.any(|digest| digest == running)).then_some(running)
}

pub fn record_update(workload: &mut Object, image: &str, tag_digest: &str, running: &str) {
    let mut images = read(workload, UPDATED_IMAGES);
    images.insert(image.into(), UpdatedImage { tag: tag_digest.into(), running: running.into() });

    workload.set_annotation(UPDATED_IMAGES, &json!(images).to_string());
}

fn read<T: serde::de::DeserializeOwned>(workload: &Object, annotation: &str) -> BTreeMap<String, T> {
    workload.annotation(annotation).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stacks::IMAGE_DIGESTS;

    #[test]
    fn updated_digest_lasts_until_the_tag_or_the_workload_moves() {
        let running = |digest: &str| {
            let template = json!({"metadata": {"annotations": {IMAGE_DIGESTS: digest}}});
            let mut workload = Object(json!({"spec": {"template": template}}));
            record_update(&mut workload, "db:1", "old", "new");
            workload
        };

        assert_eq!(updated_digest(&running("new"), "db:1", "old").as_deref(), Some("new"));
        assert_eq!(updated_digest(&running("new"), "db:1", "pulled"), None);
        assert_eq!(updated_digest(&running("new"), "db:2", "old"), None);
        assert_eq!(updated_digest(&running("old"), "db:1", "old"), None);
    }
}
