//! `skein image prune`: removes unused images.
//!
//! An image is in use if a pod or a workload's template refers to it, or a container is pinned to it.

use std::collections::{BTreeMap, BTreeSet};

use api::kinds::KINDS;
use api::reference::{OWN_REGISTRY, Reference};
use api::skein_v1::RemovedImage;
use api::tables::bytes;
use api::{Object, containers};
use clap::Args;
use serde_json::Value;

use super::list::is_dangling;
use super::{familiar_name, text};
use crate::client::{Client, escape};
use crate::commands::{CommandError, resources};
use crate::output;

#[derive(Debug, Args)]
pub struct Prune {
    /// Remove all images that no pod or workload uses, not only dangling ones.
    #[arg(short, long)]
    pub all: bool,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub force: bool,
}

impl Prune {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let which =
            if self.all { "all images that no pod or workload uses" } else { "all unused dangling images" };
        if !self.force && !output::is_confirmed(&format!("This will remove {which}."))? {
            return Ok(());
        }
        let list = client.get(&resources::kind("images")?.path(None)).await?;
        let images = list["items"].as_array().map_or(&[][..], Vec::as_slice);
        let mut used = BTreeSet::new();
        for kind in KINDS.iter().filter(|kind| HAVE_PODS.contains(&kind.kind)) {
            let objects = Object(resources::list_if_served(client, &kind.path(None)).await?);
            named_in(&objects.0, &mut used);
            let pin =
                |pod: &Value| containers::image(&Object(pod.clone())).map(|digest| format!("@{digest}"));
            used.extend(objects.list("/items").iter().filter_map(pin));
        }
        let (unused, freed) = unused(images, &used, self.all);
        for image in &unused {
            let reference = text(image, "/spec/reference");
            let path = format!("/skein/v1/images?name={}", escape(reference));
            let RemovedImage { deleted, .. } = client.delete(&path).await?;
            println!("Untagged: {}", familiar_name(reference));
            if let Some(digest) = deleted {
                println!("Deleted: {digest}");
            }
        }
        println!("Total reclaimed space: {} per node", bytes(freed));
        Ok(())
    }
}

/// Kinds whose objects reference images.
pub const HAVE_PODS: [&str; 8] = [
    "Pod",
    "Deployment",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
];

/// Collects the `image` of every container anywhere in a document.
fn named_in(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| named_in(item, found)),
        Value::Object(fields) => {
            for (name, value) in fields {
                match value.as_str().filter(|_| name == "image").map(Reference::parse) {
                    Some(Ok(image)) => drop(found.insert(image.to_string())),
                    _ => named_in(value, found),
                }
            }
        }
        _ => {}
    }
}

/// The images to remove, and the bytes that only they need.
fn unused<'a>(images: &'a [Value], used: &BTreeSet<String>, all: bool) -> (Vec<&'a Value>, i64) {
    let digests: BTreeSet<&str> = used.iter().filter_map(|name| Some(name.split_once('@')?.1)).collect();
    // Only users delete what they pushed under a tag. Its referrers, such as signatures, are kept with it.
    let is_pushed = |image: &Value| {
        !is_dangling(image) && text(image, "/spec/reference").starts_with(&format!("{OWN_REGISTRY}/"))
    };
    let pushed =
        images.iter().filter(|image| is_pushed(image)).flat_map(|image| image["spec"]["blobs"].as_array());
    let pushed: BTreeSet<&str> = pushed.flatten().filter_map(|blob| blob["digest"].as_str()).collect();
    let is_used = |image: &Value| {
        let known = [text(image, "/spec/digest"), text(image, "/spec/index")];
        used.contains(text(image, "/spec/reference"))
            || known.iter().any(|digest| digests.contains(digest))
            || is_pushed(image)
            || pushed.contains(text(image, "/spec/subject"))
    };
    let (gone, kept): (Vec<&Value>, Vec<&Value>) =
        images.iter().partition(|image| (all || is_dangling(image)) && !is_used(image));
    let blobs = |image: &&'a Value| {
        let blobs = image["spec"]["blobs"].as_array().into_iter().flatten();
        blobs
            .map(|blob| (blob["digest"].as_str().unwrap_or(""), blob["size"].as_i64().unwrap_or(0)))
            .collect::<Vec<_>>()
    };
    let mut freed: BTreeMap<&str, i64> = gone.iter().flat_map(blobs).collect();
    for (digest, _) in kept.iter().flat_map(blobs) {
        freed.remove(digest);
    }
    (gone, freed.values().sum())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_unreferenced_images_are_removed_and_shared_blobs_are_not_counted() {
        let image = |reference: &str, digest: &str, own: i64| {
            let blobs = json!([{"digest": digest, "size": own}, {"digest": "shared", "size": 100}]);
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
        let mut used = BTreeSet::new();
        let template = json!({"spec": {"containers": [{"image": "web:1"}], "initContainers": [{"image": format!("fixed@{digest}")}]}});
        named_in(&json!({"items": [{"spec": {"template": template}}]}), &mut used);
        let names = |all| {
            let (gone, freed) = unused(&images, &used, all);
            (gone.iter().map(|image| text(image, "/spec/digest")).collect::<Vec<_>>(), freed)
        };
        assert_eq!(names(false), (vec!["sha256:cc"], 4000));
        assert_eq!(names(true), (vec!["b", "sha256:cc"], 4020));
    }
}
