//! Pod priority: the system classes, and the fields that a PriorityClass gives a pod.

use std::borrow::Borrow;

use crate::Object;
use crate::typed::{Pod, PreemptionPolicy, PriorityClass};

/// The highest value of a class other than the system classes.
pub const MAX_USER_VALUE: i64 = 1_000_000_000;
/// Class names with this prefix are reserved.
pub const SYSTEM_PREFIX: &str = "system-";
const CRITICAL_PRIORITY: i64 = 2_000_000_000;
/// The name, value and description of the classes that always exist.
pub const SYSTEM_CLASSES: [(&str, i64, &str); 2] = [
    ("system-cluster-critical", CRITICAL_PRIORITY, "For pods that the cluster needs, on any node."),
    ("system-node-critical", CRITICAL_PRIORITY + 1_000, "For pods that their node needs."),
];

/// The value of a system class.
pub fn system_value(name: &str) -> Option<i64> {
    SYSTEM_CLASSES.iter().find(|class| class.0 == name).map(|class| class.1)
}

/// Whether the pod has the priority of a system class.
pub fn is_critical(pod: &Object) -> bool {
    Pod::of(pod).spec().priority() >= Some(CRITICAL_PRIORITY)
}

/// The class of pods that name none. If several are marked as the default, the lowest applies.
pub fn default_class<T: Borrow<Object>>(classes: impl Iterator<Item = T>) -> Option<T> {
    let defaults = classes.filter(|class| PriorityClass::of(class.borrow()).global_default());
    defaults.min_by_key(|class| value(Some(class.borrow())))
}

/// The priority of a pod with this class, or without one.
pub fn value(class: Option<&Object>) -> i64 {
    class.map_or(0, |class| PriorityClass::of(class).value())
}

/// The preemption policy of a pod with this class, or without one.
pub fn policy(class: Option<&Object>) -> PreemptionPolicy<'static> {
    match class.map(|class| PriorityClass::of(class).preemption_policy()) {
        Some(PreemptionPolicy::Never) => PreemptionPolicy::Never,
        _ => PreemptionPolicy::PreemptLowerPriority,
    }
}

/// Sets a pod's priority and preemption policy. A pod that has opted out of preempting others stays so.
pub fn resolve(pod: &mut Object, class: Option<&Object>) {
    if Pod::of(pod).spec().preemption_policy() != PreemptionPolicy::Never {
        Pod::edit(pod).spec().preemption_policy().set(policy(class));
    }
    Pod::edit(pod).spec().priority().set(value(class));
}

/// Gives a new pod its class, which may be the default one.
pub fn admit(pod: &mut Object, class: Option<&Object>) {
    Pod::edit(pod).spec().priority_class_name().set_if_present(class.map(Object::name));
    resolve(pod, class);
}

/// Restores the resolved fields that an update omits.
pub fn preserve(old: &Object, new: &mut Object) {
    let before = Pod::of(old).spec();
    if Pod::of(new).spec().priority().is_none() {
        Pod::edit(new).spec().priority().set_if_present(before.priority());
    }
    if Pod::of(new).spec().preemption_policy() == PreemptionPolicy::Unset {
        Pod::edit(new).spec().preemption_policy().set_if_present(before.preemption_policy());
    }
}
