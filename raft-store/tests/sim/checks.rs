//! Safety properties, checked by independent models that see only effects and views.
//!
//! A failure message starts with the code of the violated property:
//!
//! - C1: There is at most one leader per term.
//! - C2: Replicas with the same applied index have the same state.
//! - C3: No acknowledged write is lost.
//! - C4: Terms never decrease and no node votes twice, even across restarts. Commit and applied indexes never
//!   decrease while a process runs.
//! - C5: No vote or acknowledgement is sent before it is durable.
//! - C6: Membership changes one at a time, and joint configurations end. Three voters become fewer only on
//!   request.
//! - C7: Replaying the log and loading a snapshot give the same objects, history and sessions.
//! - C8: Corruption is detected and the store is not opened, except in the last batch, where it looks like a
//!   torn write.
//! - C9: A write that a failing or full disk rejected is not acknowledged.
//! - C10: A wiped replica does not start under its old ID, and a rolled-back one stops.
//! - A1: Operations are strictly serializable, checked by revision and by searching for a linearization.
//! - A2: Each client sees only increasing revisions.
//! - A3: A retried request is applied once.
//! - A4: Watch events arrive in order, once, complete and without gaps.
//! - A5: Lists and watches agree.
//! - A6: Local reads of the durable state never go back in time, even across restarts.
//! - A7: A key never expires before its TTL, by the clock of the leader that expires it.
//! - A8: What a replica applies only in memory is durable elsewhere. Reads of it go back in time only between a
//!   restart and the first linearizable read.
//! - L1: The cluster makes progress once a majority is healed, and converges once all nodes are.
//! - L2: An isolated leader steps down, and a returning node does not depose the leader.
//!
//! Responses that take more than 5 s are checked by revision only, and the linearization search stops after
//! 300,000 steps, because slow reads fit almost anywhere.

use std::collections::BTreeMap;

use crate::membership::MembershipChecker;
use raft_store::{Change, Effect, Entry, Key, Members, NodeId, Revision, Role, Status, View};

/// How long a node may report itself as the leader while it is not a voter in its own membership.
const LEADS_WITHOUT_VOTE_MS: u64 = 2_000;
/// How often a node's status is checked when nothing seems to have changed.
const STATUS_CHECK_MS: u64 = 200;

#[derive(Default)]
pub struct Checks {
    leaders: BTreeMap<u64, NodeId>,
    terms: BTreeMap<NodeId, u64>,
    votes: BTreeMap<(NodeId, u64), NodeId>,
    hashes: BTreeMap<u64, [u8; 32]>,
    changes: BTreeMap<Revision, Vec<(Key, Option<Entry>)>>,
    watched_revisions: BTreeMap<NodeId, Revision>,
    last_served: BTreeMap<NodeId, Revision>,
    leading_without_vote_since: BTreeMap<NodeId, u64>,
    last_checked: BTreeMap<NodeId, u64>,
    epoch_written: u64,
    /// The membership that each node applied last.
    applied_members: BTreeMap<NodeId, Members>,
    /// The commit index and applied index of each running process.
    positions: BTreeMap<NodeId, (u64, u64)>,
    /// The checker for membership changes.
    pub membership: MembershipChecker,
    highest_applied: u64,
    /// The membership at the highest index that any node has applied.
    pub members: Members,
}

impl Checks {
    /// C1: at most one leader per term.
    pub fn check_leader(&mut self, node: NodeId, term: u64) {
        let first_leader = *self.leaders.entry(term).or_insert(node);
        assert_eq!(first_leader, node, "C1: two leaders in term {term}");
    }

    /// C4, C5: a node votes once in a term, across its restarts, and never forgets the term that it voted in.
    pub fn check_vote(&mut self, node: NodeId, term: u64, candidate: NodeId) {
        let highest_term = self.terms.entry(node).or_insert(0);
        *highest_term = term.max(*highest_term);
        let first_vote = *self.votes.entry((node, term)).or_insert(candidate);
        assert_eq!(first_vote, candidate, "C4: {node} voted twice in term {term}");
    }

    /// Whether to check a node's status: it applied entries, its role changed, or enough time has passed.
    pub fn claim_status_check(&mut self, node: NodeId, effects: &[Effect], now: u64) -> bool {
        let last_checked = self.last_checked.entry(node).or_default();
        let changes_status =
            |effect: &Effect| matches!(effect, Effect::Applied { .. } | Effect::RoleChanged { .. });
        let is_due = effects.iter().any(changes_status) || now >= *last_checked + STATUS_CHECK_MS;
        if is_due {
            *last_checked = now;
        }

        is_due
    }

    /// Forgets a dead process's state. The next one restarts from the commit index on its disk.
    pub fn forget_process(&mut self, node: NodeId) {
        self.positions.remove(&node);
        self.applied_members.remove(&node);
    }

    pub fn members_of(&self, node: NodeId) -> Option<&Members> {
        self.applied_members.get(&node)
    }

    /// C4: a reported term never decreases, nor do the commit and applied indexes while a process runs. C6: a
    /// leader that loses its vote steps down.
    pub fn check_status(&mut self, node: NodeId, status: &Status, now: u64) {
        let old_term = self.terms.insert(node, status.term).unwrap_or(0);
        assert!(status.term >= old_term, "C4: {node} went from term {old_term} back to {}", status.term);

        let position = (status.commit, status.applied);
        let (commit, applied) = self.positions.insert(node, position).unwrap_or_default();
        assert!(
            position.0 >= commit && position.1 >= applied,
            "C4: {node} went from commit {commit} and applied {applied} back to {position:?}"
        );

        if status.role == Role::Leader && !status.joint && !status.voters.contains(&node) {
            let since = *self.leading_without_vote_since.entry(node).or_insert(now);
            assert!(now - since < LEADS_WITHOUT_VOTE_MS, "C6: {node} leads and has no vote");
        } else {
            self.leading_without_vote_since.remove(&node);
        }
    }

    /// C2: replicas at the same applied index have the same state. A4: watchers see every revision once and
    /// in full, and all see the same changes.
    pub fn check_view(&mut self, node: NodeId, view: &View) {
        let (index, _) = view.applied();
        if index > self.highest_applied {
            self.highest_applied = index;
            self.members = view.members().clone();
        }

        if self.applied_members.get(&node) != Some(view.members()) {
            self.applied_members.insert(node, view.members().clone());
        }

        let hash = *self.hashes.entry(index).or_insert_with(|| view.hash());
        assert_eq!(hash, view.hash(), "C2: {node} differs from others at index {index}");

        self.check_watch(node, view);
    }

    /// A8: a state in memory equals one that a replica has applied from its log. A4 holds for it too.
    pub fn check_volatile_view(&mut self, node: NodeId, view: &View) {
        let (index, _) = view.applied();
        assert!(index <= self.highest_applied, "A8: {node} is at index {index}, which nobody has stored");

        // A replica reports only the last index of a round, so one of them may be reported later, or never.
        let hash = *self.hashes.entry(index).or_insert_with(|| view.hash());
        assert_eq!(hash, view.hash(), "C2: {node} differs from others at index {index}, in memory");

        self.check_watch(node, view);
    }

    /// A6: what may be served locally is never older than what was served before, restarts included.
    pub fn check_served(&mut self, node: NodeId, revision: Revision) {
        let old_revision = self.last_served.insert(node, revision).unwrap_or_default();
        assert!(revision >= old_revision, "A6: {node} served revision {old_revision}, now {revision}");
    }

    fn check_watch(&mut self, node: NodeId, view: &View) {
        let last_revision = self.watched_revisions.get(&node).copied().unwrap_or_default();
        if view.revision() <= last_revision {
            return;
        }

        self.watched_revisions.insert(node, view.revision());
        let Ok(changes) = view.changes(last_revision) else {
            // The history was compacted, so a watcher on this node would list again.
            return assert!(
                view.floor() > last_revision,
                "A4: {node} calls revision {last_revision} compacted"
            );
        };

        let mut changes = changes.peekable();
        let mut expected = last_revision.0 + 1;
        while let Some(revision) = changes.peek().map(|change| change.revision) {
            assert_eq!(revision.0, expected, "A4: {node}'s watch has a gap");
            expected += 1;

            let mut revision_changes =
                std::iter::from_fn(|| changes.next_if(|change| change.revision == revision));
            if let Some(known_changes) = self.changes.get(&revision) {
                let is_same = known_changes.iter().all(|(key, after)| {
                    revision_changes
                        .next()
                        .is_some_and(|change| *change.key() == *key.0 && change.after == *after)
                });
                assert!(
                    is_same && revision_changes.next().is_none(),
                    "A4: {node}'s watch differs at revision {revision}"
                );
                continue;
            }

            let new_changes: Vec<_> = revision_changes.inspect(|change| check_revisions(change)).collect();
            let new_changes: Vec<_> =
                new_changes.iter().map(|change| (Key::from(change.key()), change.after.clone())).collect();
            self.check_epochs(&new_changes);
            self.changes.insert(revision, new_changes);
        }

        assert_eq!(expected, view.revision().0 + 1, "A4: {node}'s watch ends early");
    }

    /// Checks that no leader's decision takes effect after a decision from a newer epoch.
    fn check_epochs(&mut self, changes: &[(Key, Option<Entry>)]) {
        for (key, after) in changes {
            if let Some(entry) = after
                && &*key.0 == b"decision"
            {
                let epoch: u64 = String::from_utf8_lossy(entry.value()).parse().unwrap_or(0);
                assert!(epoch >= self.epoch_written, "a deposed leader's decision took effect");
                self.epoch_written = epoch;
            }
        }
    }

    /// All changes that any watcher saw.
    pub fn changes(&self) -> impl Iterator<Item = (Revision, &Key, Option<&Entry>)> {
        let changes = self.changes.iter().flat_map(|(revision, revision_changes)| {
            revision_changes.iter().map(move |change| (*revision, change))
        });
        changes.map(|(revision, (key, after))| (revision, key, after.as_ref()))
    }

    /// The keys that changed at a revision, if any watcher saw it.
    pub fn changed_at(&self, revision: Revision) -> Option<Vec<&Key>> {
        Some(self.changes.get(&revision)?.iter().map(|(key, _)| key).collect())
    }

    /// Counts the changes of every key, for many lookups.
    pub fn change_counts(&self) -> BTreeMap<&Key, usize> {
        let mut counts = BTreeMap::new();
        for (key, _) in self.changes.values().flatten() {
            *counts.entry(key).or_default() += 1;
        }
        counts
    }

    pub fn leaders(&self) -> usize {
        self.leaders.len()
    }
}

/// A4: a created object gets a new create revision, even if the key existed before. An updated object keeps
/// its create revision, and only existing objects are deleted. (`watchers` checks the old values.)
fn check_revisions(change: &Change) {
    let Change { revision, before, after } = change;
    let create_revision = before.as_ref().map_or(*revision, Entry::create_revision);
    let is_consistent = match after {
        Some(after) => (after.create_revision(), after.mod_revision()) == (create_revision, *revision),
        None => before.is_some(),
    };
    assert!(is_consistent, "A4: at {revision} {before:?} became {after:?}");
}
