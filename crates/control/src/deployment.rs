//! The Deployment controller: manages one ReplicaSet for each version of the pod template.
//!
//! [`rolling`] computes the replica counts, [`status`] reports progress, and [`rollback`] reverts a failed rollout.

mod rollback;
mod rolling;
mod status;

use api::Object;
use api::patch::three_way::APPLIED;
use api::stacks::FIRST_HOSTNAME;
use api::typed::{Deployment, DeploymentSpec, Edit, PodTemplateSpec, ReplicaSet, ReplicaSetSpec, Workload};
use serde_json::{Value, json};

use super::availability::{Guard, Probation};
use super::cache::Cached;
use super::key::ObjectKey;
use super::replica_set::{PodCounts, count_pods};
use super::revision_images::{self, LAST_IMAGES};
use super::step::{Context, Step};
use super::{features, queue, removal, template};
pub use rollback::TARGET as ROLLBACK_TARGET;
pub use rolling::Bounds;

const HASH_LABEL: &str = "pod-template-hash";
/// The annotation with the number of a revision.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// The prefix of annotations that are not copied from a Deployment to its ReplicaSets.
const CONTROLLER_PREFIX: &str = "deployment.kubernetes.io/";

/// One of the Deployment's ReplicaSets, in its stored and its desired state.
struct Set {
    key: ObjectKey,
    /// `None` for a new one.
    stored_object: Option<Object>,
    object: Object,
    pod_counts: PodCounts,
    is_pruned: bool,
}

impl Set {
    fn replicas(&self) -> i64 {
        ReplicaSet::of(&self.object).spec().replicas().unwrap_or(0)
    }

    fn scale(&mut self, replicas: i64) {
        if replicas != self.replicas() {
            self.change_spec(|mut spec| spec.replicas().set(replicas));
        }
    }

    fn change_spec(&mut self, change: impl FnOnce(Edit<'_, ReplicaSetSpec<'_>>)) {
        change(ReplicaSet::edit(&mut self.object).spec());
        let generation = self.stored_object.as_ref().map(|old| old.generation() + 1);
        self.object.edit_meta().generation().set_if_present(generation);
    }

    fn revision(&self) -> i64 {
        self.object.annotation(REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

/// A Deployment and its ReplicaSets during one reconciliation.
struct Rollout<'a> {
    cx: &'a Context<'a>,
    cached: &'a Cached,
    /// The desired state of the Deployment.
    object: Object,
    sets: Vec<Set>,
    /// The index of the set with the current template.
    current: Option<usize>,
    has_created_set: bool,
    /// Two or more sets have replicas.
    is_updating: bool,
}

/// Reconciles a Deployment's ReplicaSets and status with its spec.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let Some(cached) = cx.cached(key) else { return Step::default() };
    let mut rollout = Rollout::read(cx, cached);
    let mut step = Step::default();
    if !cached.is_deleting() {
        rollout.choose_current(&mut step);
        rollout.record_last_images();
        rollback::mark_target(&mut rollout);
        rolling::scale(&mut rollout);
        rollout.prune_history();
    }

    status::write(&mut rollout, &mut step);
    rollback::roll_back_if_failed(&mut rollout, &mut step);
    rollout.into_step(key, step)
}

impl<'a> Rollout<'a> {
    fn read(cx: &'a Context<'a>, cached: &'a Cached) -> Rollout<'a> {
        let sets = || cx.cache.controlled(cached.uid(), ReplicaSet::KIND);
        let active_sets = sets().filter(|(_, set)| Workload::of(set.object()).spec().replicas() > 0);
        let mut rollout = Rollout {
            cx,
            cached,
            object: cached.object().clone(),
            sets: Vec::new(),
            current: None,
            has_created_set: false,
            is_updating: active_sets.count() > 1,
        };

        for (key, set) in sets() {
            rollout.sets.push(rollout.read_set(key, set, set.object().clone()));
        }

        if !cached.is_deleting() {
            rollout.adopt();
        }

        rollout.sets.retain(|set| !set.object.is_deleting());
        rollout.sets.sort_by_cached_key(|set| {
            (set.object.meta().creation_timestamp().as_str().to_string(), set.key.clone())
        });

        rollout
    }

    fn read_set(&self, key: &ObjectKey, set: &Cached, object: Object) -> Set {
        let is_new = has_template_of(&object, &self.object);
        // An old set keeps its own value, so that raising the Deployment's does not make serving pods unavailable.
        let probation = if is_new {
            // A rollback returns to a revision that is known to run, and must not wait for an unreachable node.
            let needs_guard = self.is_updating && object.annotation(rollback::TARGET).is_none();
            let guard = if needs_guard { Guard::of_revision(self.cx, set.uid()) } else { Guard::Off };
            Probation { min_ready_seconds: self.spec().min_ready_seconds().unwrap_or(0), guard }
        } else {
            Probation::unguarded(ReplicaSet::of(&object).spec().min_ready_seconds())
        };

        let pod_counts = count_pods(self.cx, set.uid(), probation);
        Set {
            key: key.clone(),
            stored_object: Some(set.object().clone()),
            object,
            pod_counts,
            is_pruned: false,
        }
    }

    /// Adopts matching ReplicaSets that have no controller.
    fn adopt(&mut self) {
        for (key, set) in self.cx.cache.in_namespace(ReplicaSet::KIND, self.object.namespace()) {
            let is_orphan = set.controller_uid().is_none() && !set.is_deleting();
            if is_orphan && queue::selects(self.cached, set.labels()) {
                self.sets.push(self.read_set(key, set, template::adopted(set.object(), self.cached)));
            }
        }
    }

    fn spec(&self) -> DeploymentSpec<'a> {
        Deployment::of(self.cached.object()).spec()
    }

    fn replicas(&self) -> i64 {
        self.spec().replicas().unwrap_or(0)
    }

    /// Finds or creates the set with the current template.
    fn choose_current(&mut self, step: &mut Step) {
        let desired_template = template_without_hash(&self.object);
        let exact_match =
            self.sets.iter().position(|set| template_without_hash(&set.object) == desired_template);
        self.current = exact_match
            .or_else(|| self.sets.iter().position(|set| has_template_of(&set.object, &self.object)));

        if self.current.is_none()
            && !self.spec().paused()
            && self.cx.is_namespace_active(self.object.namespace())
        {
            self.create_current(step);
        }

        self.update_current_revision();
        let seconds = self.spec().min_ready_seconds().unwrap_or(0);
        if let Some(index) = self.current
            && ReplicaSet::of(&self.sets[index].object).spec().min_ready_seconds() != seconds
        {
            self.sets[index].change_spec(|mut spec| spec.min_ready_seconds().set(seconds));
        }

        let revision =
            self.current.and_then(|index| self.sets[index].object.annotation(REVISION)).map(String::from);
        if let Some(revision) = revision {
            self.object.set_annotation(REVISION, &revision);
        }
    }

    fn create_current(&mut self, step: &mut Step) {
        let (name, hash) = self.unused_hash();
        let spec = self.spec();
        let mut set = Object(json!({
            "metadata": {"name": name, "ownerReferences": [template::controller_reference(self.cached)]},
            "spec": {"replicas": 0, "selector": spec.selector().json(), "template": spec.template().json()},
            "status": {"replicas": 0},
        }));

        let mut edit = ReplicaSet::edit(&mut set);
        edit.spec().min_ready_seconds().set_if_present(spec.min_ready_seconds());
        edit.spec().selector().match_labels().key(HASH_LABEL).set(&hash);
        edit.spec().template().metadata().labels().key(HASH_LABEL).set(&hash);
        edit.metadata().labels().set(spec.template().metadata().labels());
        set.set_label(HASH_LABEL, &hash);

        let new_set = template::complete(self.cx, ReplicaSet::KIND, self.object.namespace(), set);
        if !crate::admission::charge(self.cx, new_set.kind, &new_set.object, step) {
            return crate::admission::report_refusal(self.cached, "FailedCreate", step);
        }

        self.sets.push(Set {
            key: new_set.key,
            stored_object: None,
            object: new_set.object,
            pod_counts: PodCounts::default(),
            is_pruned: false,
        });

        self.current = Some(self.sets.len() - 1);
        self.has_created_set = true;
    }

    /// The name and hash for a new set. The collision count is raised until the name is unused.
    fn unused_hash(&mut self) -> (String, String) {
        let mut collisions = Deployment::of(&self.object).status().collision_count().unwrap_or(0);
        loop {
            let hash = template::hash(self.spec().template(), collisions);
            let name = format!("{}-{hash}", self.object.name());
            if self.cx.cached(&ObjectKey::new(ReplicaSet::KIND, self.object.namespace(), &name)).is_none() {
                return (name, hash);
            }

            collisions += 1;
            Deployment::edit(&mut self.object).status().collision_count().set(collisions);
        }
    }

    /// Gives the current set the highest revision, even after a rollback, and the Deployment's annotations, so that a
    /// `change-cause` that is set later also appears in the history.
    fn update_current_revision(&mut self) {
        let Some(current) = self.current else { return };
        let other_sets = self.sets.iter().enumerate().filter(|(index, _)| *index != current);
        let highest_revision = other_sets.map(|(_, set)| set.revision()).max().unwrap_or(0);
        let set = &mut self.sets[current];
        if set.revision() <= highest_revision {
            set.object.set_annotation(REVISION, &(highest_revision + 1).to_string());
        }

        for (key, value) in self.object.meta().annotations().iter() {
            if ![APPLIED, rollback::TARGET, LAST_IMAGES].contains(&key) && !key.starts_with(CONTROLLER_PREFIX)
            {
                set.object.set_annotation(key, value);
            }
        }

        // A rollback restores the annotations of an old set, and must not change the host names.
        if let Some(name) = self.object.annotation(FIRST_HOSTNAME) {
            for set in &mut self.sets {
                set.object.set_annotation(FIRST_HOSTNAME, name);
            }
        }
    }

    /// When a rollout begins, notes the images that the earlier sets still run, so that a rollback can tell whether
    /// their tags have moved.
    fn record_last_images(&mut self) {
        let has_switched = self.cached.object().annotation(REVISION) != self.object.annotation(REVISION);
        if !has_switched || self.cx.version < features::REVISION_IMAGES {
            return;
        }

        for (index, set) in self.sets.iter_mut().enumerate() {
            let uid = set.object.uid().to_owned();
            let mut pods = self.cx.cache.pods_of(&uid);
            if Some(index) != self.current
                && let Some(images) = pods.find_map(|(_, pod, _)| revision_images::images_of(pod.object()))
            {
                set.object.set_annotation(LAST_IMAGES, &images);
            }
        }
    }

    /// Deletes the oldest empty sets beyond the history limit.
    fn prune_history(&mut self) {
        let limit = self.spec().revision_history_limit().unwrap_or(10);
        let current = self.current;

        let is_empty =
            |set: &Set| set.replicas() == 0 && set.pod_counts.active == 0 && set.pod_counts.terminating == 0;
        let mut empty_sets: Vec<usize> = (0..self.sets.len())
            .filter(|index| Some(*index) != current && is_empty(&self.sets[*index]))
            .collect();
        let surplus = empty_sets.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
        empty_sets.sort_by_key(|index| self.sets[*index].revision());

        for index in empty_sets.into_iter().take(surplus) {
            self.sets[index].is_pruned = !rollback::is_target(&self.sets[index]);
        }
    }

    /// Builds the writes. Every set is compared, because the plan depends on their counts. The current set is written first, then
    /// as many others as fit into the step.
    fn into_step(mut self, key: &ObjectKey, mut step: Step) -> Step {
        if let Some(index) = self.current {
            self.sets[..=index].rotate_right(1);
        }

        for set in self.sets {
            match &set.stored_object {
                Some(_) if !step.has_capacity() => step.read(set.key),
                Some(before) if set.is_pruned => {
                    let revision = self.cx.cached(&set.key).map(|cached| cached.revision).unwrap_or_default();
                    let cached = Cached::new(ReplicaSet::KIND, before.clone(), revision);

                    removal::remove(self.cx, &set.key, &cached, &mut step);
                }
                Some(before) if *before == set.object => step.read(set.key),
                before => {
                    let old = before.as_ref().map_or(0, |before| Workload::of(before).spec().replicas());
                    record_scaling(self.cached, &set, old, &mut step);
                    step.put(set.key, ReplicaSet::KIND, set.object);
                }
            }
        }

        if self.has_created_set {
            step.read_namespace(self.cached.namespace());
        }
        if self.object == *self.cached.object() && !step.writes.is_empty() {
            step.read(key.clone());
        }

        step.put_changed(key, self.cached, self.object);
        step
    }
}

fn record_scaling(cached: &Cached, set: &Set, old_replicas: i64, step: &mut Step) {
    let new_replicas = set.replicas();
    let direction = if new_replicas > old_replicas { "up" } else { "down" };
    if new_replicas != old_replicas {
        let text = format!(
            "Scaled {direction} replica set {} from {old_replicas} to {new_replicas}",
            set.object.name()
        );
        step.record_event((cached.kind, cached.object()), "ScalingReplicaSet", text);
    }
}

/// Whether a ReplicaSet has a Deployment's current template.
pub fn has_template_of(set: &Object, deployment: &Object) -> bool {
    api::canonical::is_same_template(&template_without_hash(set), &template_without_hash(deployment))
}

/// The template without the hash label that a ReplicaSet adds.
fn template_without_hash(object: &Object) -> Value {
    let mut template = Workload::of(object).spec().template().json().clone();
    PodTemplateSpec::edit_json(&mut template).metadata().labels().key(HASH_LABEL).remove();
    template
}
