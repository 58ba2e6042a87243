//! Decides which images may be pruned, and how much space that frees.

use std::collections::{BTreeMap, BTreeSet};

use api::reference::OWN_REGISTRY;
use serde_json::Value;

use super::{is_dangling, text};

/// The records that may be pruned. `used` are names and digests, as [`api::needs::images`] gives them.
pub fn unused<'a>(images: &'a [Value], used: &BTreeSet<String>) -> Vec<&'a Value> {
    // Only users delete what they pushed under a tag. Its referrers, such as signatures, are kept with it.
    let is_pushed = |image: &Value| {
        !is_dangling(image) && text(image, "/spec/reference").starts_with(&format!("{OWN_REGISTRY}/"))
    };
    let pushed_blobs =
        images.iter().filter(|image| is_pushed(image)).flat_map(|image| image["spec"]["blobs"].as_array());
    let pushed_blobs: BTreeSet<&str> =
        pushed_blobs.flatten().filter_map(|blob| blob["digest"].as_str()).collect();

    let is_used = |image: &Value| {
        let platforms = image["spec"]["platforms"].as_array().into_iter().flatten();
        let own_names =
            ["/spec/reference", "/spec/digest", "/spec/index"].map(|pointer| text(image, pointer));

        platforms.map(|platform| text(platform, "/digest")).chain(own_names).any(|name| used.contains(name))
            || is_pushed(image)
            || pushed_blobs.contains(text(image, "/spec/subject"))
    };

    images.iter().filter(|image| !is_used(image)).collect()
}

/// The size of the blobs that only the records with the `removed` references have.
pub fn reclaimed_bytes<'a>(images: &'a [Value], removed: &BTreeSet<&str>) -> i64 {
    let (pruned, kept): (Vec<&Value>, Vec<&Value>) =
        images.iter().partition(|image| removed.contains(text(image, "/spec/reference")));

    let blobs = |image: &&'a Value| {
        let blobs = image["spec"]["blobs"].as_array().into_iter().flatten();
        blobs
            .map(|blob| (blob["digest"].as_str().unwrap_or(""), blob["size"].as_i64().unwrap_or(0)))
            .collect::<Vec<_>>()
    };

    let mut freed_blobs: BTreeMap<&str, i64> = pruned.iter().flat_map(blobs).collect();
    for (digest, _) in kept.iter().flat_map(blobs) {
        freed_blobs.remove(digest);
    }

    freed_blobs.values().sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pruning_spares_used_images_and_shared_blobs() {
        let image = |reference: &str, digest: &str, size: i64| {
            let blobs = json!([{"digest": digest, "size": size}, {"digest": "shared", "size": 100}]);
            json!({"spec": {"reference": reference, "digest": digest, "blobs": blobs}})
        };
        let digest = format!("sha256:{}", "0a".repeat(32));
        let mut signature = image("registry.skein:5000/x@sha256:ee", "sha256:ee", 1);
        signature["spec"]["subject"] = json!("sha256:dd");

        let images = [
            image("docker.io/library/web:1", "a", 1),
            image("docker.io/library/old:1", "b", 20),
            image(&format!("docker.io/library/fixed@{digest}"), &digest, 300),
            image("r.io/x@sha256:cc", "sha256:cc", 4000),
            image("registry.skein:5000/x:1", "sha256:dd", 1),
            signature,
        ];

        let template = json!({"spec": {"containers": [{"image": "web:1"}], "initContainers": [{"image": format!("fixed@{digest}")}]}});
        let used =
            BTreeSet::from_iter(api::needs::images(&api::Object(json!({"spec": {"template": template}}))));

        let names = |all| {
            let mut pruned = unused(&images, &used);
            pruned.retain(|image| all || is_dangling(image));
            let freed = reclaimed_bytes(
                &images,
                &pruned.iter().map(|image| text(image, "/spec/reference")).collect(),
            );
            (pruned.iter().map(|image| text(image, "/spec/digest")).collect::<Vec<_>>(), freed)
        };
        assert_eq!(names(false), (vec!["sha256:cc"], 4000));
        assert_eq!(names(true), (vec!["b", "sha256:cc"], 4020));
    }
}
