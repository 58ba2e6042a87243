//! Tests what objects need, and that every field of a pod that names something is classified.

use std::collections::BTreeSet;

use super::*;
use crate::containers::names;
use crate::schema::{Schema, Shape};
use crate::stacks::PER_NODE_CLAIMS;
use crate::stacks::task::TASK;
use Strength::{Ended, Parked, Restart, Rollback, Running};

fn object(api_version: &str, kind: &str, spec: Value) -> Object {
    let metadata = json!({"name": "db", "namespace": "n"});
    Object(json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}))
}

fn workload(kind: &str, replicas: i64, annotations: Value) -> Object {
    let template =
        json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"image": "app"}]}});
    let claims = json!([{"metadata": {"name": "data"}}]);
    object(
        "apps/v1",
        kind,
        json!({"replicas": replicas, "template": template, "volumeClaimTemplates": claims}),
    )
}

fn need_for_volume(user: &Object, volume: &str) -> Option<Strength> {
    let mut claim = containers::claim(&names::of_object(volume).unwrap(), containers::NAMED);
    claim.set_annotation(containers::NAME, volume);

    let has_claim = |need: &Need| matches!(&need.thing, Thing::Claims(family) if family.contains(&claim));
    of(user).into_iter().filter(has_claim).map(|need| need.strength).max()
}

fn named(user: &Object) -> Vec<String> {
    let names = of(user).into_iter().filter_map(|need| match need.thing {
        Thing::Object { kind, namespace, name } => Some(format!("{kind} {namespace}/{name}")),
        Thing::Preferred { name, .. } => Some(format!("pull {name}")),
        Thing::Claims(_) | Thing::Image(_) | Thing::RunningImage(_) => None,
    });
    names.collect()
}

#[test]
fn claims_above_the_present_count_are_parked() {
    let set = workload("StatefulSet", 2, json!({}));
    let volumes = ["data-db-1", "data-db-2", "data-db-old-0", "wal-db-0"];
    assert_eq!(volumes.map(|name| need_for_volume(&set, name)), [Some(Restart), Some(Parked), None, None]);

    let task = json!({"slotVolumes": {"q-1": "q_{{.Task.Slot}}0"}}).to_string();
    let service = workload("Deployment", 2, json!({TASK: task}));
    let volumes = ["q_20", "q_120", "q_21", "p_10"];
    assert_eq!(
        volumes.map(|name| need_for_volume(&service, name)),
        [Some(Restart), Some(Parked), None, None]
    );

    let global = workload("DaemonSet", 0, json!({PER_NODE_CLAIMS: names::of_object("s_logs").unwrap()}));
    assert_eq!(
        ["s_logs_host1", "s_other_host1"].map(|name| need_for_volume(&global, name)),
        [Some(Parked), None]
    );
}

#[test]
fn strength_follows_the_users_state() {
    let strength_of = |user: &Object| of(user)[0].strength;
    let mut pod = object("v1", "Pod", json!({"containers": [{"image": "app"}]}));
    let mut revision = workload("ReplicaSet", 0, json!({}));
    revision.set(&["metadata", "ownerReferences"], json!([{"uid": "1", "controller": true}]));

    assert_eq!(strength_of(&workload("Deployment", 1, json!({}))), Restart);
    assert_eq!(strength_of(&workload("Deployment", 0, json!({}))), Parked);
    assert_eq!(strength_of(&revision), Rollback);
    assert_eq!(strength_of(&pod), Running);

    pod.set(&["status", "phase"], json!("Succeeded"));
    assert_eq!(strength_of(&pod), Ended);
    pod.set_annotation(CONTAINER, "true");
    assert_eq!(strength_of(&pod), Parked);
}

#[test]
fn pod_needs_all_but_its_optional_references() {
    let spec = json!({
        "serviceAccountName": "robot", "imagePullSecrets": [{"name": "login"}],
        "initContainers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "key"}}}]}],
        "containers": [{"envFrom": [{"configMapRef": {"name": "extra", "optional": true}}]}],
        "volumes": [
            {"projected": {"sources": [{"configMap": {"name": "settings"}}]}},
            {"persistentVolumeClaim": {"claimName": "data"}},
        ],
    });

    assert_eq!(
        named(&object("v1", "Pod", spec)),
        [
            "ConfigMap n/settings",
            "Secret n/key",
            "PersistentVolumeClaim n/data",
            "pull login",
            "ServiceAccount n/robot"
        ]
    );
}

#[test]
fn ingresses_gateways_and_issuers_need_their_secrets() {
    let ingress = object("networking.k8s.io/v1", "Ingress", json!({"tls": [{"secretName": "site"}]}));
    let listener = json!({"tls": {"certificateRefs": [{"name": "site", "namespace": "other"}]}});
    let gateway = object("gateway.networking.k8s.io/v1", "Gateway", json!({"listeners": [listener]}));
    let solver = json!({"dns01": {"cloudflare": {"apiTokenSecretRef": {"name": "token"}}}});
    let issuer = object("cert-manager.io/v1", "ClusterIssuer", json!({"acme": {"solvers": [solver]}}));

    assert_eq!(
        [ingress, gateway, issuer].map(|user| named(&user).concat()),
        ["Secret n/site", "Secret other/site", "Secret kube-system/token"]
    );
}

#[test]
fn images_are_found_in_any_document() {
    let digest = format!("sha256:{}", "0a".repeat(32));
    let mut custom =
        object("example.com/v1", "Database", json!({"nodes": [{"image": format!("db@{digest}")}]}));
    custom.set(&["spec", "proxy"], json!({"image": "proxy:1", "annotations": {IMAGE_DIGESTS: "sha256:1"}}));

    let expected = ["docker.io/library/proxy:1".to_string(), "sha256:1".into(), digest];
    assert_eq!(BTreeSet::from_iter(images(&custom)), expected.into());
}

/// The fields that [`of`] reads.
const NEEDS: &str = "
    EnvFromSource.configMapRef EnvFromSource.secretRef EnvVarSource.configMapKeyRef EnvVarSource.secretKeyRef
    PersistentVolumeClaimVolumeSource.claimName PodSpec.imagePullSecrets PodSpec.serviceAccount PodSpec.serviceAccountName
    SecretVolumeSource.secretName Volume.configMap Volume.secret VolumeProjection.configMap VolumeProjection.secret";
/// These name no object, one that no command of skein deletes in bulk, or belong to a feature that pods cannot use.
const OTHER_NAMES: &str = "
    ContainerResizePolicy.resourceName DownwardAPIVolumeFile.fieldRef DownwardAPIVolumeFile.resourceFieldRef EnvVarSource.fieldRef
    EnvVarSource.resourceFieldRef EphemeralContainer.targetContainerName ObjectMeta.generateName
    PersistentVolumeClaimSpec.dataSourceRef PersistentVolumeClaimSpec.storageClassName
    PersistentVolumeClaimSpec.volumeAttributesClassName PersistentVolumeClaimSpec.volumeName PodResourceClaim.resourceClaimName
    PodResourceClaim.resourceClaimTemplateName PodSpec.nodeName PodSpec.priorityClassName PodSpec.runtimeClassName
    PodSpec.schedulerName PodSpec.workloadRef ResourceFieldSelector.containerName
    WindowsSecurityContextOptions.gmsaCredentialSpecName WindowsSecurityContextOptions.runAsUserName";

fn collect_naming_fields(shape: &Shape, visited: &mut BTreeSet<String>, found: &mut BTreeSet<String>) {
    let name = match shape {
        Shape::List(item) | Shape::Map(item) => return collect_naming_fields(item, visited, found),
        Shape::Type(name) if visited.insert(name.clone()) => name,
        _ => return,
    };

    for field in Schema::get().lookup(name).unwrap().fields.values().filter(|field| !field.is_unsupported) {
        let is_object_reference =
            Schema::get().of(&field.shape).is_some_and(|of| of.fields.contains_key("optional"));
        let endings = ["Name", "Ref", "Secrets", "Account"];

        if is_object_reference || endings.iter().any(|ending| field.name.ends_with(ending)) {
            found.insert(format!("{}.{}", name.rsplit('.').next().unwrap(), field.name));
        }
        collect_naming_fields(&field.shape, visited, found);
    }
}

#[test]
fn every_field_of_a_pod_that_names_an_object_is_classified() {
    let mut fields = BTreeSet::new();
    collect_naming_fields(&Shape::Type("core.v1.PodSpec".into()), &mut BTreeSet::new(), &mut fields);

    let classified = NEEDS.split_whitespace().chain(OTHER_NAMES.split_whitespace());
    assert_eq!(
        fields,
        classified.map(String::from).collect(),
        "read a new field in `of`, or list it as no need"
    );
}
