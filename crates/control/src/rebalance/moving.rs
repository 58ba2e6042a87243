//! Carries out one move: adds a pod to the ReplicaSet on the new node, and deletes the old pod once the new one is
//! available. The ReplicaSet controller tolerates the additional pod.

use api::typed::ConditionStatus::True;
use api::typed::{Deployment, Pod, ReplicaSet, Workload};
use jiff::SignedDuration;

use super::choice::Choice;
use super::eligibility::{self, key_of};
use crate::availability::GUARD_SECONDS;
use crate::cache::{Cached, PodRef};
use crate::conditions::{self, Condition};
use crate::explanation::DeletionCause;
use crate::key::Uid;
use crate::nodes::is_serving;
use crate::pod::REPLACES;
use crate::pod::container_statuses;
use crate::replica_set::slots::Slots;
use crate::step::{Context, Step};
use crate::{admission, nodes, removal, template};

/// The longest time for a move, which holds up all others. A shorter `progressDeadlineSeconds` applies instead.
const MAX_MOVE_SECONDS: i64 = 600;

pub struct Move<'a> {
    pub set: &'a Cached,
    old_pod: PodRef<'a>,
    new_pod: PodRef<'a>,
}

pub enum Progress {
    Waiting,
    Released,
    Finished,
    Failed,
}

/// What is needed to report a move whose new pod has disappeared.
#[derive(Debug)]
pub struct WatchedMove {
    old_pod_uid: Uid,
    target: String,
}

impl WatchedMove {
    pub fn report_loss(&self, cx: &Context<'_>, step: &mut Step) {
        let Some((_, old)) = cx.cache.by_uid(&self.old_pod_uid) else { return };
        let Some(info) = old.pod.as_ref().filter(|info| info.is_active()) else { return };
        let set = info.controller.as_ref().and_then(|uid| cx.cache.by_uid(uid));
        let Some(owner) = set.and_then(|(_, set)| eligibility::owner(cx, set)) else { return };

        let why = if nodes::is_unreachable(cx.cache, &self.target) {
            "that node is unreachable"
        } else {
            "the new pod failed or was deleted"
        };

        let text = format!("Did not move {} from {} to {}: {why}", old.name(), info.node, self.target);
        step.warn((owner.kind, owner.object()), "RebalanceFailed", text);

        // Events are recorded only together with a write.
        step.put(key_of(owner), owner.kind, owner.object().clone());
    }
}

/// Creates the new pod, unless admission delays or rejects it.
pub fn start(cx: &Context<'_>, choice: &Choice<'_>, step: &mut Step) {
    let set = choice.set;
    let (old_key, old, info) = choice.pod;
    let mut new = template::pod(cx, set);
    new.object.set_annotation(REPLACES, old.uid());
    Pod::edit(&mut new.object).spec().node_name().set(&choice.target);

    if let Some(slots) = Slots::of(cx, set, step)
        && let Some(slot) = slots.slot_of(old)
    {
        slots.name(&mut new.object, slot);
    }

    let scheduled = Condition { name: "PodScheduled", status: True, reason: "", message: "" };
    conditions::set(&mut new.object, &scheduled, &cx.time());

    let Some(new) = admission::admit(cx, set, new, step) else {
        return admission::report_refusal(
            eligibility::owner(cx, set).unwrap_or(set),
            "RebalanceFailed",
            step,
        );
    };

    let text = format!(
        "Starting {} on {} to replace {} on {}",
        new.object.name(),
        choice.target,
        old.name(),
        info.node
    );

    if let Some(owner) = eligibility::owner(cx, set) {
        step.record_event((owner.kind, owner.object()), "Rebalancing", text);
    }

    step.put(new.key, new.kind, new.object);
    step.reads.extend([key_of(set), old_key.clone(), nodes::key(&choice.target)]);
    step.read_namespace(set.namespace());
}

impl<'a> Move<'a> {
    /// A ReplicaSet's move. It has ended once either of its pods is inactive.
    pub fn of(cx: &Context<'a>, set: &'a Cached) -> Option<Move<'a>> {
        let mut pods = cx.cache.pods_of(set.uid()).filter(|(_, _, pod)| pod.is_active());
        pods.find_map(|new| {
            let (key, cached) = cx.cache.by_uid(new.2.replaces.as_ref()?)?;
            let info =
                cached.pod.as_ref().filter(|old| old.is_active() && old.controller == new.2.controller)?;
            (key != new.0).then_some(Move { set, old_pod: (key, cached, info), new_pod: new })
        })
    }

    pub fn in_progress(cx: &Context<'a>) -> Option<Move<'a>> {
        cx.cache.of_kind(ReplicaSet::KIND).find_map(|(_, set)| Move::of(cx, set))
    }

    pub fn watch(&self) -> WatchedMove {
        WatchedMove { old_pod_uid: Uid::new(self.old_pod.1.uid()), target: self.new_pod.2.node.clone() }
    }

    /// Finishes or cancels the move when it is time.
    pub fn advance(&self, cx: &Context<'a>, step: &mut Step) -> Progress {
        let set = self.set;
        let (new_key, new, info) = self.new_pod;
        let active_count: i64 = cx.cache.counts(set.uid()).map(|(_, count)| count.active).sum();
        let owner =
            eligibility::owner(cx, set).filter(|owner| eligibility::spec_obstacle(cx, owner, set).is_none());
        let has_surge_pod = active_count == Workload::of(set.object()).spec().replicas() + 1;
        let Some(owner) = owner.filter(|_| has_surge_pod) else {
            // The Deployment has changed, or needs the new pod in place of another. Its ReplicaSet takes over.
            self.release(step);
            return Progress::Released;
        };

        let pending_until = eligibility::probation(set).pending_until(new, info, cx);
        let is_available = is_serving(cx, info) && pending_until.is_none();
        let budgets = || eligibility::budgets(cx, self.old_pod.1);
        let failure = self.failure(cx, owner);
        let old_name = self.old_pod.1.name();
        let source = &self.old_pod.2.node;
        let target = &info.node;

        if let Some(why) = failure {
            if is_serving(cx, self.old_pod.2) {
                removal::remove_because(cx, new_key, new, DeletionCause::RebalancingFailed, step);
                step.reads.extend([key_of(set), self.old_pod.0.clone()]);
            } else {
                self.release(step);
            }

            let text = format!("Did not move {old_name} from {source} to {target}: {why}");
            step.warn((owner.kind, owner.object()), "RebalanceFailed", text);
            return Progress::Failed;
        }

        if !is_available
            || nodes::is_unreachable(cx.cache, target)
            || budgets().any(eligibility::is_exhausted)
        {
            return Progress::Waiting;
        }

        removal::remove_because(cx, self.old_pod.0, self.old_pod.1, DeletionCause::Rebalancing, step);
        step.reads.extend([key_of(set), new_key.clone(), nodes::key(target)]);
        step.reads.extend(budgets().map(key_of));

        let text = format!("Moved {old_name} from {source} to {target}, as {}", new.name());
        step.record_event((owner.kind, owner.object()), "Rebalanced", text);
        Progress::Finished
    }

    /// Why the new pod will not replace the old one.
    fn failure(&self, cx: &Context<'_>, owner: &Cached) -> Option<String> {
        let new = self.new_pod.1.object();
        for status in container_statuses(new) {
            let reason = status.state().waiting().reason();
            if status.restart_count() > 0 || reason == "CrashLoopBackOff" {
                return Some(format!("container {} of the new pod crashed", status.name()));
            }
            if matches!(reason, "ImagePullBackOff" | "ErrImageNeverPull" | "CreateContainerConfigError") {
                return Some(format!("container {} of the new pod cannot start ({reason})", status.name()));
            }
        }

        let deadline = Deployment::of(owner.object()).spec().progress_deadline_seconds();
        let seconds = deadline.unwrap_or(MAX_MOVE_SECONDS).min(MAX_MOVE_SECONDS)
            + eligibility::probation(self.set).min_ready_seconds.max(GUARD_SECONDS);
        let created_at = new.meta().creation_timestamp().timestamp()?;
        let is_late = cx.now.wall.duration_since(created_at) > SignedDuration::from_secs(seconds);

        is_late.then(|| {
            if is_serving(cx, self.new_pod.2) {
                format!("no disruption was allowed within {seconds} s")
            } else {
                format!("the new pod was not ready within {seconds} s")
            }
        })
    }

    /// Makes the new pod an ordinary replica.
    fn release(&self, step: &mut Step) {
        let (key, new, _) = self.new_pod;
        let mut released_pod = new.object().clone();
        released_pod.edit_meta().annotations().key(REPLACES).remove();
        step.put(key.clone(), new.kind, released_pod);
    }
}
