//! Creates a StatefulSet's claims from its `volumeClaimTemplates`, and sets their owners according to
//! `persistentVolumeClaimRetentionPolicy`.

use api::Object;
use api::typed::{ClaimPhase, OwnerReference, PersistentVolumeClaim, PodSpec, RetentionPolicy, StatefulSet};
use serde_json::{Value, json};

use crate::admission;
use crate::cache::Cached;
use crate::garbage;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::template;

/// The set's claim templates, each with the name of the claim that it yields for this pod.
fn claim_templates<'a>(
    set: &'a Cached,
    pod: &'a str,
) -> impl Iterator<Item = (PersistentVolumeClaim<'a>, String)> {
    let templates = StatefulSet::of(set.object()).spec().volume_claim_templates();
    templates.map(move |template| (template, format!("{}-{pod}", template.metadata().name())))
}

/// A pod's volumes: its claims, then the volumes of its template that have other names.
pub fn volumes(set: &Cached, pod: &str, spec: PodSpec<'_>) -> Vec<Value> {
    let claims = claim_templates(set, pod)
        .map(|(template, claim)| json!({"name": template.metadata().name(), "persistentVolumeClaim": {"claimName": claim}}));
    let is_claim = |name| claim_templates(set, pod).any(|(template, _)| template.metadata().name() == name);
    claims.chain(spec.volumes().filter(|volume| !is_claim(volume.name())).map(Value::from)).collect()
}

/// Creates a pod's missing claims. Returns false if one of its claims is being deleted or is not admitted.
pub fn create(cx: &Context<'_>, set: &Cached, pod: &str, step: &mut Step) -> bool {
    let kind = PersistentVolumeClaim::KIND;
    let namespace = set.namespace();

    let mut missing_claims = Vec::new();
    for (template, name) in claim_templates(set, pod) {
        match cx.cached(&ObjectKey::new(kind, namespace, &name)) {
            Some(claim) if claim.is_deleting() || garbage::is_collectable(cx, claim.owner_references()) => {
                return false;
            }
            Some(_) => {}
            None => missing_claims.push((template, name)),
        }
    }

    for (template, name) in missing_claims {
        let new = template::complete(cx, kind, namespace, claim(set, template, &name));
        let Some(new) = admission::admit(cx, set, new, step) else { return false };
        let text = format!("create Claim {name} Pod {pod} in StatefulSet {} success", set.name());
        step.record_event((set.kind, set.object()), "SuccessfulCreate", text);
        step.put(new.key, kind, new.object);
    }

    true
}

fn claim(set: &Cached, template: PersistentVolumeClaim<'_>, name: &str) -> Object {
    let mut claim = template::instantiate(name, template.metadata(), template.spec().json());
    PersistentVolumeClaim::edit(&mut claim).status().phase().set(ClaimPhase::Pending);

    for (label, value) in StatefulSet::of(set.object()).spec().selector().match_labels().iter() {
        claim.set_label(label, value);
    }

    if let Some(owner) = owner(set, None) {
        claim.edit_meta().owner_references().push(owner);
    }

    claim
}

/// A claim's owner under the retention policy: the set, or its pod if a scale-down removes that.
fn owner(set: &Cached, surplus_pod: Option<&Cached>) -> Option<Value> {
    let policy = StatefulSet::of(set.object()).spec().persistent_volume_claim_retention_policy();
    match surplus_pod {
        Some(pod) if policy.when_scaled() == RetentionPolicy::Delete => {
            Some(template::controller_reference(pod))
        }
        _ if policy.when_deleted() == RetentionPolicy::Delete => Some(template::controller_reference(set)),
        _ => None,
    }
}

/// Updates the owners of a pod's claims. Claims with another controller are left alone.
pub fn update_owners(cx: &Context<'_>, set: &Cached, pod: &Cached, is_desired: bool, step: &mut Step) {
    let owner = owner(set, (!is_desired).then_some(pod));
    for (_, name) in claim_templates(set, pod.name()) {
        let key = ObjectKey::new(PersistentVolumeClaim::KIND, set.namespace(), &name);
        let Some(claim) = cx.cached(&key).filter(|claim| !claim.is_deleting()) else { continue };

        let is_foreign = |owner: OwnerReference<'_>| ![set.uid(), pod.uid()].contains(&owner.uid());
        if claim.object().meta().owner_references().any(|owner| is_foreign(owner) && owner.is_controller()) {
            continue;
        }

        let mut updated = claim.object().clone();
        updated.edit_meta().owner_references().retain(is_foreign).omit_if_empty();

        if let Some(owner) = &owner {
            updated.edit_meta().owner_references().push(owner.clone());
        }

        step.put_changed(&key, claim, updated);
    }
}
