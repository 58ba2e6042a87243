//! On the leader: checks the tags of the stacks that have a policy, starts their updates, and deletes outdated records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::clock::comparison::Verdict;
use agent_cluster::store::{TransactionBuilder, get_shared};
use api::Kind;
use api::errors::ApiError;
use api::skein_v1::{NewerImage, ObjectRef, UpdatePolicy};
use api::stacks::STACK;
use control::stack_updates::{self, POLICY_PREFIX, STATE_PREFIX, UNDO_PREFIX, UndoPoint, schedule};
use jiff::Timestamp;
use raft_store::{Epoch, View};
use tracing::{debug, warn};

use super::preparation::{self, Goal, Order};
use super::{StackId, Updater, digests, kept_images, records};
use crate::notifications::alert::AlertName;
use crate::problems::Audience;

const PASS_INTERVAL: Duration = Duration::from_secs(10);
/// When a new leader first asks the registries. The time of a check is not stored, or an idle cluster would write.
const FIRST_CHECK_MS: u64 = 60_000;
const CHECK_INTERVAL_MS: u64 = 24 * 3_600_000;
/// A deploy may briefly leave a stack without workloads.
const MAX_ABSENCE_MS: u64 = 30_000;
const PREFIXES: [&str; 3] = [POLICY_PREFIX, STATE_PREFIX, UNDO_PREFIX];

pub async fn run(updater: &Updater, epoch: Epoch) {
    let store = &updater.cluster().store;
    let mut changes = PREFIXES.into_iter().fold(store.subscribe(), |changes, prefix| changes.prefix(prefix));
    let mut next_check_ms = clock::millis() + FIRST_CHECK_MS;
    let mut absent_since = BTreeMap::new();

    while changes.wait_for(|view| !known_stacks(view).is_empty()).await.is_ok() {
        let is_check_due = clock::millis() >= next_check_ms;
        if is_check_due {
            next_check_ms = clock::millis() + CHECK_INTERVAL_MS;
        }

        let stacks = known_stacks(&store.view());
        absent_since.retain(|key, _| stacks.contains(key));
        for key in &stacks {
            let Some((namespace, name)) = key.split_once('/') else { continue };
            let stack = StackId { namespace, name };

            let mut absence_ms = 0;
            if stack.check_exists(&store.view()).is_ok() {
                absent_since.remove(key);
            } else {
                let now_ms = clock::millis();
                absence_ms = now_ms - *absent_since.entry(key.clone()).or_insert(now_ms);
            }
            clean_up(updater, epoch, stack, absence_ms > MAX_ABSENCE_MS).await;

            if let Err(error) = follow_policy(updater, stack, is_check_due).await {
                debug!(stack = key, %error, "cannot follow the update policy of a stack");
            }
        }

        tokio::time::sleep(PASS_INTERVAL).await;
    }
}

/// Each as `NAMESPACE/STACK`.
fn known_stacks(view: &View) -> BTreeSet<String> {
    let mut stacks = BTreeSet::new();
    for prefix in PREFIXES {
        let keys = view.prefix(prefix.as_bytes(), None).map(|entry| &entry.key()[prefix.len()..]);
        stacks.extend(keys.map(|key| String::from_utf8_lossy(key).into_owned()));
    }

    stacks
}

async fn clean_up(updater: &Updater, epoch: Epoch, stack: StackId<'_>, is_removed: bool) {
    let store = &updater.cluster().store;
    let view = store.view();

    // During an update, the workloads that identify the stack may be missing.
    let is_idle = stack.running_update(&view).is_none() && clock::verdict() == Verdict::Trusted;
    let has_expired = || {
        UndoPoint::of(&view, stack.namespace, stack.name)
            .is_none_or(|point| point.has_expired(clock::agreed()))
    };

    let mut state = records::state(&view, stack);
    let is_obsolete = |prefix| match prefix {
        STATE_PREFIX => is_removed && !kept_images::are_needed(&view, stack, &state),
        UNDO_PREFIX => is_removed || (is_idle && has_expired()),
        _ => is_removed,
    };

    for prefix in PREFIXES {
        let key = stack.key(prefix);
        let entry = view.get(key.as_bytes());

        if entry.is_some() && is_obsolete(prefix) {
            let deletion = TransactionBuilder::new().expect_unchanged(&key, entry).delete(&key);
            let _ = store.transact(deletion.build(), Some(epoch)).await;
        }
    }

    let kept = kept_images::in_effect(&view, stack, &state);
    if is_idle && kept != state.kept_images {
        state.kept_images = kept;

        let change = records::put_state(TransactionBuilder::new(), &view, stack, &state);
        let _ = store.transact(change.build(), Some(epoch)).await;
    }
}

async fn follow_policy(updater: &Updater, stack: StackId<'_>, is_check_due: bool) -> Result<(), ApiError> {
    let store = &updater.cluster().store;
    let Some(policy) = stack.policy(&store.view()) else { return Ok(()) };
    if is_check_due {
        digests::check(updater, stack, "").await?;
    }

    let Some((opening, images)) = due_images(&store.view(), stack, &policy) else { return Ok(()) };
    if preparation::obstacle(updater, &updater.view().await?).await?.is_some()
        || has_problem(updater, stack).await?
    {
        return Ok(());
    }

    let order = Order {
        stack,
        goal: Goal::Images(images),
        caller: None,
        timeout_seconds: policy.timeout_seconds,
        opening: Some(opening),
    };
    match order.start(updater, false).await {
        Err(ApiError::BadRequest(reason)) => record_refusal(updater, stack, opening, &reason).await,
        result => result.map(drop),
    }
}

/// The opening of the window, and the images that an update may take in it.
fn due_images(
    view: &View,
    stack: StackId<'_>,
    policy: &UpdatePolicy,
) -> Option<(Timestamp, Vec<NewerImage>)> {
    if clock::verdict() != Verdict::Trusted {
        return None;
    }

    let now = clock::agreed();
    let state = records::state(view, stack);
    let opening = state.free_opening(policy, now)?;
    if state.sightings.is_empty() || stack_updates::running(view).is_some() {
        return None;
    }

    let mut images = digests::remembered(view, stack, &state).newer;
    images.retain(|image| schedule::is_due(image, policy, now));
    (!images.is_empty()).then_some((opening, images))
}

/// Whether the list of problems has an entry for one of the stack's objects, also one that only makes progress.
async fn has_problem(updater: &Updater, stack: StackId<'_>) -> Result<bool, ApiError> {
    let list = updater.inspector.problems(Audience::Receivers, Some(stack.namespace)).await?;
    let view = updater.cluster().store.view();

    let is_own = |object: &ObjectRef| {
        let stored = Kind::by_name(&object.kind)
            .and_then(|kind| get_shared(&view, kind, stack.namespace, &object.name));
        stored.is_some_and(|stored| stored.label(STACK) == Some(stack.name))
    };
    Ok(list.is_stale || list.problems.iter().any(|entry| is_own(&entry.object)))
}

async fn record_refusal(
    updater: &Updater,
    stack: StackId<'_>,
    opening: Timestamp,
    reason: &str,
) -> Result<(), ApiError> {
    warn!(namespace = stack.namespace, stack = stack.name, reason, "the automatic update was refused");
    let summary =
        format!("The automatic update of stack {}/{} was refused: {reason}", stack.namespace, stack.name);

    updater
        .commit(|view| {
            let mut state = records::state(view, stack);
            state.used_opening = Some(opening);

            let transaction = records::put_state(TransactionBuilder::new(), view, stack, &state);
            let notice = records::notice(stack, AlertName::UpdateFailed, "Refused", &summary);
            Ok((Some(records::announce(transaction, view, stack, &[notice])), ()))
        })
        .await
}
