//! API rules for priority: resolves a new pod's class, and allows only one default class.
//!
//! The controllers resolve the classes of their own pods, and do not reject any (`crates/control/src/priority.rs`).

use std::sync::Arc;

use agent_cluster::store::{TransactionBuilder, shared_object};
use api::errors::ApiError;
use api::typed::{Pod, PreemptionPolicy, PriorityClass};
use api::{Kind, Object, keys, priority};
use control::features;
use raft_store::View;

fn key(name: &str) -> String {
    keys::object(PriorityClass::KIND, "", name)
}

pub fn class(view: &View, name: &str) -> Option<Arc<Object>> {
    shared_object(view.get(key(name).as_bytes())?)
}

fn default_class(view: &View) -> Option<Arc<Object>> {
    let prefix = keys::prefix(PriorityClass::KIND, None);
    priority::default_class(view.prefix(prefix.as_bytes(), None).filter_map(shared_object))
}

fn denied(kind: &Kind, object: &Object, why: String) -> ApiError {
    ApiError::Denied { resource: kind.resource(), name: object.name().into(), why }
}

/// Gives a new pod the priority of its class. The write fails if this view's class is outdated.
pub fn admit_pod(
    plan: TransactionBuilder,
    pod: &mut Object,
    view: &View,
) -> Result<TransactionBuilder, ApiError> {
    if view.version() < features::HEALING {
        return Ok(plan);
    }

    let spec = Pod::of(pod).spec();
    let class = match spec.priority_class_name() {
        "" => default_class(view),
        name => Some(class(view, name).ok_or_else(|| {
            let why =
                format!("the PriorityClass {name:?} does not exist: create it, or omit priorityClassName");
            denied(Pod::KIND, pod, why)
        })?),
    };

    let class = class.as_deref();
    let value = priority::value(class);
    let policy = priority::policy(class);
    let mismatch = match (spec.priority(), spec.preemption_policy()) {
        (Some(requested_value), _) if requested_value != value => {
            Some(format!("spec.priority must be {value}"))
        }
        (_, PreemptionPolicy::Unset) => None,
        (_, requested_value) => {
            (requested_value != policy).then(|| format!("spec.preemptionPolicy must be {}", policy.as_str()))
        }
    };

    if let Some(mismatch) = mismatch {
        let why = format!("{mismatch}: omit it, and choose a PriorityClass with spec.priorityClassName");
        return Err(denied(Pod::KIND, pod, why));
    }

    priority::admit(pod, class);
    Ok(match class.map(|class| key(class.name())) {
        Some(key) => plan.expect_unchanged(&key, view.get(key.as_bytes())),
        None => plan,
    })
}

/// Rejects a class that becomes the default while another one is.
pub fn admit_class(old: Option<&Object>, new: &Object, view: &View) -> Result<TransactionBuilder, ApiError> {
    let is_default = |class: &Object| PriorityClass::of(class).global_default();
    match default_class(view).filter(|other_default| other_default.name() != new.name()) {
        Some(other_default) if is_default(new) && !old.is_some_and(is_default) => {
            let why = format!(
                "{:?} is already the default class: unset its globalDefault first",
                other_default.name()
            );
            Err(denied(PriorityClass::KIND, new, why))
        }
        _ => Ok(TransactionBuilder::new()),
    }
}
