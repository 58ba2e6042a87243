//! Builds the transactions that store the progress of an update and what remains of it.

use agent_cluster::clock;
use agent_cluster::store::TransactionBuilder;
use api::skein_v1::{Severity, StackUpdate, UpdatePhase};
use control::stack_updates::schedule::StackState;
use control::stack_updates::{self, PLAN_KEY, Plan, RUN_KEY, STATE_PREFIX, UNDO_PREFIX, UndoPoint, revision};
use raft_store::View;
use serde_json::json;

use super::{StackId, kept_images};
use crate::monitor::history;
use crate::notifications::alert::{Alert, AlertId, AlertName, Change, Status, whole_seconds};
use crate::notifications::notices;

pub fn state(view: &View, stack: StackId<'_>) -> StackState {
    stack_updates::read(view, &stack.key(STATE_PREFIX)).unwrap_or_default()
}

/// The transaction then fails if the state has changed since `view`.
pub fn put_state(
    transaction: TransactionBuilder,
    view: &View,
    stack: StackId<'_>,
    state: &StackState,
) -> TransactionBuilder {
    let key = stack.key(STATE_PREFIX);
    transaction.expect_unchanged(&key, view.get(key.as_bytes())).put(&key, json!(state).to_string())
}

/// Stores an update, unless it has changed since `view`. One that has ended frees the stack's pods and traffic.
pub fn progress(view: &View, update: &StackUpdate) -> TransactionBuilder {
    let transaction = TransactionBuilder::new().expect_unchanged(RUN_KEY, view.get(RUN_KEY.as_bytes()));
    if !update.phase.has_ended() {
        return transaction.put(RUN_KEY, json!(update).to_string());
    }

    let stack = StackId::of(update);
    let plan: Plan = stack_updates::read(view, PLAN_KEY).unwrap_or_default();
    let mut state = state(view, stack);
    state.record_end(update, &plan);
    state.kept_images = kept_images::after_update(view, stack, &state);

    let mut transaction = put_state(transaction.delete(RUN_KEY).delete(PLAN_KEY), view, stack, &state);
    match update.phase {
        UpdatePhase::Admitted => {
            let workloads = stack.workloads(view);
            let workloads = workloads
                .iter()
                .map(|workload| (revision::key_of(workload), workload.uid().into()))
                .collect();

            let point = UndoPoint { update: update.clone(), earlier: plan.current, workloads };
            transaction = transaction.put(&stack.key(UNDO_PREFIX), json!(point).to_string());
        }
        UpdatePhase::Undone => transaction = transaction.delete(&stack.key(UNDO_PREFIX)),
        _ => {}
    }

    let is_success = update.phase.is_success() && update.failure.is_none();
    let name = if is_success { AlertName::UpdateSucceeded } else { AlertName::UpdateFailed };
    let notice = notice(stack, name, &format!("{:?}", update.phase), &update.outcome());

    // The history is open to users who may not read the stack, so it has no reason.
    let detail = format!("stack {} is {}", update.subject(), update.phase);
    announce(history::append(transaction, view, "StackUpdateEnded", "", &detail), view, stack, &[notice])
}

pub fn notice(stack: StackId<'_>, name: AlertName, reason: &str, summary: &str) -> Change {
    let id = AlertId { name, subject: format!("stack/{}/{}", stack.namespace, stack.name) };
    let alert =
        Alert::new(id, reason, summary).with_severity(Severity::Warning).in_namespace(stack.namespace);
    let status = if name == AlertName::UpdateSucceeded { Status::Resolved } else { Status::Firing };

    Change { status, time: whole_seconds(clock::agreed()), alert }
}

/// Only a stack with a policy has asked for notifications.
pub fn announce(
    transaction: TransactionBuilder,
    view: &View,
    stack: StackId<'_>,
    changes: &[Change],
) -> TransactionBuilder {
    if stack.policy(view).is_none() {
        return transaction;
    }

    notices::announce(transaction, view, changes, clock::agreed())
}
