//! Docker's view of an image: its short names, its details, its history and its row in a list.

mod messages;
mod pruning;

use api::skein_v1::ImageDetails;
use serde_json::{Value, json};

use crate::engine::unix_seconds;
use crate::filters::has_label;
pub use messages::{build_messages, error_messages, transfer_messages};
pub use pruning::{reclaimed_bytes, unused};

fn text<'a>(image: &'a Value, pointer: &str) -> &'a str {
    image.pointer(pointer).and_then(Value::as_str).unwrap_or("")
}

/// The repository and tag in familiar form: `docker.io/library/nginx:1` is `nginx` and `1`.
pub fn familiar_parts(reference: &str) -> (String, String) {
    let short = reference.strip_prefix("docker.io/library/").or(reference.strip_prefix("docker.io/"));
    let short = short.unwrap_or(reference);
    let name = short.split_once('@').map_or(short, |(name, _)| name);
    let last_segment_start = name.rfind('/').map_or(0, |at| at + 1);
    match name[last_segment_start..].rfind(':') {
        Some(at) => (name[..last_segment_start + at].into(), name[last_segment_start + at + 1..].into()),
        None => (name.into(), "<none>".into()),
    }
}

/// An image's name without the default registry prefix, for lists.
pub fn short_name(name: &str) -> &str {
    name.strip_prefix("docker.io/library/").or(name.strip_prefix("docker.io/")).unwrap_or(name)
}

/// The familiar repository and tag as one string.
pub fn familiar_name(reference: &str) -> String {
    let (repository, tag) = familiar_parts(reference);
    match reference.split_once('@') {
        Some((_, digest)) if tag == "<none>" => format!("{repository}@{digest}"),
        _ => format!("{repository}:{tag}"),
    }
}

pub fn has_tag_or_digest(name: &str) -> bool {
    name.rsplit('/').next().is_some_and(|last_segment| last_segment.contains([':', '@']))
}

/// Whether it has a digest only, and no tag.
pub fn is_dangling(image: &Value) -> bool {
    familiar_parts(text(image, "/spec/reference")).1 == "<none>"
}

/// Glob matching in which `*` and `?` do not match `/`.
pub fn matches_glob(pattern: &str, text: &str) -> bool {
    let mut rest = pattern.chars();
    match rest.next() {
        None => text.is_empty(),
        Some('*') => {
            let rest = rest.as_str();
            let ends = text.char_indices().map(|(at, _)| at).chain([text.len()]);
            ends.take_while(|at| !text[..*at].contains('/')).any(|at| matches_glob(rest, &text[at..]))
        }
        Some(wanted) => text.chars().next().is_some_and(|c| {
            (c == wanted || (wanted == '?' && c != '/')) && matches_glob(rest.as_str(), &text[c.len_utf8()..])
        }),
    }
}

/// The digest that registries use for the image: that of its index, if it has one.
pub fn registry_digest(image: &Value) -> &str {
    let index = text(image, "/spec/index");
    if index.is_empty() { text(image, "/spec/digest") } else { index }
}

/// A name that stands for exactly this image.
pub fn pinned_name(image: &Value) -> String {
    format!("{}@{}", familiar_parts(text(image, "/spec/reference")).0, text(image, "/spec/digest"))
}

/// Docker's inspect response.
pub fn inspect(ImageDetails { image, names, config, .. }: &ImageDetails) -> Value {
    let tags: Vec<String> = names
        .iter()
        .filter(|name| !is_dangling(name))
        .map(|name| familiar_name(text(name, "/spec/reference")))
        .collect();

    let digest = |name: &Value| {
        format!("{}@{}", familiar_parts(text(name, "/spec/reference")).0, registry_digest(name))
    };
    let digests: std::collections::BTreeSet<String> = names.iter().map(digest).collect();
    json!({
        "Id": image["spec"]["digest"], "RepoTags": tags, "RepoDigests": digests,
        "Comment": last_comment(config), "Created": config["created"], "Author": config["author"].as_str().unwrap_or(""),
        "Config": config["config"], "Architecture": config["architecture"], "Variant": config["variant"].as_str().unwrap_or(""), "Os": config["os"],
        "Size": image["spec"]["size"], "RootFS": {"Type": "layers", "Layers": config["rootfs"]["diff_ids"]},
        "Metadata": {"LastTagTime": image["metadata"]["creationTimestamp"]},
        "Holders": image["status"]["holders"],
    })
}

fn last_comment(config: &Value) -> &str {
    let history = config["history"].as_array();
    history.and_then(|steps| steps.last()?["comment"].as_str()).unwrap_or("")
}

/// `names` are the image's records. `config` is null if it is unavailable.
pub fn summary(names: &[Value], config: &Value) -> Value {
    let image = names.first().cloned().unwrap_or_default();
    let created = unix_seconds(config.get("created").unwrap_or(&image["metadata"]["creationTimestamp"]));
    let labels =
        config.is_object().then(|| config["config"]["Labels"].as_object().cloned().unwrap_or_default());
    let details = inspect(&ImageDetails { image, names: names.to_vec(), ..ImageDetails::default() });

    json!({
        "Id": details["Id"], "ParentId": "", "RepoTags": details["RepoTags"], "RepoDigests": details["RepoDigests"],
        "Created": created, "Size": details["Size"], "SharedSize": -1, "Labels": labels, "Containers": -1,
    })
}

/// Whether a [`summary`] matches the filter `dangling`, `label` or `reference`.
pub fn matches(summary: &Value, field: &str, wanted: &str) -> bool {
    let mut tags = summary["RepoTags"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match field {
        "dangling" => tags.next().is_none() == matches!(wanted, "true" | "1"),
        "label" => summary["Labels"].as_object().is_some_and(|labels| has_label(labels, wanted)),
        _ => tags.any(|name| {
            matches_glob(short_name(wanted), name)
                || matches_glob(short_name(wanted), &familiar_parts(name).0)
        }),
    }
}

/// The image's build steps, oldest first, each with the size of its layer.
pub fn steps(details: &ImageDetails) -> Vec<(Value, i64)> {
    let layers = details.manifest["layers"].as_array().map_or(&[][..], Vec::as_slice);
    let mut sizes = layers.iter().map(|layer| layer["size"].as_i64().unwrap_or(0));
    let history = details.config["history"].as_array().cloned().unwrap_or_default();

    // Some builders record no history for their layers.
    let layers_without_history =
        layers.len().saturating_sub(history.iter().filter(|step| step["empty_layer"] != true).count());
    let all_steps = history.into_iter().chain(std::iter::repeat_n(Value::Null, layers_without_history));

    all_steps
        .map(|step| {
            let size = if step["empty_layer"] == true { 0 } else { sizes.next().unwrap_or(0) };
            (step, size)
        })
        .collect()
}

/// The Engine API's history, newest first.
pub fn history(details: &ImageDetails) -> Vec<Value> {
    let rows = steps(details).into_iter().rev().enumerate().map(|(index, (step, size))| {
        json!({
            "Id": if index == 0 { text(&details.image, "/spec/digest") } else { "<missing>" }, "Created": unix_seconds(&step["created"]),
            "CreatedBy": text(&step, "/created_by"), "Tags": null, "Size": size, "Comment": text(&step, "/comment"),
        })
    });

    rows.collect()
}
