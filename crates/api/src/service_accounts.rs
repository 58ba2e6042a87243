//! Gives a new pod its service account, and the projected volume with the account's token.
//!
//! The API server and the controllers both create pods, and both call [`admit`]. An existing pod is never changed.

use std::path::Path;

use serde_json::{Value, json};

use crate::typed::{Container, MountPropagation, Pod, PodSpec, ServiceAccount, Volume, VolumeMount};
use crate::{Object, containers, names};

/// The account of pods that name none. Every namespace has it.
pub const DEFAULT: &str = "default";
/// The ConfigMap with the cluster's CA certificate. Every namespace has it.
pub const ROOT_CA: &str = "kube-root-ca.crt";
/// The type of Secrets that receive a token, and the annotations that identify their account.
pub const SECRET_TYPE: &str = "kubernetes.io/service-account-token";
pub const NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
pub const UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// The valid lifetimes of a token, and the lifetime of one that requests none.
pub const LIFETIMES_S: std::ops::RangeInclusive<i64> = 600..=1 << 32;
pub const LIFETIME_RULE: &str = "must be at least 600 (10 minutes) and at most 4294967296";
pub const DEFAULT_LIFETIME_S: i64 = 3600;
/// The lifetime that marks an automounted token. Such a token stays valid for much longer.
pub const AUTOMOUNT_LIFETIME_S: i64 = 3607;

const VOLUME_PREFIX: &str = "kube-api-access-";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// The name of a stored pod's account.
pub fn name_of(pod: &Object) -> &str {
    Some(Pod::of(pod).spec().service_account_name()).filter(|name| !name.is_empty()).unwrap_or(DEFAULT)
}

/// The name of the account that a manifest asks for, in either of the two fields.
pub fn requested_by(pod: &Object) -> &str {
    let spec = Pod::of(pod).spec();
    let mut names = [spec.service_account_name(), spec.service_account()].into_iter();
    names.find(|name| !name.is_empty()).unwrap_or(DEFAULT)
}

/// Whether the pod gets a token without asking for one. Its own setting overrides its account's.
pub fn automounts(pod: &Object, account: Option<&Object>) -> bool {
    let account_setting = || ServiceAccount::of(account?).automount_service_account_token();
    Pod::of(pod).spec().automount_service_account_token().or_else(account_setting).unwrap_or(true)
}

/// Whether [`admit`] added this volume.
pub fn is_automounted(volume: Volume<'_>) -> bool {
    volume.name().starts_with(VOLUME_PREFIX) && volume.projected().exists()
}

/// Completes a new pod. `account` is the one that it [requests](requested_by), and may be created later.
pub fn admit(pod: &mut Object, account: Option<&Object>, random: u64) {
    if pod.annotation_is_true(containers::CONTAINER) || !Pod::of(pod).spec().exists() {
        return;
    }

    set_account(pod);
    if !automounts(pod, account) {
        return;
    }

    // A copy of another pod already has the volume.
    let existing = automounted_name(pod);
    let name = existing.clone().unwrap_or_else(|| names::generate(VOLUME_PREFIX, random));
    let spec = Pod::of(pod).spec();
    let targets = CONTAINER_LISTS.into_iter().zip([spec.containers(), spec.init_containers()]);
    let targets = targets.flat_map(|(list, containers)| {
        let mountable = containers.enumerate().filter(move |(_, container)| can_mount(spec, *container));
        mountable.map(move |(index, _)| (list, index))
    });

    let targets: Vec<(&str, usize)> = targets.collect();
    for (list, index) in &targets {
        let mount = json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH});
        Container::edit_json(&mut pod.0["spec"][*list][*index]).volume_mounts().push(mount);
    }

    if existing.is_none() && !targets.is_empty() {
        Pod::edit(pod).spec().volumes().push(volume(&name));
    }
}

fn set_account(pod: &mut Object) {
    let name = requested_by(pod).to_string();
    let mut edit = Pod::edit(pod);
    edit.spec().service_account_name().set(&name);
    edit.spec().service_account().set(&name);
}

fn automounted_name(pod: &Object) -> Option<String> {
    Pod::of(pod).spec().volumes().find(|volume| is_automounted(*volume)).map(|volume| volume.name().into())
}

fn volume(name: &str) -> Value {
    let namespace = json!({"apiVersion": "v1", "fieldPath": "metadata.namespace"});
    let sources = json!([
        {"serviceAccountToken": {"expirationSeconds": AUTOMOUNT_LIFETIME_S, "path": "token"}},
        {"configMap": {"name": ROOT_CA, "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": namespace}]}},
    ]);

    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": sources}})
}

/// Whether the mount can be added without hiding another one or keeping the container from starting.
fn can_mount(spec: PodSpec<'_>, container: Container<'_>) -> bool {
    // In most images, /var/run is a link to /run.
    let paths = [MOUNT_PATH, &MOUNT_PATH["/var".len()..]].map(Path::new);
    container.volume_mounts().all(|mount| {
        let mount_path = Path::new(mount.mount_path());
        let is_compatible = |path: &&Path| {
            !mount_path.starts_with(path)
                && (!path.starts_with(mount_path) || allows_mount_points(spec, mount))
        };
        paths.iter().all(is_compatible)
    })
}

fn allows_mount_points(spec: PodSpec<'_>, mount: VolumeMount<'_>) -> bool {
    let is_writable = |volume: Volume<'_>| {
        let claim = volume.persistent_volume_claim();
        volume.empty_dir().exists()
            || volume.host_path().exists()
            || volume.ephemeral().exists()
            || (claim.exists() && !claim.read_only())
    };

    !mount.read_only()
        && mount.mount_propagation() != MountPropagation::Bidirectional
        && spec.volumes().any(|volume| volume.name() == mount.name() && is_writable(volume))
}

/// Restores what [`admit`] added, so that a pod can be replaced by the manifest that it was created from.
pub fn preserve(old: &Object, new: &mut Object) {
    let before = Pod::of(old).spec();
    if !Pod::of(new).spec().exists() {
        return;
    }

    if !before.service_account().is_empty() && before.service_account() == before.service_account_name() {
        // Pods from before admission can also have both fields, and then get the same values again.
        set_account(new);
    }

    let Some(name) = automounted_name(old) else { return };
    restore(before.json(), &mut new.0["spec"], "volumes", &name);

    for list in CONTAINER_LISTS {
        let old_containers = before.json()[list].as_array().into_iter().flatten();
        let new_containers = new.0["spec"].get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (old, new) in old_containers.zip(new_containers) {
            restore(old, new, "volumeMounts", &name);
        }
    }
}

/// Puts the item with this name back in its place in a list. A merge patch may have moved it.
fn restore(old: &Value, new: &mut Value, list: &str, name: &str) {
    let is_named = |item: &Value| item["name"] == name;
    let Some(index) = old[list].as_array().and_then(|items| items.iter().rposition(is_named)) else { return };
    let Some(new) = new.as_object_mut() else { return };
    let Value::Array(items) = new.entry(list).or_insert_with(|| json!([])) else { return };
    let current_item = items.iter().rposition(is_named).map(|at| items.remove(at));
    items.insert(index.min(items.len()), current_item.unwrap_or_else(|| old[list][index].clone()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{defaults, validate};

    fn manifest(mut spec: Value) -> Object {
        spec["initContainers"] = json!([{"name": "i", "image": "x:1"}]);
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "c", "image": "x:1"}]);
        }

        let mut pod = Object(json!({"metadata": {"name": "p"}, "spec": spec}));
        defaults::apply(Pod::KIND.type_name, &mut pod.0);
        pod
    }

    fn admitted(mut pod: Object, account: Option<&Object>) -> Object {
        admit(&mut pod, account, 7);
        pod
    }

    fn has_token<'a>(mut containers: impl Iterator<Item = Container<'a>>) -> bool {
        containers
            .all(|container| container.volume_mounts().any(|mount| mount.name().starts_with(VOLUME_PREFIX)))
    }

    #[test]
    fn every_container_gets_the_volume_once() {
        let pod = admitted(manifest(json!({})), None);
        let spec = Pod::of(&pod).spec();
        assert!(has_token(spec.containers()) && has_token(spec.init_containers()));
        assert_eq!((spec.service_account_name(), spec.volumes().len()), (DEFAULT, 1));
        assert_eq!(validate::create(Pod::KIND, &pod), Ok(()));

        let mut readmitted_pod = admitted(pod.clone(), None);
        defaults::apply(Pod::KIND.type_name, &mut readmitted_pod.0);
        assert_eq!(readmitted_pod, pod);
    }

    #[test]
    fn the_pods_setting_overrides_its_accounts() {
        for (of_pod, of_account, expected) in [
            (None, None, true),
            (None, Some(false), false),
            (Some(true), Some(false), true),
            (Some(false), Some(true), false),
        ] {
            let account = Object(json!({"automountServiceAccountToken": of_account}));
            let pod = admitted(manifest(json!({"automountServiceAccountToken": of_pod})), Some(&account));
            assert_eq!(has_token(Pod::of(&pod).spec().containers()), expected, "{of_pod:?} {of_account:?}");
        }
    }

    #[test]
    fn the_deprecated_field_names_the_account_unless_the_current_one_does() {
        let name = |spec| name_of(&admitted(manifest(spec), None)).to_string();
        assert_eq!(name(json!({"serviceAccount": "a"})), "a");
        assert_eq!(name(json!({"serviceAccount": "a", "serviceAccountName": "b"})), "b");
    }

    #[test]
    fn a_docker_style_container_is_unchanged() {
        let mut pod = manifest(json!({}));
        pod.set_annotation(containers::CONTAINER, "true");
        assert_eq!(admitted(pod.clone(), None), pod);
    }

    #[test]
    fn a_container_with_a_conflicting_mount_gets_no_token() {
        let volumes = json!([{"name": "e", "emptyDir": {}}, {"name": "s", "secret": {"secretName": "s"}}]);
        for (mount, expected) in [
            (json!({"name": "e", "mountPath": "/var/run"}), true),
            (json!({"name": "s", "mountPath": "/run/secrets/app"}), true),
            (json!({"name": "s", "mountPath": "/run/secrets"}), false),
            (json!({"name": "e", "mountPath": "/var/run/", "readOnly": true}), false),
            (json!({"name": "e", "mountPath": "/run", "mountPropagation": "Bidirectional"}), false),
            (json!({"name": "e", "mountPath": MOUNT_PATH}), false),
            (json!({"name": "s", "mountPath": format!("{MOUNT_PATH}/token")}), false),
        ] {
            let containers = json!([{"name": "c", "image": "x:1", "volumeMounts": [mount]}]);
            let pod = admitted(manifest(json!({"volumes": volumes, "containers": containers})), None);
            assert_eq!(has_token(Pod::of(&pod).spec().containers()), expected, "{mount}");
        }
    }

    #[test]
    fn a_pod_can_be_replaced_by_its_manifest_but_not_change_its_account() {
        let is_accepted = |old: &Object, mut new: Object| {
            preserve(old, &mut new);
            validate::update(Pod::KIND, old, &new).is_ok()
        };
        let spec_with_volume = json!({"serviceAccount": "a", "volumes": [{"name": "e", "emptyDir": {}}]});

        for written in [json!({}), json!({"serviceAccountName": "a"}), spec_with_volume].map(manifest) {
            let stored = admitted(written.clone(), None);
            let mut reordered = stored.clone();
            reordered.0["spec"]["volumes"].as_array_mut().unwrap().reverse();
            assert!(is_accepted(&stored, written.clone()) && is_accepted(&stored, reordered));
            assert!(!is_accepted(&stored, manifest(json!({"serviceAccountName": "b"}))));
            assert!(is_accepted(&written, written.clone()), "a pod from before admission");
        }
    }
}
