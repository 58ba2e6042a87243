//! Warnings for fields that this release accepts but ignores (schema flag `ignored`), or that prevent a pod from
//! starting (`is_unsupported`), and for likely mistakes. They never cause a request to be rejected.

mod advice;

use serde_json::Value;

use crate::kinds::Kind;
use crate::replication;
use crate::schema::{Field, Schema, Shape};
use crate::signing_requests::asks_for_change;
use crate::typed::{CSIDriver, CertificateSigningRequest, Pod, StorageClass};
use crate::volume_directory::{PATH_PARAMETERS, PROVISIONERS, is_external_provisioner};

const NO_CSI: &str = "in this release, nothing mounts csi volumes";

/// The warnings for a new object whose kind, or some of whose fields, have no effect.
pub fn of_new(kind: &Kind, document: &Value) -> Vec<String> {
    match of_kind(kind) {
        Some(warning) => vec![warning],
        None => warnings(kind.type_name, document),
    }
}

/// The warning for a kind that has no effect. Its description repeats it.
pub(crate) fn of_kind(kind: &Kind) -> Option<String> {
    match kind.is_inert {
        true if kind == CSIDriver::KIND => Some(format!("CSIDriver is stored but has no effect: {NO_CSI}")),
        true => Some(format!("{} is stored but has no effect in this release", kind.kind)),
        false => None,
    }
}

/// Whether a field is a type of volume that skein lacks, and that a PersistentVolume is therefore rejected with.
pub fn is_rejected_source(type_name: &str, field: &Field) -> bool {
    type_name == "core.v1.PersistentVolumeSpec" && field.shape == Shape::Any
}

/// The sentence for the description of a field that causes a warning.
pub(crate) fn field_note(type_name: &str, field: &Field) -> Option<String> {
    if is_rejected_source(type_name, field) {
        return Some("This release rejects a PersistentVolume of this type.".into());
    }

    let subject = match field.ignored.as_deref()? {
        "" if type_name == "core.v1.PersistentVolumeSpec" && field.name == "csi" => {
            format!("a driver other than {}", replication::PROVISIONER)
        }
        "" => "this field".to_string(),
        neutral => format!("a value other than {neutral}"),
    };

    if field.is_unsupported {
        Some(format!("This release does not support {subject}: a pod that uses it cannot start."))
    } else {
        Some(format!("This release ignores {subject}."))
    }
}

/// A warning for each such field that is set in a document or merge patch.
pub fn warnings(type_name: &str, document: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    collect_warnings(&Shape::Type(type_name.into()), document, String::new(), &mut warnings);
    warnings.extend(crate::annotations::warnings(type_name, document));

    let spec = &document["spec"];
    if type_name == "core.v1.PersistentVolume"
        && !spec["mountOptions"][0].is_null()
        && (["hostPath", "local"].iter().any(|kind| !spec[kind].is_null()) || is_replicated(&spec["csi"]))
    {
        warnings.push("spec.mountOptions has no effect: it applies only to nfs volumes".into());
    }

    if type_name == StorageClass::KIND.type_name {
        warnings.extend(class_warnings(document));
    }

    if type_name == "networking.v1.Ingress" {
        warnings.extend(crate::ingress::warnings(&crate::Object(document.clone())));
    }

    warnings
}

/// A patch that does not name the provisioner gets no warning.
fn class_warnings(class: &Value) -> Vec<String> {
    if class["provisioner"].as_str().is_none_or(is_external_provisioner) {
        return Vec::new();
    }

    let set_fields =
        ["allowedTopologies", "mountOptions"].into_iter().filter(|field| !class[field][0].is_null());
    set_fields
        .map(|field| format!("{field} has no effect: it applies only to external provisioners"))
        .chain(local_parameter_warnings(class))
        .collect()
}

fn local_parameter_warnings(class: &Value) -> Vec<String> {
    if !class["provisioner"].as_str().is_some_and(|name| PROVISIONERS.contains(&name)) {
        return Vec::new();
    }

    let warning = |(name, value): (&String, &Value)| {
        if !PATH_PARAMETERS.contains(&name.as_str()) {
            return Some(format!(
                "parameters[{name:?}] has no effect: local volumes have only the parameter path"
            ));
        }

        let is_relative = value.as_str().is_some_and(|path| !path.starts_with('/'));
        is_relative.then(|| format!("parameters[{name:?}] has no effect: give an absolute path"))
    };

    class["parameters"].as_object().into_iter().flatten().filter_map(warning).collect()
}

/// The warning for a write whose change was dropped: to a signing request, or to a pod's ephemeral containers.
/// Omitting the newest container is not a change.
pub fn of_dropped_change(kind: &Kind, requested: &Value, written: &Value) -> Option<String> {
    if kind == CertificateSigningRequest::KIND {
        return asks_for_change(
            CertificateSigningRequest::new(requested),
            CertificateSigningRequest::new(written),
        )
        .then(|| "spec has no effect in an update: delete the request, and create another".into());
    }

    let canonical = |pod: &Value| {
        let mut containers = pod["spec"]["ephemeralContainers"].as_array().cloned().unwrap_or_default();
        for container in containers.iter_mut() {
            crate::canonical::apply("core.v1.EphemeralContainer", container);
        }
        containers
    };

    (kind == Pod::KIND && !canonical(written).starts_with(&canonical(requested)))
        .then(|| "spec.ephemeralContainers has no effect in an update: use 'kubectl debug'".into())
}

fn collect_warnings(shape: &Shape, value: &Value, path: String, warnings: &mut Vec<String>) {
    match (shape, value) {
        (Shape::List(item), Value::Array(items)) => {
            for (index, value) in items.iter().enumerate() {
                collect_warnings(item, value, format!("{path}[{index}]"), warnings);
            }
        }
        (Shape::Type(name), Value::Object(map)) => {
            warnings.extend(advice::of_type(name, value).iter().map(|text| format!("{path}.{text}")));
            let fields = Schema::get().lookup(name).map(|kind| &kind.fields);
            for (key, value) in map.iter().filter(|(key, _)| !(path.is_empty() && *key == "status")) {
                let Some(field) = fields.and_then(|fields| fields.get(key)) else { continue };
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                match &field.ignored {
                    Some(_) if name == "core.v1.PersistentVolumeSpec" && is_replicated(value) => {}
                    Some(neutral) if is_non_default(field, neutral, value) => {
                        warnings.push(match field.is_unsupported {
                            true if key == "csi" => {
                                format!("{path} is stored, but {NO_CSI}: a pod that uses it cannot start")
                            }
                            true => format!("{path} is not supported in this release: the pod cannot start"),
                            false => format!("{path} has no effect: this release ignores it"),
                        })
                    }
                    Some(_) => {}
                    None => collect_warnings(&field.shape, value, path, warnings),
                }
            }
        }
        _ => {}
    }
}

/// Whether this is the `csi` source of a replicated volume, which skein mounts itself.
fn is_replicated(source: &Value) -> bool {
    source["driver"] == replication::PROVISIONER
}

/// Whether the value differs from the default behavior.
fn is_non_default(field: &Field, neutral: &str, value: &Value) -> bool {
    let is_unset = match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::String(text) => text.is_empty() || text == neutral,
        Value::Array(items) => items.is_empty(),
        // An optional reference counts as unset.
        Value::Object(map) => map.is_empty() || map.get("optional") == Some(&Value::Bool(true)),
        Value::Number(number) => number.as_i64() == Some(0),
    };

    !is_unset && field.default.as_ref() != Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_external_provisioners_use_the_mount_options_of_a_class() {
        let class = |provisioner: &str| json!({"provisioner": provisioner, "mountOptions": ["nfsvers=4.1"]});
        let count = |provisioner| warnings(StorageClass::KIND.type_name, &class(provisioner)).len();

        assert_eq!(["a.test/nas", "rancher.io/local-path", "skein.dev/replicated"].map(count), [0, 1, 1]);
    }

    #[test]
    fn ignored_parameters_of_a_local_class_cause_a_warning() {
        let count = |provisioner: &str, parameters: Value| {
            let class = json!({"provisioner": provisioner, "parameters": parameters});
            warnings(StorageClass::KIND.type_name, &class).len()
        };

        assert_eq!(count("skein.dev/local-path", json!({"path": "/mnt/ssd"})), 0);
        assert_eq!(count("rancher.io/local-path", json!({"nodePath": "/mnt/ssd"})), 0);
        assert_eq!(count("rancher.io/local-path", json!({"nodePath": "ssd", "pathPattern": "a"})), 2);
        assert_eq!(count("a.test/nas", json!({"pathPattern": "a"})), 0);
    }

    #[test]
    fn only_ignored_fields_that_are_set_cause_a_warning() {
        let container = json!({"name": "a", "volumeDevices": [{"name": "v"}]});
        let spec = json!({"containers": [{"name": "b", "stdin": false}, container], "resourceClaims": [{"name": "r"}], "preemptionPolicy": "Never", "hostUsers": false});
        let pod = json!({"metadata": {"name": "p"}, "spec": spec, "status": {"phase": "Running"}});
        let expected = ["spec.containers[1].volumeDevices", "spec.resourceClaims"];
        let messages = warnings("core.v1.Pod", &pod);
        assert_eq!(messages.iter().map(|text| text.split(' ').next().unwrap()).collect::<Vec<_>>(), expected);

        let volumes = json!([
            {"name": "a", "rbd": {"image": "s"}}, {"name": "b", "secret": {"secretName": "s"}},
            {"name": "c", "emptyDir": {"medium": "HugePages"}}, {"name": "d", "emptyDir": {"medium": "Memory"}},
        ]);
        let unsupported_message =
            |path: &str| format!("{path} is not supported in this release: the pod cannot start");
        let expected = ["spec.volumes[0].rbd", "spec.volumes[2].emptyDir.medium"].map(unsupported_message);
        assert_eq!(warnings("core.v1.Pod", &json!({"spec": {"volumes": volumes}})), expected);

        let mounts =
            ["/mnt", "/dev"].map(|path| json!({"mountPath": path, "mountPropagation": "Bidirectional"}));
        let expected = ["volumeMounts[1].mountPropagation: Bidirectional acts as HostToContainer at /dev"];
        assert_eq!(warnings("core.v1.Container", &json!({"volumeMounts": mounts})), expected);
    }

    #[test]
    fn values_that_only_kubernetes_rejects_cause_a_warning() {
        let sysctls = json!({"sysctls": [{"name": "kernel/sem"}, {"name": "net.core.somaxconn"}]});
        let claims = json!({"type": "PersistentVolumeClaim", "max": {"storage": "1Gi", "cpu": "1"}});
        for (type_name, value, expected) in [
            ("PodSpec", json!({"securityContext": sysctls}), ""),
            ("PodSpec", json!({"hostIPC": true, "securityContext": sysctls}), "securityContext.sysctls[0]"),
            (
                "PodSpec",
                json!({"hostNetwork": true, "securityContext": sysctls}),
                "securityContext.sysctls[1]",
            ),
            ("ServiceSpec", json!({"clusterIP": "None", "clusterIPs": ["None"]}), ""),
            ("ServiceSpec", json!({"clusterIPs": ["10.96.0.7", "fd00::7"]}), "clusterIPs"),
            ("LimitRangeItem", claims, "max[cpu]"),
        ] {
            let messages = advice::of_type(&format!("core.v1.{type_name}"), &value);
            assert_eq!(
                messages.iter().filter_map(|text| text.split(' ').next()).collect::<String>(),
                expected
            );
        }

        let pod = |containers: Value| json!({"spec": {"ephemeralContainers": containers}});
        let debugged = pod(json!([{"name": "a", "image": "a:1"}]));
        let plain = pod(json!([]));
        assert!(of_dropped_change(Pod::KIND, &debugged, &plain).is_some());
        assert!(of_dropped_change(Pod::KIND, &plain, &debugged).is_none());
    }

    #[test]
    fn the_source_of_a_replicated_volume_causes_no_warning() {
        let count = |driver: &str| {
            let volume = json!({"spec": {"csi": {"driver": driver, "volumeHandle": "a"}}});
            warnings("core.v1.PersistentVolume", &volume).len()
        };

        assert_eq!(count(replication::PROVISIONER), 0);
        assert_eq!(count("example.org/disk"), 1);
    }

    #[test]
    fn sctp_port_of_a_service_causes_a_warning() {
        let ports = json!([{"port": 1}, {"port": 2, "protocol": "SCTP"}, {"port": 3, "protocol": "UDP"}]);
        let messages = warnings("core.v1.Service", &json!({"spec": {"ports": ports}}));

        let paths: Vec<_> = messages.iter().filter_map(|text| text.split(' ').next()).collect();
        assert_eq!(paths, ["spec.ports[1].protocol"]);
    }

    #[test]
    fn likely_mistakes_cause_a_warning() {
        let env = json!([{"name": "A"}, {"name": "A", "value": "$(A):b"}, {"name": "B"}, {"name": "A"}]);
        let resources =
            json!({"limits": {"memory": "512m", "cpu": "5m"}, "requests": {"memory": "107374182400m"}});
        let messages =
            warnings("core.v1.PodSpec", &json!({"containers": [{"env": env, "resources": resources}]}));
        let paths: Vec<_> = messages.iter().filter_map(|text| text.split(' ').next()).collect();
        assert_eq!(paths, ["containers[0].env[3]", "containers[0].resources.limits[memory]"]);
    }
}
