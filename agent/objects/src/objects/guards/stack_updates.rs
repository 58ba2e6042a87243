//! Keeps users from changing a stack during its update, which would overwrite the change or roll it back.

use agent_cluster::store::TransactionBuilder;
use api::errors::ApiError;
use api::stacks::STACK;
use api::typed::{ConfigMap, Secret};
use api::{Kind, Object};
use control::stack_updates::{self, RUN_KEY, revision};
use raft_store::View;

use crate::objects::state_conflict;

fn stack_of<'a>(kind: &Kind, object: &'a Object) -> Option<&'a str> {
    let is_guarded = revision::KINDS.contains(&kind) || [Secret::KIND, ConfigMap::KIND].contains(&kind);
    if is_guarded { object.label(STACK) } else { None }
}

pub(super) fn check(view: &View, kind: &Kind, object: &Object) -> Result<(), ApiError> {
    let Some(stack) = stack_of(kind, object) else { return Ok(()) };
    let Some(update) = stack_updates::running(view).filter(|update| update.is_of(object.namespace(), stack))
    else {
        return Ok(());
    };

    Err(state_conflict(format!(
        "stack {stack} cannot be changed during its {}, which is {}: wait with 'skein stack update {stack} --wait', or stop it with --cancel",
        update.noun(),
        update.phase
    )))
}

/// Makes the write fail if an update begins first.
pub(super) fn admit(
    plan: TransactionBuilder,
    view: &View,
    kind: &Kind,
    object: &Object,
) -> Result<TransactionBuilder, ApiError> {
    check(view, kind, object)?;

    let is_guarded = stack_of(kind, object).is_some();
    Ok(if is_guarded { plan.expect_unchanged(RUN_KEY, view.get(RUN_KEY.as_bytes())) } else { plan })
}
