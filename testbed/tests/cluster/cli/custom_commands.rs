//! The CLI with custom kinds. The commands are in `custom_commands.txt`.

use serde_json::{Value, json};

use crate::api::custom_resources::definition;
use crate::cli::compatibility::run_lines;
use crate::support::world::World;

const GROUP: &str = "cli.test";

fn widget_definition() -> Value {
    let size =
        json!({"type": "integer", "default": 1, "description": "How many there are. Any number will do."});
    let spec = json!({"type": "object", "required": ["size"], "properties": {
        "size": size, "other": {"type": "integer"}, "color": {"type": "string"},
    }});
    let items = json!({"type": "array", "items": {"type": "integer"}});

    let version = |name: &str| {
        json!({
            "name": name, "served": true, "storage": name == "v1",
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "items": items}}},
            "subresources": {"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
            "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}],
        })
    };

    let mut widgets = definition(GROUP, "v1", "Widget", "widgets");
    widgets["spec"]["versions"] = json!([version("v1beta1"), version("v1")]);
    widgets["spec"]["names"]["shortNames"] = json!(["wd"]);

    widgets
}

pub fn commands_handle_custom_kinds(world: &World) {
    let object = |version: &str, kind: &str| json!({"apiVersion": format!("{GROUP}/{version}"), "kind": kind, "metadata": {"name": "a"}});
    let mut objects = vec![object("v1", "Widget")];
    let mut definitions = vec![widget_definition()];
    objects[0]["spec"] = json!({"color": "red", "size": 2});
    objects[0]["items"] = json!([1]);

    for (kind, plural) in [("Service", "services"), ("Secret", "secrets"), ("Deployment", "deployments")] {
        let mut namesake = object("v1", kind);
        namesake["data"] = json!({"note": "visible"});
        objects.push(namesake);
        definitions.push(definition(GROUP, "v1", kind, plural));
    }

    for definition in &mut definitions[..3] {
        definition["spec"]["names"]["categories"] = json!(["toys"]);
    }

    let mut large = definition(GROUP, "v1", "Large", "larges");
    large["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"] =
        json!({"spec": {"type": "string", "description": "x".repeat(300_000)}});

    let conflict = [definition(GROUP, "v2", "Widget", "gadgets"), object("v2", "Widget")];
    let text =
        |documents: &[Value]| documents.iter().map(|document| format!("{document}\n")).collect::<String>();
    let files = [
        ("widgets.yaml", text(&[objects, definitions].concat())),
        ("large.yaml", text(&[large])),
        ("conflict.yaml", text(&conflict)),
    ];

    run_lines(world, include_str!("custom_commands.txt"), "custom-commands", &files);
}
