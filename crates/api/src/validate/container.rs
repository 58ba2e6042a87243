//! Validates a container's probes, hooks, environment and mounts, as Kubernetes does.

use serde_json::json;

use super::values::{PORT_RULE, check_not_negative, check_one_of, is_port, items_with_paths};
use crate::errors::Cause;
use crate::names;
use crate::service_accounts::{LIFETIME_RULE, LIFETIMES_S};
use crate::typed::{
    Container, DownwardAPIVolumeFile, LifecycleHandler, List, MountPropagation, ObjectFieldSelector, Probe,
    Volume,
};

/// Pod fields that an environment variable can reference.
const ENV_FIELDS: &[&str] = &[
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
const FILE_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

fn probes(container: Container<'_>) -> [(&'static str, Probe<'_>); 3] {
    [
        ("livenessProbe", container.liveness_probe()),
        ("readinessProbe", container.readiness_probe()),
        ("startupProbe", container.startup_probe()),
    ]
}

fn hooks(container: Container<'_>) -> [(&'static str, LifecycleHandler<'_>); 2] {
    let lifecycle = container.lifecycle();
    [("lifecycle.postStart", lifecycle.post_start()), ("lifecycle.preStop", lifecycle.pre_stop())]
}

pub fn check_probes_and_hooks(at: &str, container: Container<'_>, causes: &mut Vec<Cause>) {
    for (field, probe) in probes(container).into_iter().filter(|(_, probe)| probe.exists()) {
        let at = format!("{at}.{field}");
        check_handler(&at, probe, causes);

        check_not_negative(&at, "initialDelaySeconds", probe.initial_delay_seconds(), causes);
        check_not_negative(&at, "timeoutSeconds", probe.timeout_seconds(), causes);
        check_not_negative(&at, "periodSeconds", probe.period_seconds(), causes);
        check_not_negative(&at, "successThreshold", probe.success_threshold(), causes);
        check_not_negative(&at, "failureThreshold", probe.failure_threshold(), causes);

        if field != "readinessProbe" && probe.success_threshold() > 1 {
            let field = format!("{at}.successThreshold");
            causes.push(Cause::invalid(&field, &json!(probe.success_threshold()), "must be 1"));
        }
    }

    for (field, hook) in hooks(container).into_iter().filter(|(_, hook)| hook.exists()) {
        check_handler(&format!("{at}.{field}"), Probe::new(hook.json()), causes);
    }
}

/// Containers that are not part of the pod's steady state cannot have probes or hooks.
pub fn forbid_probes_and_hooks(at: &str, container: Container<'_>, causes: &mut Vec<Cause>) {
    let why = "may not be set for ephemeral containers, nor for init containers without restartPolicy=Always";
    let probes = probes(container).map(|(field, probe)| (field, probe.exists()));
    let hooks = hooks(container).map(|(field, hook)| (field, hook.exists()));
    for (field, exists) in probes.into_iter().chain(hooks) {
        if exists {
            causes.push(Cause::forbidden(&format!("{at}.{field}"), why));
        }
    }
}

/// Validates the handler of a probe or a hook. They have the same handler types, except for `grpc` and `sleep`.
fn check_handler(at: &str, handler: Probe<'_>, causes: &mut Vec<Cause>) {
    let types = [
        ("exec", handler.exec().exists()),
        ("httpGet", handler.http_get().exists()),
        ("tcpSocket", handler.tcp_socket().exists()),
        ("grpc", handler.grpc().exists()),
        ("sleep", LifecycleHandler::new(handler.json()).sleep().exists()),
    ];
    let mut present_types = types.into_iter().filter_map(|(field, exists)| exists.then_some(field));
    let Some(first) = present_types.next() else {
        return causes.push(Cause::required(at, "must specify a handler type"));
    };

    for field in present_types {
        causes.push(Cause::forbidden(&format!("{at}.{field}"), "may not specify more than 1 handler type"));
    }

    let at = format!("{at}.{first}");
    if handler.exec().exists() {
        if handler.exec().command().is_empty() {
            causes.push(Cause::required(&format!("{at}.command"), ""));
        }
    } else if handler.http_get().exists() {
        check_port(&at, handler.http_get().port().as_int(), causes);
        check_one_of(&at, "scheme", handler.http_get().scheme(), &["HTTP", "HTTPS"], causes);
    } else if handler.tcp_socket().exists() {
        check_port(&at, handler.tcp_socket().port().as_int(), causes);
    } else {
        check_port(&at, handler.grpc().port_json().as_i64(), causes);
    }
}

fn check_port(at: &str, port: Option<i64>, causes: &mut Vec<Cause>) {
    if port.is_some_and(|port| !is_port(port)) {
        causes.push(Cause::invalid(&format!("{at}.port"), &json!(port), PORT_RULE));
    }
}

pub fn check_env(at: &str, container: Container<'_>, causes: &mut Vec<Cause>) {
    for (at, variable) in items_with_paths(at, "env", container.env()) {
        let name = variable.name();
        if name.is_empty() || name.contains(['=', '\0']) {
            let why = "an environment variable name must not be empty or contain '='";
            causes.push(Cause::invalid(&format!("{at}.name"), &json!(name), why));
        }

        let source = variable.value_from();
        let Some(fields) = source.json().as_object() else { continue };
        let has_value = variable.value().is_some_and(|value| !value.is_empty());
        let why = match (fields.len(), has_value) {
            (0, _) => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`"
            }
            (_, true) => "may not be specified when `value` is not empty",
            (2.., _) => "may not have more than one field specified at a time",
            _ => "",
        };

        if !why.is_empty() {
            causes.push(Cause::invalid(&format!("{at}.valueFrom"), source.json(), why));
        }

        check_field_ref(&format!("{at}.valueFrom"), source.field_ref(), ENV_FIELDS, causes);
    }
}

/// Validates the files of a downward API volume, and projected tokens.
pub fn check_files(at: &str, volume: Volume<'_>, causes: &mut Vec<Cause>) {
    for (at, source) in items_with_paths(at, "projected.sources", volume.projected().sources()) {
        check_downward_api(&at, source.downward_api().items(), causes);

        let lifetime = source.service_account_token().expiration_seconds();
        if let Some(seconds) = lifetime.filter(|seconds| !LIFETIMES_S.contains(seconds)) {
            let field = format!("{at}.serviceAccountToken.expirationSeconds");
            causes.push(Cause::invalid(&field, &json!(seconds), LIFETIME_RULE));
        }
    }

    check_downward_api(at, volume.downward_api().items(), causes);
}

fn check_downward_api<'a>(at: &str, files: List<'a, DownwardAPIVolumeFile<'a>>, causes: &mut Vec<Cause>) {
    for (at, file) in items_with_paths(at, "downwardAPI.items", files) {
        check_field_ref(&at, file.field_ref(), FILE_FIELDS, causes);
    }
}

/// Validates a `fieldRef`, if present. Individual labels and annotations are always allowed.
fn check_field_ref(at: &str, selector: ObjectFieldSelector<'_>, allowed: &[&str], causes: &mut Vec<Cause>) {
    let Some(path) = selector.field_path_json().as_str() else { return };
    let field = format!("{at}.fieldRef.fieldPath");
    match path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        Some(("metadata.labels" | "metadata.annotations", key)) if names::is_label_key(key) => {}
        Some(_) => {
            let why = "only metadata.labels['KEY'] and metadata.annotations['KEY'] accept a key";
            causes.push(Cause::invalid(&field, &json!(path), why));
        }
        // An old name of spec.nodeName.
        None if allowed.contains(&path) || path == "spec.host" => {}
        None => causes.push(Cause::not_supported(&field, path, allowed)),
    }
}

pub fn check_mounts(at: &str, container: Container<'_>, volumes: &[&str], causes: &mut Vec<Cause>) {
    let mut paths = Vec::new();
    for (at, mount) in items_with_paths(at, "volumeMounts", container.volume_mounts()) {
        let volume = mount.name();
        if !volumes.contains(&volume) {
            let message = format!("Not found: \"{volume}\"");
            causes.push(Cause { reason: "FieldValueNotFound", message, field: format!("{at}.name") });
        }

        if paths.contains(&mount.mount_path()) {
            causes.push(Cause::invalid(
                &format!("{at}.mountPath"),
                mount.mount_path_json(),
                "must be unique",
            ));
        }
        paths.push(mount.mount_path());

        let propagation = mount.mount_propagation();
        check_one_of(
            &at,
            "mountPropagation",
            propagation,
            &["None", "HostToContainer", "Bidirectional"],
            causes,
        );
        if propagation == MountPropagation::Bidirectional
            && container.security_context().privileged() != Some(true)
        {
            let why = "Bidirectional needs a privileged container: set securityContext.privileged, or use HostToContainer";
            causes.push(Cause::forbidden(&format!("{at}.mountPropagation"), why));
        }

        for (field, path) in [("subPath", mount.sub_path()), ("subPathExpr", mount.sub_path_expr())] {
            let why = if path.starts_with('/') {
                "must be a relative path"
            } else if path.split('/').any(|part| part == "..") {
                "must not contain '..'"
            } else {
                continue;
            };
            causes.push(Cause::invalid(&format!("{at}.{field}"), &json!(path), why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pod::check_spec;
    use super::*;
    use crate::typed::PodSpec;
    use serde_json::Value;

    /// The validation errors of a container with these fields.
    fn invalid_fields(fields: Value) -> String {
        let mut container = json!({"name": "a", "image": "x"});
        container.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let volumes = json!([{"name": "a", "emptyDir": {}}, {"name": "b", "emptyDir": {}}]);
        let causes =
            check_spec("spec", PodSpec::new(&json!({"containers": [container], "volumes": volumes})));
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
            assert_eq!(invalid_fields(fields.clone()), expected, "{fields}");
        }

        let init = |policy: Value| {
            let probed =
                json!({"name": "i", "image": "x", "restartPolicy": policy, "startupProbe": {"exec": run}});
            let spec = json!({"containers": [{"name": "a", "image": "x"}], "initContainers": [probed]});
            check_spec("spec", PodSpec::new(&spec)).len()
        };
        assert_eq!((init(json!("Always")), init(Value::Null)), (0, 1));
    }

    #[test]
    fn a_variable_has_exactly_one_valid_source() {
        let from = |path: &str| json!({"name": "A", "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let mut value_and_source = from("metadata.name");
        value_and_source["value"] = json!("x");

        for (variable, expected) in [
            (from("status.podIP"), ""),
            (from("metadata.labels['app.kubernetes.io/name']"), ""),
            (from("spec.foo"), "env[0].valueFrom.fieldRef.fieldPath"),
            (from("metadata.labels"), "env[0].valueFrom.fieldRef.fieldPath"),
            (value_and_source, "env[0].valueFrom"),
            (json!({"name": "A", "valueFrom": {}}), "env[0].valueFrom"),
        ] {
            assert_eq!(invalid_fields(json!({"env": [variable]})), expected, "{variable}");
        }
    }

    #[test]
    fn only_a_privileged_container_propagates_mounts_to_the_node() {
        let errors_for = |mode: &str, privileged: bool| {
            let mount = json!({"name": "a", "mountPath": "/a", "mountPropagation": mode});
            invalid_fields(json!({"volumeMounts": [mount], "securityContext": {"privileged": privileged}}))
        };
        assert_eq!(
            [
                errors_for("None", false),
                errors_for("HostToContainer", false),
                errors_for("Bidirectional", true)
            ],
            [""; 3]
        );
        assert_eq!(
            [errors_for("Bidirectional", false), errors_for("rshared", true)],
            ["volumeMounts[0].mountPropagation"; 2]
        );
    }

    #[test]
    fn mount_paths_are_unique_and_subpaths_stay_within_their_volumes() {
        let errors_for = |sub_path: &str| {
            let first = json!({"name": "a", "mountPath": "/a", "subPath": sub_path});
            invalid_fields(json!({"volumeMounts": [first, {"name": "b", "mountPath": "/b"}]}))
        };
        assert_eq!((errors_for("x/..y"), errors_for("")), (String::new(), String::new()));
        assert_eq!(
            [errors_for("../x"), errors_for("/x")],
            ["volumeMounts[0].subPath", "volumeMounts[0].subPath"]
        );

        let mounts_at_one_path = json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/a"}]);
        assert_eq!(invalid_fields(json!({"volumeMounts": mounts_at_one_path})), "volumeMounts[1].mountPath");
    }
}
