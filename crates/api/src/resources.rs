//! Resource names, and the amount of a resource that a pod requests.

use crate::quantity::Quantity;
use crate::typed::{Container, PodSpec, RestartPolicy};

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
