//! The rules of the subresource `pods/resize`, which changes the CPU and memory of a pod's containers in place.

use serde_json::{Value, json};

use crate::errors::{ApiError, Cause};
use crate::object::Object;
use crate::resources::Section;
use crate::typed::{Container, Edit, List, Pod, PodSpec, ResourceRequirements, RestartPolicy};
use crate::{containers, first_status, validate};

/// The condition of a pod whose node has not accepted its resize.
pub const PENDING: &str = "PodResizePending";
/// The condition of a pod whose node has accepted its resize, but not applied it yet.
pub const IN_PROGRESS: &str = "PodResizeInProgress";
/// The reason of [`PENDING`] while other pods hold the capacity.
pub const DEFERRED: &str = "Deferred";
/// The reason of [`PENDING`] if the node is too small.
pub const INFEASIBLE: &str = "Infeasible";

/// The resources that can be resized.
pub const RESOURCES: [&str; 2] = ["cpu", "memory"];

const IN_PLACE: &str = "NotRequired";
const RESTART: &str = "RestartContainer";

/// Whether the request or the limit of a resource differs.
pub fn differs(old: ResourceRequirements<'_>, new: ResourceRequirements<'_>, resource: &str) -> bool {
    Section::ALL
        .iter()
        .any(|section| section.of(old).quantity(resource) != section.of(new).quantity(resource))
}

/// Whether the container's `resizePolicy` asks for a restart to get from `old` to `new`.
pub fn needs_restart(
    container: Container<'_>,
    old: ResourceRequirements<'_>,
    new: ResourceRequirements<'_>,
) -> bool {
    let mut restarting = container.resize_policy().filter(|policy| policy.restart_policy() == RESTART);
    restarting.any(|policy| differs(old, new, policy.resource_name()))
}

/// Whether the node has found that the pod's current spec can never fit.
pub fn is_infeasible(pod: &Object) -> bool {
    Pod::of(pod).status().conditions().any(|condition| {
        condition.type_() == PENDING
            && condition.reason() == INFEASIBLE
            && condition.observed_generation() == pod.generation()
    })
}

/// Whether any container has other resources in `new`.
pub fn is_resized(old: &Object, new: &Object) -> bool {
    let resources = |pod| {
        let spec = Pod::of(pod).spec();
        spec.containers().chain(spec.init_containers()).map(|container| container.resources().json())
    };

    !resources(old).eq(resources(new))
}

/// The stored pod with the resources of the requested one. Its resize policies are taken too, so that validation
/// reports a change.
pub fn merge(stored: &Object, requested: &Object) -> Object {
    let requested = Pod::of(requested).spec();
    let mut merged = stored.clone();

    merge_list(Pod::edit(&mut merged).spec().containers(), requested.containers());
    merge_list(Pod::edit(&mut merged).spec().init_containers(), requested.init_containers());
    merged
}

fn merge_list(mut stored: Edit<'_, List<'_, Container<'_>>>, requested: List<'_, Container<'_>>) {
    let stored_names: Vec<String> = stored.items().map(|container| container.view().name().into()).collect();
    if !requested.clone().map(Container::name).eq(stored_names.iter().map(String::as_str)) {
        // Validation reports the difference.
        stored.set_json(requested);
        return;
    }

    for (mut container, requested) in stored.items().zip(requested) {
        container.resources().set_or_omit(requested.resources());
        container.resize_policy().set_or_omit(requested.resize_policy());
    }
}

/// Validates the result of [`merge`].
pub fn validate(old: &Object, new: &Object) -> Result<(), ApiError> {
    let causes = match obstacle(old) {
        Some(why) => vec![Cause::forbidden("spec", why)],
        None => check(old, new),
    };

    validate::reject_if_any(Pod::KIND, new, causes)
}

/// Why no resize of this pod is possible.
fn obstacle(pod: &Object) -> Option<&'static str> {
    let mut statuses = Pod::of(pod).status().container_statuses();

    if pod.annotation_is_true(containers::CONTAINER) {
        Some("this pod is a Docker-style container: change its limits with 'docker update'")
    } else if statuses.any(|status| status.state().running().exists() && !status.resources().exists()) {
        // Clients recognize this text.
        Some("Pod running on node without support for resize")
    } else {
        None
    }
}

fn check(old: &Object, new: &Object) -> Vec<Cause> {
    let before = Pod::of(old).spec();
    let after = Pod::of(new).spec();

    // What an earlier release accepted stays valid.
    let known_causes = causes_as_new_pod(old);
    let mut causes = causes_as_new_pod(new);
    causes.retain(|cause| !known_causes.contains(cause));

    for cause in check_policies(after) {
        causes.push(Cause { field: format!("spec.{}", cause.field), ..cause });
    }

    let class = first_status::qos_class(old);
    if class != first_status::qos_class(new) {
        let why = "a resize cannot change the pod's QoS class: recreate the pod instead";
        causes.push(Cause::invalid("spec", &json!(class), why));
    }

    causes.extend(check_list("containers", before.containers(), after.containers()));
    causes.extend(check_list("initContainers", before.init_containers(), after.init_containers()));
    causes
}

fn causes_as_new_pod(pod: &Object) -> Vec<Cause> {
    match validate::create(Pod::KIND, pod) {
        Err(ApiError::Invalid { causes, .. }) => causes,
        _ => Vec::new(),
    }
}

fn check_list(field: &str, old: List<'_, Container<'_>>, new: List<'_, Container<'_>>) -> Vec<Cause> {
    if old.len() != new.len() {
        return vec![Cause::forbidden(&format!("spec.{field}"), "a resize cannot add or remove containers")];
    }

    let mut causes = Vec::new();
    for (index, (old, new)) in old.zip(new).enumerate() {
        let at = format!("spec.{field}[{index}]");
        let runs_once = field == "initContainers" && old.restart_policy() != RestartPolicy::Always;

        if old.name() != new.name() {
            causes.push(Cause::forbidden(
                &format!("{at}.name"),
                "a resize cannot rename or reorder containers",
            ));
        } else if runs_once && old.json() != new.json() {
            causes.push(Cause::forbidden("spec", "an init container can be resized only if it is a sidecar"));
        } else if old.resize_policy().json() != new.resize_policy().json() {
            causes.push(Cause::forbidden("spec", "a container's resizePolicy cannot be changed"));
        } else {
            causes.extend(check_resources(&at, old.resources(), new.resources()));
        }
    }

    causes
}

fn check_resources(at: &str, old: ResourceRequirements<'_>, new: ResourceRequirements<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    for section in Section::ALL {
        let is_removed =
            |name: &&str| section.of(old).get(name).is_some() && section.of(new).get(name).is_none();
        if RESOURCES.iter().any(is_removed) {
            let field = format!("{at}.resources.{}", section.as_str());
            causes.push(Cause::forbidden(&field, "a resize can change an amount, but not remove it"));
        }
    }

    if fixed_part(old) != fixed_part(new) {
        causes.push(Cause::forbidden("spec", "only cpu and memory can be resized"));
    }

    causes
}

/// Everything but CPU and memory.
fn fixed_part(resources: ResourceRequirements<'_>) -> Value {
    let mut part = json!({});
    let mut edit = ResourceRequirements::edit_json(&mut part);
    edit.requests().set_json(resources.requests());
    edit.limits().set_json(resources.limits());
    edit.claims().set_json(resources.claims());

    for name in RESOURCES {
        edit.requests().key(name).remove();
        edit.limits().key(name).remove();
    }

    edit.requests().omit_if_empty();
    edit.limits().omit_if_empty();
    part
}

/// The mistakes in a pod's resize policies, with paths relative to its spec. They prevent a resize. For a new
/// pod they are only warnings, because earlier releases accepted any policy.
pub(crate) fn check_policies(spec: PodSpec<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (field, list) in [("containers", spec.containers()), ("initContainers", spec.init_containers())] {
        for (index, container) in list.enumerate() {
            let at = format!("{field}[{index}].resizePolicy");
            causes.extend(check_policy(&at, container, spec.restart_policy()));
        }
    }

    causes
}

fn check_policy(at: &str, container: Container<'_>, pod_policy: RestartPolicy<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    let mut seen = Vec::new();

    for (index, policy) in container.resize_policy().enumerate() {
        let name = policy.resource_name();
        if seen.contains(&name) {
            causes.push(Cause::duplicate(&format!("{at}[{index}]"), name));
        }
        seen.push(name);

        if !RESOURCES.contains(&name) {
            causes.push(Cause::not_supported(at, name, &RESOURCES));
        }

        match policy.restart_policy() {
            IN_PLACE => {}
            RESTART if pod_policy == RestartPolicy::Never => {
                let why = "must be NotRequired in a pod whose restartPolicy is Never";
                causes.push(Cause::invalid(at, &json!(RESTART), why));
            }
            RESTART => {}
            other => causes.push(Cause::not_supported(at, other, &[IN_PLACE, RESTART])),
        }
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(resources: &Value) -> Object {
        let container = json!({"name": "c", "image": "a:1", "resources": resources});
        Object(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [container]}}))
    }

    fn rejected_fields(old: &Object, requested: &Object) -> Vec<String> {
        match validate(old, &merge(old, requested)) {
            Err(ApiError::Invalid { causes, .. }) => causes.into_iter().map(|cause| cause.field).collect(),
            result => result.map(|()| Vec::new()).unwrap(),
        }
    }

    #[test]
    fn only_amounts_of_cpu_and_memory_change_within_the_qos_class() {
        let old = pod(&json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}));
        let guaranteed = json!({"cpu": "2", "memory": "1Gi"});

        for (resources, expected) in [
            (json!({"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {"cpu": "3"}}), None),
            (json!({"requests": guaranteed, "limits": guaranteed}), Some("spec")),
            (json!({"requests": {"cpu": "1"}}), Some("spec.containers[0].resources.limits")),
            (
                json!({"requests": {"cpu": "3"}, "limits": {"cpu": "2"}}),
                Some("spec.containers[0].resources.requests"),
            ),
            (
                json!({"requests": {"cpu": "1", "ephemeral-storage": "1"}, "limits": {"cpu": "2"}}),
                Some("spec"),
            ),
        ] {
            assert_eq!(rejected_fields(&old, &pod(&resources)), Vec::from_iter(expected), "{resources}");
        }
    }

    #[test]
    fn other_changes_are_dropped_or_rejected() {
        let old = pod(&json!({"requests": {"cpu": "1"}}));
        let mut requested = old.clone();
        requested.0["spec"]["containers"][0]["image"] = json!("b:1");
        requested.0["spec"]["hostPID"] = json!(true);
        assert_eq!(merge(&old, &requested), old);

        let policy = json!([{"resourceName": "cpu", "restartPolicy": RESTART}]);
        requested.0["spec"]["containers"][0]["resizePolicy"] = policy;
        assert_eq!(rejected_fields(&old, &requested), ["spec"]);

        requested.0["spec"]["containers"][0]["name"] = json!("d");
        assert_eq!(rejected_fields(&old, &requested), ["spec.containers[0].name"]);

        let mut with_init = old.clone();
        with_init.0["spec"]["initContainers"] = json!([{"name": "i", "image": "b:1"}]);
        assert_eq!(rejected_fields(&old, &with_init), ["spec.initContainers"]);
    }

    #[test]
    fn docker_style_containers_and_pods_of_older_agents_are_not_resized() {
        let old = pod(&json!({"requests": {"cpu": "1"}}));

        let mut container = old.clone();
        container.set_annotation(containers::CONTAINER, "true");
        assert_eq!(rejected_fields(&container, &old), ["spec"]);

        let mut unreported = old.clone();
        unreported.0["status"] = json!({"containerStatuses": [{"name": "c", "state": {"running": {}}}]});
        assert_eq!(rejected_fields(&unreported, &old), ["spec"]);
    }
}
