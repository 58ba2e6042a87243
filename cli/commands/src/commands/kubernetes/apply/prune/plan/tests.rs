//! Tests of the decisions about a set whose parent is in the namespace `shop`.

use api::typed::{ConfigMap, Deployment, Endpoints, Secret};
use serde_json::json;

use super::*;
use crate::commands::kubernetes::discovery;

/// An applied object whose UID is its name.
fn live(kind: &'static Kind, name: &str) -> Live {
    let namespace = if kind.namespaced { "shop" } else { "" };
    let metadata =
        json!({"name": name, "namespace": namespace, "uid": name, "annotations": {LAST_APPLIED: "{}"}});
    Live {
        kind,
        object: Object(json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": metadata})),
    }
}

fn with(mut live: Live, path: &[&str], value: serde_json::Value) -> Live {
    live.object.set(path, value);
    live
}

fn owned(kind: &'static Kind, name: &str, owner: &str) -> Live {
    with(live(kind, name), &["metadata", "ownerReferences"], json!([{"uid": owner}]))
}

#[derive(Default)]
struct Case {
    members: Vec<Live>,
    applied: Vec<Live>,
    related: Vec<Live>,
    prunes_data: bool,
}

impl Case {
    #[track_caller]
    fn expect(&self, pruned: &[&str], kept: &[Kept]) {
        let parent = live(Secret::KIND, "set");
        let rules = Rules { parent: &parent, applied: &self.applied, prunes_data: self.prunes_data };
        let related = self.related.iter().map(|live| (live.object.uid().to_string(), live.clone())).collect();
        let plan = rules.plan(rules.obsolete(self.members.clone()), &related);

        assert_eq!(plan.pruned.iter().map(|live| live.object.name()).collect::<Vec<_>>(), pruned);
        assert_eq!(plan.kept.into_iter().map(|(_, reason)| reason).collect::<Vec<_>>(), kept);
    }
}

#[test]
fn second_pass_prunes_nothing() {
    let applied = vec![live(ConfigMap::KIND, "stays")];
    let members = vec![live(ConfigMap::KIND, "goes"), applied[0].clone(), live(Secret::KIND, "set")];
    let mut case = Case { members, applied, ..Case::default() };
    case.expect(&["goes"], &[]);

    case.members[0].object.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    case.expect(&[], &[]);
}

#[test]
fn recreated_object_stays_in_any_version() {
    let scaler = |version| live(Kind::of(version, "HorizontalPodAutoscaler").unwrap(), "web");
    let members = vec![with(scaler("autoscaling/v2"), &["metadata", "uid"], json!("newer"))];
    Case { members, applied: vec![scaler("autoscaling/v1")], ..Case::default() }.expect(&[], &[]);
}

#[test]
fn data_needs_the_flag_and_is_pruned_last() {
    let kinds = DATA_KINDS.into_iter().rev().chain([Deployment::KIND]);
    let case =
        Case { members: kinds.map(|kind| live(kind, kind.short_names[0])).collect(), ..Case::default() };
    case.expect(&["deploy"], &[Kept::Data, Kept::Data, Kept::Data, Kept::Data]);

    Case { prunes_data: true, ..case }.expect(&["deploy", "pvc", "pv", "crd", "ns"], &[]);
}

#[test]
fn indirect_owner_of_a_claim_needs_the_flag_unless_it_is_ephemeral() {
    let related = vec![owned(Pod::KIND, "pod", "db"), owned(PersistentVolumeClaim::KIND, "pod-data", "pod")];
    let mut case = Case { members: vec![live(StatefulSet::KIND, "db")], related, ..Case::default() };
    case.expect(&[], &[Kept::OwnsData("shop/persistentvolumeclaim/pod-data".into())]);

    case.related[0].object.set(&["spec", "volumes"], json!([{"name": "data", "ephemeral": {}}]));
    case.expect(&["db"], &[]);
}

#[test]
fn stateful_set_that_deletes_its_claims_needs_the_flag() {
    let set = |policy: &str| {
        let spec = json!({"volumeClaimTemplates": [{}], "persistentVolumeClaimRetentionPolicy": {"whenDeleted": policy}});
        with(live(StatefulSet::KIND, policy), &["spec"], spec)
    };

    Case { members: vec![set("Delete"), set("Retain")], ..Case::default() }
        .expect(&["Retain"], &[Kept::DeletesClaims]);
}

#[test]
fn no_flag_deletes_what_the_set_needs() {
    let widget = owned(discovery::tests::sample().find("widgets").unwrap(), "toy", "owner");
    let members = vec![
        live(Namespace::KIND, "shop"),
        live(CustomResourceDefinition::KIND, "widgets.a.test"),
        live(Namespace::KIND, "owner"),
    ];

    let kept =
        ["shop/secret/set", "widget.a.test/toy", "widget.a.test/toy"].map(|name| Kept::Needed(name.into()));
    Case { members, applied: vec![widget], prunes_data: true, ..Case::default() }.expect(&[], &kept);
}

#[test]
fn inherited_labels_and_other_owners_prevent_pruning() {
    let inherited = |live| with(live, &["metadata", "annotations"], json!({}));
    let members = vec![
        inherited(owned(Endpoints::KIND, "web", "service")),
        inherited(live(PersistentVolumeClaim::KIND, "copy")),
        owned(ConfigMap::KIND, "adopted", "operator"),
        owned(ConfigMap::KIND, "ours", "set"),
        owned(ConfigMap::KIND, "follows", "ours"),
    ];

    Case { members, prunes_data: true, ..Case::default() }.expect(&["ours"], &[Kept::Owned]);
}

#[test]
fn cycle_of_owners_ends() {
    let related = vec![owned(PersistentVolumeClaim::KIND, "a", "b"), owned(ConfigMap::KIND, "b", "a")];
    Case { members: vec![live(ConfigMap::KIND, "goes")], related, ..Case::default() }.expect(&["goes"], &[]);
}
