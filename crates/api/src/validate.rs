//! Validates a decoded and defaulted object, and reports all errors at once with their field paths. Checks
//! that need other objects belong to the API server's admission.

pub mod autoscaler;
mod container;
pub mod cron_job;
pub mod csi;
pub mod data;
pub mod disruption_budget;
pub mod dynamic_resources;
pub mod endpoints;
pub(crate) mod event;
mod fields;
pub mod flow_control;
pub mod ingress;
pub mod job;
pub mod network;
pub mod network_policy;
mod placement;
pub(crate) mod pod;
pub mod policies;
pub mod quota;
pub mod rbac;
pub mod scheduling;
pub mod service;
pub mod service_ranges;
pub mod sets;
pub mod signing_request;
mod values;
pub mod volume;
pub mod webhooks;
pub mod workload;

use std::collections::BTreeSet;

use serde_json::json;

use crate::errors::{ApiError, Cause};
use crate::kind::Kind;
use crate::object::Object;
use crate::reference::Reference;
use crate::typed::{Image, Map, ObjectMeta, Pod, Service};
use crate::{containers, hold, names};
use values::check_immutable;
pub use values::immutable_fields;

/// For kinds without specific validation rules.
pub fn no_checks(_object: &Object) -> Vec<Cause> {
    Vec::new()
}

/// For kinds without immutable fields.
pub fn no_update_checks(_old: &Object, _new: &Object) -> Vec<Cause> {
    Vec::new()
}

/// Validates an Image's reference.
pub fn check_image(object: &Object) -> Vec<Cause> {
    let name = Image::of(object).spec().reference();
    match Reference::parse(name) {
        Ok(_) => Vec::new(),
        Err(error) => vec![Cause::invalid("spec.reference", &json!(name), &error.to_string())],
    }
}

/// Validates a new object.
pub fn create(kind: &Kind, object: &Object) -> Result<(), ApiError> {
    let mut causes = check_metadata(kind, object);
    add_for_other_fields(&mut causes, check_content(kind, object));
    reject_if_any(kind, object, causes)
}

/// Validates an update.
pub fn update(kind: &Kind, old: &Object, new: &Object) -> Result<(), ApiError> {
    let mut causes = check_metadata(kind, new);
    let mut content_causes = check_content(kind, new);

    // A value that was accepted before a rule existed stays valid, even if it moves within its list.
    if !content_causes.is_empty() {
        let mut old_causes: Vec<_> = check_content(kind, old).iter().map(without_indexes).collect();
        content_causes.retain(|cause| {
            let known = old_causes.iter().position(|known| *known == without_indexes(cause));
            known.map(|at| old_causes.swap_remove(at)).is_none()
        });
    }

    add_for_other_fields(&mut causes, content_causes);

    let before = old.meta();
    let after = new.meta();
    causes.extend(check_immutable("metadata.name", before.name_json(), after.name_json()));
    causes.extend(check_immutable("metadata.namespace", before.namespace_json(), after.namespace_json()));
    causes.extend(check_immutable("metadata.uid", before.uid_json(), after.uid_json()));
    causes.extend(check_immutable(
        "metadata.creationTimestamp",
        before.creation_timestamp().json(),
        after.creation_timestamp().json(),
    ));

    // skein's own finalizers protect data that a node creates while the deletion is in flight.
    let is_added = |name: &&str| !old.finalizers().contains(name) && !name.starts_with("skein.dev/");
    if old.is_deleting() && new.finalizers().iter().any(is_added) {
        causes.push(Cause::forbidden(
            "metadata.finalizers",
            "no finalizer can be added to an object that is being deleted",
        ));
    }

    if causes.is_empty() {
        causes.extend((kind.validate_update)(old, new));
    }

    reject_if_any(kind, new, causes)
}

/// Checks the required fields, the rules of the kind, and the rules of single fields.
fn check_content(kind: &Kind, object: &Object) -> Vec<Cause> {
    let fields::FieldCauses { basic: mut causes, invalid } = fields::check(kind.type_name, &object.0);
    add_for_other_fields(&mut causes, (kind.validate)(object));

    // `skein run` accepts what Docker does, such as host names with capital letters.
    if !(kind == Pod::KIND && object.annotation_is_true(containers::CONTAINER)) {
        add_for_other_fields(&mut causes, invalid);
    }

    causes
}

/// Adds the causes for fields that have none yet.
fn add_for_other_fields(causes: &mut Vec<Cause>, new_causes: Vec<Cause>) {
    let reported_fields: BTreeSet<String> = causes.iter().map(|cause| cause.field.clone()).collect();
    causes.extend(new_causes.into_iter().filter(|cause| !reported_fields.contains(&cause.field)));
}

fn without_indexes(cause: &Cause) -> (String, String) {
    (cause.field.replace(|letter: char| letter.is_ascii_digit(), ""), cause.message.clone())
}

pub(crate) fn reject_if_any(kind: &Kind, object: &Object, causes: Vec<Cause>) -> Result<(), ApiError> {
    if causes.is_empty() {
        return Ok(());
    }

    Err(ApiError::Invalid {
        kind: kind.kind.into(),
        group: kind.group.into(),
        name: object.name().into(),
        causes,
    })
}

fn check_metadata(kind: &Kind, object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    match object.name() {
        "" => causes.push(Cause::required("metadata.name", "name or generateName is required")),
        name => {
            if let Some(why) = names::problem(kind.name_form, name) {
                causes.push(Cause::invalid("metadata.name", &json!(name), why));
            }
        }
    }

    causes.extend(check_labels("metadata.labels", object.meta().labels()));

    for (key, _) in object.meta().annotations().iter() {
        if !names::is_label_key(&key.to_ascii_lowercase()) {
            causes.push(Cause::invalid(
                "metadata.annotations",
                &json!(key),
                "an annotation key must be PREFIX/NAME or NAME, each part at most 63 characters",
            ));
        }
    }

    causes.extend(check_failover_settings("metadata", object.meta()));
    causes.extend(check_hold(kind, object));

    for owner in object.meta().owner_references() {
        for (field, value) in [
            ("apiVersion", owner.api_version()),
            ("kind", owner.kind()),
            ("name", owner.name()),
            ("uid", owner.uid()),
        ] {
            if value.is_empty() {
                let at = format!("metadata.ownerReferences.{field}");
                causes.push(Cause::invalid(&at, &json!(""), "must not be empty"));
            }
        }
    }

    causes
}

fn check_failover_settings(field: &str, metadata: ObjectMeta<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();

    for name in [crate::FENCING, crate::annotations::FAILOVER_DELAY] {
        if let Some(value) = metadata.annotations().json().get(name)
            && value != "true"
            && value != "false"
        {
            let at = format!("{field}.annotations[{name}]");
            causes.push(Cause::invalid(&at, value, "must be \"true\" or \"false\""));
        }
    }
    causes
}

fn check_hold(kind: &Kind, object: &Object) -> Option<Cause> {
    let value = object.annotation(hold::ANNOTATION)?;
    let why = match hold::parse(value) {
        Err(_) if value == "off" => "to end the hold, remove the annotation",
        Err(why) => why,
        Ok(_) if kind == Service::KIND && !hold::selects_pods(object) => {
            "only a Service that selects pods can hold requests: add a selector, or remove the annotation"
        }
        Ok(_) => return None,
    };

    Some(Cause::invalid(&format!("metadata.annotations[{}]", hold::ANNOTATION), &json!(value), why))
}

pub(crate) fn check_labels<'a>(field: &str, labels: Map<'a, &'a str>) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (key, value) in labels.iter() {
        if !names::is_label_key(key) {
            causes.push(Cause::invalid(
                field,
                &json!(key),
                "a label key must be PREFIX/NAME or NAME, each part at most 63 characters",
            ));
        }

        if !names::is_label_value(value) {
            let why = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', at most 63 characters, and must start and end with an alphanumeric character";
            causes.push(Cause::invalid(field, &json!(value), why));
        }
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_errors_are_reported_at_once() {
        let object = Object(json!({"metadata": {"name": "B", "labels": {"a b": "c"}}}));
        let error = create(Kind::by_name("ConfigMap").unwrap(), &object).unwrap_err();
        let ApiError::Invalid { causes, .. } = error else { unreachable!() };
        let fields: Vec<&str> = causes.iter().map(|cause| cause.field.as_str()).collect();
        assert_eq!(fields, ["metadata.name", "metadata.labels"]);
    }

    #[test]
    fn missing_required_fields_are_reported_by_path() {
        let object = Object(json!({"metadata": {"name": "p"}, "spec": {"containers": [{"image": "x"}]}}));
        let error = create(Kind::by_name("Pod").unwrap(), &object).unwrap_err();
        assert_eq!(error.to_string(), "Pod \"p\" is invalid: spec.containers[0].name: Required value");
    }

    #[test]
    fn an_object_that_breaks_a_newer_rule_can_be_updated_in_other_fields() {
        let kind = Kind::by_name("Deployment").unwrap();
        let deployment = |replicas: i64, cpu: &str| {
            let container = json!({"name": "c", "image": "x", "resources": {"requests": {"cpu": cpu}}, "readinessProbe": {}});
            let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"restartPolicy": "Always", "containers": [container]}});
            let spec =
                json!({"replicas": replicas, "selector": {"matchLabels": {"a": "b"}}, "template": template});
            Object(json!({"metadata": {"name": "d"}, "spec": spec}))
        };

        let old = deployment(1, "1e2m");
        assert!(create(kind, &old).unwrap_err().to_string().contains("an exponent (1e3) or a suffix (1k)"));
        assert_eq!(update(kind, &old, &deployment(2, "1e2m")), Ok(()));
        assert!(update(kind, &old, &deployment(1, "1e3m")).is_err());
    }

    #[test]
    fn a_name_cannot_change() {
        let old = Object(json!({"metadata": {"name": "a", "uid": "1"}}));
        let new = Object(json!({"metadata": {"name": "a", "uid": "2"}}));
        assert!(update(Kind::by_name("ConfigMap").unwrap(), &old, &new).is_err());
    }

    #[test]
    fn a_stored_mistake_may_move_within_its_list_but_not_multiply() {
        let kind = Kind::by_name("Service").unwrap();
        let service = |names: &[&str]| {
            let ports = names.iter().zip(1..).map(|(name, port)| json!({"name": name, "port": port, "appProtocol": if *name == "good" { "a" } else { "a b" }}));
            Object(json!({"metadata": {"name": "s"}, "spec": {"ports": ports.collect::<Vec<_>>()}}))
        };
        assert!(create(kind, &service(&["bad"])).is_err());
        assert_eq!(update(kind, &service(&["bad"]), &service(&["good", "bad"])), Ok(()));
        assert!(update(kind, &service(&["bad"]), &service(&["bad", "worse"])).is_err());
    }
}
