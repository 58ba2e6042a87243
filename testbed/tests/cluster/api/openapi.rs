//! kubectl reads the OpenAPI documents, version 2 in protobuf, and they follow the definitions of custom kinds.

use serde_json::json;

use super::conformance::{kubectl, response};
use super::custom_resources::{DEFINITIONS, definition};
use crate::support::world::World;

const EXPLAIN: &str = "kubectl explain --output=plaintext-openapiv2";

pub fn version_2_describes_builtin_and_custom_kinds(world: &World) {
    let ports = kubectl(world, &format!("{EXPLAIN} deployment.spec.template.spec.containers.ports"));
    assert!(ports.contains("containerPort\t<integer> -required-"), "{ports}");

    let size = json!({"type": "integer", "description": "In meters.", "maximum": 5.5, "enum": [1, 2]});
    let labels = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let mut boats = definition("openapi.test", "v1", "Boat", "boats");
    boats["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
        json!({"type": "object", "properties": {"size": size, "labels": labels}});
    world.api(1).post(DEFINITIONS, &boats).unwrap();

    // kubectl has cached the earlier document.
    let fields = kubectl(world, &format!("{EXPLAIN} boats"));
    assert!(fields.contains("size\t<integer>\n     In meters."), "{fields}");
    assert!(fields.contains("labels\t<map[string]string>"), "{fields}");

    // Other cases may add definitions between the two requests.
    world.until("an unchanged document is not sent again", || {
        let head = response(world, "/openapi/v2", "", b"\r\n\r\n");
        let tag = head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap();
        let condition = format!("If-None-Match: {tag}\r\n");

        response(world, "/openapi/v2", &condition, b"\r\n\r\n").starts_with("HTTP/1.1 304")
    });

    world.run(1, &["skein", "delete", "crd", "boats.openapi.test"]);
    let document = world.api(0).get("/openapi/v2").unwrap();
    assert!(document["definitions"]["io.k8s.api.core.v1.Pod"].is_object());
    assert!(document["definitions"]["test.openapi.v1.Boat"].is_null());
}

pub fn explain_describes_fields_and_says_what_is_ignored(world: &World) {
    let mut canoes = definition("explain.test", "v1", "Canoe", "canoes");
    canoes["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
        json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    world.api(1).post(DEFINITIONS, &canoes).unwrap();

    let pages: [(&str, &[&str]); 5] = [
        ("pod.spec", &["Labels that the pod's node must have.", "This release ignores this field."]),
        ("flowschemas", &["FlowSchema is stored but has no effect"]),
        ("addresspools", &["Addresses that skein may give"]),
        ("canoes", &["APIVersion defines", "What sort of object"]),
        ("canoes.metadata", &["Standard object's metadata", "CreationTimestamp is a timestamp"]),
    ];
    for command in ["kubectl explain", EXPLAIN] {
        for (path, phrases) in pages {
            // kubectl wraps the lines.
            let page = kubectl(world, &format!("{command} {path}"));
            let text = page.split_whitespace().collect::<Vec<_>>().join(" ");

            for &phrase in phrases {
                assert!(text.contains(phrase), "{command} {path} lacks {phrase:?}: {page}");
            }
        }
    }

    world.run(1, &["skein", "delete", "crd", "canoes.explain.test"]);
}
