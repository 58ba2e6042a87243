//! The Deployment controller: manages one ReplicaSet for each version of the pod template.
//!
//! [`rolling`] computes the replica counts, and [`status`] reports progress.

mod rolling;
mod status;

use api::kinds::Kind;
use api::patch::three_way::APPLIED;
use api::{Object, keys};
use serde_json::{Value, json};

use super::index::Known;
use super::key::ObjectKey;
use super::replica_set::{SETTLED, Tally, tally};
use super::step::{Context, Step};
use super::{queue, removal, template};

const HASH: &str = "pod-template-hash";
const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotations that each object has for itself.
const OWN: &str = "deployment.kubernetes.io/";

/// One of the deployment's sets, as it is and as it should become.
struct Set {
    key: ObjectKey,
    kind: &'static Kind,
    /// `None` for a new one.
    before: Option<Object>,
    object: Object,
    tally: Tally,
    gone: bool,
}

impl Set {
    fn replicas(&self) -> i64 {
        self.object.int("/spec/replicas")
    }

    fn scale(&mut self, replicas: i64) {
        self.set_spec("replicas", replicas);
    }

    fn set_spec(&mut self, field: &str, value: i64) {
        if value == self.object.int(&format!("/spec/{field}")) {
            return;
        }
        self.object.set(&["spec", field], json!(value));
        if let Some(before) = &self.before {
            self.object.set(&["metadata", "generation"], json!(before.generation() + 1));
        }
    }

    fn revision(&self) -> i64 {
        self.object.annotation(REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

/// A deployment with its sets, while it is being decided about.
struct Rollout<'a> {
    cx: &'a Context<'a>,
    known: &'a Known,
    /// As it should become.
    object: Object,
    sets: Vec<Set>,
    /// The set of the present template.
    current: Option<usize>,
    created: bool,
    /// For how long new pods have to be ready, while an update is under way.
    settles: i64,
}

/// Brings one deployment's sets and status in line with its spec.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let Some(known) = cx.known(key) else { return Step::default() };
    let mut rollout = Rollout::read(cx, known);
    if !known.object.is_deleting() {
        rollout.choose_current();
        rolling::scale(&mut rollout);
        rollout.forget_history();
    }
    let mut step = Step::default();
    status::write(&mut rollout, &mut step);
    rollout.say(key, step)
}

impl<'a> Rollout<'a> {
    fn read(cx: &'a Context<'a>, known: &'a Known) -> Rollout<'a> {
        let mut rollout = Rollout {
            cx,
            known,
            object: known.object.clone(),
            sets: Vec::new(),
            current: None,
            created: false,
            settles: 0,
        };
        let sets = || cx.world.controlled(known.object.uid(), "ReplicaSet");
        if sets().filter(|(_, set)| set.object.int("/spec/replicas") > 0).nth(1).is_some() {
            rollout.settles = SETTLED;
        }
        for (key, set) in sets() {
            rollout.sets.push(rollout.set(key, set, set.object.clone()));
        }
        if !known.object.is_deleting() {
            rollout.adopt();
        }
        rollout.sets.retain(|set| !set.object.is_deleting());
        rollout.sets.sort_by_cached_key(|set| {
            (set.object.text("/metadata/creationTimestamp").to_string(), set.key.clone())
        });
        rollout
    }

    fn set(&self, key: &ObjectKey, set: &Known, object: Object) -> Set {
        let is_new = bare_template(&object) == bare_template(&self.object);
        // An old set keeps its own value: raising the deployment's does not make the pods that serve unavailable.
        let seconds = match is_new {
            true => self.object.int("/spec/minReadySeconds").max(self.settles),
            false => object.int("/spec/minReadySeconds"),
        };
        let tally = tally(self.cx, set.object.uid(), seconds);
        Set { key: key.clone(), kind: set.kind, before: Some(set.object.clone()), object, tally, gone: false }
    }

    /// Takes over sets that the selector matches and nobody controls.
    fn adopt(&mut self) {
        let Some(kind) = Kind::by_name("ReplicaSet") else { return };
        let prefix = keys::prefix(kind, Some(self.object.namespace()));
        for (key, set) in self.cx.world.below(&prefix) {
            let orphan = set.object.controller_uid().is_none() && !set.object.is_deleting();
            if orphan && queue::selects(self.known, &set.object) {
                self.sets.push(self.set(key, set, template::adopted(&set.object, self.known)));
            }
        }
    }

    fn replicas(&self) -> i64 {
        self.object.int("/spec/replicas")
    }

    fn is_paused(&self) -> bool {
        self.object.0.pointer("/spec/paused") == Some(&json!(true))
    }

    /// Finds the set of the present template, or makes it.
    fn choose_current(&mut self) {
        let wanted = bare_template(&self.object);
        self.current = self.sets.iter().position(|set| bare_template(&set.object) == wanted);
        if self.current.is_none() && !self.is_paused() && self.cx.is_open(self.object.namespace()) {
            self.make_current();
        }
        self.number_current();
        if let Some(at) = self.current {
            self.sets[at].set_spec("minReadySeconds", self.object.int("/spec/minReadySeconds"));
        }
        let revision =
            self.current.and_then(|at| self.sets[at].object.annotation(REVISION)).map(String::from);
        if let Some(revision) = revision {
            self.object.set_annotation(REVISION, &revision);
        }
    }

    fn make_current(&mut self) {
        let Some(kind) = Kind::by_name("ReplicaSet") else { return };
        let (name, hash) = self.free_hash(kind);
        let spec = &self.object.0["spec"];
        let mut set = Object(json!({
            "metadata": {"name": name, "ownerReferences": [template::controller_reference(self.known)]},
            "spec": {"replicas": 0, "selector": spec["selector"], "template": spec["template"]},
        }));
        if let Some(seconds) = spec.get("minReadySeconds") {
            set.set(&["spec", "minReadySeconds"], seconds.clone());
        }
        set.set(&["spec", "selector", "matchLabels", HASH], json!(hash));
        set.set(&["spec", "template", "metadata", "labels", HASH], json!(hash));
        let labels = set.0["spec"]["template"]["metadata"]["labels"].clone();
        set.set(&["metadata", "labels"], labels);
        set.0["status"] = json!({"replicas": 0});
        let made = template::complete(self.cx, kind, self.object.namespace(), set);
        let tally = Tally::default();
        self.sets.push(Set { key: made.key, kind, before: None, object: made.object, tally, gone: false });
        self.current = Some(self.sets.len() - 1);
        self.created = true;
    }

    /// A name for a new set: from the template, and a counter while others have that name.
    fn free_hash(&mut self, kind: &'static Kind) -> (String, String) {
        let mut collisions = self.object.int("/status/collisionCount");
        loop {
            let hash = template::hash(&self.object.0["spec"]["template"], collisions);
            let name = format!("{}-{hash}", self.object.name());
            if self.cx.known(&ObjectKey::new(kind, self.object.namespace(), &name)).is_none() {
                return (name, hash);
            }
            collisions += 1;
            self.object.set(&["status", "collisionCount"], json!(collisions));
        }
    }

    /// The present set has the highest revision, also when it is an old one come back, and the deployment's annotations: a
    /// `change-cause` that is set later reaches the history too.
    fn number_current(&mut self) {
        let Some(current) = self.current else { return };
        let others = self.sets.iter().enumerate().filter(|(at, _)| *at != current);
        let highest = others.map(|(_, set)| set.revision()).max().unwrap_or(0);
        let set = &mut self.sets[current];
        if set.revision() <= highest {
            set.object.set_annotation(REVISION, &(highest + 1).to_string());
        }
        for (key, value) in
            self.object.0.pointer("/metadata/annotations").and_then(Value::as_object).into_iter().flatten()
        {
            if let (true, Some(text)) = (key != APPLIED && !key.starts_with(OWN), value.as_str()) {
                set.object.set_annotation(key, text);
            }
        }
    }

    /// Removes the oldest empty sets beyond the history that is kept.
    fn forget_history(&mut self) {
        let limit = self.object.0.pointer("/spec/revisionHistoryLimit").and_then(Value::as_i64).unwrap_or(10);
        let current = self.current;
        let is_empty = |set: &Set| set.replicas() == 0 && set.tally.active == 0 && set.tally.terminating == 0;
        let mut empty: Vec<usize> =
            (0..self.sets.len()).filter(|at| Some(*at) != current && is_empty(&self.sets[*at])).collect();
        let surplus = empty.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
        empty.sort_by_key(|at| self.sets[*at].revision());
        for at in empty.into_iter().take(surplus) {
            self.sets[at].gone = true;
        }
    }

    /// The writes. All sets are compared: the counts that this rests on are written together with them. The present set comes first;
    /// of the others as many as a step takes, the rest follows.
    fn say(mut self, key: &ObjectKey, mut step: Step) -> Step {
        if let Some(at) = self.current {
            self.sets[..=at].rotate_right(1);
        }
        for set in self.sets {
            match &set.before {
                Some(_) if !step.has_room() => step.read(set.key),
                Some(before) if set.gone => {
                    let revision = self.cx.known(&set.key).map(|known| known.revision).unwrap_or_default();
                    let known = Known { kind: set.kind, object: before.clone(), revision, pod: None };
                    removal::remove(self.cx, &set.key, &known, &mut step);
                }
                Some(before) if *before == set.object => step.read(set.key),
                before => {
                    let old = before.as_ref().map_or(0, |before| before.int("/spec/replicas"));
                    tell_scaling(self.known, &set, old, &mut step);
                    step.put(set.key, set.kind, set.object);
                }
            }
        }
        if self.created {
            step.read_namespace(self.known.object.namespace());
        }
        if self.object == self.known.object && !step.writes.is_empty() {
            step.read(key.clone());
        }
        step.put_changed(key, self.known, self.object);
        step
    }
}

fn tell_scaling(known: &Known, set: &Set, old: i64, step: &mut Step) {
    let new = set.replicas();
    let way = if new > old { "up" } else { "down" };
    if new != old {
        let text = format!("Scaled {way} replica set {} from {old} to {new}", set.object.name());
        step.tell((known.kind, &known.object), "ScalingReplicaSet", text);
    }
}

/// The template without what a set adds to it.
fn bare_template(object: &Object) -> Value {
    let mut template = object.0["spec"]["template"].clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH);
    }
    template
}
