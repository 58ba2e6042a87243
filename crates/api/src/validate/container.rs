//! Validates a container's probes, hooks, environment and mounts, as Kubernetes does.

use serde_json::{Value, json};

use super::pod::one_of;
use super::workload::not_negative;
use crate::errors::Cause;
use crate::names;
use crate::service_accounts::{LIFETIME_RULE, LIFETIMES_S};
use crate::typed::VolumeProjection;

const HANDLERS: [&str; 5] = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"];
/// Pod fields that an environment variable can reference.
const OF_VARIABLES: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Pod fields that a downward API file can reference.
const OF_FILES: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

pub fn probes_and_hooks(at: &str, container: &Value, causes: &mut Vec<Cause>) {
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let at = format!("{at}.{name}");
        let probe = &container[name];
        if probe.is_null() {
            continue;
        }

        handler(&at, probe, causes);
        let counts = ["initialDelaySeconds", "timeoutSeconds", "periodSeconds"];
        for field in counts.iter().chain(&["successThreshold", "failureThreshold"]) {
            not_negative(&format!("{at}.{field}"), &probe[*field], causes);
        }

        if name != "readinessProbe" && probe["successThreshold"].as_i64().is_some_and(|count| count > 1) {
            let field = format!("{at}.successThreshold");
            causes.push(Cause::invalid(&field, &probe["successThreshold"], "must be 1"));
        }
    }

    for name in ["postStart", "preStop"] {
        let hook = &container["lifecycle"][name];
        if !hook.is_null() {
            handler(&format!("{at}.lifecycle.{name}"), hook, causes);
        }
    }
}

/// Containers that are not part of the pod's steady state cannot have probes or hooks.
pub fn no_probes_and_hooks(at: &str, container: &Value, causes: &mut Vec<Cause>) {
    let paths =
        ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle/postStart", "lifecycle/preStop"];
    for path in paths.iter().filter(|path| container.pointer(&format!("/{path}")).is_some()) {
        let why =
            "may not be set for ephemeral containers, nor for init containers without restartPolicy=Always";
        causes.push(Cause::forbidden(&format!("{at}.{}", path.replace('/', ".")), why));
    }
}

fn handler(at: &str, owner: &Value, causes: &mut Vec<Cause>) {
    let mut there = HANDLERS.iter().filter(|name| !owner[**name].is_null());
    let Some(name) = there.next() else {
        return causes.push(Cause::required(at, "must specify a handler type"));
    };

    for more in there {
        causes.push(Cause::forbidden(&format!("{at}.{more}"), "may not specify more than 1 handler type"));
    }

    let at = format!("{at}.{name}");
    let action = &owner[*name];
    if *name == "exec" && action["command"].as_array().is_none_or(Vec::is_empty) {
        causes.push(Cause::required(&format!("{at}.command"), ""));
    }

    if action["port"].as_i64().is_some_and(|port| !(1..=65_535).contains(&port)) {
        let why = "must be between 1 and 65535, inclusive";
        causes.push(Cause::invalid(&format!("{at}.port"), &action["port"], why));
    }

    one_of(&at, action, "scheme", &["HTTP", "HTTPS"], causes);
}

pub fn variables(at: &str, container: &Value, causes: &mut Vec<Cause>) {
    for (index, variable) in container["env"].as_array().into_iter().flatten().enumerate() {
        let at = format!("{at}.env[{index}]");
        let name = variable["name"].as_str().unwrap_or("");
        if name.is_empty() || name.contains(['=', '\0']) {
            let why = "an environment variable name must not be empty or contain '='";
            causes.push(Cause::invalid(&format!("{at}.name"), &json!(name), why));
        }

        let Some(source) = variable.get("valueFrom").and_then(Value::as_object) else { continue };
        let has_value = variable["value"].as_str().is_some_and(|value| !value.is_empty());
        let why = match (source.len(), has_value) {
            (0, _) => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`"
            }
            (_, true) => "may not be specified when `value` is not empty",
            (2.., _) => "may not have more than one field specified at a time",
            _ => "",
        };

        if !why.is_empty() {
            causes.push(Cause::invalid(&format!("{at}.valueFrom"), &variable["valueFrom"], why));
        }

        pod_field(&format!("{at}.valueFrom"), &variable["valueFrom"], OF_VARIABLES, causes);
    }
}

/// Validates the files of a downward API volume, and projected tokens.
pub fn files(at: &str, volume: &Value, causes: &mut Vec<Cause>) {
    let projected = volume["projected"]["sources"].as_array().into_iter().flatten().enumerate();
    let projected = projected.map(|(place, source)| (format!("projected.sources[{place}]."), source));
    for (path, source) in projected.chain([(String::new(), volume)]) {
        for (index, file) in source["downwardAPI"]["items"].as_array().into_iter().flatten().enumerate() {
            pod_field(&format!("{at}.{path}downwardAPI.items[{index}]"), file, OF_FILES, causes);
        }

        let lifetime = VolumeProjection::new(source).service_account_token().expiration_seconds();
        if let Some(seconds) = lifetime.filter(|seconds| !LIFETIMES_S.contains(seconds)) {
            let field = format!("{at}.{path}serviceAccountToken.expirationSeconds");
            causes.push(Cause::invalid(&field, &json!(seconds), LIFETIME_RULE));
        }
    }
}

/// Validates a `fieldRef`, if present. Individual labels and annotations are always allowed.
fn pod_field(at: &str, source: &Value, plain: &[&str], causes: &mut Vec<Cause>) {
    let Some(path) = source["fieldRef"]["fieldPath"].as_str() else { return };
    let field = format!("{at}.fieldRef.fieldPath");
    match path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        Some(("metadata.labels" | "metadata.annotations", key)) if names::is_label_key(key) => {}
        Some(_) => {
            let why = "only metadata.labels['KEY'] and metadata.annotations['KEY'] accept a key";
            causes.push(Cause::invalid(&field, &json!(path), why));
        }
        // An old name of spec.nodeName.
        None if plain.contains(&path) || path == "spec.host" => {}
        None => causes.push(Cause::not_supported(&field, path, plain)),
    }
}

pub fn mounts(at: &str, container: &Value, volumes: &[String], causes: &mut Vec<Cause>) {
    let mut paths = Vec::new();
    for (index, mount) in container["volumeMounts"].as_array().into_iter().flatten().enumerate() {
        let at = format!("{at}.volumeMounts[{index}]");
        let volume = mount["name"].as_str().unwrap_or("");
        let path = mount["mountPath"].as_str().unwrap_or("");

        if !volumes.iter().any(|known| known == volume) {
            let message = format!("Not found: \"{volume}\"");
            causes.push(Cause { reason: "FieldValueNotFound", message, field: format!("{at}.name") });
        }

        if paths.contains(&path) {
            causes.push(Cause::invalid(&format!("{at}.mountPath"), &mount["mountPath"], "must be unique"));
        }

        paths.push(path);
        one_of(&at, mount, "mountPropagation", &["None", "HostToContainer", "Bidirectional"], causes);

        if mount["mountPropagation"] == "Bidirectional" && container["securityContext"]["privileged"] != true
        {
            let why = "Bidirectional needs a privileged container: set securityContext.privileged, or use HostToContainer";
            causes.push(Cause::forbidden(&format!("{at}.mountPropagation"), why));
        }

        for field in ["subPath", "subPathExpr"] {
            let within = mount[field].as_str().unwrap_or("");
            let why = match within {
                _ if within.starts_with('/') => "must be a relative path",
                _ if within.split('/').any(|part| part == "..") => "must not contain '..'",
                _ => continue,
            };
            causes.push(Cause::invalid(&format!("{at}.{field}"), &mount[field], why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pod::check_spec;
    use super::*;

    /// The validation errors of a container with these fields.
    fn wrong(fields: Value) -> String {
        let mut container = json!({"name": "a", "image": "x"});
        container.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let volumes = json!([{"name": "a", "emptyDir": {}}, {"name": "b", "emptyDir": {}}]);
        let causes = check_spec("spec", &json!({"containers": [container], "volumes": volumes}));
        let fields = causes.iter().filter_map(|cause| cause.field.strip_prefix("spec.containers[0]."));
        fields.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_probe_or_hook_has_exactly_one_handler() {
        let run = json!({"command": ["true"]});
        for (fields, expected) in [
            (json!({"readinessProbe": {"exec": run, "periodSeconds": 0, "successThreshold": 2}}), ""),
            (json!({"readinessProbe": {"httpGet": {"port": "of-nobody", "scheme": "HTTP"}}}), ""),
            (json!({"readinessProbe": {"periodSeconds": 3}}), "readinessProbe"),
            (json!({"livenessProbe": {"exec": run, "tcpSocket": {"port": 1}}}), "livenessProbe.tcpSocket"),
            (json!({"livenessProbe": {"exec": run, "periodSeconds": -1}}), "livenessProbe.periodSeconds"),
            (json!({"startupProbe": {"exec": run, "successThreshold": 2}}), "startupProbe.successThreshold"),
            (json!({"startupProbe": {"tcpSocket": {"port": 0}}}), "startupProbe.tcpSocket.port"),
            (json!({"lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}), ""),
            (json!({"lifecycle": {"preStop": {}}}), "lifecycle.preStop"),
            (json!({"lifecycle": {"postStart": {"exec": {}}}}), "lifecycle.postStart.exec.command"),
        ] {
            assert_eq!(wrong(fields.clone()), expected, "{fields}");
        }

        let init = |policy: Value| {
            let probed =
                json!({"name": "i", "image": "x", "restartPolicy": policy, "startupProbe": {"exec": run}});
            let spec = json!({"containers": [{"name": "a", "image": "x"}], "initContainers": [probed]});
            check_spec("spec", &spec).len()
        };
        assert_eq!((init(json!("Always")), init(Value::Null)), (0, 1));
    }

    #[test]
    fn a_variable_has_exactly_one_valid_source() {
        let from = |path: &str| json!({"name": "A", "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let mut both = from("metadata.name");
        both["value"] = json!("x");

        for (variable, expected) in [
            (from("status.podIP"), ""),
            (from("metadata.labels['app.kubernetes.io/name']"), ""),
            (from("spec.foo"), "env[0].valueFrom.fieldRef.fieldPath"),
            (from("metadata.labels"), "env[0].valueFrom.fieldRef.fieldPath"),
            (both, "env[0].valueFrom"),
            (json!({"name": "A", "valueFrom": {}}), "env[0].valueFrom"),
        ] {
            assert_eq!(wrong(json!({"env": [variable]})), expected, "{variable}");
        }
    }

    #[test]
    fn only_a_privileged_container_propagates_mounts_to_the_node() {
        let with = |mode: &str, privileged: bool| {
            let mount = json!({"name": "a", "mountPath": "/a", "mountPropagation": mode});
            wrong(json!({"volumeMounts": [mount], "securityContext": {"privileged": privileged}}))
        };
        assert_eq!(
            [with("None", false), with("HostToContainer", false), with("Bidirectional", true)],
            [""; 3]
        );
        assert_eq!(
            [with("Bidirectional", false), with("rshared", true)],
            ["volumeMounts[0].mountPropagation"; 2]
        );
    }

    #[test]
    fn mount_paths_are_unique_and_subpaths_stay_within_their_volumes() {
        let with = |within: &str| {
            let first = json!({"name": "a", "mountPath": "/a", "subPath": within});
            wrong(json!({"volumeMounts": [first, {"name": "b", "mountPath": "/b"}]}))
        };
        assert_eq!((with("x/..y"), with("")), (String::new(), String::new()));
        assert_eq!([with("../x"), with("/x")], ["volumeMounts[0].subPath", "volumeMounts[0].subPath"]);

        let same = json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/a"}]);
        assert_eq!(wrong(json!({"volumeMounts": same})), "volumeMounts[1].mountPath");
    }
}
