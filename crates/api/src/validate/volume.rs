//! Validates PersistentVolumeClaims, PersistentVolumes and StorageClasses. The controllers match them to each
//! other.

use serde_json::{Value, json};

use super::pod::one_of;
use crate::errors::Cause;
use crate::nfs;
use crate::object::Object;
use crate::quantity::Quantity;

const MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

pub fn check_claim(object: &Object) -> Vec<Cause> {
    let mut causes = check_claim_spec("spec", &object.0["spec"]);
    if let Some(text) = object.annotation(nfs::ANNOTATION)
        && let Err(why) = nfs::volume_spec(&nfs::options_of(&object.0).unwrap_or_default())
    {
        causes.push(Cause::invalid(
            &format!("metadata.annotations[{}]", nfs::ANNOTATION),
            &json!(text),
            &why,
        ));
    }

    causes
}

/// Validates the `nfs` source, which may be null, of the volume at `path`.
pub fn check_nfs(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    let text = |field: &str| source[field].as_str().unwrap_or("");
    let found =
        [("server", nfs::server(text("server")).err()), ("path", nfs::check_path(text("path")).err())];
    for (field, why) in found.into_iter().filter(|_| !source.is_null()) {
        let at = format!("{path}.nfs.{field}");
        if text(field).is_empty() {
            causes.push(Cause::required(&at, ""));
        }

        let why = why.filter(|_| field == "path" || !text(field).is_empty());
        causes.extend(why.map(|why| Cause::invalid(&at, &json!(text(field)), why)));
    }
}

/// Validates the claim or claim template spec at `path`.
pub fn check_claim_spec(path: &str, spec: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    modes(path, spec, &mut causes);
    size(&format!("{path}.resources"), "requests", &spec["resources"]["requests"], &mut causes);
    causes
}

/// An update may only change a claim's size, or set its class if it has none.
pub fn check_claim_update(old: &Object, new: &Object) -> Vec<Cause> {
    let frozen = |object: &Object| {
        let mut spec = object.0["spec"].clone();
        spec["resources"]["requests"] = Value::Null;

        if old.0["spec"]["storageClassName"].is_null() {
            spec["storageClassName"] = Value::Null;
        }
        if old.text("/spec/volumeName").is_empty() {
            spec["volumeName"] = Value::Null;
        }

        spec
    };

    if frozen(old) != frozen(new) {
        let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        return vec![Cause::forbidden("spec", why)];
    }

    if old.annotation(nfs::ANNOTATION) != new.annotation(nfs::ANNOTATION) {
        let why = "a volume's options are immutable: remove the volume and create it again";
        return vec![Cause::forbidden(&format!("metadata.annotations[{}]", nfs::ANNOTATION), why)];
    }

    let asked = |object: &Object| amount(&object.0["spec"]["resources"]["requests"]);
    let field = "spec.resources.requests.storage";
    if asked(new) < asked(old) {
        vec![Cause::forbidden(field, "field can not be less than previous value")]
    } else {
        Vec::new()
    }
}

pub fn check_volume(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    let spec = &object.0["spec"];
    modes("spec", spec, &mut causes);
    size("spec", "capacity", &spec["capacity"], &mut causes);
    one_of("spec", spec, "persistentVolumeReclaimPolicy", &["Delete", "Retain"], &mut causes);

    let places = ["hostPath", "local", "nfs", "csi"].map(|kind| (kind, &spec[kind]));
    let mut places = places.into_iter().filter(|(_, place)| !place.is_null());
    match (places.next(), places.next()) {
        (Some(("csi", _)), None) => {}
        (Some(("nfs", source)), None) => {
            check_nfs("spec", source, &mut causes);
            if let Err(why) =
                nfs::mount_options(object.list("/spec/mountOptions").iter().filter_map(Value::as_str))
            {
                causes.push(Cause::invalid("spec.mountOptions", &spec["mountOptions"], &why));
            }
        }
        (Some((kind, place)), None) => {
            let path = place["path"].as_str().unwrap_or("");
            if !path.starts_with('/') || path.split('/').any(|part| part == "..") {
                let why = "must be an absolute path without '..'";
                causes.push(Cause::invalid(&format!("spec.{kind}.path"), &json!(path), why));
            }
        }
        (None, _) => causes.push(Cause::required(
            "spec",
            "must specify a volume type: this release supports hostPath, local and nfs",
        )),
        (_, Some((kind, _))) => {
            causes.push(Cause::forbidden(&format!("spec.{kind}"), "may not specify more than 1 volume type"))
        }
    }

    if !spec["local"].is_null() && spec["nodeAffinity"]["required"].is_null() {
        causes.push(Cause::required("spec.nodeAffinity", "Local volume requires node affinity"));
    }

    causes
}

/// A volume's location is immutable.
pub fn check_volume_update(old: &Object, new: &Object) -> Vec<Cause> {
    let changed = |fields: &[&str]| fields.iter().any(|field| old.0["spec"][field] != new.0["spec"][field]);
    let mut causes = Vec::new();
    if changed(&["hostPath", "local", "nfs", "csi"]) {
        let why = "spec.persistentvolumesource is immutable after creation";
        causes.push(Cause::forbidden("spec.persistentvolumesource", why));
    }

    for (field, may_come) in [("nodeAffinity", true), ("volumeMode", false)] {
        if changed(&[field]) && !(may_come && old.0["spec"][field].is_null()) {
            causes.push(Cause::invalid(
                &format!("spec.{field}"),
                &new.0["spec"][field],
                "field is immutable",
            ));
        }
    }

    causes
}

pub fn check_class(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    if object.text("/provisioner").is_empty() {
        causes.push(Cause::required("provisioner", ""));
    }

    for (field, allowed) in [
        ("reclaimPolicy", ["Delete", "Retain"]),
        ("volumeBindingMode", ["Immediate", "WaitForFirstConsumer"]),
    ] {
        if !allowed.contains(&object.text(&format!("/{field}"))) {
            causes.push(Cause::not_supported(field, object.text(&format!("/{field}")), &allowed));
        }
    }

    let path = &object.0["parameters"]["path"];
    if path.as_str().is_some_and(|path| !path.starts_with('/') || path.split('/').any(|part| part == "..")) {
        causes.push(Cause::invalid("parameters.path", path, "must be an absolute path without '..'"));
    }

    causes
}

/// The fields that determine how volumes are provisioned are immutable.
pub fn check_class_update(old: &Object, new: &Object) -> Vec<Cause> {
    let fields = ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"];
    let changed = fields.into_iter().filter(|field| old.0[field] != new.0[field]);
    changed
        .map(|field| {
            Cause::forbidden(field, "updates to this field are forbidden: create another StorageClass")
        })
        .collect()
}

pub fn check_driver_update(old: &Object, new: &Object) -> Vec<Cause> {
    super::workload::immutable(old, new, &["attachRequired", "volumeLifecycleModes"])
}

fn modes(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let field = format!("{path}.accessModes");
    let modes = spec["accessModes"].as_array().cloned().unwrap_or_default();
    if modes.is_empty() {
        causes.push(Cause::required(&field, "at least 1 access mode is required"));
    }

    for mode in modes.iter().filter_map(Value::as_str).filter(|mode| !MODES.contains(mode)) {
        causes.push(Cause::not_supported(&field, mode, &MODES));
    }

    if modes.len() > 1 && modes.contains(&json!("ReadWriteOncePod")) {
        causes.push(Cause::forbidden(&field, "may not use ReadWriteOncePod with other access modes"));
    }

    if !matches!(spec["volumeMode"].as_str(), None | Some("Filesystem")) {
        let why = "raw block volumes are not supported: omit this field";
        causes.push(Cause::invalid(&format!("{path}.volumeMode"), &spec["volumeMode"], why));
    }
}

fn amount(amounts: &Value) -> Quantity {
    amounts["storage"].as_str().and_then(|text| Quantity::parse(text).ok()).unwrap_or_default()
}

fn size(path: &str, field: &str, amounts: &Value, causes: &mut Vec<Cause>) {
    let field = format!("{path}.{field}[storage]");
    if amounts["storage"].is_null() {
        causes.push(Cause::required(&field, ""));
    } else if amount(amounts) <= Quantity(0) {
        causes.push(Cause::invalid(&field, &amounts["storage"], "must be greater than zero"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(causes: Vec<Cause>) -> Vec<String> {
        causes.into_iter().map(|cause| cause.field).collect()
    }

    fn claim(spec: Value) -> Object {
        let mut whole =
            json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        Object(json!({"spec": whole}))
    }

    #[test]
    fn a_claim_needs_a_size_and_access_modes() {
        for (spec, wrong) in [
            (json!({}), vec![]),
            (json!({"accessModes": []}), vec!["spec.accessModes"]),
            (json!({"accessModes": ["RWO"]}), vec!["spec.accessModes"]),
            (json!({"accessModes": ["ReadWriteOncePod", "ReadOnlyMany"]}), vec!["spec.accessModes"]),
            (json!({"resources": {}}), vec!["spec.resources.requests[storage]"]),
            (json!({"resources": {"requests": {"storage": "0"}}}), vec!["spec.resources.requests[storage]"]),
            (json!({"volumeMode": "Block"}), vec!["spec.volumeMode"]),
        ] {
            assert_eq!(fields(check_claim(&claim(spec.clone()))), wrong, "{spec}");
        }

        let own =
            json!({"name": "v", "ephemeral": {"volumeClaimTemplate": claim(json!({"accessModes": []})).0}});
        let pod = json!({"containers": [{"name": "c", "image": "x"}], "volumes": [own]});
        let wrong = "spec.volumes[0].ephemeral.volumeClaimTemplate.spec.accessModes";
        assert_eq!(fields(super::super::pod::check_spec("spec", &pod)), [wrong]);
    }

    #[test]
    fn a_claim_may_only_grow_once_it_has_its_class_and_volume() {
        let old = claim(json!({"storageClassName": "a", "volumeName": "v"}));
        let size = |text: &str| json!({"requests": {"storage": text}});
        for (spec, wrong) in [
            (json!({"storageClassName": "a", "volumeName": "v", "resources": size("2Gi")}), vec![]),
            (
                json!({"storageClassName": "a", "volumeName": "v", "resources": size("1Mi")}),
                vec!["spec.resources.requests.storage"],
            ),
            (json!({"storageClassName": "b", "volumeName": "v"}), vec!["spec"]),
            (json!({"storageClassName": "a"}), vec!["spec"]),
        ] {
            assert_eq!(fields(check_claim_update(&old, &claim(spec.clone()))), wrong, "{spec}");
        }

        assert!(check_claim_update(&claim(json!({})), &old).is_empty(), "it gets them once");
    }

    #[test]
    fn a_volume_has_exactly_one_immutable_source() {
        let volume = |more: Value| {
            let mut spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            Object(json!({"spec": spec}))
        };

        let good = volume(json!({"hostPath": {"path": "/srv"}}));
        assert!(check_volume(&good).is_empty());

        for (spec, wrong) in [
            (json!({}), "spec"),
            (json!({"hostPath": {"path": "srv"}}), "spec.hostPath.path"),
            (json!({"hostPath": {"path": "/srv/.."}}), "spec.hostPath.path"),
            (json!({"local": {"path": "/srv"}}), "spec.nodeAffinity"),
            (
                json!({"hostPath": {"path": "/srv"}, "persistentVolumeReclaimPolicy": "Recycle"}),
                "spec.persistentVolumeReclaimPolicy",
            ),
        ] {
            assert_eq!(fields(check_volume(&volume(spec.clone()))), [wrong], "{spec}");
        }

        let moved = check_volume_update(&good, &volume(json!({"hostPath": {"path": "/mnt"}})));
        assert_eq!(fields(moved), ["spec.persistentvolumesource"]);
    }

    #[test]
    fn provisioning_fields_of_a_storage_class_are_immutable() {
        let class = |policy: &str, default: bool| {
            Object(
                json!({"provisioner": "p", "reclaimPolicy": policy, "volumeBindingMode": "Immediate", "allowVolumeExpansion": default}),
            )
        };
        assert!(check_class(&class("Delete", true)).is_empty());
        assert_eq!(fields(check_class(&class("Recycle", true))), ["reclaimPolicy"]);
        assert!(check_class_update(&class("Delete", true), &class("Delete", false)).is_empty());
        assert_eq!(
            fields(check_class_update(&class("Delete", true), &class("Retain", true))),
            ["reclaimPolicy"]
        );
    }
}
