//! Tests which image a stack's template stands for, through rebuilds, restarts and rollbacks.

use agent_cluster::testing::Bed;
use api::typed::{Deployment, Workload};
use raft_store::Version;
use serde_json::json;

use super::*;
use crate::objects::revisions;

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

fn tag(bed: &mut Bed, name: &str, digit: &str) {
    let spec = json!({"reference": format!("docker.io/library/{name}"), "digest": digest(digit)});
    bed.create("Image", json!({"metadata": {"name": object_names(name)[0]}, "spec": spec}));
}

fn deployment(images: &[&str], digits: &[&str]) -> Object {
    let digests: Vec<String> = digits.iter().map(|digit| digest(digit)).collect();
    let containers: Vec<_> = images.iter().map(|image| json!({"name": "c", "image": image})).collect();
    let template = json!({"metadata": {"annotations": {IMAGE_DIGESTS: digests.join(",")}}, "spec": {"containers": containers}});
    let metadata = json!({"name": "web", "namespace": "default", "uid": "web"});

    Object(json!({"kind": "Deployment", "metadata": metadata, "spec": {"template": template}}))
}

/// Admits a write, and adds the revision that the controller would.
fn deploy(bed: &mut Bed, old: Option<&Object>, new: &Object) {
    assert!(bed.commit(admit(TransactionBuilder::new(), &bed.view(), Deployment::KIND, old, new).build()));

    let owner = json!({"kind": "Deployment", "name": "web", "uid": "web", "controller": true});
    let metadata = json!({"name": format!("web-{}", bed.view().revision().0), "ownerReferences": [owner]});
    bed.create("ReplicaSet", json!({"metadata": metadata, "spec": new.0["spec"]}));
}

/// The last digit of each container's pin.
fn pins(bed: &Bed, workload: &Object) -> String {
    let view = bed.view();
    let template = Workload::of(workload).spec().template();
    let digests = images(template).map(|image| pinned_digest(&view, workload.namespace(), template, image));

    digests.map(|digest| digest.and_then(|digest| digest.chars().last()).unwrap_or('-')).collect()
}

fn restarted(bed: &Bed, old: &Object, time: &str) -> Object {
    let mut new = old.clone();
    new.0["spec"]["template"]["metadata"]["annotations"]["kubectl.kubernetes.io/restartedAt"] = json!(time);
    revisions::follow_tags(old, &mut new, &bed.view());

    new
}

#[test]
fn each_container_keeps_its_image_after_the_tags_have_moved() {
    let mut bed = Bed::upgraded();
    for (name, digit) in [("a:1", "1"), ("b:1", "1"), ("c:1", "2")] {
        tag(&mut bed, name, digit);
    }

    let web = deployment(&["a:1", "b:1", "c:1"], &["1", "2"]);
    deploy(&mut bed, None, &web);
    for (name, digit) in [("a:1", "2"), ("b:1", "3"), ("c:1", "3")] {
        tag(&mut bed, name, digit);
    }

    assert_eq!(pins(&bed, &web), "112");
    assert!(holds::record(&bed.view(), &digest("1")).is_some());
    assert_eq!(needed(&bed.view()).len(), 3);
}

#[test]
fn listed_digest_of_another_name_or_namespace_is_not_pinned() {
    let mut bed = Bed::upgraded();
    tag(&mut bed, "own:1", "1");
    tag(&mut bed, "private:1", "2");

    let forged = deployment(&["own:1"], &["2"]);
    deploy(&mut bed, None, &forged);
    assert_eq!(pins(&bed, &forged), "-");
    assert_eq!(needed(&bed.view()), []);

    let mut web = deployment(&["own:1"], &["1"]);
    deploy(&mut bed, None, &web);
    web.set(&["metadata", "namespace"], json!("other"));
    assert_eq!(pins(&bed, &web), "-");
}

#[test]
fn digest_of_an_update_is_pinned_only_for_its_stack() {
    let mut bed = Bed::upgraded();
    tag(&mut bed, "app:1", "1");
    tag(&mut bed, "pulled:1", "2");

    let state = json!({"keptImages": {"app:1": {"tag": digest("1"), "running": digest("2")}}});
    let key = stack_updates::key(STATE_PREFIX, "default", "shop");
    assert!(bed.commit(TransactionBuilder::new().put(&key, state.to_string()).build()));

    for (stack, pin) in [("other", "-"), ("shop", "2")] {
        let mut web = deployment(&["app:1"], &["2"]);
        web.0["spec"]["template"]["metadata"]["labels"] = json!({stacks::STACK: stack});

        deploy(&mut bed, None, &web);
        assert_eq!(pins(&bed, &web), pin);
    }
}

#[test]
fn nothing_is_pinned_before_the_upgrade() {
    let mut bed = Bed::at_version(Version(7), &[]);
    tag(&mut bed, "app:1", "1");

    let web = deployment(&["app:1"], &["1"]);
    deploy(&mut bed, None, &web);
    assert_eq!((pins(&bed, &web).as_str(), needed(&bed.view()).len()), ("-", 0));
}

#[test]
fn restart_takes_a_new_build_but_not_one_that_was_rolled_back() {
    let mut bed = Bed::upgraded();
    tag(&mut bed, "app:1", "1");
    let first = deployment(&["app:1"], &["1"]);
    deploy(&mut bed, None, &first);

    tag(&mut bed, "app:1", "2");
    let second = restarted(&bed, &first, "noon");
    deploy(&mut bed, Some(&first), &second);
    assert_eq!(pins(&bed, &second), "2");

    let after_rollback = restarted(&bed, &first, "evening");
    let warnings = revisions::warnings(&bed.view(), Deployment::KIND, &first, &after_rollback);
    assert_eq!(pins(&bed, &after_rollback), "1");
    assert!(warnings[0].contains("keeps the image 111111111111"), "{warnings:?}");
}

#[test]
fn new_image_name_gets_its_own_pin() {
    let mut bed = Bed::upgraded();
    tag(&mut bed, "app:1", "1");
    tag(&mut bed, "app:2", "2");
    let first = deployment(&["app:1"], &["1"]);
    deploy(&mut bed, None, &first);

    let mut second = deployment(&["app:2"], &["1"]);
    revisions::follow_tags(&first, &mut second, &bed.view());
    deploy(&mut bed, Some(&first), &second);
    assert_eq!(pins(&bed, &second), "2");
}
