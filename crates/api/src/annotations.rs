//! The annotations by which users configure how workloads heal.

use serde_json::Value;

use crate::typed::Deployment;

/// `"false"` excludes a Deployment from rebalancing, and `"true"` declares its `emptyDir` volumes disposable.
pub const REBALANCE: &str = "skein.dev/rebalance";
/// `"true"` rolls a failed rollout back.
pub const ROLLBACK: &str = "skein.dev/rollback-on-failure";
/// `"false"` exempts pods from the longer wait for their node, and `"true"` gives it to any pod.
pub const FAILOVER_DELAY: &str = "skein.dev/failover-delay";
/// `"false"` on a pod or its Node makes the pod wait for a quorum after a reboot.
pub const START_WITHOUT_QUORUM: &str = "skein.dev/start-without-quorum";
/// The condition of a Deployment whose rollout is about to be rolled back (`Unknown`), or has been (`True`).
pub const ROLLED_BACK: &str = "RolledBack";

/// Warnings about these annotations in an object or a patch: invalid values, and places where they have no effect.
pub fn warnings(type_name: &str, object: &Value) -> Vec<String> {
    let is_deployment = type_name == Deployment::KIND.type_name;
    let mut warnings = Vec::new();
    for name in [REBALANCE, ROLLBACK] {
        let value_in_metadata = object["metadata"]["annotations"][name].as_str();
        let in_template = object["spec"]["template"]["metadata"]["annotations"][name].is_string();
        if in_template || (value_in_metadata.is_some() && !is_deployment) {
            warnings.push(format!("annotation {name} has an effect only in a Deployment's own metadata"));
        } else if value_in_metadata.is_some_and(|value| !matches!(value, "true" | "false")) {
            warnings.push(format!("annotation {name} must be \"true\" or \"false\": it counts as \"false\""));
        }
    }

    if is_deployment && object["metadata"]["annotations"][crate::FENCING] == "true" {
        warnings.push(format!(
            "to fence a Deployment's pods, set annotation {} in its pod template",
            crate::FENCING
        ));
    }

    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::typed::StatefulSet;

    #[test]
    fn fencing_is_turned_on_in_the_template_of_a_deployment() {
        let annotated = |value| json!({"metadata": {"annotations": {crate::FENCING: value}}});
        let deployment = Deployment::KIND.type_name;

        assert!(warnings(deployment, &annotated("true"))[0].contains("in its pod template"));
        assert_eq!(warnings(deployment, &annotated("false")), [""; 0]);
        assert_eq!(warnings(deployment, &json!({"spec": {"template": annotated("true")}})), [""; 0]);
    }

    #[test]
    fn misplaced_and_invalid_annotations_are_reported() {
        let annotated = |value| json!({"metadata": {"annotations": {ROLLBACK: value}}});
        let deployment = Deployment::KIND.type_name;
        assert_eq!(warnings(deployment, &annotated("true")), [""; 0]);
        assert!(warnings(deployment, &annotated("yes"))[0].contains("counts as \"false\""));
        assert!(
            warnings(StatefulSet::KIND.type_name, &annotated("true"))[0].contains("only in a Deployment")
        );
        assert!(
            warnings(deployment, &json!({"spec": {"template": annotated("true")}}))[0]
                .contains("own metadata")
        );
    }
}
