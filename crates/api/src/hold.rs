//! The annotation by which a Service, or a stack's service, lets its clients wait for the replacement of its last pod.

use std::time::Duration;

use crate::typed::{Service, ServiceType};
use crate::{Object, duration};

pub const ANNOTATION: &str = "skein.dev/hold";

const MIN: Duration = Duration::from_secs(1);
/// By default, Linux gives up on a connection after 127 s.
const MAX: Duration = Duration::from_secs(120);

/// Parses the annotation's value, which is the longest wait. An error says what is valid.
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    let limit = duration::parse(text).and_then(|limit| Duration::try_from(limit).ok());
    limit.filter(|limit| (MIN..=MAX).contains(limit)).ok_or("must be a duration from 1s to 2m, such as 30s")
}

/// The annotation's value for a wait.
pub fn format(limit: Duration) -> String {
    match limit.subsec_millis() {
        0 => format!("{}s", limit.as_secs()),
        _ => format!("{}ms", limit.as_millis()),
    }
}

/// How long the clients of an object wait at most, if it asks for that.
pub fn limit(object: &Object) -> Option<Duration> {
    parse(object.annotation(ANNOTATION)?).ok()
}

/// Like [`limit`], unless the Service has no pods of its own.
pub fn of_service(service: &Object) -> Option<Duration> {
    if selects_pods(service) { limit(service) } else { None }
}

pub(crate) fn selects_pods(service: &Object) -> bool {
    let spec = Service::of(service).spec();
    spec.type_() != ServiceType::ExternalName && spec.selector().iter().next().is_some()
}

/// Warns about the annotation where it has no effect, in an object or a patch.
pub(crate) fn placement_warning(type_name: &str, object: &serde_json::Value) -> Option<String> {
    let annotations = &object["metadata"]["annotations"];
    let is_in_template = object["spec"]["template"]["metadata"]["annotations"][ANNOTATION].is_string();
    let has_effect =
        type_name == Service::KIND.type_name || annotations[crate::stacks::STABLE_ADDRESS] == "true";

    let is_misplaced = is_in_template || (annotations[ANNOTATION].is_string() && !has_effect);
    is_misplaced.then(|| format!("annotation {ANNOTATION} has no effect here: set it on the Service"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::typed::Deployment;

    #[test]
    fn wait_has_a_unit_and_bounds() {
        for text in ["1s", "1500ms", "30s", "120s"] {
            assert_eq!(parse(text).map(format).as_deref(), Ok(text));
        }
        for text in ["", "0", "20", "true", "999ms", "121s", "-5s", "1d"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn misplaced_annotation_is_reported() {
        let annotated = json!({"metadata": {"annotations": {ANNOTATION: "20s"}}});
        let deployment = Deployment::KIND.type_name;

        assert_eq!(placement_warning(Service::KIND.type_name, &annotated), None);
        assert!(placement_warning(deployment, &annotated).is_some());
        assert!(placement_warning(deployment, &json!({"spec": {"template": annotated}})).is_some());
    }
}
