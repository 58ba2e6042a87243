//! What pods and workloads refer to, and the markers that make "delete it if nothing uses it" atomic.
//!
//! A transaction can compare only single keys, so it cannot require that no user has appeared. Instead, a write that
//! adds a reference also rewrites that reference's marker, and a deletion requires that the marker is as it was in
//! the view that showed no user. Users do not compare the marker, so they never conflict with each other.
//!
//! Controllers write no markers: their pods refer only to what the workload refers to already.

use std::collections::BTreeSet;

use agent_cluster::clock;
use agent_cluster::store::TransactionBuilder;
use api::containers::CONTAINER;
use api::kinds::Kind;
use api::needs::{self, Thing};
use api::pod_security::template;
use api::typed::{
    ControllerRevision, CronJob, DaemonSet, Deployment, Image, Job, Namespace, Network,
    PersistentVolumeClaim, Pod, ReplicaSet, ReplicationController, StatefulSet,
};
use api::{Object, keys};
use raft_store::{Version, View};
use sha2::{Digest, Sha256};

/// The cluster version from which every node writes markers.
const MARKERS_SINCE: Version = Version(6);

/// Pods, and the kinds that create them.
pub const USER_KINDS: [&Kind; 8] = [
    Pod::KIND,
    Deployment::KIND,
    StatefulSet::KIND,
    DaemonSet::KIND,
    CronJob::KIND,
    Job::KIND,
    ReplicaSet::KIND,
    ReplicationController::KIND,
];

/// Those, and the revisions of StatefulSets and DaemonSets. Workloads come first.
pub const TEMPLATE_KINDS: [&Kind; 9] = [
    Deployment::KIND,
    StatefulSet::KIND,
    DaemonSet::KIND,
    CronJob::KIND,
    Job::KIND,
    ReplicationController::KIND,
    ReplicaSet::KIND,
    ControllerRevision::KIND,
    Pod::KIND,
];

/// Something that an object uses. Claims are identified by their store keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reference {
    Claim(String),
    /// Any claim in this namespace that a controller derives from a template.
    TemplatedClaims(String),
    /// A claim that a Compose container writes to.
    ComposeWrite(String),
    /// A claim that a stack writes to.
    StackWrite(String),
    Network(String),
    /// A digest, or a full name with a tag.
    Image(String),
}

impl Reference {
    /// References of one sort share 256 markers, so none needs to be cleaned up. A collision costs only a retry.
    fn marker(&self) -> String {
        let (category, name) = match self {
            Reference::Claim(key) => ("claims", key),
            Reference::TemplatedClaims(namespace) => ("claim-templates", namespace),
            Reference::ComposeWrite(key) => ("compose-writes", key),
            Reference::StackWrite(key) => ("stack-writes", key),
            Reference::Network(name) => ("networks", name),
            Reference::Image(name) => ("images", name),
        };

        format!("a/references/{category}/{}", Sha256::digest(name.as_bytes())[0])
    }

    fn object_key(&self) -> Option<String> {
        match self {
            Reference::Claim(key) => Some(key.clone()),
            Reference::Network(name) => Some(keys::object(Network::KIND, "", name)),
            _ => None,
        }
    }
}

pub fn claim_key(namespace: &str, name: &str) -> String {
    keys::object(PersistentVolumeClaim::KIND, namespace, name)
}

/// The references through which a claim can be used.
pub fn to_claim(claim: &Object) -> Vec<Reference> {
    vec![
        Reference::Claim(claim_key(claim.namespace(), claim.name())),
        Reference::TemplatedClaims(claim.namespace().into()),
    ]
}

/// The references through which an image record can be used.
pub fn to_image(record: &Object) -> Vec<Reference> {
    let spec = Image::of(record).spec();
    let names = [spec.reference(), spec.digest(), spec.index()];
    let names = names.into_iter().chain(spec.platforms().map(|platform| platform.digest()));
    names.filter(|name| !name.is_empty()).map(|name| Reference::Image(name.into())).collect()
}

fn references_of(kind: &Kind, object: &Object) -> BTreeSet<Reference> {
    if kind != Namespace::KIND && template(kind, object).is_none() {
        return BTreeSet::new();
    }

    let references = needs::of_kind(Some(kind), object).into_iter().filter_map(|need| match need.thing {
        Thing::Image(name) => Some(Reference::Image(name)),
        Thing::Claims(_) => Some(Reference::TemplatedClaims(object.namespace().into())),
        Thing::Object { kind, name, .. } if kind == Network::KIND.kind => Some(Reference::Network(name)),
        Thing::Object { kind, namespace, name } if kind == PersistentVolumeClaim::KIND.kind => {
            Some(Reference::Claim(claim_key(&namespace, &name)))
        }
        Thing::Object { .. } | Thing::Preferred { .. } | Thing::RunningImage(_) => None,
    });
    references.collect()
}

/// Adds the markers of the references that a write adds to its transaction.
pub fn mark_added(
    mut plan: TransactionBuilder,
    view: &View,
    kind: &Kind,
    old: Option<&Object>,
    new: &Object,
) -> TransactionBuilder {
    let old_references = old.map(|old| references_of(kind, old)).unwrap_or_default();
    let mut added_references: Vec<Reference> =
        references_of(kind, new).difference(&old_references).cloned().collect();
    if kind == StatefulSet::KIND {
        added_references.push(Reference::TemplatedClaims(new.namespace().into()));
    }

    // Other pods wait for a missing claim or network. A container's request fails instead, so it must notice a
    // deletion that commits first.
    if new.annotation_is_true(CONTAINER) {
        for key in added_references.iter().filter_map(Reference::object_key) {
            plan = plan.expect_unchanged(&key, view.get(key.as_bytes()));
        }
    }

    mark(plan, view, &added_references)
}

fn markers(view: &View, references: &[Reference]) -> BTreeSet<String> {
    if view.version() < MARKERS_SINCE {
        return BTreeSet::new();
    }
    references.iter().map(Reference::marker).collect()
}

/// Announces a new user of these references.
pub fn mark(mut plan: TransactionBuilder, view: &View, references: &[Reference]) -> TransactionBuilder {
    for key in markers(view, references) {
        // The store skips a write of the same value.
        plan = plan.put(&key, clock::random_u64().to_string());
    }
    plan
}

/// Makes a transaction fail if one of these references has gained a user since `view`.
pub fn expect_no_new_users(
    mut plan: TransactionBuilder,
    view: &View,
    references: &[Reference],
) -> TransactionBuilder {
    for key in markers(view, references) {
        plan = plan.expect_unchanged(&key, view.get(key.as_bytes()));
    }
    plan
}

#[cfg(test)]
mod tests {
    use api::network;
    use serde_json::json;

    use super::*;
    use agent_cluster::testing::Bed;

    #[test]
    fn a_deletion_fails_after_a_write_that_adds_a_reference_but_not_after_other_writes() {
        let metadata =
            json!({"name": "data", "namespace": "default", "annotations": {network::NETWORK: "back"}});
        let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
        let pod =
            json!({"metadata": metadata, "spec": {"containers": [{"image": "app"}], "volumes": volumes}});

        let workload = json!({"metadata": {"namespace": "default"}, "spec": {"template": pod}});
        let cron_job = json!({"metadata": {"namespace": "default"}, "spec": {"jobTemplate": workload}});
        let targets = [
            to_claim(&Object(json!({"metadata": metadata}))),
            to_image(&Object(json!({"spec": {"reference": "docker.io/library/app:latest"}}))),
            vec![Reference::Network("back".into())],
        ];

        for (kind, user) in [(Pod::KIND, pod), (Deployment::KIND, workload), (CronJob::KIND, cron_job)] {
            let user = Object(user);
            for old in [None, Some(&user)] {
                let mut bed = Bed::upgraded();
                let view = bed.view();
                assert!(bed.commit(mark_added(TransactionBuilder::new(), &view, kind, old, &user).build()));

                for target in &targets {
                    let deletion = expect_no_new_users(TransactionBuilder::new(), &view, target);
                    assert_eq!(bed.commit(deletion.build()), old.is_some(), "{} {target:?}", kind.kind);
                }
            }
        }
    }
}
