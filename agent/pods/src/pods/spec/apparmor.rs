//! Finds the AppArmor profile that a pod requests for a container.

use api::Object;
use api::typed::{self, AppArmorType, Container, Pod};
use runtime::spec::AppArmorProfile;

use super::SpecError;

/// The older form of the field. The container's name follows.
const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// As in Kubernetes, the container's field takes precedence, then its annotation, then the pod's field.
pub(super) fn profile(pod: &Object, container: Container<'_>) -> Result<AppArmorProfile, SpecError> {
    let field = container.security_context().app_armor_profile();
    if field.exists() {
        return from_field(field);
    }

    let pod = Pod::of(pod);
    let key = format!("{ANNOTATION}{}", container.name());
    match pod.metadata().annotations().get(&key) {
        Some(value) => from_annotation(&key, value),
        None => from_field(pod.spec().security_context().app_armor_profile()),
    }
}

fn from_field(field: typed::AppArmorProfile<'_>) -> Result<AppArmorProfile, SpecError> {
    match (field.type_(), field.localhost_profile()) {
        (AppArmorType::Unconfined, _) => Ok(AppArmorProfile::Unconfined),
        (AppArmorType::Localhost, None | Some("")) => Err(SpecError::Invalid(
            "appArmorProfile has the type Localhost: set localhostProfile to the name of a profile".into(),
        )),
        (AppArmorType::Localhost, Some(name)) => Ok(AppArmorProfile::Named(name.into())),
        _ => Ok(AppArmorProfile::Default),
    }
}

fn from_annotation(key: &str, value: &str) -> Result<AppArmorProfile, SpecError> {
    match (value, value.strip_prefix("localhost/")) {
        ("" | "runtime/default", _) => Ok(AppArmorProfile::Default),
        ("unconfined", _) => Ok(AppArmorProfile::Unconfined),
        (_, Some(name)) if !name.is_empty() => Ok(AppArmorProfile::Named(name.into())),
        _ => Err(SpecError::Invalid(format!(
            "annotation {key}: invalid profile {value:?}: use runtime/default, localhost/NAME or unconfined"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use agent_cores::pods::fields::first_container;

    fn requested(
        container_context: &Value,
        annotation: Option<&str>,
        pod_context: &Value,
    ) -> Result<AppArmorProfile, SpecError> {
        let mut pod = Object(json!({
            "metadata": {"annotations": {format!("{ANNOTATION}other"): "unconfined"}},
            "spec": {"securityContext": pod_context, "containers": [{"name": "c", "securityContext": container_context}]},
        }));
        if let Some(value) = annotation {
            pod.0["metadata"]["annotations"][format!("{ANNOTATION}c")] = json!(value);
        }

        profile(&pod, first_container(&pod))
    }

    #[test]
    fn profile_precedence_is_container_annotation_pod() {
        let unset = json!({});
        let unconfined = json!({"appArmorProfile": {"type": "Unconfined"}});
        let named = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "field"}});

        assert_eq!(requested(&unset, None, &unset), Ok(AppArmorProfile::Default));
        assert_eq!(requested(&unset, None, &named), Ok(AppArmorProfile::Named("field".into())));
        assert_eq!(requested(&unset, Some("runtime/default"), &named), Ok(AppArmorProfile::Default));
        assert_eq!(requested(&unset, Some("localhost/a"), &named), Ok(AppArmorProfile::Named("a".into())));
        assert_eq!(requested(&unconfined, Some("localhost/a"), &named), Ok(AppArmorProfile::Unconfined));
    }

    #[test]
    fn profile_without_a_valid_name_is_an_error() {
        let unset = json!({});
        let nameless = json!({"appArmorProfile": {"type": "Localhost"}});

        assert!(requested(&nameless, None, &unset).is_err());
        assert!(requested(&unset, Some("localhost/"), &unset).is_err());
        assert!(requested(&unset, Some("strict"), &unset).is_err());
    }
}
