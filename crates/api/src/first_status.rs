//! The initial status of a new pod: its QoS class, and a condition if it has scheduling gates.

use serde_json::{Value, json};

use crate::object::Object;

/// The initial status of a new pod. The rest of the pod must already be filled in.
pub fn of_pod(pod: &Object) -> Value {
    let mut status = json!({"phase": "Pending", "qosClass": qos_class(pod)});
    if !pod.list("/spec/schedulingGates").is_empty() {
        status["conditions"] = json!([{
            "type": "PodScheduled", "status": "False", "lastTransitionTime": pod.text("/metadata/creationTimestamp"),
            "reason": "SchedulingGated", "message": "Scheduling is blocked due to non-empty scheduling gates",
        }]);
    }

    status
}

/// Quality of service class, as Kubernetes derives it.
pub(crate) fn qos_class(pod: &Object) -> &'static str {
    let containers = || pod.list("/spec/containers").iter().chain(pod.list("/spec/initContainers"));
    let has_resources = |container: &Value| {
        let has_section =
            |name: &str| container["resources"][name].as_object().is_some_and(|map| !map.is_empty());
        has_section("requests") || has_section("limits")
    };

    let is_guaranteed = |container: &Value| {
        ["cpu", "memory"].iter().all(|name| {
            let limit = &container["resources"]["limits"][name];
            let request = &container["resources"]["requests"][name];
            !limit.is_null() && (request.is_null() || request == limit)
        })
    };

    if !containers().any(has_resources) {
        "BestEffort"
    } else if containers().all(is_guaranteed) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gated_pod_gets_a_scheduling_condition() {
        let status_with_gates = |gates: Value| of_pod(&Object(json!({"spec": {"schedulingGates": gates}})));
        assert_eq!(status_with_gates(json!([])), json!({"phase": "Pending", "qosClass": "BestEffort"}));
        assert_eq!(status_with_gates(json!([{"name": "g"}]))["conditions"][0]["reason"], "SchedulingGated");
    }

    #[test]
    fn init_containers_count_for_the_qos_class() {
        let limited = json!({"resources": {"limits": {"cpu": "1", "memory": "1Gi"}}});
        let unlimited = json!({});

        for (init, main, expected) in [
            (&limited, &limited, "Guaranteed"),
            (&unlimited, &limited, "Burstable"),
            (&limited, &unlimited, "Burstable"),
            (&unlimited, &unlimited, "BestEffort"),
        ] {
            let pod = Object(json!({"spec": {"initContainers": [init], "containers": [main]}}));
            assert_eq!(qos_class(&pod), expected, "{init} {main}");
        }
    }
}
