//! Validates ResourceQuotas and LimitRanges.

use serde_json::json;

use super::webhooks::check_operator;
use crate::errors::Cause;
use crate::names;
use crate::object::Object;
use crate::quantity::Quantity;
use crate::quota::{self, SCOPES};
use crate::typed::{Amount, LimitRange, LimitRangeItem, Map, ResourceQuota};

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = ResourceQuota::of(object).spec();
    let mut causes = Vec::new();
    for (name, amount) in spec.hard().iter() {
        let field = format!("spec.hard[{name}]");
        let quantity = amount.quantity().unwrap_or_default();

        if !names::is_label_key(name) || !(name.contains('/') || quota::resource_of(name).is_some()) {
            let why = "must be a resource such as pods, requests.cpu or count/jobs.batch";
            causes.push(Cause::invalid(&field, &json!(name), why));
        }

        if quantity.0 < 0 {
            causes.push(Cause::invalid(&field, amount.json(), "must not be negative"));
        } else if quota::is_count(name) && quantity.0 % 1000 != 0 {
            causes.push(Cause::invalid(&field, amount.json(), "must be an integer"));
        }
    }

    let listed_scopes: Vec<&str> = spec.scopes().collect();
    check_scopes("spec.scopes", &listed_scopes, spec.hard(), &mut causes);

    let at = "spec.scopeSelector.matchExpressions";
    let expressions = spec.scope_selector().match_expressions();
    let selector_scopes: Vec<&str> = expressions.clone().map(|expression| expression.scope_name()).collect();
    check_scopes(at, &selector_scopes, spec.hard(), &mut causes);

    for expression in expressions {
        causes.extend(check_operator(at, expression.operator(), expression.values()));
        if !expression.scope_name().ends_with("Class") && expression.operator() != "Exists" {
            let why = "must be Exists for this scope";
            causes.push(Cause::invalid(&format!("{at}.operator"), &json!(expression.operator()), why));
        }
    }

    causes
}

fn check_scopes(at: &str, scopes: &[&str], hard: Map<'_, Amount<'_>>, causes: &mut Vec<Cause>) {
    let mut reject = |why: &str| causes.push(Cause::invalid(at, &json!(scopes), why));
    for scope in scopes {
        let applies = |name: &str| match *scope {
            _ if name.contains('/') => true,
            "VolumeAttributesClass" => quota::resource_of(name) == Some(("", "persistentvolumeclaims")),
            "BestEffort" => name == "pods",
            _ => quota::resource_of(name) == Some(("", "pods")),
        };

        if !SCOPES.contains(scope) {
            reject(&format!("supported scopes: {}", SCOPES.join(", ")));
        } else if let Some((name, _)) = hard.iter().find(|(name, _)| !applies(name)) {
            reject(&format!("the scope {scope} does not apply to {name}"));
        }
    }

    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            reject(&format!("{} exclude each other", pair.join(" and ")));
        }
    }
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let scopes = |quota| ResourceQuota::of(quota).spec().scopes();
    let [before, after] = [old, new].map(|quota| scopes(quota).collect::<std::collections::BTreeSet<_>>());
    let cause =
        (before != after).then(|| Cause::invalid("spec.scopes", scopes(new).json(), "field is immutable"));
    cause.into_iter().collect()
}

pub fn check_limit_range(object: &Object) -> Vec<Cause> {
    let items = LimitRange::of(object).spec().limits();
    let mut causes = Vec::new();
    for (index, item) in items.clone().enumerate() {
        let at = format!("spec.limits[{index}]");
        let type_ = item.type_();
        if !matches!(type_, "Container" | "Pod" | "PersistentVolumeClaim") && !type_.contains('/') {
            let why = "must be Container, Pod or PersistentVolumeClaim";
            causes.push(Cause::invalid(&format!("{at}.type"), &json!(type_), why));
        }

        if items.clone().take(index).any(|other| other.type_() == type_) {
            causes.push(Cause::duplicate(&format!("{at}.type"), type_));
        }

        for (field, amounts) in [("default", item.default()), ("defaultRequest", item.default_request())] {
            if type_ == "Pod" && !amounts.is_empty() {
                causes.push(Cause::forbidden(&format!("{at}.{field}"), "only containers have defaults"));
            }
        }

        if type_ == "PersistentVolumeClaim"
            && item.min().get("storage").or(item.max().get("storage")).is_none()
        {
            causes.push(Cause::required(&format!("{at}.limits"), "set min.storage or max.storage"));
        }

        check_order(&at, item, &mut causes);
    }

    causes
}

fn check_order(at: &str, item: LimitRangeItem<'_>, causes: &mut Vec<Cause>) {
    let min = ("min", item.min());
    let max = ("max", item.max());
    let request = ("defaultRequest", item.default_request());
    let limit = ("default", item.default());
    // The lower bound, the upper bound, and the one that an error names. Each is a field's name and its
    // amounts.
    for (low, high, blamed) in [
        (min, max, min),
        (min, request, request),
        (request, max, request),
        (request, limit, request),
        (min, limit, limit),
        (limit, max, limit),
    ] {
        for (name, amount) in blamed.1.iter() {
            if low.1.quantity(name).zip(high.1.quantity(name)).is_some_and(|(low, high)| low > high) {
                let why = format!("{} must not exceed {}", low.0, high.0);
                causes.push(Cause::invalid(&format!("{at}.{}[{name}]", blamed.0), amount.json(), &why));
            }
        }
    }

    for (name, ratio) in item.max_limit_request_ratio().iter() {
        if ratio.quantity().is_some_and(|ratio| ratio < Quantity(1000)) {
            let field = format!("{at}.maxLimitRequestRatio[{name}]");
            causes.push(Cause::invalid(&field, ratio.json(), "must be at least 1"));
        }
    }
}
