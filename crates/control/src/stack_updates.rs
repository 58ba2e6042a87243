//! Protected updates of stacks (docs/decisions/0286-protected-updates.md). Performs no I/O.
//!
//! The cluster runs one [`StackUpdate`] at a time. The leader advances it with the [`planner`], and every node derives
//! from its phase which pods may not start, and which get no traffic from outside their stack.

pub mod facts;
pub mod planner;
pub mod revision;
pub mod schedule;

use std::collections::{BTreeMap, BTreeSet};

use api::skein_v1::{StackUpdate, UpdateKind, UpdatePhase};
use api::stacks::{SERVICE, STACK};
use api::typed::Pod;
use api::written::{self, Data};
use api::{Kind, Object, keys};
use jiff::{SignedDuration, Timestamp};
use raft_store::View;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use revision::Revision;

/// The key of the update in progress. A restore of the cluster drops all keys below `c/`.
pub const RUN_KEY: &str = "c/stack-update/run";
/// The key of its [`Plan`].
pub const PLAN_KEY: &str = "c/stack-update/plan";
/// `NAMESPACE/STACK` follows these. Their values are an [`UndoPoint`], a [`schedule::StackState`] and an `UpdatePolicy`.
pub const UNDO_PREFIX: &str = "c/stack-undo/";
pub const STATE_PREFIX: &str = "c/stack-state/";
pub const POLICY_PREFIX: &str = "s/stack-update-policies/";

/// How long an update can be undone, and its backups are kept.
pub const UNDO_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);

/// What an update changes. It is stored apart from the progress, which every node reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Plan {
    pub current: Revision,
    pub target: Revision,
}

/// A successful update, with the revision that it has replaced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UndoPoint {
    pub update: StackUpdate,
    pub earlier: Revision,
    /// The keys of the stack's workloads after the update, with their UIDs.
    pub workloads: BTreeMap<String, String>,
}

impl UndoPoint {
    pub fn of(view: &View, namespace: &str, stack: &str) -> Option<UndoPoint> {
        read::<UndoPoint>(view, &key(UNDO_PREFIX, namespace, stack)).filter(|point| point.has_its_stack(view))
    }

    pub fn all(view: &View) -> impl Iterator<Item = UndoPoint> {
        let entries = view.prefix(UNDO_PREFIX.as_bytes(), None);
        let points = entries.filter_map(|entry| serde_json::from_slice::<UndoPoint>(entry.value()).ok());

        points.filter(|point| point.has_its_stack(view))
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.update.ended_at.is_none_or(|end| now.duration_since(end) > UNDO_PERIOD)
    }

    /// A stack that was removed and deployed again is another one.
    fn has_its_stack(&self, view: &View) -> bool {
        let exists = |(key, uid): (&String, &String)| {
            read::<serde_json::Value>(view, key).is_some_and(|stored| Object(stored).uid() == uid)
        };
        self.workloads.iter().any(exists)
    }
}

pub fn key(prefix: &str, namespace: &str, stack: &str) -> String {
    format!("{prefix}{namespace}/{stack}")
}

pub fn read<T: DeserializeOwned>(view: &View, key: &str) -> Option<T> {
    serde_json::from_slice(view.get(key.as_bytes())?.value()).ok()
}

pub fn running(view: &View) -> Option<StackUpdate> {
    read(view, RUN_KEY)
}

/// The revisions that an update or an undo may still start. What they need counts as needed.
pub fn retained_revisions(view: &View) -> Vec<Revision> {
    let mut revisions: Vec<Revision> = UndoPoint::all(view).map(|point| point.earlier).collect();
    if let Some(Plan { current, target }) = read(view, PLAN_KEY) {
        revisions.extend([current, target]);
    }

    revisions
}

/// The IDs of the backups that the update in progress may restore or name.
pub fn backups_in_use(view: &View) -> BTreeSet<String> {
    let update = running(view).unwrap_or_default();
    [update.backup, update.discarded_backup, update.restored_backup].into_iter().flatten().collect()
}

/// Whether only the pods of released services may start.
pub fn stops_pods(update: &StackUpdate) -> bool {
    !update.claims.is_empty() && !matches!(update.phase, UpdatePhase::Pulling | UpdatePhase::Copying)
}

/// Whether a pod may not start yet. The pod of another workload waits too if a restore would discard its writes.
pub fn holds(update: &StackUpdate, pod: &Object) -> bool {
    if !stops_pods(update) || pod.namespace() != update.namespace {
        return false;
    }

    if pod.label(STACK) == Some(&update.stack) {
        !update.released.contains(pod.label(SERVICE).unwrap_or_default())
    } else {
        update.claims.iter().any(|claim| written::includes(Pod::of(pod).spec(), Data::Claim(claim)))
    }
}

/// Whether a fault, or the need for an operator, keeps the stack stopped.
pub fn is_blocked(update: &StackUpdate) -> bool {
    // These phases wait for services to become ready, which is no fault.
    let is_rolling_out = matches!(update.phase, UpdatePhase::Starting | UpdatePhase::Reverting);

    stops_pods(update) && update.waiting_for.is_some() && !is_rolling_out
}

/// Replaces the texts that may be a backup's error, which may quote the repository's address.
pub fn hide_backup_errors(update: &mut StackUpdate) {
    use UpdatePhase::{Copying, Restoring, Saving, SavingDiscarded};
    const HIDDEN: &str = "the reason is shown only to users who may list the backups";

    if let Some(delay) = &mut update.waiting_for
        && matches!(update.phase, Copying | Saving | SavingDiscarded | Restoring)
    {
        *delay = HIDDEN.into();
    }

    // Once it has its backup, only the services or a user can make it fail.
    let lacks_backup = update.backup.is_none() && !update.claims.is_empty();
    if let Some(failure) = &mut update.failure
        && lacks_backup
    {
        *failure = HIDDEN.into();
    }
}

/// Whether the stack's pods get traffic only from each other, because their writes may still be discarded.
pub fn secludes(update: &StackUpdate) -> bool {
    use UpdatePhase::{Discarding, Halted, Restoring, SavingDiscarded, Starting};

    let is_provisional = match update.phase {
        Starting => update.kind != UpdateKind::Undo,
        Discarding | SavingDiscarded | Restoring | Halted => true,
        _ => false,
    };
    is_provisional && stops_pods(update)
}

/// The objects of a kind that have a stack's label.
pub fn objects_of(view: &View, kind: &Kind, namespace: &str, stack: &str) -> Vec<Object> {
    // Searching the stored text is much cheaper than decoding every object.
    let label = format!("\"{STACK}\":\"{stack}\"");
    let prefix = keys::prefix(kind, Some(namespace));
    let entries = view.prefix(prefix.as_bytes(), None);
    let entries =
        entries.filter(|entry| str::from_utf8(entry.value()).is_ok_and(|text| text.contains(&label)));

    let objects = entries.filter_map(|entry| {
        Some(Object::from_slice(entry.value()).ok()?.with_resource_version(entry.mod_revision().0))
    });
    objects.filter(|object| object.label(STACK) == Some(stack)).collect()
}
