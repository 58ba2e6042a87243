//! Warnings for fields that this release accepts but ignores (schema flag `idle`), or that prevent a pod from
//! starting (`barred`). They never cause a request to be rejected.

use serde_json::Value;

use crate::kinds::Kind;
use crate::schema::{Field, Schema, Shape};
use crate::typed::{CSIDriver, MountPropagation, VolumeMount};

const NO_CSI: &str = "in this release, nothing mounts csi volumes";

/// The warnings for a new object whose kind, or some of whose fields, have no effect.
pub fn of_new(kind: &Kind, document: &Value) -> Vec<String> {
    match kind.idle {
        true if kind == CSIDriver::KIND => vec![format!("CSIDriver is stored but has no effect: {NO_CSI}")],
        true => vec![format!("{} is stored but has no effect in this release", kind.kind)],
        false => warnings(kind.type_name, document),
    }
}

/// A warning for each such field that is set in a document or merge patch.
pub fn warnings(type_name: &str, document: &Value) -> Vec<String> {
    let mut told = Vec::new();
    look(&Shape::Type(type_name.into()), document, String::new(), &mut told);
    told.extend(crate::annotations::warnings(type_name, document));
    if type_name == "networking.v1.Ingress" {
        told.extend(crate::ingress::warnings(&crate::Object(document.clone())));
    }
    told
}

fn look(shape: &Shape, value: &Value, path: String, told: &mut Vec<String>) {
    match (shape, value) {
        (Shape::List(item), Value::Array(items)) => {
            for (index, value) in items.iter().enumerate() {
                look(item, value, format!("{path}[{index}]"), told);
            }
        }
        (Shape::Type(name), Value::Object(map)) => {
            let mount = VolumeMount::new(value);
            let is_shared =
                name == "core.v1.VolumeMount" && mount.mount_propagation() == MountPropagation::Bidirectional;
            if is_shared && mount.mount_path().trim_end_matches('/') == "/dev" {
                told.push(format!("{path}.mountPropagation: Bidirectional acts as HostToContainer at /dev"));
            }
            let fields = Schema::get().lookup(name).map(|kind| &kind.fields);
            for (key, value) in map.iter().filter(|(key, _)| !(path.is_empty() && *key == "status")) {
                let Some(field) = fields.and_then(|fields| fields.get(key)) else { continue };
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                match &field.idle {
                    Some(usual) if asks(field, usual, value) => told.push(match field.barred {
                        true if key == "csi" => {
                            format!("{path} is stored, but {NO_CSI}: a pod that uses it cannot start")
                        }
                        true => format!("{path} is not supported in this release: the pod cannot start"),
                        false => format!("{path} has no effect: this release ignores it"),
                    }),
                    Some(_) => {}
                    None => look(&field.shape, value, path, told),
                }
            }
        }
        _ => {}
    }
}

/// Whether the value differs from the default behavior.
fn asks(field: &Field, usual: &str, value: &Value) -> bool {
    let is_nothing = match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::String(text) => text.is_empty() || text == usual,
        Value::Array(items) => items.is_empty(),
        // An optional reference counts as unset.
        Value::Object(map) => map.is_empty() || map.get("optional") == Some(&Value::Bool(true)),
        Value::Number(number) => number.as_i64() == Some(0),
    };
    !is_nothing && field.default.as_ref() != Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_ignored_fields_that_are_set_cause_a_warning() {
        let container = json!({"name": "a", "volumeDevices": [{"name": "v"}]});
        let spec = json!({"containers": [{"name": "b", "stdin": false}, container], "resourceClaims": [{"name": "r"}], "preemptionPolicy": "Never", "hostUsers": false});
        let pod = json!({"metadata": {"name": "p"}, "spec": spec, "status": {"phase": "Running"}});
        let wanted = ["spec.containers[1].volumeDevices", "spec.resourceClaims"];
        let told = warnings("core.v1.Pod", &pod);
        assert_eq!(told.iter().map(|text| text.split(' ').next().unwrap()).collect::<Vec<_>>(), wanted);
        let volumes = json!([
            {"name": "a", "nfs": {"server": "s"}}, {"name": "b", "secret": {"secretName": "s"}},
            {"name": "c", "emptyDir": {"medium": "HugePages"}}, {"name": "d", "emptyDir": {"medium": "Memory"}},
        ]);
        let barred = |path: &str| format!("{path} is not supported in this release: the pod cannot start");
        let wanted = ["spec.volumes[0].nfs", "spec.volumes[2].emptyDir.medium"].map(barred);
        assert_eq!(warnings("core.v1.Pod", &json!({"spec": {"volumes": volumes}})), wanted);
        let mounts =
            ["/mnt", "/dev"].map(|path| json!({"mountPath": path, "mountPropagation": "Bidirectional"}));
        let wanted = ["volumeMounts[1].mountPropagation: Bidirectional acts as HostToContainer at /dev"];
        assert_eq!(warnings("core.v1.Container", &json!({"volumeMounts": mounts})), wanted);
    }
}
