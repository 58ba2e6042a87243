//! Applies a pod's readiness gates: it is ready only while other programs report these conditions as true.

use api::Object;
use api::typed::ConditionStatus::True;
use api::typed::{Pod, PodCondition};
use serde_json::{Value, json};

/// Why the gates keep the pod from being ready, given its conditions.
pub fn unmet_message(pod: &Object, conditions: &[Value]) -> Option<String> {
    let is_met = |gate: &&str| {
        conditions
            .iter()
            .map(PodCondition::new)
            .any(|condition| condition.type_() == *gate && condition.status() == True)
    };
    let gates = Pod::of(pod).spec().readiness_gates().map(|gate| gate.condition_type());
    let unmet_gates: Vec<&str> = gates.filter(|gate| !is_met(gate)).collect();
    (!unmet_gates.is_empty())
        .then(|| format!("these readiness gates are not True: {}", unmet_gates.join(", ")))
}

/// Records on the Ready condition that it takes the gates into account.
pub fn mark_applied(pod: &Object, ready: &mut Value) {
    if !Pod::of(pod).spec().readiness_gates().is_empty() {
        PodCondition::edit_json(ready).observed_generation().set(pod.generation().max(1));
    }
}

/// The conditions that keep a pod ready if an earlier release, which ignored its gates, reported it as ready.
pub fn inherited_conditions(pod: &Object) -> impl Iterator<Item = Value> {
    let find = |name: &str| Pod::of(pod).status().conditions().find(|condition| condition.type_() == name);
    let ready = find("Ready").filter(|ready| ready.status() == True && ready.observed_generation() == 0);
    let gates = Pod::of(pod).spec().readiness_gates().map(|gate| gate.condition_type());

    gates.filter(move |gate| find(gate).is_none()).filter_map(move |gate| {
        let since = ready?.last_transition_time().json();
        Some(json!({"type": gate, "status": "True", "reason": "ReadyBeforeUpgrade", "lastTransitionTime": since}))
    })
}
