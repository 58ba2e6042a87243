//! Resource names, and the amount of a resource that a pod requests.

use crate::object::Object;
use crate::quantity::Quantity;
use crate::runtime_class;
use crate::typed::{Amount, Container, Map, Pod, PodSpec, ResourceRequirements, RestartPolicy};

/// One of the two lists of amounts in a container's resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Requests,
    Limits,
}

impl Section {
    pub const ALL: [Section; 2] = [Section::Requests, Section::Limits];

    pub fn as_str(self) -> &'static str {
        match self {
            Section::Requests => "requests",
            Section::Limits => "limits",
        }
    }

    pub fn of<'a>(self, resources: ResourceRequirements<'a>) -> Map<'a, Amount<'a>> {
        match self {
            Section::Requests => resources.requests(),
            Section::Limits => resources.limits(),
        }
    }
}

/// Whether a container can request a resource of this name.
pub fn is_container_resource(name: &str) -> bool {
    matches!(name, "cpu" | "memory" | "ephemeral-storage")
        || name.starts_with("hugepages-")
        || (name.contains('/') && crate::names::is_label_key(name))
}

/// Whether an administrator or a vendor defines the resource, such as `example.com/dongle`.
pub fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

/// The sum over containers and sidecars, or the peak of an init container and the sidecars started before it, if that is higher.
pub fn request(spec: PodSpec<'_>, name: &str) -> Quantity {
    total(spec, |container| container.resources().requests().quantity(name))
}

/// Like [`request`], for limits.
pub fn limit(spec: PodSpec<'_>, name: &str) -> Quantity {
    total(spec, |container| container.resources().limits().quantity(name))
}

/// The most that the node has granted to a container. It differs from the spec during a resize.
pub fn granted(pod: &Object, container: Container<'_>, section: Section, name: &str) -> Option<Quantity> {
    let status = Pod::of(pod).status();
    let mut statuses = status.container_statuses().chain(status.init_container_statuses());
    let status = statuses.find(|status| status.name() == container.name())?;

    let applied = section.of(status.resources()).quantity(name);
    match section {
        Section::Requests => applied.max(status.allocated_resources().quantity(name)),
        Section::Limits => applied,
    }
}

/// What a pod counts for in a quota: for each container, the larger of what it asks for and what it was granted.
pub fn charged(pod: &Object, section: Section, name: &str) -> Quantity {
    with_overhead(pod, section, name, |container| {
        section.of(container.resources()).quantity(name).max(granted(pod, container, section, name))
    })
}

/// What a pod's runtime needs besides its containers. Without a class, the field has no effect.
pub fn overhead(spec: PodSpec<'_>, name: &str) -> Quantity {
    runtime_class::name(spec).and_then(|_| spec.overhead().quantity(name)).unwrap_or_default()
}

/// A pod's total of an amount of each container, and its overhead. A pod without a limit stays unlimited.
pub fn with_overhead(
    pod: &Object,
    section: Section,
    name: &str,
    amount: impl Fn(Container<'_>) -> Option<Quantity>,
) -> Quantity {
    let spec = Pod::of(pod).spec();
    let containers = total(spec, amount);
    if section == Section::Limits && containers.0 == 0 {
        return containers;
    }

    Quantity(containers.0.saturating_add(overhead(spec, name).0))
}

fn total(spec: PodSpec<'_>, amount: impl Fn(Container<'_>) -> Option<Quantity>) -> Quantity {
    let millis_of = |container: Container<'_>| amount(container).unwrap_or_default().0;
    let mut sidecars = 0_i128;
    let mut peak = 0;
    for container in spec.init_containers() {
        let with_sidecars = sidecars.saturating_add(millis_of(container));
        match container.restart_policy() {
            RestartPolicy::Always => sidecars = with_sidecars,
            _ => peak = peak.max(with_sidecars),
        }
    }

    Quantity(spec.containers().map(millis_of).fold(sidecars, i128::saturating_add).max(peak))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sidecars_add_to_the_request_and_init_containers_only_raise_it() {
        let requesting = |count: &str, policy: Option<&str>| json!({"restartPolicy": policy, "resources": {"requests": {"a.test/b": count}}});
        for (init, total) in [("1", 3), ("4", 5)] {
            let init = [requesting("1", Some("Always")), requesting(init, None)];
            let spec = json!({"initContainers": init, "containers": [requesting("2", None)]});
            assert_eq!(request(PodSpec::new(&spec), "a.test/b").units(), total);
        }
    }
}
