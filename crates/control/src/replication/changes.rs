//! The changes that nodes make to a record. [`super::roles`] decides when each is safe.

use api::replication::{Record, Replica, ReplicaState, Request, VerificationOutcome};

/// Takes over a record from another store, which may be older than the copies. Nothing that it says about their data
/// is believed.
pub fn adopted(record: &Record, store: &str) -> Record {
    let mut next = record.clone();
    next.store = store.into();
    next.is_confirmed = false;
    next.primary.state = ReplicaState::Unverified;
    next.secondary.state = ReplicaState::Unverified;
    next.request = None;
    next.repair = None;
    next.sync_percent = None;
    withdraw_choice(&mut next);
    next
}

pub fn with_state(record: &Record, node: &str, state: ReplicaState) -> Record {
    let mut next = record.clone();
    if let Some(replica) = next.replica_on_mut(node) {
        replica.state = state;
    }

    next
}

/// A retired copy has no place for a problem, so its promotion is withdrawn instead.
pub fn with_problem(record: &Record, node: &str, problem: Option<String>) -> Record {
    let mut next = record.clone();
    if let Some(replica) = next.replica_on_mut(node) {
        replica.problem = problem;
    } else if problem.is_some() && record.pending_promotion() == Some(node) {
        next.request = None;
    }

    next
}

pub fn joining(record: &Record) -> Record {
    let mut next = record.clone();
    next.secondary.state = ReplicaState::Joining;
    // The primary does not wait for a copy that has a problem.
    next.secondary.problem = None;
    next
}

pub fn confirmed(record: &Record, is_primary_up_to_date: bool) -> Record {
    let mut next = record.clone();
    next.is_confirmed = true;
    next.secondary.state = ReplicaState::InSync;
    next.sync_percent = None;

    if is_primary_up_to_date {
        next.primary.state = ReplicaState::InSync;
    }
    next
}

pub fn switched(record: &Record) -> Record {
    let mut next = record.clone();
    std::mem::swap(&mut next.primary, &mut next.secondary);
    next.request = None;
    withdraw_choice(&mut next);
    next
}

/// A user's choice between differing copies must not take effect later, in another situation.
fn withdraw_choice(record: &mut Record) {
    if let Some(mismatch) = &mut record.mismatch {
        mismatch.keep = None;
    }
}

/// For a record whose secondary starts empty.
fn forget_differences(record: &mut Record) {
    record.mismatch = None;
    record.verification.take_if(|verification| verification.end.is_none());

    // Its time still schedules the next one, but it has not read the new copy.
    let end = record.verification.as_mut().and_then(|verification| verification.end.as_mut());
    if let Some(end) = end.filter(|end| end.outcome == VerificationOutcome::Complete) {
        end.outcome = VerificationOutcome::Cancelled;
    }
}

/// The primary continues alone. This also settles the current request, unless that is for a user's promotion.
pub fn without_secondary(record: &Record) -> Record {
    let mut next = record.clone();
    next.sync_percent = None;
    next.request.take_if(|request| matches!(request, Request::Takeover | Request::Handover));

    if next.secondary.state.may_be_newest() {
        next.secondary.state = ReplicaState::Stale;
    }
    next
}

/// The primary continues alone, until an empty copy on `node` has caught up.
pub fn with_new_secondary(record: &Record, node: &str) -> Record {
    let mut next = without_secondary(record);
    next.request = None;
    next.lost_since = None;
    next.stalled_since = None;

    if node == record.primary.node {
        return next;
    }

    // DRBD tracks changes for one peer only, so even a node that once had a copy starts empty.
    let old_secondary = std::mem::replace(&mut next.secondary, Replica::new(node, ReplicaState::New));
    next.retired.push(old_secondary.node);
    next.retired.retain(|retired| retired != node);
    forget_differences(&mut next);
    next
}

/// This node's copy is the volume from now on, whatever the other one has.
pub fn forcibly_promoted(record: &Record, node: &str) -> Record {
    let mut next = if record.primary.node == node { record.clone() } else { switched(record) };
    next.is_confirmed = true;
    next.primary.state = ReplicaState::InSync;
    next.secondary = Replica::new(&next.secondary.node, ReplicaState::New);
    next.request = None;
    next.sync_percent = None;
    forget_differences(&mut next);
    next
}

/// Like [`forcibly_promoted`], for a retired copy of this size. The primary's files are retired in its place.
pub fn reinstated(record: &Record, node: &str, size: u64) -> Record {
    let mut next = without_retired(record, node);
    let old_primary = std::mem::replace(&mut next.primary, Replica::new(node, ReplicaState::Stale));
    next.retired.insert(0, old_primary.node);

    // The volume may have grown since the copy was retired.
    next.file_system_size = record.file_system_size.min(size);

    forcibly_promoted(&next, node)
}

pub fn without_retired(record: &Record, node: &str) -> Record {
    let mut next = record.clone();
    next.retired.retain(|retired| retired != node);
    next
}
