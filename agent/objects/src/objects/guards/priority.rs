//! Reserves the system priority classes for users who may `use` them, and warns about priorities that have no effect.

use api::errors::{ApiError, Reason};
use api::priority::{MAX_USER_VALUE, SYSTEM_PREFIX};
use api::typed::{Pod, PodTemplateSpec, PriorityClass};
use control::features;

use super::{WriteAttempt, may_use, pod_security};
use crate::access::Caller;
use crate::objects::priority::class;

/// The class that a write adds to a pod or template.
fn added_class(write: WriteAttempt<'_>) -> Option<&str> {
    let (old, new) = write.templates()?;
    let name = new.spec().priority_class_name();
    (!name.is_empty() && old.is_none_or(|old| old.spec().priority_class_name() != name)).then_some(name)
}

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let Some(name) = added_class(write) else { return Ok(()) };
    // Earlier releases stored classes with any value.
    let is_reserved = name.starts_with(SYSTEM_PREFIX)
        || class(write.view, name).is_some_and(|class| PriorityClass::of(&class).value() > MAX_USER_VALUE);
    if !is_reserved || may_use(caller, PriorityClass::KIND, name) {
        return Ok(());
    }

    Err(write.denied_for(
        Reason::MissingPermission,
        format!(
            "User {:?} cannot use priority class {name:?}: that needs the verb \"use\" on \
         priorityclasses.scheduling.k8s.io, granted by a ClusterRoleBinding",
            caller.user.name
        ),
    ))
}

pub(super) fn warn(caller: &Caller, write: WriteAttempt<'_>) {
    let Some((old, new)) = write.templates() else { return };
    let priority = |template: PodTemplateSpec<'_>| template.spec().priority().filter(|value| *value != 0);
    let adds_value = priority(new).is_some() && old.and_then(priority) != priority(new);
    let warning = match added_class(write) {
        Some(_) if write.view.version() < features::HEALING => {
            "priorityClassName has no effect until all nodes are upgraded: see 'skein cluster status'".into()
        }
        Some(name) if class(write.view, name).is_none() => format!(
            "the PriorityClass {name:?} does not exist: the pods have the default priority until it is created"
        ),
        _ if adds_value && write.kind != Pod::KIND => {
            "priority has no effect in a pod template: only priorityClassName determines it".into()
        }
        _ => return,
    };

    pod_security::warn(caller, [warning]);
}
