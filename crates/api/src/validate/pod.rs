//! Validates pods and pod templates.

use serde_json::{Value, json};

use super::values::{PORT_RULE, check_not_negative, check_one_of, is_port, items_with_paths};
use super::{container, placement, scheduling, volume};
use crate::errors::Cause;
use crate::names;
use crate::object::Object;
use crate::quantity::Quantity;
use crate::typed::{
    Amount, Container, DnsPolicy, List, Pod, PodSpec, Read, ResourceRequirements, RestartPolicy, Toleration,
};

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = check_spec("spec", Pod::of(object).spec());
    causes.extend(scheduling::check_gated_pod(object));
    causes
}

/// An update may only change images, the grace period and the deadline, add tolerations, and remove
/// scheduling gates. While the pod has any, it may also narrow the choice of nodes.
pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let before = Pod::of(old).spec();
    let after = Pod::of(new).spec();

    let mut gates = after.scheduling_gates();
    if let Some(new_gate) = gates.find(|gate| before.scheduling_gates().all(|old| old.json() != gate.json()))
    {
        let why =
            format!("only deletion is allowed, but found new scheduling gate {}", json!(new_gate.name()));
        return vec![Cause::forbidden("spec.schedulingGates", &why)];
    }

    if crate::network::named_by(old) != crate::network::named_by(new) {
        let why = "a pod's network is immutable: recreate the pod in the other network";
        return vec![Cause::forbidden(&format!("metadata.annotations[{}]", crate::network::NETWORK), why)];
    }

    if !before.tolerations().all(|old| after.tolerations().any(|new| is_same_toleration(old, new))) {
        return vec![Cause::forbidden(
            "spec.tolerations",
            "an existing toleration may change only in its tolerationSeconds",
        )];
    }

    let mut ephemeral = after.ephemeral_containers();
    if !before.ephemeral_containers().all(|old| ephemeral.next().is_some_and(|new| new.json() == old.json()))
    {
        let why = "existing ephemeral containers may not be removed or changed";
        return vec![Cause::forbidden("spec.ephemeralContainers", why)];
    }

    let keeps_node = before.node_name().is_empty() || before.node_name() == after.node_name();
    if keeps_node
        && immutable_part(scheduling::with_narrowed_placement(old, new).as_ref().unwrap_or(old))
            == immutable_part(new)
    {
        return Vec::new();
    }

    vec![Cause::forbidden(
        "spec",
        "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)",
    )]
}

/// Ignores `tolerationSeconds`.
fn is_same_toleration(old: Toleration<'_>, new: Toleration<'_>) -> bool {
    old.key() == new.key()
        && old.operator().as_str() == new.operator().as_str()
        && old.value() == new.value()
        && old.effect().as_str() == new.effect().as_str()
}

fn immutable_part(pod: &Object) -> Value {
    let mut part = Pod::of(pod).spec().json().clone();
    let mut spec = PodSpec::edit_json(&mut part);
    spec.active_deadline_seconds().remove();
    spec.tolerations().remove();
    spec.termination_grace_period_seconds().remove();
    spec.node_name().remove();
    spec.scheduling_gates().remove();
    spec.ephemeral_containers().remove();

    for mut container in spec.containers().items() {
        container.image().remove();
    }
    for mut container in spec.init_containers().items() {
        container.image().remove();
    }

    part
}

/// Validates the pod or template spec at `path`.
pub fn check_spec(path: &str, spec: PodSpec<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    if spec.containers().is_empty() {
        causes.push(Cause::required(&format!("{path}.containers"), ""));
    }

    let volumes = check_volumes(path, spec, &mut causes);
    check_containers(path, spec, &volumes, &mut causes);

    let security = spec.security_context();
    check_id(path, "runAsUser", security.run_as_user(), &mut causes);
    check_id(path, "runAsGroup", security.run_as_group(), &mut causes);
    check_id(path, "fsGroup", security.fs_group(), &mut causes);
    for group in security.supplemental_groups() {
        check_id(path, "supplementalGroups", Some(group), &mut causes);
    }

    for (field, name) in [("hostname", spec.hostname()), ("subdomain", spec.subdomain())] {
        if !name.is_empty()
            && let Some(why) = names::problem(names::NameForm::Label, name)
        {
            causes.push(Cause::invalid(&format!("{path}.{field}"), &json!(name), why));
        }
    }

    check_one_of(
        path,
        "restartPolicy",
        spec.restart_policy(),
        &["Always", "OnFailure", "Never"],
        &mut causes,
    );

    if let Some(class) = crate::runtime_class::name(spec)
        && let Some(why) = names::problem(names::NameForm::Subdomain, class)
    {
        causes.push(Cause::invalid(&format!("{path}.runtimeClassName"), &json!(class), why));
    }

    if spec.host_users() == Some(false) {
        let why =
            "user namespaces are not supported: omit this field, and set runAsUser to run as a non-root user";
        causes.push(Cause::forbidden(&format!("{path}.hostUsers"), why));
    }

    if spec.host_pid() && spec.share_process_namespace() == Some(true) {
        let why = "a pod with hostPID cannot also have its own shared process namespace";
        let field = format!("{path}.shareProcessNamespace");
        causes.push(Cause::invalid(&field, &json!(true), why));
    }

    let policies = ["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"];
    check_one_of(path, "dnsPolicy", spec.dns_policy(), &policies, &mut causes);
    if spec.dns_policy() == DnsPolicy::None && spec.dns_config().nameservers().is_empty() {
        let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        causes.push(Cause::required(&format!("{path}.dnsConfig.nameservers"), why));
    }

    check_not_negative(
        path,
        "terminationGracePeriodSeconds",
        spec.termination_grace_period_seconds(),
        &mut causes,
    );

    causes.extend(super::check_labels(&format!("{path}.nodeSelector"), spec.node_selector()));
    placement::check(path, spec, &mut causes);
    scheduling::check_spec(path, spec, &mut causes);

    causes
}

/// Validates a user or group ID. The kernel reads 4294967295 as "unchanged", which would leave the process as root.
fn check_id(at: &str, field: &str, id: Option<i64>, causes: &mut Vec<Cause>) {
    if id.is_some_and(|id| !(0..=i64::from(i32::MAX)).contains(&id)) {
        let why = "must be between 0 and 2147483647, inclusive";
        causes.push(Cause::invalid(&format!("{at}.securityContext.{field}"), &json!(id), why));
    }
}

/// Validates the volumes and returns their names.
fn check_volumes<'a>(path: &str, spec: PodSpec<'a>, causes: &mut Vec<Cause>) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (at, volume) in items_with_paths(path, "volumes", spec.volumes()) {
        let name = volume.name();
        if let Some(why) = names::problem(names::NameForm::Label, name) {
            causes.push(Cause::invalid(&format!("{at}.name"), &json!(name), why));
        }
        if names.contains(&name) {
            causes.push(Cause::duplicate(&format!("{at}.name"), name));
        }
        names.push(name);

        let fields = volume.json().as_object().into_iter().flat_map(|map| map.keys());
        let mut sources = fields.filter(|key| *key != "name");
        let why = "must specify exactly one volume type";
        if sources.next().is_none() {
            causes.push(Cause::required(&at, why));
        }
        causes.extend(sources.map(|source| Cause::forbidden(&format!("{at}.{source}"), why)));

        container::check_files(&at, volume, causes);
        volume::check_nfs(&at, volume.nfs(), causes);

        if volume.ephemeral().exists() {
            let at = format!("{at}.ephemeral.volumeClaimTemplate.spec");
            causes.extend(volume::check_claim_spec(&at, volume.ephemeral().volume_claim_template().spec()));
        }
    }

    names
}

fn check_containers(path: &str, spec: PodSpec<'_>, volumes: &[&str], causes: &mut Vec<Cause>) {
    // An ephemeral container has all the fields of an ordinary one.
    let ephemeral = List::read(spec.ephemeral_containers().json());
    let lists = [
        ("containers", spec.containers()),
        ("initContainers", spec.init_containers()),
        ("ephemeralContainers", ephemeral),
    ];

    let mut seen = Vec::new();
    for (field, list) in lists {
        for (at, container) in items_with_paths(path, field, list) {
            let name = container.name();
            if seen.contains(&name) {
                causes.push(Cause::duplicate(&format!("{at}.name"), name));
            }
            seen.push(name);

            check_container(&at, container, volumes, causes);

            if field == "containers" || container.restart_policy() == RestartPolicy::Always {
                container::check_probes_and_hooks(&at, container, causes);
            } else {
                container::forbid_probes_and_hooks(&at, container, causes);
            }

            check_id(&at, "runAsUser", container.security_context().run_as_user(), causes);
            check_id(&at, "runAsGroup", container.security_context().run_as_group(), causes);
        }
    }
}

fn check_container(at: &str, container: Container<'_>, volumes: &[&str], causes: &mut Vec<Cause>) {
    let name = container.name();
    if let Some(why) = names::problem(names::NameForm::Label, name) {
        causes.push(Cause::invalid(&format!("{at}.name"), &json!(name), why));
    }
    if container.image().trim().is_empty() {
        causes.push(Cause::required(&format!("{at}.image"), ""));
    }

    check_one_of(
        at,
        "imagePullPolicy",
        container.image_pull_policy(),
        &["Always", "IfNotPresent", "Never"],
        causes,
    );
    let policy = container.termination_message_policy();
    check_one_of(at, "terminationMessagePolicy", policy, &["File", "FallbackToLogsOnError"], causes);

    check_ports(at, container, causes);
    container::check_mounts(at, container, volumes, causes);
    container::check_env(at, container, causes);
    check_resources(at, container.resources(), causes);
    scheduling::check_resources(at, container.resources(), causes);
}

fn check_ports(at: &str, container: Container<'_>, causes: &mut Vec<Cause>) {
    for (at, port) in items_with_paths(at, "ports", container.ports()) {
        if !is_port(port.container_port()) {
            causes.push(Cause::invalid(
                &format!("{at}.containerPort"),
                port.container_port_json(),
                PORT_RULE,
            ));
        }

        // Clients send zero for an unset port.
        let host_port = port.host_port_json();
        if !host_port.is_null() && *host_port != 0 && !is_port(port.host_port()) {
            causes.push(Cause::invalid(&format!("{at}.hostPort"), host_port, PORT_RULE));
        }

        check_one_of(&at, "protocol", port.protocol(), &["TCP", "UDP", "SCTP"], causes);
    }
}

fn check_resources(at: &str, resources: ResourceRequirements<'_>, causes: &mut Vec<Cause>) {
    let parse = |amount: Amount<'_>| Quantity::parse(amount.json().as_str()?).ok();

    for (section, amounts) in [("limits", resources.limits()), ("requests", resources.requests())] {
        for (name, amount) in amounts.iter() {
            if parse(amount).is_some_and(|amount| amount.0 < 0) {
                let why = "must be greater than or equal to 0";
                causes.push(Cause::invalid(&format!("{at}.resources.{section}[{name}]"), amount.json(), why));
            }
        }
    }

    for (name, request) in resources.requests().iter() {
        let Some(limit) = resources.limits().get(name) else { continue };
        if parse(request).zip(parse(limit)).is_some_and(|(request, limit)| request > limit) {
            let limit = limit.json().as_str().unwrap_or_default();
            let why = format!("must be less than or equal to {name} limit of {limit}");
            causes.push(Cause::invalid(&format!("{at}.resources.requests"), request.json(), &why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(spec: Value) -> Vec<String> {
        check_spec("spec", PodSpec::new(&spec)).into_iter().map(|cause| cause.field).collect()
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

        for valid_port in [json!(0), json!(1), json!(65_535), Value::Null] {
            assert_eq!(fields(spec(valid_port.clone())), [""; 0], "{valid_port}");
        }

        for invalid_port in [json!(65_536), json!(70_000), json!(-1), json!(1.5), json!("80")] {
            let expected =
                ["spec.containers[0].ports[1].hostPort", "spec.initContainers[0].ports[1].hostPort"];
            assert_eq!(fields(spec(invalid_port.clone())), expected, "{invalid_port}");
        }
    }

    #[test]
    fn conflicting_fields_are_reported() {
        let spec = |more: Value| {
            let mut spec = json!({"containers": [{"name": "a", "image": "x"}]});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            fields(spec)
        };

        let shared_pid_namespace = json!({"hostPID": true, "shareProcessNamespace": true});
        assert_eq!(spec(shared_pid_namespace), ["spec.shareProcessNamespace"]);
        assert_eq!(spec(json!({"dnsPolicy": "None"})), ["spec.dnsConfig.nameservers"]);

        let custom_dns = json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["1.1.1.1"]}});
        assert_eq!(spec(custom_dns), [""; 0]);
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
        let spec_with =
            |security| json!({"containers": [{"name": "a", "image": "x", "securityContext": security}]});
        assert_eq!(fields(spec_with(json!({"runAsUser": 2147483647}))), [""; 0]);

        for id in [-5i64, 1 << 31, 4294967295] {
            let invalid_fields = fields(spec_with(json!({"runAsUser": id})));
            assert_eq!(invalid_fields, ["spec.containers[0].securityContext.runAsUser"], "{id}");
        }
    }

    #[test]
    fn a_pod_update_can_change_the_image_but_not_the_restart_policy_or_assigned_node() {
        let pod = |image: &str, policy: &str| {
            Object(json!({"spec": {"restartPolicy": policy, "containers": [{"name": "a", "image": image}]}}))
        };
        assert!(check_update(&pod("x:1", "Always"), &pod("x:2", "Always")).is_empty());
        assert_eq!(check_update(&pod("x:1", "Always"), &pod("x:1", "Never")).len(), 1);

        let pod_on = |node: Option<&str>| Object(json!({"spec": {"nodeName": node}}));
        assert!(check_update(&pod_on(None), &pod_on(Some("a"))).is_empty());
        assert_eq!(check_update(&pod_on(Some("a")), &pod_on(None)).len(), 1, "it stays where it is");
    }
}
