//! Rebalancing: moves replicas of Deployments to nodes that have returned or joined, one pod at a time in the
//! whole cluster.
//!
//! [`settling`] decides which nodes may receive pods, [`eligibility`] which Deployments may move, [`choice`]
//! picks the next move, and [`moving`] carries it out. Moves that free [`capacity`] for a pending pod come first. A move
//! is recorded in its new pod, so a new leader continues it. Everything else is kept in memory, and a new leader
//! waits the full time again.

mod capacity;
mod choice;
mod eligibility;
pub(crate) mod moving;
mod settling;

use std::collections::{BTreeMap, BTreeSet};

use api::network::ClusterNetwork;
use api::skein_v1::{PlannedMove, RebalancePlan, RebalancingSetting, SkippedDeployment};
use api::typed::{Node, Pod};
use jiff::SignedDuration;
use raft_store::{Change, View};

use crate::Control;
use crate::cache::Cached;
use crate::features;
use crate::key::ObjectKey;
use crate::step::{Context, Now, Step};
use choice::{Balance, Choice, Goal};
use eligibility::{Purpose, Skipped};
use moving::{Move, Progress, WatchedMove};
use settling::Settling;

/// The store key of the [`RebalancingSetting`], in JSON. Upgraded clusters lack it.
pub const SETTING: &str = "rebalance/setting";
/// A store key that exists while a request to rebalance is being served.
pub const REQUEST: &str = "rebalance/request";
/// The setting of a new cluster.
pub const DEFAULT: RebalancingSetting = RebalancingSetting { enabled: true, after_seconds: 300 };

/// Milliseconds between checks of a move, and between two moves.
const MOVE_INTERVAL_MS: u64 = 1_000;
/// Milliseconds between checks of Deployments that cannot move yet.
const RETRY_MS: u64 = 30_000;
/// Milliseconds between searches for capacity for stranded pods. A node must also be healthy for this long to receive pods
/// for that purpose. It is short, because a workload is down in the meantime.
const CAPACITY_SEARCH_INTERVAL_MS: u64 = 10_000;
/// How often a ReplicaSet's new pod may disappear before the set is left alone.
const MAX_ATTEMPTS: u32 = 5;

/// The cluster's setting.
pub fn setting(view: &View) -> RebalancingSetting {
    let stored = view.get(SETTING.as_bytes()).and_then(|entry| serde_json::from_slice(entry.value()).ok());
    stored.unwrap_or(RebalancingSetting { enabled: false, ..DEFAULT })
}

/// The state of one leader term.
#[derive(Debug, Default)]
pub(crate) struct Rebalancer {
    settling: Settling,
    /// The unfinished moves of each ReplicaSet since the cluster was last balanced, by UID.
    attempts: BTreeMap<String, u32>,
    /// No move starts earlier, in monotonic milliseconds.
    not_before: u64,
    /// The move that was in progress at the last reconciliation.
    watched_move: Option<WatchedMove>,
    /// When to search for capacity again. Set while pods are stranded.
    next_search: Option<u64>,
    /// The nodes on which the last search found capacity being freed.
    reserved_nodes: Vec<String>,
}

impl Rebalancer {
    /// Returns whether the change requires a reconciliation.
    pub fn observe(&mut self, change: &Change) -> bool {
        if [SETTING, REQUEST].iter().any(|key| change.key() == key.as_bytes()) && change.after.is_some() {
            self.attempts.clear();
            self.not_before = 0;
            self.settling.reconsider_all();
            return true;
        }

        match ObjectKey::parse(change.key()).map(|(_, kind)| kind.id()) {
            Some(Node::ID) => self.settling.observe(change),
            Some(Pod::ID) => self.next_search.is_none() && may_be_unschedulable(change),
            _ => false,
        }
    }

    pub fn reconcile(&mut self, cx: &Context<'_>) -> Step {
        let mut step = Step::default();
        if cx.version < features::HEALING {
            return step;
        }

        self.settling.update(cx);

        let next_check_at = match (Move::in_progress(cx), self.watched_move.take()) {
            (Some(current_move), _) => self.advance_move(cx, &current_move, &mut step),
            (None, Some(watched)) => {
                watched.report_loss(cx, &mut step);
                self.pause(cx, MOVE_INTERVAL_MS)
            }
            (None, None) if cx.now.millis < self.not_before => Some(self.not_before),
            (None, None) => self.start_next_move(cx, &mut step),
        };

        let delay = next_check_at
            .map(|at| SignedDuration::from_millis(at.saturating_sub(cx.now.millis).cast_signed()));
        step.wake = delay.and_then(|delay| cx.now.wall.checked_add(delay).ok());

        step
    }

    /// Continues a move. Returns when to reconcile again.
    fn advance_move(&mut self, cx: &Context<'_>, current: &Move<'_>, step: &mut Step) -> Option<u64> {
        let set = current.set.uid();
        match current.advance(cx, step) {
            Progress::Waiting => self.watched_move = Some(current.watch()),
            Progress::Released => {}
            Progress::Finished => {
                self.attempts.remove(set);
            }
            Progress::Failed => {
                self.attempts.insert(set.into(), MAX_ATTEMPTS);
            }
        }

        self.pause(cx, MOVE_INTERVAL_MS)
    }

    /// Starts the next move, if there is one. Returns when to reconcile again.
    fn start_next_move(&mut self, cx: &Context<'_>, step: &mut Step) -> Option<u64> {
        let setting = setting(cx.view);
        let is_requested = cx.view.get(REQUEST.as_bytes()).is_some();
        let delay_ms = setting.after_seconds.saturating_mul(1_000);
        if !is_requested && !setting.enabled {
            self.next_search = None;
            return None;
        }
        if let Some(choice) = self.search_capacity(cx, is_requested, delay_ms) {
            return self.start_move(cx, &choice, step);
        }

        let targets =
            if is_requested { all_targets(cx) } else { self.settling.targets(cx.now.millis, delay_ms) };
        let mut receivers = targets.clone();
        receivers.retain(|node| !self.reserved_nodes.contains(node));

        let mut is_deferred = cx.eviction_paused || receivers.len() < targets.len();
        if !receivers.is_empty() && !cx.eviction_paused {
            let (movable_sets, skipped) = self.classify(cx, Purpose::Balance);
            let balance = Balance::read(cx, &receivers);

            let mut options =
                Goal::ALL.iter().flat_map(|goal| movable_sets.iter().map(move |set| (*goal, *set)));
            if let Some(choice) = options.find_map(|(goal, set)| balance.choose(cx, set, goal)) {
                return self.start_move(cx, &choice, step);
            }

            is_deferred |=
                skipped.iter().any(|skip| skip.reason.is_temporary() && balance.is_uneven(cx, skip.set));
        }

        if is_requested {
            step.raw_deletes.push(REQUEST.into());
            return self.pause(cx, MOVE_INTERVAL_MS);
        }
        if self.settling.finish(&targets, cx.now.millis, delay_ms, is_deferred) {
            return self.pause(cx, RETRY_MS.min(delay_ms).max(MOVE_INTERVAL_MS));
        }

        // A failed move must not be repeated by every search for capacity.
        if !targets.is_empty() || self.next_search.is_none() {
            self.attempts.clear();
        }

        self.settling.next_settled_at(delay_ms).into_iter().chain(self.next_search).min()
    }

    /// The next move that frees capacity for a stranded pod.
    fn search_capacity<'a>(
        &mut self,
        cx: &'a Context<'a>,
        is_requested: bool,
        delay_ms: u64,
    ) -> Option<Choice<'a>> {
        let now = cx.now.millis;
        let stranded_pods = capacity::stranded_pods(cx);
        if stranded_pods.is_empty() {
            self.next_search = None;
            self.reserved_nodes.clear();
            return None;
        }
        if !is_requested && self.next_search.is_some_and(|at| at > now) {
            return None;
        }

        self.next_search = Some(now + CAPACITY_SEARCH_INTERVAL_MS);
        if cx.eviction_paused {
            return None;
        }

        let receivers = if is_requested {
            all_targets(cx)
        } else {
            self.settling.settled_nodes(now, delay_ms.min(CAPACITY_SEARCH_INTERVAL_MS))
        };
        let (movable_sets, _) = self.classify(cx, Purpose::Capacity);
        let search_result = capacity::search(cx, &stranded_pods, &movable_sets, receivers);

        self.reserved_nodes = search_result.reserved_nodes;
        if search_result.next_move.is_some() {
            self.next_search = Some(now);
        }
        search_result.next_move
    }

    /// Like [`eligibility::classify`], without the ReplicaSets whose moves have failed.
    fn classify<'a>(&self, cx: &Context<'a>, purpose: Purpose) -> (Vec<&'a Cached>, Vec<Skipped<'a>>) {
        let (mut movable, skipped) = eligibility::classify(cx, purpose);
        movable.retain(|set| self.attempts.get(set.uid()).is_none_or(|count| *count < MAX_ATTEMPTS));

        (movable, skipped)
    }

    /// Starts a move. Returns when to reconcile again.
    fn start_move(&mut self, cx: &Context<'_>, choice: &Choice<'_>, step: &mut Step) -> Option<u64> {
        moving::start(cx, choice, step);

        let attempts = self.attempts.entry(choice.set.uid().into()).or_default();
        match (&step.admission.refusal, step.admission.is_waiting) {
            (_, true) => {}
            // The other sets must not wait for this one's quota or webhook.
            (Some(_), false) => *attempts = MAX_ATTEMPTS,
            (None, false) => *attempts += 1,
        }

        self.pause(cx, MOVE_INTERVAL_MS)
    }

    fn pause(&mut self, cx: &Context<'_>, millis: u64) -> Option<u64> {
        self.not_before = cx.now.millis + millis;
        Some(self.not_before)
    }
}

/// Searches the pod's text, which is much cheaper than decoding every changed pod.
fn may_be_unschedulable(change: &Change) -> bool {
    let text = change.after.as_ref().and_then(|entry| str::from_utf8(entry.value()).ok());
    text.is_some_and(|text| text.contains("\"Unschedulable\""))
}

fn all_targets(cx: &Context<'_>) -> Vec<String> {
    let nodes = cx.cache.of_kind(Node::KIND).filter(|(_, node)| settling::is_usable(node.object()));
    nodes.map(|(_, node)| node.name().to_string()).collect()
}

/// The moves that a request would make now. Takes time proportional to the size of the cluster.
pub fn plan(view: &View, now: Now, network: ClusterNetwork) -> RebalancePlan {
    let mut control = Control::new(view, 0, "", network);
    let mut plan = RebalancePlan::default();
    capacity::plan(&mut control, view, now, &mut plan);

    let (sets, mut balance) = {
        let cx = control.context(view, now);
        let sets: Vec<ObjectKey> =
            eligibility::classify(&cx, Purpose::Balance).0.into_iter().map(eligibility::key_of).collect();
        (sets, Balance::read(&cx, &all_targets(&cx)))
    };

    // Apply each move to the private cache, so that the next choice sees it.
    for (goal, set) in Goal::ALL.iter().flat_map(|goal| sets.iter().map(move |set| (*goal, set))) {
        loop {
            let cx = control.context(view, now);
            let Some(choice) = cx.cached(set).and_then(|set| balance.choose(&cx, set, goal)) else { break };

            let (key, cached, pod) = choice.pod;
            balance.record_move(pod, &choice.target);

            let key = key.clone();
            let mut moved_pod = cached.object().clone();
            let revision = cached.revision;
            Pod::edit(&mut moved_pod).spec().node_name().set(&choice.target);
            plan.moves.push(planned_move(&cx, &choice));
            control.cache.put(key, Cached::new(Pod::KIND, moved_pod, revision));
        }
    }

    let cx = control.context(view, now);
    let (_, skipped) = eligibility::classify(&cx, Purpose::Balance);
    let uneven_sets = skipped.iter().filter(|skip| balance.is_uneven(&cx, skip.set));
    plan.skipped.extend(uneven_sets.map(skipped_deployment));

    // A Deployment is listed once, and not as skipped if it moves to free capacity.
    let mut listed_deployments: BTreeSet<(String, String)> =
        plan.moves.iter().map(|planned| (planned.namespace.clone(), planned.deployment.clone())).collect();
    plan.skipped.retain(|skip| listed_deployments.insert((skip.namespace.clone(), skip.deployment.clone())));

    plan
}

fn planned_move(cx: &Context<'_>, choice: &Choice<'_>) -> PlannedMove {
    let (_, pod, info) = choice.pod;

    PlannedMove {
        namespace: pod.namespace().into(),
        deployment: eligibility::owner(cx, choice.set).map_or("", |owner| owner.name()).into(),
        pod: pod.name().into(),
        from: info.node.clone(),
        to: choice.target.clone(),
    }
}

fn skipped_deployment(skip: &Skipped<'_>) -> SkippedDeployment {
    SkippedDeployment {
        namespace: skip.deployment.namespace().into(),
        deployment: skip.deployment.name().into(),
        reason: skip.reason.to_string(),
    }
}
