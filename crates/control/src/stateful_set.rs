//! The StatefulSet controller: pods with stable names, ordinals and their own claims.
//!
//! [`order`] chooses the next pod to create or delete. A pod is created only after the previous pod of that
//! name is gone, so two never run at once.

mod claims;
mod order;
mod replacement;

use std::collections::BTreeMap;

use api::Object;
use api::typed::{
    Pod, PodManagementPolicy, PodPhase, PodTemplateSpec, StatefulSet, StatefulSetSpec, StrategyType, Workload,
};
use api::validate::workload::share;
use serde_json::Value;

use super::availability::{Guard, Probation};
use super::cache::{Cached, PodRef};
use super::explanation::DeletionCause;
use super::key::ObjectKey;
use super::pod::PodInfo;
use super::replica_set::{set_replica_failure, unscheduled_allowance, unscheduled_limit_message};
use super::revisions::{self, History};
use super::step::admission::Obstacle;
use super::step::{Context, Step};
use super::template::NewObject;
use super::{admission, conditions, garbage, nodes, pod_security, queue, removal, template};
use order::{Action, Rules, Slot, State};

const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

struct Reconciler<'a> {
    cx: &'a Context<'a>,
    set: &'a Cached,
    history: History<'a>,
    pods: BTreeMap<i64, PodRef<'a>>,
}

/// Reconciles a StatefulSet's pods and status with its spec.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(set) = cx.cached(key) else { return step };

    if set.is_deleting() || garbage::is_collectable(cx, set.owner_references()) {
        return step;
    }

    let mut object = set.object().clone();
    let reconciler = Reconciler::new(cx, set, &mut object);
    let failure = reconciler.reconcile_pods(&mut step);
    reconciler.history.write(cx, |label| reconciler.uses_revision(label), &mut step);
    reconciler.write_status(&mut object, &mut step);
    set_replica_failure(cx, set, &mut object, failure.as_deref(), &mut step);

    if object == *set.object() && !step.writes.is_empty() {
        step.read(key.clone());
    }

    step.put_changed(key, set, object);
    step
}

/// Succeeds if the set would recreate this pod after its deletion, or no longer needs it.
pub fn check_replacement(
    cx: &Context<'_>,
    set: &Cached,
    pod: &Object,
    step: &mut Step,
) -> Result<(), Obstacle> {
    Reconciler::new(cx, set, &mut set.object().clone()).check_replacement(pod, step)
}

/// The ordinal in the name of a set's pod.
fn ordinal(set: &Cached, pod: &str) -> Option<i64> {
    let text = pod.strip_prefix(set.name())?.strip_prefix('-')?;
    let number = text.parse::<u32>().ok()?;
    (number.to_string() == text).then_some(i64::from(number))
}

fn revision(pod: &Cached) -> &str {
    pod.object().label(revisions::LABEL).unwrap_or("")
}

/// Whether a pod that is unready now was ready before.
fn has_been_ready(object: &Object) -> bool {
    let pod = Pod::of(object);

    // Without a readiness probe, a container counts as ready for a moment before each crash.
    let only_crashes = pod.status().container_statuses().any(|status| {
        let mut specs = pod.spec().containers();
        status.state().waiting().reason() == "CrashLoopBackOff"
            && specs.any(|spec| spec.name() == status.name() && !spec.readiness_probe().exists())
    });

    // The node's first report sets both times, and only a change of readiness moves the second.
    let started_at = pod.status().start_time().timestamp();
    let readiness_changed_at =
        conditions::get(object, "Ready").and_then(|ready| ready.last_transition_time().timestamp());
    !only_crashes && started_at.is_some() && readiness_changed_at > started_at
}

impl<'a> Reconciler<'a> {
    /// `updated` is the set as it will be written.
    fn new(cx: &'a Context<'a>, set: &'a Cached, updated: &mut Object) -> Reconciler<'a> {
        let history = History::read(cx, set, updated);
        let pods = cx.cache.pods_of(set.uid());
        let pods = pods.filter_map(|pod| Some((ordinal(set, pod.1.name())?, pod))).collect();

        Reconciler { cx, set, history, pods }
    }

    fn spec(&self) -> StatefulSetSpec<'a> {
        StatefulSet::of(self.set.object()).spec()
    }

    fn replicas(&self) -> i64 {
        self.spec().replicas().unwrap_or(0)
    }

    /// `status.currentRevision`: the revision from before the update in progress.
    fn stable_revision(&self) -> &'a str {
        StatefulSet::of(self.set.object()).status().current_revision()
    }

    fn first_ordinal(&self) -> i64 {
        self.spec().ordinals().start()
    }

    fn is_desired(&self, ordinal: i64) -> bool {
        (self.first_ordinal()..self.first_ordinal() + self.replicas()).contains(&ordinal)
    }

    fn probation(&self, pod: &Cached) -> Probation {
        let is_new = |pod: &Cached| revision(pod) == self.history.current();
        let is_updating = is_new(pod) && self.pods.values().any(|pod| !is_new(pod.1));
        let guard = if is_updating { Guard::AllPods } else { Guard::Off };

        Probation { min_ready_seconds: self.spec().min_ready_seconds(), guard }
    }

    /// Creates and deletes pods. Returns why a pod cannot be created, unless it only has to wait.
    fn reconcile_pods(&self, step: &mut Step) -> Option<String> {
        self.abandon_lost_pods(step);
        self.adopt(step);

        // Abandoning or adopting pods changes the pod list, so the rest waits for the next step.
        if !step.writes.is_empty() {
            return None;
        }

        for (ordinal, (_, pod, info)) in &self.pods {
            if !step.has_capacity() {
                return None;
            }

            claims::update_owners(self.cx, self.set, pod, self.is_desired(*ordinal), step);
            if info.phase == PodPhase::Pending && info.is_active() {
                claims::create(self.cx, self.set, pod.name(), step);
            }
        }

        let mut failure = None;
        let mut allowance = unscheduled_allowance(self.cx, self.set.uid());
        for action in order::next_actions(&self.slots(step), self.rules()) {
            match action {
                _ if !step.has_capacity() => break,
                Action::Delete(ordinal) => match self.rejected_replacement(ordinal) {
                    None => self.remove_pod(ordinal, step),
                    rejection => failure = rejection,
                },
                Action::Create(_) if step.admission.is_stalled => {}
                Action::Create(_) if allowance == 0 => failure = Some(unscheduled_limit_message()),
                Action::Create(ordinal) => match self.create_pod(ordinal, step) {
                    Ok(()) => allowance -= 1,
                    Err(reason) => failure = reason.or(failure),
                },
            }
        }

        failure
    }

    /// Adopts matching pods that have no controller and are named like pods of this set.
    fn adopt(&self, step: &mut Step) {
        for (key, pod) in self.cx.cache.orphan_pods(self.set.namespace()) {
            let is_active = pod.pod.as_ref().is_some_and(PodInfo::is_active);
            let is_member = ordinal(self.set, pod.name()).is_some() && queue::selects(self.set, pod.labels());
            if is_active && is_member && step.has_capacity() {
                let mut adopted = template::adopted(pod.object(), self.set);
                adopted.set_label(POD_NAME_LABEL, pod.name());
                step.put(key.clone(), pod.kind, adopted);
            }
        }
    }

    fn rules(&self) -> Rules {
        let max = self.spec().update_strategy().rolling_update().max_unavailable();
        let max = share(max.json(), self.replicas(), false).unwrap_or(1);
        Rules {
            is_ordered: self.spec().pod_management_policy() != PodManagementPolicy::Parallel,
            max_unavailable: usize::try_from(max).unwrap_or(1).max(1),
        }
    }

    /// The revision for the pod of this ordinal. Below the update's partition, that is the previous revision.
    fn target_revision(&self, ordinal: i64) -> &str {
        let partition = self.spec().update_strategy().rolling_update().partition().unwrap_or(0);
        let previous_revision = self.stable_revision();
        let is_below_partition =
            ordinal - self.first_ordinal() < partition && self.history.template(previous_revision).is_some();
        if is_below_partition { previous_revision } else { self.history.current() }
    }

    fn slots(&self, step: &mut Step) -> Vec<Slot> {
        let is_rolling = self.spec().update_strategy().type_() != StrategyType::OnDelete;
        let desired = self.first_ordinal()..self.first_ordinal() + self.replicas();
        let mut ordinals: Vec<i64> = self.pods.keys().copied().chain(desired).collect();
        ordinals.sort_unstable();
        ordinals.dedup();

        let mut slot = |ordinal| {
            let pod = self.pods.get(&ordinal);
            let is_stale =
                is_rolling && pod.is_some_and(|pod| revision(pod.1) != self.target_revision(ordinal));
            Slot {
                ordinal,
                state: pod.map_or(State::Absent, |pod| self.order_state(pod, step)),
                is_desired: self.is_desired(ordinal),
                is_stale,
                may_update: is_stale && self.target_revision(ordinal) == self.history.current(),
                is_established: is_stale
                    && pod.is_some_and(|pod| {
                        revision(pod.1) == self.stable_revision() && has_been_ready(pod.1.object())
                    }),
            }
        };

        ordinals.into_iter().map(&mut slot).collect()
    }

    /// Like [`Reconciler::state`], but tells apart a lost pod that only waits for its turn or for admission.
    fn order_state(&self, pod: &PodRef<'_>, step: &mut Step) -> State {
        if pod.2.is_active() && nodes::should_abandon(self.cx, pod.1) {
            State::Lost
        } else {
            self.state(pod, step)
        }
    }

    fn state(&self, (_, cached, pod): &PodRef<'_>, step: &mut Step) -> State {
        match self.probation(cached).pending_until(cached, pod, self.cx) {
            _ if pod.deleting => State::Terminating,
            _ if pod.is_terminated() => State::Terminated,
            _ if nodes::is_lost(self.cx.cache, &pod.node) => State::Terminating,
            _ if !pod.is_ready() => State::Unready,
            Some(at) => {
                step.wake_at(at);
                State::Ready
            }
            None => State::Available,
        }
    }

    fn remove_pod(&self, ordinal: i64, step: &mut Step) {
        let Some((key, pod, info)) = self.pods.get(&ordinal) else { return };
        let cause = if !self.is_desired(ordinal) {
            DeletionCause::ScaleDown
        } else if info.is_terminated() {
            DeletionCause::Terminated
        } else {
            DeletionCause::Rollout
        };

        removal::remove_because(self.cx, key, pod, cause, step);
        self.record_event("SuccessfulDelete", "delete", pod.name(), step);
    }

    fn record_event(&self, reason: &'static str, verb: &str, pod: &str, step: &mut Step) {
        let text = format!("{verb} Pod {pod} in StatefulSet {} successful", self.set.name());
        step.record_event((self.set.kind, self.set.object()), reason, text);
    }

    /// The template of the pod with this ordinal, with its identity and claims.
    fn pod_template(&self, ordinal: i64) -> Option<Value> {
        let name = format!("{}-{ordinal}", self.set.name());
        let target = self.target_revision(ordinal);
        let mut template = self.history.template(target)?;

        let mut edit = PodTemplateSpec::edit_json(&mut template);
        for (label, value) in
            [(revisions::LABEL, target), (POD_NAME_LABEL, &name), (POD_INDEX_LABEL, &ordinal.to_string())]
        {
            edit.metadata().labels().key(label).set(value);
        }

        edit.spec().hostname().set(&name);
        let service_name = Some(self.spec().service_name()).filter(|name| !name.is_empty());
        edit.spec().subdomain().set_if_present(service_name);

        let volumes = claims::volumes(self.set, &name, edit.view().spec());
        edit.spec().volumes().set_json(volumes);
        Some(template)
    }

    /// Why Pod Security would reject the replacement of an active pod, which then keeps running.
    fn rejected_replacement(&self, ordinal: i64) -> Option<String> {
        let (_, _, pod) = self.pods.get(&ordinal)?;
        if !pod.is_active() || !self.is_desired(ordinal) {
            return None;
        }

        let template = self.pod_template(ordinal)?;
        pod_security::rejection_of_template(self.cx, self.set.namespace(), PodTemplateSpec::new(&template))
    }

    /// Creates a pod with its claims. The error is the reason why it cannot be created, or `None` if it only has to wait.
    fn create_pod(&self, ordinal: i64, step: &mut Step) -> Result<(), Option<String>> {
        let name = format!("{}-{ordinal}", self.set.name());
        let namespace = self.set.namespace();
        if self.cx.cached(&ObjectKey::new(Pod::KIND, namespace, &name)).is_some() {
            return Err(Some(format!(
                "pod {name} exists and does not belong to this StatefulSet: delete or rename it"
            )));
        }

        let template = self.pod_template(ordinal).ok_or(None)?;
        if let Some(rejection) =
            pod_security::rejection_of_template(self.cx, namespace, PodTemplateSpec::new(&template))
        {
            return Err(Some(rejection));
        }

        if !self.cx.is_namespace_active(namespace) || !claims::create(self.cx, self.set, &name, step) {
            return Err(None);
        }

        let new = self.new_pod(PodTemplateSpec::new(&template), &name);
        let new = admission::admit(self.cx, self.set, new, step).ok_or(None)?;
        self.record_event("SuccessfulCreate", "create", &name, step);
        step.read_namespace(namespace);
        step.put(new.key, new.kind, new.object);

        Ok(())
    }

    fn new_pod(&self, template: PodTemplateSpec<'_>, name: &str) -> NewObject {
        let prefix = format!("{}-", self.set.name());
        template::named_pod(self.cx, self.set, template, &prefix, name)
    }

    /// Whether a revision has pods, or is the one before an update.
    fn uses_revision(&self, label: &str) -> bool {
        label == self.stable_revision() || self.pods.values().any(|pod| revision(pod.1) == label)
    }

    /// The new `status.currentRevision`, which changes only when an update is complete.
    fn next_stable_revision(&self, pods: &[(State, &str)]) -> &str {
        let previous_revision = self.stable_revision();
        let update_revision = self.history.current();
        let is_rolling = self.spec().update_strategy().type_() != StrategyType::OnDelete;

        let has_all_replicas = pods.len() as i64 >= self.replicas();
        let is_new = |(state, revision): &(State, &str)| is_ready(*state) && *revision == update_revision;
        if previous_revision.is_empty() || (is_rolling && has_all_replicas && pods.iter().all(is_new)) {
            update_revision
        } else {
            previous_revision
        }
    }

    /// Writes the status from the existing pods. This step's own changes are counted by the next reconciliation.
    fn write_status(&self, object: &mut Object, step: &mut Step) {
        let pods: Vec<(State, &str)> =
            self.pods.values().map(|pod| (self.state(pod, step), revision(pod.1))).collect();
        let current_revision = self.next_stable_revision(&pods);
        let update_revision = self.history.current();
        let count = |is_counted: &dyn Fn(State) -> bool| pods.iter().filter(|pod| is_counted(pod.0)).count();
        let with_revision =
            |label: &str| pods.iter().filter(|pod| pod.0 != State::Terminating && pod.1 == label).count();
        let collisions = Workload::of(object).status().collision_count();

        let mut edit = StatefulSet::edit(object);
        let mut status = edit.status();
        status.replicas().set(pods.len() as i64);
        status.ready_replicas().set_or_omit(count(&is_ready) as i64);
        status.available_replicas().set(count(&|state| state == State::Available) as i64);
        status.current_replicas().set_or_omit(with_revision(current_revision) as i64);
        status.updated_replicas().set_or_omit(with_revision(update_revision) as i64);
        status.current_revision().set(current_revision);
        status.update_revision().set(update_revision);
        status.observed_generation().set(self.set.object().generation());
        status.collision_count().set(collisions);
    }
}

fn is_ready(state: State) -> bool {
    matches!(state, State::Ready | State::Available)
}
