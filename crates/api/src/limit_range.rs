//! Applies LimitRanges: default requests and limits for containers, and bounds for containers, pods and claims.

use serde_json::{Map, Value, json};

use crate::kinds::Kind;
use crate::object::Object;
use crate::quantity::Quantity;
use crate::quota::format;
use crate::resources;
use crate::typed::{Container, Edit, LimitRange, LimitRangeItem, PersistentVolumeClaim, Pod};

/// Lists the defaults that a pod was given.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Derives an item's missing defaults from its bounds.
pub(crate) fn complete(item: &mut Map<String, Value>) {
    if item.get("type").is_none_or(|type_| type_ != "Container") {
        return;
    }

    for (to, from) in [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")] {
        for (name, amount) in item.get(from).and_then(Value::as_object).cloned().unwrap_or_default() {
            if let Value::Object(amounts) = item.entry(to).or_insert_with(|| json!({})) {
                amounts.entry(name).or_insert(amount);
            }
        }
    }
}

/// Whether the item's subject can have this resource. Other names are ignored, because nothing could satisfy them.
pub(crate) fn constrains(item: LimitRangeItem<'_>, name: &str) -> bool {
    match item.type_() {
        "Container" | "Pod" => resources::is_container_resource(name),
        "PersistentVolumeClaim" => name == "storage",
        _ => false,
    }
}

/// Gives a new pod's containers the requests and limits that they lack.
pub fn set_defaults(range: &Object, pod: &mut Object) {
    let mut notes = Vec::new();
    for item in LimitRange::of(range).spec().limits().filter(|item| item.type_() == "Container") {
        // Earlier releases stored items without their derived defaults.
        let mut item = item.json().clone();
        if let Some(fields) = item.as_object_mut() {
            complete(fields);
        }

        let item = LimitRangeItem::new(&item);
        let mut edit = Pod::edit(pod);
        for container in edit.spec().containers().items() {
            notes.extend(fill(item, container, "container"));
        }

        for container in edit.spec().init_containers().items() {
            notes.extend(fill(item, container, "init container"));
        }
    }

    if !notes.is_empty() {
        pod.set_annotation(ANNOTATION, &format!("LimitRanger plugin set: {}", notes.join("; ")));
    }
}

fn fill(item: LimitRangeItem<'_>, mut container: Edit<'_, Container<'_>>, noun: &str) -> Vec<String> {
    let mut notes = Vec::new();
    for (amount_type, defaults) in [("request", item.default_request()), ("limit", item.default())] {
        let mut resources = container.resources();
        let mut added_names = Vec::new();
        for (name, amount) in defaults.iter().filter(|(name, _)| constrains(item, name)) {
            let mut amounts =
                if amount_type == "request" { resources.requests() } else { resources.limits() };
            if amounts.key(name).view().exists() {
                continue;
            }

            amounts.key(name).set(amount);
            added_names.push(name);
        }

        if !added_names.is_empty() {
            notes.push(format!(
                "{} {amount_type} for {noun} {}",
                added_names.join(", "),
                container.view().name()
            ));
        }
    }

    notes
}

/// Whether LimitRanges constrain this write. A stored pod or claim is checked only when it is resized.
pub fn applies(kind: &Kind, old: Option<&Object>, new: &Object) -> bool {
    match kind.id() {
        Pod::ID => old.is_none_or(|old| crate::resize::is_resized(old, new)),
        PersistentVolumeClaim::ID => old.is_none_or(|old| storage(old) != storage(new)),
        _ => false,
    }
}

fn storage(claim: &Object) -> Option<Quantity> {
    PersistentVolumeClaim::of(claim).spec().resources().requests().quantity("storage")
}

/// Why a pod or claim is outside the range.
pub fn violation(range: &Object, kind: &Kind, object: &Object) -> Option<String> {
    let spec = Pod::of(object).spec();
    let mut violations = Vec::new();
    let containers = || spec.containers().chain(spec.init_containers());
    for item in LimitRange::of(range).spec().limits() {
        match (kind.id(), item.type_()) {
            (Pod::ID, "Container") => {
                for container in containers() {
                    let resources = container.resources();
                    let amounts =
                        |name: &str| (resources.requests().quantity(name), resources.limits().quantity(name));
                    check(item, &format!("container {}", container.name()), amounts, &mut violations);
                }
            }
            (Pod::ID, "Pod") => {
                let if_nonzero = |total: Quantity| (total.0 > 0).then_some(total);
                let amounts = |name: &str| {
                    (if_nonzero(resources::request(spec, name)), if_nonzero(resources::limit(spec, name)))
                };
                check(item, "the pod", amounts, &mut violations);
            }
            (PersistentVolumeClaim::ID, "PersistentVolumeClaim") => {
                check(item, "the claim", |_| (storage(object), storage(object)), &mut violations);
            }
            _ => {}
        }
    }

    (!violations.is_empty())
        .then(|| format!("violates LimitRange {}: {}", range.name(), violations.join("; ")))
}

/// `amounts` gives the request and the limit of a resource.
fn check(
    item: LimitRangeItem<'_>,
    subject: &str,
    amounts: impl Fn(&str) -> (Option<Quantity>, Option<Quantity>),
    violations: &mut Vec<String>,
) {
    let mut names: Vec<&str> = [item.min(), item.max(), item.max_limit_request_ratio(), item.default()]
        .into_iter()
        .flat_map(|bounds| bounds.iter().map(|(name, _)| name))
        .filter(|name| constrains(item, name))
        .collect();

    names.sort_unstable();
    names.dedup();

    for name in names {
        let (request, limit) = amounts(name);
        let text = |amount: Quantity| format(name, amount);
        let actual_suffix = |amount: Option<Quantity>| {
            amount.map_or(String::new(), |amount| format!(", not {}", text(amount)))
        };

        let given_amounts = || request.into_iter().chain(limit);
        if let Some(min) = item.min().quantity(name)
            && (request.is_none() || given_amounts().any(|amount| amount < min))
        {
            violations.push(format!(
                "{subject} must request at least {} of {name}{}",
                text(min),
                actual_suffix(given_amounts().min().filter(|lowest| *lowest < min))
            ));
        }

        if let Some(max) = item.max().quantity(name)
            && (limit.is_none() || given_amounts().any(|amount| amount > max))
        {
            violations.push(format!(
                "{subject} must be limited to at most {} of {name}{}",
                text(max),
                actual_suffix(given_amounts().max().filter(|highest| *highest > max))
            ));
        }

        if let Some(ratio) = item.max_limit_request_ratio().quantity(name)
            && request.zip(limit).is_none_or(|(request, limit)| {
                // Quantities are in thousandths, and so is the ratio.
                limit.0 == 0 || limit.0.saturating_mul(1000) > request.0.saturating_mul(ratio.0)
            })
        {
            let ratio = format("", ratio);
            violations.push(format!("{subject} needs a {name} limit of at most {ratio} times its request"));
        }

        if let Some(limit) = limit.filter(|limit| item.type_() == "Container" && request > Some(*limit)) {
            violations.push(format!("{subject} requests more {name} than its limit of {}", text(limit)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(item: Value) -> Object {
        Object(json!({"metadata": {"name": "r"}, "spec": {"limits": [item]}}))
    }

    fn pod(resources: Value) -> Object {
        Object(json!({"spec": {"containers": [{"name": "c", "resources": resources}]}}))
    }

    #[test]
    fn defaults_come_from_the_bounds_and_keep_given_values() {
        let range = range(json!({"type": "Container", "max": {"cpu": "1"}, "min": {"memory": "1Mi"}}));
        let mut pod = pod(json!({"requests": {"cpu": "100m"}}));
        set_defaults(&range, &mut pod);
        let expected = json!({"requests": {"cpu": "100m", "memory": "1Mi"}, "limits": {"cpu": "1"}});
        assert_eq!(pod.0["spec"]["containers"][0]["resources"], expected);
        assert_eq!(violation(&range, Pod::KIND, &pod), None);

        let once = pod.clone();
        set_defaults(&range, &mut pod);
        assert_eq!(pod, once);
    }

    #[test]
    fn a_resource_that_no_container_can_have_is_ignored() {
        let range = range(json!({"type": "Container", "max": {"gpu": "1"}}));
        let mut limited = pod(json!({"limits": {"cpu": "1"}}));
        set_defaults(&range, &mut limited);
        assert_eq!(limited, pod(json!({"limits": {"cpu": "1"}})));
        assert_eq!(violation(&range, Pod::KIND, &limited), None);
    }

    #[test]
    fn each_bound_is_checked() {
        let pod = pod(json!({"requests": {"cpu": "1"}, "limits": {"cpu": "3"}}));
        for (bound, passes, fails) in
            [("min", "1", "2"), ("max", "3", "2"), ("maxLimitRequestRatio", "3", "2.5")]
        {
            for type_ in ["Container", "Pod"] {
                let violation_for = |amount| {
                    violation(&range(json!({"type": type_, bound: {"cpu": amount}})), Pod::KIND, &pod)
                };
                assert!(violation_for(passes).is_none() && violation_for(fails).is_some(), "{type_} {bound}");
            }
        }
    }
}
