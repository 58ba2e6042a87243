//! Tests the names, status and summaries of definitions.

use serde_json::json;

use super::*;

fn definition(plural: &str, kind: &str) -> Object {
    let schema = json!({"openAPIV3Schema": {"type": "object", "description": "long"}});
    let mut object = Object(json!({
        "apiVersion": "apiextensions.k8s.io/v1", "metadata": {"name": format!("{plural}.a.test"), "annotations": {"a": "b"}},
        "spec": {"group": "a.test", "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}},
            {"name": "v2", "served": false, "schema": schema},
        ]},
    }));

    crate::defaults::apply(CustomResourceDefinition::KIND.type_name, &mut object.0);
    object
}

#[test]
fn a_definition_is_served_once_its_names_are_free() {
    let mut first = definition("widgets", "Widget");
    let mut second = definition("gadgets", "Widget");
    status::accept_names(&mut first, &[], "now");
    status::accept_names(&mut second, &[&first], "now");
    let [kind] = served_kinds(&first)[..] else { unreachable!() };
    assert_eq!((kind.version, kind.singular, kind.subresources), ("v1", "widget", &["status"][..]));
    assert!(served_kinds(&second).is_empty());
    assert_eq!(second.text("/status/conditions/0/reason"), "ListKindConflict");

    status::accept_names(&mut second, &[], "later");
    assert_eq!(served_kinds(&second).len(), 1);

    // Both now hold the kind, as after concurrent creations. Only the later one reports it, and both stay served.
    let first_before = first.clone();
    let second_before = second.clone();
    status::accept_names(&mut first, &[&second_before], "last");
    status::accept_names(&mut second, &[&first_before], "last");
    assert_eq!((second, first.text("/status/conditions/0/status")), (second_before, "False"));
    assert_eq!(served_kinds(&first), [kind]);
}

#[test]
fn a_change_to_a_summary_keeps_the_rest_of_the_object() {
    let mut object = definition("widgets", "Widget");
    status::accept_names(&mut object, &[], "now");

    let bytes = object.to_vec();
    let mut object_summary = summary::of_definition(&bytes).unwrap();
    assert!(summary::is_summary(&object_summary) && !object_summary.0.to_string().contains("long"));
    assert_eq!(served_kinds(&object_summary), served_kinds(&object));

    mark_terminating(&mut object_summary, "now");
    mark_terminating(&mut object, "now");
    assert_eq!(summary::complete(&object_summary, &bytes), Some(object));

    let custom = summary::of_custom(&bytes).unwrap();
    assert_eq!(summary::complete(&custom, &bytes).unwrap().to_vec(), bytes);
}

#[test]
fn versions_are_ordered_by_preference() {
    let sorted =
        ["v10", "v2", "v1", "v11beta2", "v10beta3", "v3beta1", "v12alpha1", "v11alpha2", "foo1", "foo10"];
    let mut versions = sorted;
    versions.reverse();
    versions.sort_by_key(|version| preference(version));
    assert_eq!(versions, sorted);
}

#[test]
fn unknown_and_empty_keywords_are_removed_and_wrong_types_reported() {
    let mut object = definition("widgets", "Widget");
    let mut problems = crate::decode::Decoded::default();
    let inner = json!({"type": "string", "readOnly": true, "nullable": false, "maxLength": "3"});
    object.0["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
        json!({"required": [], "additionalProperties": inner});
    keywords::decode(&mut object, &mut problems);

    let path = "spec.versions[0].schema.openAPIV3Schema.additionalProperties";
    assert_eq!(problems.unknown, [format!("{path}.readOnly")]);
    assert_eq!(
        problems.report_mistyped,
        [format!("{path}.maxLength: expected an integer, got the string \"3\"")]
    );

    let expected = json!({"additionalProperties": {"type": "string", "maxLength": "3"}});
    assert_eq!(object.0["spec"]["versions"][0]["schema"]["openAPIV3Schema"], expected);
}
