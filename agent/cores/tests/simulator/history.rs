//! Follows the committed state, and checks what must hold at every moment.

use std::collections::{BTreeMap, BTreeSet};

use api::typed::{Job, Node, Pod, PodPhase};
use api::{Object, keys};
use control::health::Health;
use raft_store::{Change, NodeId, Revision, View};

use crate::objects::{self, decode};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// No fenced pod runs twice.
    Fencing,
    /// A Job counts each completion once.
    JobCounts,
    /// A node that works and is reachable is not declared dead.
    FalseDeath,
    /// A healed cluster runs exactly the wanted pods, on healthy nodes.
    Replicas,
    /// Every node then knows exactly those pods as the Service's endpoints.
    Endpoints,
    /// It then stops writing.
    Quiet,
    /// The cluster accepts writes after an operation has taken down a node that was free to go.
    Quorum,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub check: Check,
    pub detail: String,
}

/// Shows that the faults of a run had an effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub elections: u64,
    pub deaths: u64,
    pub stale_verdicts: u64,
    pub frozen_pods_replaced: u64,
    pub suspicions: u64,
}

/// The pods of a Job that have succeeded.
#[derive(Default)]
struct Completions {
    all: BTreeSet<String>,
    /// Not those that were being deleted, which count as failed.
    undisturbed: BTreeSet<String>,
}

#[derive(Default)]
pub struct History {
    /// The newest state that any node has applied.
    pub view: Option<View>,
    /// The first one.
    pub violation: Option<Violation>,
    pub counts: Counts,
    completions: BTreeMap<String, Completions>,
}

impl History {
    pub fn report(&mut self, check: Check, detail: String) {
        self.violation.get_or_insert(Violation { check, detail });
    }

    /// Takes a node's new state. Returns the changes that no node had applied before.
    pub fn advance_to(&mut self, view: &View) -> Vec<Change> {
        if self.view.as_ref().is_some_and(|newest| newest.applied().0 >= view.applied().0) {
            return Vec::new();
        }

        let previous = self.view.replace(view.clone());
        let seen = previous.as_ref().map_or(Revision(0), View::revision);
        self.counts.elections += u64::from(previous.is_some_and(|previous| previous.epoch() != view.epoch()));

        view.changes(seen).unwrap().cloned().collect()
    }

    /// `is_undisturbed` tells whether a node has been working and reachable for long.
    pub fn check_change(&mut self, change: &Change, is_undisturbed: impl Fn(NodeId) -> bool) {
        let Some(after) = &change.after else { return };
        let is_of = |kind| after.key().starts_with(keys::prefix(kind, None).as_bytes());

        if is_of(Pod::KIND) {
            self.record_completion(&decode(after));
        } else if is_of(Job::KIND) {
            self.check_job(&decode(after));
        } else if is_of(Node::KIND)
            && let Some(before) = &change.before
        {
            self.check_health(&decode(before), &decode(after), is_undisturbed);
        }
    }

    /// Takes the identity and the node of each fenced pod that is running.
    pub fn check_fenced_pods(&mut self, running: Vec<(String, NodeId)>) {
        let mut nodes = BTreeMap::new();
        for (identity, node) in running {
            if let Some(other) = nodes.insert(identity.clone(), node) {
                self.report(
                    Check::Fencing,
                    format!("{identity} runs on the nodes {} and {}", other.0, node.0),
                );
            }
        }
    }

    /// For a Job that has had the time to count all its pods.
    pub fn check_final_count(&mut self, job: &Object) {
        let expected =
            self.completions.get(job.name()).map_or(0, |completions| completions.undisturbed.len());
        let counted = job.int("/status/succeeded");

        if counted < expected as i64 {
            self.report(
                Check::JobCounts,
                format!("{} counts {counted} of {expected} completions", job.name()),
            );
        }
    }

    fn record_completion(&mut self, pod: &Object) {
        let Some(job) = pod.label("job-name") else { return };
        if Pod::of(pod).status().phase() != PodPhase::Succeeded {
            return;
        }

        let completions = self.completions.entry(job.into()).or_default();
        completions.all.insert(pod.uid().into());
        if !pod.is_deleting() {
            completions.undisturbed.insert(pod.uid().into());
        }
    }

    fn check_job(&mut self, job: &Object) {
        let actual = self.completions.get(job.name()).map_or(0, |completions| completions.all.len());
        let counted = job.int("/status/succeeded");

        if counted > actual as i64 {
            self.report(
                Check::JobCounts,
                format!("{} counts {counted} completions, but had {actual}", job.name()),
            );
        }
    }

    fn check_health(&mut self, before: &Object, after: &Object, is_undisturbed: impl Fn(NodeId) -> bool) {
        let health = Health::of(after);
        if health == Health::of(before) {
            return;
        }

        self.counts.deaths += u64::from(health == Health::Dead);
        self.counts.stale_verdicts += u64::from(health == Health::Stale);
        if health == Health::Dead && is_undisturbed(objects::node_id(after.name())) {
            self.report(Check::FalseDeath, format!("{} was declared dead", after.name()));
        }
    }
}
