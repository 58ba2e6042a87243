//! The revision history of a StatefulSet or DaemonSet: one ControllerRevision for each pod template.
//!
//! Finds and numbers the current revision, and prunes old ones.

use api::Object;
use api::patch::three_way::APPLIED;
use api::typed::{ControllerRevision, DaemonSet, PodTemplateSpec, Workload};
use serde_json::{Value, json};

use super::cache::Cached;
use super::key::ObjectKey;
use super::step::{Context, Step};
use super::{queue, removal, template};

/// The label with a pod's revision: the revision's name for a StatefulSet, and its hash for a DaemonSet.
pub const LABEL: &str = "controller-revision-hash";
/// The hash on the revisions of a StatefulSet.
const STATEFUL_SET_HASH_LABEL: &str = "controller.kubernetes.io/hash";
/// The maximum length of the owner's name in a revision's name, which must be a valid label value.
const MAX_PREFIX_LENGTH: usize = 52;

struct Revision<'a> {
    key: ObjectKey,
    /// `None` for a new one.
    cached: Option<&'a Cached>,
    object: Object,
}

/// The desired revisions of one owner.
pub struct History<'a> {
    owner: &'a Cached,
    revisions: Vec<Revision<'a>>,
    current: usize,
}

impl<'a> History<'a> {
    /// Finds or creates the revision of the current template. Name collisions are counted in `status`, the owner's new version.
    pub fn read(cx: &Context<'a>, owner: &'a Cached, status: &mut Object) -> History<'a> {
        let owned_revisions = cx.cache.controlled(owner.uid(), ControllerRevision::KIND);
        let owned_revisions = owned_revisions.map(|(key, cached)| (key, cached, cached.object().clone()));

        let revisions_found = cx.cache.in_namespace(ControllerRevision::KIND, owner.namespace());
        let orphans = revisions_found.filter(|(_, cached)| cached.controller_uid().is_none());
        let orphans = orphans.filter(|(_, cached)| queue::selects(owner, cached.labels()));
        let orphans = orphans.map(|(key, cached)| (key, cached, template::adopted(cached.object(), owner)));
        let revisions_found = owned_revisions.chain(orphans).filter(|(_, cached, _)| !cached.is_deleting());

        let revisions = revisions_found.map(|(key, cached, object)| Revision {
            key: key.clone(),
            cached: Some(cached),
            object,
        });
        let mut history = History { owner, revisions: revisions.collect(), current: 0 };
        history.revisions.sort_by_key(|revision| (revision_number(&revision.object), revision.key.clone()));
        history.choose_current(cx, status);

        history
    }

    fn choose_current(&mut self, cx: &Context<'_>, status: &mut Object) {
        let desired_patch = restore_patch(Workload::of(self.owner.object()).spec().template());
        let stored_patches =
            self.revisions.iter().map(|revision| ControllerRevision::of(&revision.object).data().json());
        let is_same = |data: &Value| {
            let stored_template = Workload::new(data).spec().template().json();
            let desired_template = Workload::new(&desired_patch).spec().template().json();
            api::canonical::is_same_template(stored_template, desired_template)
        };
        let matching_index = stored_patches
            .clone()
            .rposition(|data| *data == desired_patch)
            .or_else(|| stored_patches.clone().rposition(is_same));
        self.current = matching_index.unwrap_or_else(|| {
            let new = self.create(cx, desired_patch, status);
            self.revisions.push(new);
            self.revisions.len() - 1
        });

        let other_revisions = self.revisions.iter().enumerate().filter(|(index, _)| *index != self.current);
        let highest_number =
            other_revisions.map(|(_, revision)| revision_number(&revision.object)).max().unwrap_or(0);

        // A revision that is rolled back to becomes the newest.
        let current = &mut self.revisions[self.current].object;
        if revision_number(current) <= highest_number {
            ControllerRevision::edit(current).revision().set(highest_number + 1);
        }
    }

    fn create(&self, cx: &Context<'_>, data: Value, status: &mut Object) -> Revision<'a> {
        let owner = self.owner.object();
        let prefix: String = owner.name().chars().take(MAX_PREFIX_LENGTH).collect();
        let template = Workload::of(owner).spec().template();

        let mut collisions = Workload::of(status).status().collision_count();
        let (key, name, hash) = loop {
            let hash = template::hash(template, collisions);
            let name = format!("{prefix}-{hash}");
            let key = ObjectKey::new(ControllerRevision::KIND, owner.namespace(), &name);
            if cx.cached(&key).is_none() {
                break (key, name, hash);
            }

            collisions += 1;
            Workload::edit(status).status().collision_count().set(collisions);
        };

        let mut object = Object(json!({"metadata": {"name": name}, "data": data, "revision": 0}));
        let mut metadata = object.edit_meta();
        metadata.labels().set(template.metadata().labels());
        metadata.labels().key(self.hash_label()).set(&hash);
        metadata.annotations().set_if_present(owner.meta().annotations());
        metadata.annotations().key(APPLIED).remove();
        metadata.owner_references().push(template::controller_reference(self.owner));

        let new = template::complete(cx, ControllerRevision::KIND, owner.namespace(), object);
        Revision { key, cached: None, object: new.object }
    }

    fn hash_label(&self) -> &'static str {
        if self.owner.kind == DaemonSet::KIND { LABEL } else { STATEFUL_SET_HASH_LABEL }
    }

    /// The value of [`LABEL`] on the pods of this revision.
    fn label_value<'b>(&self, revision: &'b Revision<'_>) -> &'b str {
        match self.owner.kind.id() {
            DaemonSet::ID => revision.object.label(LABEL).unwrap_or(""),
            _ => revision.object.name(),
        }
    }

    /// The label value of the current revision.
    pub fn current(&self) -> &str {
        self.label_value(&self.revisions[self.current])
    }

    /// The template of the revision with this label value, if it still exists.
    pub fn template(&self, label: &str) -> Option<Value> {
        let matching_revision = self.revisions.iter().find(|revision| self.label_value(revision) == label)?;
        // The data is a patch of the workload, so it has the workload's shape.
        let patch = Workload::new(ControllerRevision::of(&matching_revision.object).data().json());
        let mut template = patch.spec().template().json().clone();
        template.as_object_mut()?.remove("$patch");
        Some(template)
    }

    /// Writes the revisions, and prunes old ones that are not in use.
    pub fn write(&self, cx: &Context<'_>, is_used: impl Fn(&str) -> bool, step: &mut Step) {
        let limit = Workload::of(self.owner.object()).spec().revision_history_limit().unwrap_or(10);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let is_old =
            |index: usize| index != self.current && !is_used(self.label_value(&self.revisions[index]));
        let unused_indexes: Vec<usize> = (0..self.revisions.len()).filter(|index| is_old(*index)).collect();
        let pruned_indexes = &unused_indexes[..unused_indexes.len().saturating_sub(limit)];

        for (index, revision) in self.revisions.iter().enumerate() {
            match revision.cached {
                Some(cached) if pruned_indexes.contains(&index) => {
                    removal::remove(cx, &revision.key, cached, step)
                }
                Some(cached) => step.put_changed(&revision.key, cached, revision.object.clone()),
                None => {
                    step.read_namespace(self.owner.namespace());
                    step.put(revision.key.clone(), ControllerRevision::KIND, revision.object.clone());
                }
            }
        }
    }
}

fn revision_number(revision: &Object) -> i64 {
    ControllerRevision::of(revision).revision()
}

/// The strategic merge patch that restores this template.
fn restore_patch(template: PodTemplateSpec<'_>) -> Value {
    let mut template = template.json().as_object().cloned().unwrap_or_default();
    template.insert("$patch".into(), json!("replace"));
    json!({"spec": {"template": template}})
}
