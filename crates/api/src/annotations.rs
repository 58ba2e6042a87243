//! The annotations by which users configure how workloads heal and are backed up.

use serde_json::Value;

use crate::skein_v1::{BACKUP_MAX_PAUSE_ANNOTATION, parse_max_pause};
use crate::typed::{Deployment, PersistentVolumeClaim};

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

    warnings.extend(max_pause_warnings(type_name, object));
    warnings.extend(crate::hold::placement_warning(type_name, object));
    warnings
}

fn max_pause_warnings(type_name: &str, object: &Value) -> Vec<String> {
    const NAME: &str = BACKUP_MAX_PAUSE_ANNOTATION;

    fn value_in(object: &Value) -> Option<&str> {
        object["metadata"]["annotations"][NAME].as_str()
    }

    let is_claim = type_name == PersistentVolumeClaim::KIND.type_name;
    if !is_claim && value_in(object).or(value_in(&object["spec"]["template"])).is_some() {
        return vec![format!("annotation {NAME} has an effect only on a PersistentVolumeClaim")];
    }

    let templates = object["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten();
    let errors = templates.chain([object]).filter_map(|claim| parse_max_pause(value_in(claim)?).err());
    errors.map(|error| format!("annotation {NAME}: {error}")).collect()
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

    #[test]
    fn invalid_or_misplaced_backup_pause_is_reported() {
        let annotated = |value| json!({"metadata": {"annotations": {BACKUP_MAX_PAUSE_ANNOTATION: value}}});
        let claim = PersistentVolumeClaim::KIND.type_name;
        for value in ["off", "1s", "1500ms", "1m"] {
            assert_eq!(warnings(claim, &annotated(value)), [""; 0]);
        }
        for value in ["", "0", "10", "999ms", "61s", "-5s", "true"] {
            assert!(warnings(claim, &annotated(value))[0].contains("from 1s to 1m"), "{value}");
        }

        let set = StatefulSet::KIND.type_name;
        let with_template = json!({"spec": {"volumeClaimTemplates": [annotated("2m")]}});
        assert!(warnings(set, &with_template)[0].contains("from 1s to 1m"));
        assert!(warnings(set, &annotated("10s"))[0].contains("only on a PersistentVolumeClaim"));
    }
}
