//! Tests of the generated views and editors.

use serde_json::json;

use super::*;

#[test]
fn absent_and_zero_differ_where_kubernetes_distinguishes_them() {
    let zero = Object(json!({"spec": {"completions": 0, "suspend": false, "selector": {}}}));
    let absent = Object(json!({}));
    let read = |job| {
        let spec = Job::of(job).spec();
        (spec.completions(), spec.suspend(), spec.selector().exists(), Job::of(job).status().failed())
    };
    assert_eq!(read(&zero), (Some(0), Some(false), true, 0));
    assert_eq!(read(&absent), (None, None, false, 0));
}

#[test]
fn a_document_of_the_wrong_shape_reads_as_absent() {
    let pod = Object(json!({"metadata": 3, "spec": {"containers": "x", "nodeName": [], "nodeSelector": 1}}));
    let spec = Pod::of(&pod).spec();
    assert_eq!((pod.meta().name(), spec.node_name(), spec.containers().len()), ("", "", 0));
    assert!(spec.node_selector().is_empty() && !spec.containers().exists());
}

#[test]
fn an_enum_keeps_a_value_that_it_does_not_know() {
    for (text, phase) in
        [("Running", PodPhase::Running), ("Paused", PodPhase::Other("Paused")), ("", PodPhase::Other(""))]
    {
        let pod = Object(json!({"status": {"phase": text}}));
        let mut copy = Object::default();
        assert_eq!(Pod::of(&pod).status().phase(), phase);
        Pod::edit(&mut copy).status().phase().set(phase);
        assert_eq!(copy, pod);
    }

    assert_eq!(Pod::of(&Object::default()).status().phase(), PodPhase::Unset);
}

#[test]
fn an_edit_changes_only_its_field() {
    let mut pod = Object(json!({"new": 1, "spec": {"new": [], "containers": [{"name": "a", "new": null}]}}));
    let mut edit = Pod::edit(&mut pod);
    for mut container in edit.spec().containers().items() {
        container.image().set("i");
    }

    edit.metadata().labels().key("a/b").set("c");
    let spec = json!({"new": [], "containers": [{"name": "a", "image": "i", "new": null}]});
    assert_eq!(pod.0, json!({"new": 1, "metadata": {"labels": {"a/b": "c"}}, "spec": spec}));
}

#[test]
fn removing_an_absent_field_creates_nothing() {
    let mut job = Object(json!({}));
    assert!(!job.edit_meta().annotations().key("a").remove());

    job.edit_meta().finalizers().retain(|_| false).omit_if_empty();
    job.edit_meta().labels().set_if_present(Object::default().meta().labels());
    Job::edit(&mut job).status().active().set_or_omit(0);
    assert_eq!(job.0, json!({}));
}

#[test]
fn an_emptied_list_stays_until_it_is_omitted() {
    let mut pod = Object(json!({"metadata": {"finalizers": ["a"]}}));
    pod.edit_meta().finalizers().retain(|name| name != "a");
    assert_eq!(pod.0, json!({"metadata": {"finalizers": []}}));
    pod.edit_meta().finalizers().omit_if_empty();
    assert_eq!(pod.0, json!({"metadata": {}}));
}

#[test]
fn an_owner_of_another_group_is_another_kind() {
    for (version, expected) in [("apps/v1", true), ("apps.example.com/v1", false), ("v1", false)] {
        let owner = json!({"apiVersion": version, "kind": "StatefulSet"});
        assert_eq!(OwnerReference::new(&owner).is(StatefulSet::KIND), expected, "{version}");
    }
}
