//! Fuzz target for patches, which any client that may write can send. Each input is tried in every format.

use serde_json::{Value, json};

use super::PatchFormat;
use crate::kinds::Kind;
use crate::manifest::fuzzing::Target;

pub const TARGETS: &[Target] = &[("patch", patches, check)];

fn patches() -> Vec<Vec<u8>> {
    let patches = [
        json!([
            {"op": "add", "path": "/spec/containers/-", "value": {"name": "b"}},
            {"op": "move", "from": "/spec/containers/-1", "path": "/spec/containers/0"},
            {"op": "copy", "from": "/spec", "path": "/metadata/labels/a~1b~0"},
        ]),
        json!([
            {"op": "test", "path": "/metadata/name", "value": "web"},
            {"op": "replace", "path": "/spec/containers/0/ports/0/containerPort", "value": 81},
            {"op": "remove", "path": "/metadata/finalizers/1"},
        ]),
        json!({"metadata": {"labels": {"app": null}, "$deleteFromPrimitiveList/finalizers": ["a"]}}),
        json!({"spec": {
            "$setElementOrder/containers": [{"name": "b"}, {"name": "a"}],
            "containers": [{"name": "b"}, {"name": "a", "ports": [{"containerPort": 80, "$patch": "delete"}]}],
            "volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"], "hostPath": {"path": "/srv"}}],
        }}),
    ];

    patches.iter().map(|patch| patch.to_string().into_bytes()).collect()
}

/// Checks that the store could read a patched document again.
fn check(bytes: &[u8]) -> Result<bool, String> {
    let Ok(patch) = serde_json::from_slice::<Value>(bytes) else { return Ok(false) };
    let kind = Kind::by_name("Pod").ok_or("there is no kind Pod")?;
    let pod = json!({
        "metadata": {"name": "web", "labels": {"app": "web"}, "finalizers": ["a", "b"]},
        "spec": {
            "containers": [{"name": "a", "ports": [{"containerPort": 80}, {"containerPort": 80, "protocol": "UDP"}]}],
            "volumes": [{"name": "v", "emptyDir": {}}],
        },
    });

    let mut is_accepted = false;
    for format in [PatchFormat::Json, PatchFormat::Merge, PatchFormat::Strategic] {
        let mut document = pod.clone();
        if super::apply(kind, "web", format, &patch, &mut document).is_err() {
            continue;
        }

        if let Err(error) = serde_json::from_str::<Value>(&document.to_string()) {
            return Err(format!("the result of a {format:?} patch is unreadable: {error}"));
        }
        is_accepted = true;
    }

    Ok(is_accepted)
}
