//! Applies a RuntimeClass to a new pod: its overhead, node selector and tolerations.

use crate::object::Object;
use crate::typed::{Amount, Map, Pod, PodSpec, RuntimeClass};

/// Why a pod cannot have its class.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the RuntimeClass {0:?} does not exist: create it, or omit runtimeClassName")]
    Missing(String),
    #[error("spec.overhead differs from that of the RuntimeClass {0:?}: omit it")]
    Overhead(String),
    #[error("spec.nodeSelector[{label}] conflicts with the RuntimeClass {class:?}, which needs {value:?}")]
    NodeSelector { class: String, label: String, value: String },
}

/// The class that a pod names.
pub fn name(spec: PodSpec<'_>) -> Option<&str> {
    spec.runtime_class_name().filter(|name| !name.is_empty())
}

/// Completes a pod from the class that it names, if any. Idempotent, and changes nothing on a refusal.
pub fn admit(pod: &mut Object, class: Option<&Object>) -> Result<(), Refusal> {
    let spec = Pod::of(pod).spec();
    let Some(class_name) = name(spec) else { return Ok(()) };
    let class = RuntimeClass::of(class.ok_or_else(|| Refusal::Missing(class_name.into()))?);

    let overhead = class.overhead().pod_fixed();
    if !spec.overhead().is_empty() && !are_equal(spec.overhead(), overhead) {
        return Err(Refusal::Overhead(class_name.into()));
    }

    for (label, value) in class.scheduling().node_selector().iter() {
        if spec.node_selector().get(label).is_some_and(|own_value| own_value != value) {
            return Err(Refusal::NodeSelector {
                class: class_name.into(),
                label: label.into(),
                value: value.into(),
            });
        }
    }

    Pod::edit(pod).spec().overhead().set_or_omit(overhead);
    for (label, value) in class.scheduling().node_selector().iter() {
        Pod::edit(pod).spec().node_selector().key(label).set(value);
    }

    for toleration in class.scheduling().tolerations() {
        let is_present = Pod::of(pod).spec().tolerations().any(|own| own.json() == toleration.json());
        if !is_present {
            Pod::edit(pod).spec().tolerations().push(toleration);
        }
    }

    Ok(())
}

fn are_equal<'a>(first: Map<'a, Amount<'a>>, second: Map<'a, Amount<'a>>) -> bool {
    let mut names = first.iter().chain(second.iter()).map(|(name, _)| name);
    names.all(|name| first.quantity(name) == second.quantity(name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn class_is_merged_once_and_conflicts_are_refused() {
        let scheduling = json!({"nodeSelector": {"a": "1"}, "tolerations": [{"key": "t"}]});
        let class = Object(json!({"overhead": {"podFixed": {"cpu": "1"}}, "scheduling": scheduling}));
        let original = Object(json!({"spec": {"runtimeClassName": "r", "nodeSelector": {"b": "2"}}}));

        let mut pod = original.clone();
        for _ in 0..2 {
            admit(&mut pod, Some(&class)).unwrap();
            let expected = json!({
                "runtimeClassName": "r", "overhead": {"cpu": "1"}, "nodeSelector": {"a": "1", "b": "2"},
                "tolerations": [{"key": "t"}],
            });
            assert_eq!(pod.0["spec"], expected);
        }

        let refusal = |field: &str, value| {
            let mut pod = original.clone();
            pod.0["spec"][field] = value;
            admit(&mut pod, Some(&class)).err()
        };
        assert_eq!(refusal("overhead", json!({"cpu": "1000m"})), None);
        assert_eq!(refusal("overhead", json!({"cpu": "2"})), Some(Refusal::Overhead("r".into())));
        assert!(matches!(refusal("nodeSelector", json!({"a": "2"})), Some(Refusal::NodeSelector { .. })));
        assert_eq!(admit(&mut pod, None), Err(Refusal::Missing("r".into())));
    }
}
