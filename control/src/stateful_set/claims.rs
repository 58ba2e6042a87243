//! Creates a StatefulSet's claims from its `volumeClaimTemplates`, and sets their owners according to
//! `persistentVolumeClaimRetentionPolicy`.

use api::Object;
use api::kinds::Kind;
use serde_json::{Value, json};

use crate::garbage;
use crate::index::Known;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::template;

/// The set's templates with the names of the claims that a pod has of them.
fn named<'a>(set: &'a Known, pod: &'a str) -> impl Iterator<Item = (&'a Value, &'a str, String)> {
    set.object.list("/spec/volumeClaimTemplates").iter().map(move |template| {
        let name = template["metadata"]["name"].as_str().unwrap_or("");
        (template, name, format!("{name}-{pod}"))
    })
}

/// The volumes of a pod: its claims, and those of its template that have other names.
pub fn volumes(set: &Known, pod: &str, template: &Value) -> Vec<Value> {
    let claims = named(set, pod)
        .map(|(_, name, claim)| json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
    let mut volumes: Vec<Value> = claims.collect();
    let others = template["spec"]["volumes"].as_array().into_iter().flatten();
    let is_new = |volume: &&Value| !volumes.iter().any(|claim| claim["name"] == volume["name"]);
    let others: Vec<Value> = others.filter(is_new).cloned().collect();
    volumes.extend(others);
    volumes
}

/// Makes the claims that a pod lacks. Answers whether it can have all: one that is about to go is nobody's.
pub fn make(cx: &Context<'_>, set: &Known, pod: &str, step: &mut Step) -> bool {
    let Some(kind) = Kind::by_name("PersistentVolumeClaim") else { return false };
    let namespace = set.object.namespace();
    let mut missing = Vec::new();
    for (template, _, name) in named(set, pod) {
        match cx.known(&ObjectKey::new(kind, namespace, &name)) {
            Some(claim) if claim.object.is_deleting() || garbage::is_abandoned(cx, &claim.object) => {
                return false;
            }
            Some(_) => {}
            None => missing.push((template, name)),
        }
    }
    for (template, name) in missing {
        let made = template::complete(cx, kind, namespace, claim(set, template, &name));
        let text = format!("create Claim {name} Pod {pod} in StatefulSet {} success", set.object.name());
        step.tell((set.kind, &set.object), "SuccessfulCreate", text);
        step.put(made.key, kind, made.object);
    }
    true
}

fn claim(set: &Known, template: &Value, name: &str) -> Object {
    let mut claim = Object(json!({
        "metadata": {"name": name}, "spec": template["spec"], "status": {"phase": "Pending"},
    }));
    for field in ["labels", "annotations"] {
        if let Some(value) = template["metadata"].get(field).filter(|value| !value.is_null()) {
            claim.set(&["metadata", field], value.clone());
        }
    }
    let selected = set.object.0["spec"]["selector"]["matchLabels"].as_object();
    for (label, value) in selected.into_iter().flatten() {
        claim.set_label(label, value.as_str().unwrap_or(""));
    }
    if let Some(owner) = owner(set, None) {
        claim.set(&["metadata", "ownerReferences"], json!([owner]));
    }
    claim
}

/// With whom a claim goes: with the set, or with its pod that is not wanted any more.
fn owner(set: &Known, surplus: Option<&Known>) -> Option<Value> {
    let policy = &set.object.0["spec"]["persistentVolumeClaimRetentionPolicy"];
    match surplus {
        Some(pod) if policy["whenScaled"] == "Delete" => Some(template::controller_reference(pod)),
        _ if policy["whenDeleted"] == "Delete" => Some(template::controller_reference(set)),
        _ => None,
    }
}

/// Lets the claims of a pod go with whom they should. Those that somebody else controls stay as they are.
pub fn bequeath(cx: &Context<'_>, set: &Known, pod: &Known, is_wanted: bool, step: &mut Step) {
    let Some(kind) = Kind::by_name("PersistentVolumeClaim") else { return };
    let owner = owner(set, (!is_wanted).then_some(pod));
    for (_, _, name) in named(set, pod.object.name()) {
        let key = ObjectKey::new(kind, set.object.namespace(), &name);
        let Some(claim) = cx.known(&key).filter(|claim| !claim.object.is_deleting()) else { continue };
        let is_ours = |uid: &Value| *uid == set.object.uid() || *uid == pod.object.uid();
        let mut owners = claim.object.list("/metadata/ownerReferences").to_vec();
        owners.retain(|reference| !is_ours(&reference["uid"]));
        if owners.iter().any(|reference| reference["controller"] == true) {
            continue;
        }
        owners.extend(owner.clone());
        let mut kept = claim.object.clone();
        match owners.is_empty() {
            true => drop(kept.metadata_mut().remove("ownerReferences")),
            false => kept.set(&["metadata", "ownerReferences"], json!(owners)),
        }
        step.put_changed(&key, claim, kept);
    }
}
