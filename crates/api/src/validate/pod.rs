//! Validates pods and pod templates.

use serde_json::{Value, json};

use super::{container, placement, scheduling, volume};
use crate::errors::Cause;
use crate::names;
use crate::object::Object;
use crate::quantity::Quantity;
use crate::typed::{Container, PodSpec};

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = check_spec("spec", &object.0["spec"]);
    causes.extend(scheduling::check_gated_pod(object));
    causes
}

/// An update may only change images, the grace period and the deadline, add tolerations, and remove
/// scheduling gates. While the pod has any, it may also narrow the choice of nodes.
pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let gates = old.list("/spec/schedulingGates");
    if let Some(added) = new.list("/spec/schedulingGates").iter().find(|gate| !gates.contains(gate)) {
        let why = format!("only deletion is allowed, but found new scheduling gate {}", added["name"]);
        return vec![Cause::forbidden("spec.schedulingGates", &why)];
    }

    if crate::network::named_by(old) != crate::network::named_by(new) {
        let why = "a pod's network is immutable: recreate the pod in the other network";
        return vec![Cause::forbidden(&format!("metadata.annotations[{}]", crate::network::NETWORK), why)];
    }

    let kept = new.list("/spec/tolerations");
    let is_kept = |old: &Value| {
        let parts = |toleration: &Value| {
            ["key", "operator", "value", "effect"]
                .map(|part| toleration[part].as_str().unwrap_or("").to_string())
        };
        kept.iter().any(|new| parts(new) == parts(old))
    };

    if !old.list("/spec/tolerations").iter().all(is_kept) {
        return vec![Cause::forbidden(
            "spec.tolerations",
            "an existing toleration may change only in its tolerationSeconds",
        )];
    }

    let placed = old.text("/spec/nodeName");
    let stays = placed.is_empty() || placed == new.text("/spec/nodeName");

    let before = old.list("/spec/ephemeralContainers");
    if !new.list("/spec/ephemeralContainers").starts_with(before) {
        let why = "existing ephemeral containers may not be removed or changed";
        return vec![Cause::forbidden("spec.ephemeralContainers", why)];
    }

    if stays && frozen_part(scheduling::narrowed(old, new).as_ref().unwrap_or(old)) == frozen_part(new) {
        return Vec::new();
    }

    vec![Cause::forbidden(
        "spec",
        "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)",
    )]
}

fn frozen_part(object: &Object) -> Value {
    let mut spec = object.0["spec"].clone();
    let Value::Object(map) = &mut spec else { return spec };

    let free = [
        "activeDeadlineSeconds",
        "tolerations",
        "terminationGracePeriodSeconds",
        "nodeName",
        "schedulingGates",
        "ephemeralContainers",
    ];

    for field in free {
        map.remove(field);
    }

    for list in ["containers", "initContainers"] {
        for container in map.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            container["image"] = Value::Null;
        }
    }

    spec
}

/// Validates the pod or template spec at `path`.
pub fn check_spec(path: &str, spec: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    let containers = spec["containers"].as_array().map(Vec::as_slice).unwrap_or(&[]);
    if containers.is_empty() {
        causes.push(Cause::required(&format!("{path}.containers"), ""));
    }

    let volumes = volumes(path, spec, &mut causes);
    let mut seen: Vec<&str> = Vec::new();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for (index, container) in spec[list].as_array().into_iter().flatten().enumerate() {
            let at = format!("{path}.{list}[{index}]");
            let name = container["name"].as_str().unwrap_or("");
            if seen.contains(&name) {
                causes.push(Cause::duplicate(&format!("{at}.name"), name));
            }

            seen.push(name);
            check_container(&at, container, &volumes, &mut causes);

            if list == "containers" || container["restartPolicy"] == "Always" {
                container::probes_and_hooks(&at, container, &mut causes);
            } else {
                container::no_probes_and_hooks(&at, container, &mut causes);
            }

            identities(&at, container, &mut causes);
        }
    }

    identities(path, spec, &mut causes);
    for field in ["hostname", "subdomain"] {
        let name = spec[field].as_str().filter(|name| !name.is_empty());
        if let Some(why) = name.and_then(|name| names::problem(names::NameForm::Label, name)) {
            causes.push(Cause::invalid(&format!("{path}.{field}"), &spec[field], why));
        }
    }

    one_of(path, spec, "restartPolicy", &["Always", "OnFailure", "Never"], &mut causes);

    // A pod that requests a sandboxed runtime must not run without one.
    if spec["runtimeClassName"].as_str().is_some_and(|name| !name.is_empty()) {
        let why = "this release runs all containers with its built-in runtime and has no RuntimeClasses";
        causes.push(Cause::forbidden(&format!("{path}.runtimeClassName"), why));
    }

    if spec["hostUsers"] == false {
        let why =
            "user namespaces are not supported: omit this field, and set runAsUser to run as a non-root user";
        causes.push(Cause::forbidden(&format!("{path}.hostUsers"), why));
    }

    if spec["hostPID"] == true && spec["shareProcessNamespace"] == true {
        let why = "a pod with hostPID cannot also have its own shared process namespace";
        let field = format!("{path}.shareProcessNamespace");
        causes.push(Cause::invalid(&field, &spec["shareProcessNamespace"], why));
    }

    one_of(
        path,
        spec,
        "dnsPolicy",
        &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"],
        &mut causes,
    );

    let has_servers = spec["dnsConfig"]["nameservers"].as_array().is_some_and(|servers| !servers.is_empty());
    if spec["dnsPolicy"] == "None" && !has_servers {
        let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        causes.push(Cause::required(&format!("{path}.dnsConfig.nameservers"), why));
    }

    if spec["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0) {
        causes.push(Cause::invalid(
            &format!("{path}.terminationGracePeriodSeconds"),
            &spec["terminationGracePeriodSeconds"],
            "must be greater than or equal to 0",
        ));
    }

    causes.extend(super::labels(&format!("{path}.nodeSelector"), spec.get("nodeSelector")));
    placement::check(path, spec, &mut causes);
    scheduling::check_spec(path, PodSpec::new(spec), &mut causes);

    causes
}

/// Validates user and group IDs. The kernel reads 4294967295 as "unchanged", which would leave the process as
/// root.
fn identities(at: &str, owner: &Value, causes: &mut Vec<Cause>) {
    let security = &owner["securityContext"];
    let single = ["runAsUser", "runAsGroup", "fsGroup"].map(|field| (field, &security[field]));
    let several = security["supplementalGroups"].as_array().into_iter().flatten();
    for (field, value) in single.into_iter().chain(several.map(|group| ("supplementalGroups", group))) {
        if value.as_i64().is_some_and(|id| !(0..=i64::from(i32::MAX)).contains(&id)) {
            let why = "must be between 0 and 2147483647, inclusive";
            causes.push(Cause::invalid(&format!("{at}.securityContext.{field}"), value, why));
        }
    }
}

pub(super) fn one_of(path: &str, spec: &Value, field: &str, allowed: &[&str], causes: &mut Vec<Cause>) {
    if let Some(value) = spec[field].as_str()
        && !allowed.contains(&value)
    {
        causes.push(Cause::not_supported(format!("{path}.{field}").trim_start_matches('.'), value, allowed));
    }
}

/// Validates the volumes and returns their names.
fn volumes(path: &str, spec: &Value, causes: &mut Vec<Cause>) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for (index, volume) in spec["volumes"].as_array().into_iter().flatten().enumerate() {
        let at = format!("{path}.volumes[{index}]");
        let name = volume["name"].as_str().unwrap_or("").to_string();
        if let Some(why) = names::problem(names::NameForm::Label, &name) {
            causes.push(Cause::invalid(&format!("{at}.name"), &json!(name), why));
        }
        if names.contains(&name) {
            causes.push(Cause::duplicate(&format!("{at}.name"), &name));
        }

        let mut sources =
            volume.as_object().into_iter().flat_map(|map| map.keys()).filter(|key| *key != "name");
        let why = "must specify exactly one volume type";

        if sources.next().is_none() {
            causes.push(Cause::required(&at, why));
        }

        causes.extend(sources.map(|source| Cause::forbidden(&format!("{at}.{source}"), why)));
        container::files(&at, volume, causes);
        volume::check_nfs(&at, &volume["nfs"], causes);

        if volume["ephemeral"].is_object() {
            let at = format!("{at}.ephemeral.volumeClaimTemplate.spec");
            causes.extend(volume::check_claim_spec(&at, &volume["ephemeral"]["volumeClaimTemplate"]["spec"]));
        }

        names.push(name);
    }

    names
}

fn check_container(at: &str, container: &Value, volumes: &[String], causes: &mut Vec<Cause>) {
    let name = container["name"].as_str().unwrap_or("");
    if let Some(why) = names::problem(names::NameForm::Label, name) {
        causes.push(Cause::invalid(&format!("{at}.name"), &json!(name), why));
    }
    if container["image"].as_str().unwrap_or("").trim().is_empty() {
        causes.push(Cause::required(&format!("{at}.image"), ""));
    }

    one_of(at, container, "imagePullPolicy", &["Always", "IfNotPresent", "Never"], causes);
    one_of(at, container, "terminationMessagePolicy", &["File", "FallbackToLogsOnError"], causes);
    ports(at, container, causes);
    container::mounts(at, container, volumes, causes);
    container::variables(at, container, causes);
    resources(at, &container["resources"], causes);
    scheduling::check_resources(at, Container::new(container).resources(), causes);
}

fn ports(at: &str, container: &Value, causes: &mut Vec<Cause>) {
    for (index, port) in container["ports"].as_array().into_iter().flatten().enumerate() {
        let at = format!("{at}.ports[{index}]");
        if !(1..=65_535).contains(&port["containerPort"].as_i64().unwrap_or(0)) {
            causes.push(Cause::invalid(
                &format!("{at}.containerPort"),
                &port["containerPort"],
                "must be between 1 and 65535, inclusive",
            ));
        }

        // Clients send zero for an unset port.
        let host_port = &port["hostPort"];
        if !host_port.is_null() && !host_port.as_i64().is_some_and(|number| (0..=65_535).contains(&number)) {
            causes.push(Cause::invalid(
                &format!("{at}.hostPort"),
                host_port,
                "must be between 1 and 65535, inclusive",
            ));
        }

        one_of(&at, port, "protocol", &["TCP", "UDP", "SCTP"], causes);
    }
}

fn resources(at: &str, resources: &Value, causes: &mut Vec<Cause>) {
    let amount = |section: &str, name: &str| {
        resources[section][name].as_str().and_then(|text| Quantity::parse(text).ok())
    };

    for section in ["limits", "requests"] {
        for (name, value) in resources[section].as_object().into_iter().flatten() {
            if amount(section, name).is_some_and(|amount| amount.0 < 0) {
                causes.push(Cause::invalid(
                    &format!("{at}.resources.{section}[{name}]"),
                    value,
                    "must be greater than or equal to 0",
                ));
            }
        }
    }

    let written = |amount: &Value| amount.as_str().map_or(amount.to_string(), String::from);
    for (name, value) in resources["requests"].as_object().into_iter().flatten() {
        if let (Some(request), Some(limit)) = (amount("requests", name), amount("limits", name))
            && request > limit
        {
            causes.push(Cause::invalid(
                &format!("{at}.resources.requests"),
                value,
                &format!(
                    "must be less than or equal to {name} limit of {}",
                    written(&resources["limits"][name])
                ),
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(spec: Value) -> Vec<String> {
        check_spec("spec", &spec).into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn container_errors_are_reported_by_path() {
        let spec = json!({"containers": [
            {"name": "a", "image": "x", "ports": [{"containerPort": 99_999}]},
            {"name": "a", "image": " ", "volumeMounts": [{"name": "none", "mountPath": "rel"}]},
        ]});
        assert_eq!(
            fields(spec),
            [
                "spec.containers[0].ports[0].containerPort",
                "spec.containers[1].name",
                "spec.containers[1].image",
                "spec.containers[1].volumeMounts[0].name",
            ]
        );
    }

    #[test]
    fn a_host_port_is_a_port_or_zero() {
        let spec = |host_port: Value| {
            let ports = json!([{"containerPort": 1}, {"containerPort": 2, "hostPort": host_port}]);
            let container = |name: &str| json!({"name": name, "image": "x", "ports": ports});
            json!({"containers": [container("a")], "initContainers": [container("b")]})
        };

        for fine in [json!(0), json!(1), json!(65_535), Value::Null] {
            assert_eq!(fields(spec(fine.clone())), [""; 0], "{fine}");
        }

        for wrong in [json!(65_536), json!(70_000), json!(-1), json!(1.5), json!("80")] {
            let both = ["spec.containers[0].ports[1].hostPort", "spec.initContainers[0].ports[1].hostPort"];
            assert_eq!(fields(spec(wrong.clone())), both, "{wrong}");
        }
    }

    #[test]
    fn conflicting_fields_are_reported() {
        let spec = |more: Value| {
            let mut spec = json!({"containers": [{"name": "a", "image": "x"}]});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            fields(spec)
        };

        let shared = json!({"hostPID": true, "shareProcessNamespace": true});
        assert_eq!(spec(shared), ["spec.shareProcessNamespace"]);
        assert_eq!(spec(json!({"dnsPolicy": "None"})), ["spec.dnsConfig.nameservers"]);

        let own = json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["1.1.1.1"]}});
        assert_eq!(spec(own), [""; 0]);
        assert_eq!(spec(json!({"hostname": "Bad_Host", "subdomain": "a"})), ["spec.hostname"]);
    }

    #[test]
    fn requests_stay_within_limits() {
        let resources = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1500m"}});
        let spec = json!({"containers": [{"name": "a", "image": "x", "resources": resources}]});
        assert_eq!(fields(spec), ["spec.containers[0].resources.requests"]);
    }

    #[test]
    fn user_ids_must_be_in_range() {
        let with =
            |security| json!({"containers": [{"name": "a", "image": "x", "securityContext": security}]});
        assert_eq!(fields(with(json!({"runAsUser": 2147483647}))), [""; 0]);

        for id in [-5i64, 1 << 31, 4294967295] {
            let found = fields(with(json!({"runAsUser": id})));
            assert_eq!(found, ["spec.containers[0].securityContext.runAsUser"], "{id}");
        }
    }

    #[test]
    fn a_pod_update_can_change_the_image_but_not_the_restart_policy_or_assigned_node() {
        let pod = |image: &str, policy: &str| {
            Object(json!({"spec": {"restartPolicy": policy, "containers": [{"name": "a", "image": image}]}}))
        };
        assert!(check_update(&pod("x:1", "Always"), &pod("x:2", "Always")).is_empty());
        assert_eq!(check_update(&pod("x:1", "Always"), &pod("x:1", "Never")).len(), 1);

        let on = |node: Option<&str>| Object(json!({"spec": {"nodeName": node}}));
        assert!(check_update(&on(None), &on(Some("a"))).is_empty());
        assert_eq!(check_update(&on(Some("a")), &on(None)).len(), 1, "it stays where it is");
    }
}
