//! Decides which objects, besides the pod itself, wake a pod's task when they change.
//!
//! Services are read only when a container starts. A start that fails for a missing claim or network is
//! retried by a timer.

use std::collections::BTreeSet;

use agent_cluster::store::shared_object;
use agent_cores::pods::fields::non_empty;
use agent_disks::images::object_names;
use api::data_references::{self, DataKind};
use api::typed::{ConfigMap, Image, Job, Pod, Secret, ServiceAccount, StatefulSet};
use api::{Object, containers, keys, pod_spec};
use raft_store::View;

/// What keeps a pod's containers from starting.
#[derive(Debug, Clone, Copy, Default)]
pub struct Obstacles {
    /// The pod waits for its lease, or for the pod that it replaces.
    pub is_held: bool,
    /// The last attempt to start one of its containers failed.
    pub has_failed: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Dependencies {
    /// Keys in the store, whether or not they exist.
    pub keys: BTreeSet<String>,
    /// The pod may be waiting for an image by digest, which can arrive under any name.
    pub all_images: bool,
}

pub fn of(pod: &Object, view: &View, obstacles: Obstacles) -> Dependencies {
    if Pod::of(pod).has_ended() {
        return Dependencies::default();
    }

    let mut store_keys: BTreeSet<String> = account_key(pod).into_iter().collect();
    for reference in data_references::of_pod(pod) {
        let kind = if reference.kind == DataKind::Secret { Secret::KIND } else { ConfigMap::KIND };
        store_keys.insert(keys::object(kind, pod.namespace(), reference.name));
    }

    store_keys
        .extend(pull_secrets(pod, view).iter().map(|name| keys::object(Secret::KIND, pod.namespace(), name)));

    let images = pod_spec::images(Pod::of(pod).spec()).flat_map(object_names);
    store_keys.extend(images.map(|name| keys::object(Image::KIND, "", &name)));

    // The controller decides whether the pod needs a lease. Its status changes too often to follow it all the time.
    for owner in pod.meta().owner_references().filter(|owner| obstacles.is_held && owner.is_controller()) {
        let kind = [StatefulSet::KIND, Job::KIND].into_iter().find(|kind| owner.is(kind));
        store_keys.extend(kind.map(|kind| keys::object(kind, pod.namespace(), owner.name())));
    }

    let may_use_digest = pod.annotation_is_true(containers::CONTAINER)
        || pod.annotation(api::stacks::IMAGE_DIGESTS).is_some()
        || pod_spec::images(Pod::of(pod).spec()).any(|name| name.contains('@'));
    Dependencies { keys: store_keys, all_images: obstacles.has_failed && may_use_digest }
}

/// The names of the pod's pull secrets, or of its ServiceAccount's if it has none.
pub fn pull_secrets(pod: &Object, view: &View) -> Vec<String> {
    let account = account_key(pod).and_then(|key| shared_object(view.get(key.as_bytes())?));
    let secrets = match &account {
        Some(account) => ServiceAccount::of(account).image_pull_secrets(),
        None => Pod::of(pod).spec().image_pull_secrets(),
    };
    secrets.filter_map(|secret| non_empty(secret.name())).map(String::from).collect()
}

/// The key of the pod's ServiceAccount, if that supplies its pull secrets.
fn account_key(pod: &Object) -> Option<String> {
    let spec = Pod::of(pod).spec();
    let name = api::service_accounts::name_of(pod);
    spec.image_pull_secrets().is_empty().then(|| keys::object(ServiceAccount::KIND, pod.namespace(), name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const FAILED: Obstacles = Obstacles { is_held: false, has_failed: true };

    fn pod(spec: Value) -> Object {
        Object(json!({"metadata": {"namespace": "n", "name": "p"}, "spec": spec}))
    }

    /// The store holds only the ServiceAccount `robot`.
    fn dependencies(pod: &Object, obstacles: Obstacles) -> Dependencies {
        let account = json!({"imagePullSecrets": [{"name": "of-account"}]}).to_string().into_bytes();
        of(
            pod,
            &agent_cluster::testing::view(&[(keys::object(ServiceAccount::KIND, "n", "robot"), account)]),
            obstacles,
        )
    }

    fn names(pod: &Object, kind: &api::Kind, obstacles: Obstacles) -> String {
        let prefix = keys::prefix(kind, Some("n"));
        let pod_dependencies = dependencies(pod, obstacles);
        pod_dependencies.keys.iter().filter_map(|key| key.strip_prefix(&prefix)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn referenced_objects_count_before_they_exist() {
        let sources = json!([{"configMap": {"name": "b"}}, {"secret": {"name": "t", "optional": true}}]);
        let pod = pod(json!({
            "volumes": [
                {"name": "v1", "configMap": {"name": "a"}}, {"name": "v2", "secret": {"secretName": "s"}},
                {"name": "v3", "projected": {"sources": sources}}, {"name": "v4", "emptyDir": {}},
            ],
            "containers": [{"envFrom": [{"configMapRef": {"name": "c"}}, {"secretRef": {"name": "u"}}]}],
            "initContainers": [{"env": [{"value": "x"}, {"valueFrom": {"configMapKeyRef": {"name": "d"}}}]}],
            "ephemeralContainers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "v"}}}]}],
            "imagePullSecrets": [{"name": "w"}],
        }));

        assert_eq!(names(&pod, ConfigMap::KIND, FAILED), "a b c d");
        assert_eq!(names(&pod, Secret::KIND, FAILED), "s t u v w");
    }

    #[test]
    fn service_account_counts_without_pull_secrets() {
        for (spec, account, secrets) in [
            (json!({}), "default", ""),
            (json!({"serviceAccountName": "robot"}), "robot", "of-account"),
            (json!({"serviceAccountName": "robot", "imagePullSecrets": [{"name": "own"}]}), "", "own"),
        ] {
            let pod = pod(spec);
            assert_eq!(names(&pod, ServiceAccount::KIND, FAILED), account);
            assert_eq!(names(&pod, Secret::KIND, FAILED), secrets);
        }
    }

    #[test]
    fn other_images_matter_only_to_a_pod_that_may_wait_for_a_digest() {
        let mut tagged_pod = pod(json!({"containers": [{"image": "nginx"}]}));
        let pod_dependencies = dependencies(&tagged_pod, FAILED);
        let key = keys::object(Image::KIND, "", &object_names("docker.io/library/nginx:latest")[0]);
        assert!(pod_dependencies.keys.contains(&key) && !pod_dependencies.all_images);

        tagged_pod.set_annotation(containers::CONTAINER, "true");
        for pod in [tagged_pod, pod(json!({"containers": [{"image": "nginx@sha256:12"}]}))] {
            assert!(dependencies(&pod, FAILED).all_images);
            assert!(!dependencies(&pod, Obstacles::default()).all_images);
        }
    }

    #[test]
    fn controller_counts_only_while_the_pod_is_held() {
        let mut pod = pod(json!({}));
        let held = Obstacles { is_held: true, has_failed: false };
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "controller": true});
        pod.set(&["metadata", "ownerReferences"], json!([owner]));
        assert_eq!(names(&pod, StatefulSet::KIND, held), "db");
        assert_eq!(names(&pod, StatefulSet::KIND, FAILED), "");

        pod.set(&["status", "phase"], json!("Failed"));
        assert_eq!(dependencies(&pod, held), Dependencies::default());
    }
}
