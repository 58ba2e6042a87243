//! The revision history of a StatefulSet or DaemonSet: one ControllerRevision for each pod template.
//!
//! Finds and numbers the current revision, and prunes old ones.

use api::kinds::Kind;
use api::patch::three_way::APPLIED;
use api::{Object, keys};
use serde_json::{Value, json};

use super::index::Known;
use super::key::ObjectKey;
use super::step::{Context, Step};
use super::{queue, removal, template};

/// What a pod is made of: a StatefulSet's says the revision's name, a DaemonSet's its hash.
pub const LABEL: &str = "controller-revision-hash";
/// The hash on the revisions of a StatefulSet.
const HASH: &str = "controller.kubernetes.io/hash";
/// Of the owner's name in a revision's, so that the whole is a label's value.
const PREFIX: usize = 52;

struct Revision<'a> {
    key: ObjectKey,
    /// `None` for a new one.
    known: Option<&'a Known>,
    object: Object,
}

/// The revisions of one owner, as they should become.
pub struct History<'a> {
    owner: &'a Known,
    kind: &'static Kind,
    revisions: Vec<Revision<'a>>,
    present: usize,
}

impl<'a> History<'a> {
    /// Finds the revision of the present template, or makes it. Names that were taken are counted in the owner's new status.
    pub fn read(cx: &Context<'a>, owner: &'a Known, status: &mut Object) -> Option<History<'a>> {
        let kind = Kind::by_name("ControllerRevision")?;
        let own = cx.world.controlled(owner.object.uid(), kind.kind);
        let own = own.map(|(key, known)| (key, known, known.object.clone()));
        let prefix = keys::prefix(kind, Some(owner.object.namespace()));
        let alone = cx.world.below(&prefix).filter(|(_, known)| known.object.controller_uid().is_none());
        let alone = alone.filter(|(_, known)| queue::selects(owner, &known.object));
        let alone = alone.map(|(key, known)| (key, known, template::adopted(&known.object, owner)));
        let all = own.chain(alone).filter(|(_, known, _)| !known.object.is_deleting());
        let revisions =
            all.map(|(key, known, object)| Revision { key: key.clone(), known: Some(known), object });
        let mut history = History { owner, kind, revisions: revisions.collect(), present: 0 };
        history.revisions.sort_by_key(|revision| (number(&revision.object), revision.key.clone()));
        history.choose(cx, status);
        Some(history)
    }

    fn choose(&mut self, cx: &Context<'_>, status: &mut Object) {
        let wanted = data(&self.owner.object.0["spec"]["template"]);
        let found = self.revisions.iter().rposition(|revision| revision.object.0["data"] == wanted);
        self.present = found.unwrap_or_else(|| {
            let made = self.make(cx, wanted, status);
            self.revisions.push(made);
            self.revisions.len() - 1
        });
        let others = self.revisions.iter().enumerate().filter(|(at, _)| *at != self.present);
        let highest = others.map(|(_, revision)| number(&revision.object)).max().unwrap_or(0);
        // An old one that comes back is the newest.
        let present = &mut self.revisions[self.present].object;
        if number(present) <= highest {
            present.0["revision"] = json!(highest + 1);
        }
    }

    fn make(&self, cx: &Context<'_>, data: Value, status: &mut Object) -> Revision<'a> {
        let owner = &self.owner.object;
        let prefix: String = owner.name().chars().take(PREFIX).collect();
        let mut collisions = status.int("/status/collisionCount");
        let (key, name, hash) = loop {
            let hash = template::hash(&owner.0["spec"]["template"], collisions);
            let name = format!("{prefix}-{hash}");
            let key = ObjectKey::new(self.kind, owner.namespace(), &name);
            if cx.known(&key).is_none() {
                break (key, name, hash);
            }
            collisions += 1;
            status.set(&["status", "collisionCount"], json!(collisions));
        };
        let mut labels = owner.0["spec"]["template"]["metadata"]["labels"].clone();
        labels[self.hash_label()] = json!(hash);
        let mut annotations = owner.0.pointer("/metadata/annotations").and_then(Value::as_object).cloned();
        annotations.iter_mut().for_each(|all| drop(all.remove(APPLIED)));
        let object = Object(json!({
            "metadata": {
                "name": name, "labels": labels, "annotations": annotations,
                "ownerReferences": [template::controller_reference(self.owner)],
            },
            "data": data, "revision": 0,
        }));
        let mut made = template::complete(cx, self.kind, owner.namespace(), object);
        made.object.metadata_mut().retain(|_, value| !value.is_null());
        Revision { key, known: None, object: made.object }
    }

    fn hash_label(&self) -> &'static str {
        if self.owner.kind.kind == "DaemonSet" { LABEL } else { HASH }
    }

    /// What pods made of this revision have as their label.
    fn mark<'b>(&self, revision: &'b Revision<'_>) -> &'b str {
        match self.owner.kind.kind {
            "DaemonSet" => revision.object.label(LABEL).unwrap_or(""),
            _ => revision.object.name(),
        }
    }

    /// The mark of the present template.
    pub fn present(&self) -> &str {
        self.mark(&self.revisions[self.present])
    }

    /// The template of the revision with this mark, if it is still known.
    pub fn template(&self, mark: &str) -> Option<Value> {
        let found = self.revisions.iter().find(|revision| self.mark(revision) == mark)?;
        let mut template = found.object.0["data"]["spec"]["template"].clone();
        template.as_object_mut()?.remove("$patch");
        Some(template)
    }

    /// The writes. Revisions whose marks are in use are never forgotten.
    pub fn write(&self, cx: &Context<'_>, is_used: impl Fn(&str) -> bool, step: &mut Step) {
        let spec = &self.owner.object.0["spec"];
        let limit =
            usize::try_from(spec["revisionHistoryLimit"].as_i64().unwrap_or(10)).unwrap_or(usize::MAX);
        let is_old = |at: usize| at != self.present && !is_used(self.mark(&self.revisions[at]));
        let old: Vec<usize> = (0..self.revisions.len()).filter(|at| is_old(*at)).collect();
        let forgotten = &old[..old.len().saturating_sub(limit)];
        for (at, revision) in self.revisions.iter().enumerate() {
            match revision.known {
                Some(known) if forgotten.contains(&at) => removal::remove(cx, &revision.key, known, step),
                Some(known) => step.put_changed(&revision.key, known, revision.object.clone()),
                None => {
                    step.read_namespace(self.owner.object.namespace());
                    step.put(revision.key.clone(), self.kind, revision.object.clone());
                }
            }
        }
    }
}

fn number(revision: &Object) -> i64 {
    revision.int("/revision")
}

/// The strategic merge patch that brings this template back.
fn data(template: &Value) -> Value {
    let mut template = template.clone();
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}
