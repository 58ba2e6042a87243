//! Binds a claim to a volume, always writing both, and chooses the directory of a newly provisioned volume.

use api::Object;
use api::duration::rfc3339;
use api::typed::{Amount, PersistentVolume, PersistentVolumeClaim, VolumePhase};
use serde_json::{Value, json};

use super::class::Class;
use super::directory::{HOSTNAME, PROVISIONED_BY};
use crate::cache::Cached;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::template;

/// The Kubernetes finalizer that keeps a claim while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The Kubernetes finalizer that keeps a volume while it is bound.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The maximum length of a file name.
const NAME_MAX: usize = 255;

/// A claim and a volume that are bound to each other.
#[derive(Clone)]
pub struct Binding {
    pub claim: (ObjectKey, Object),
    pub volume: (ObjectKey, Object),
    pub is_provisioned: bool,
}

impl Binding {
    /// Writes both in one step, with an event if the volume is new.
    pub fn write(&self, step: &mut Step) {
        let claim_kind = PersistentVolumeClaim::KIND;
        let volume_kind = PersistentVolume::KIND;

        if self.is_provisioned {
            let text = format!("Successfully provisioned volume {}", self.volume.1.name());
            step.record_event((claim_kind, &self.claim.1), "ProvisioningSucceeded", text);
        }

        step.put(self.claim.0.clone(), claim_kind, self.claim.1.clone());
        step.put(self.volume.0.clone(), volume_kind, self.volume.1.clone());
    }
}

/// Binds an existing volume to a claim.
pub fn bind_existing(
    cx: &Context<'_>,
    claim: (&ObjectKey, &Object),
    volume: (&ObjectKey, &Cached),
) -> Binding {
    bind(cx, claim, volume.0.clone(), volume.1.object().clone())
}

/// Provisions a volume on a node and binds it to a claim.
pub fn provision(
    cx: &Context<'_>,
    claim: (&ObjectKey, &Object),
    class: Class<'_>,
    (node, directory): (&str, &str),
) -> Binding {
    if let Some(binding) = super::bind::provision(cx, claim.0, claim.1, node) {
        return binding;
    }

    let name = format!("pvc-{}", claim.1.uid());
    let spec = PersistentVolumeClaim::of(claim.1).spec();
    let directory = class.directory(directory);
    let path = format!("{directory}/{}", directory_name(&name, claim.1.namespace(), claim.1.name()));
    let volume = json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: class.provisioner()}},
        "spec": {
            "capacity": {"storage": spec.resources().requests().get("storage").map(Amount::json)},
            "accessModes": spec.access_modes().json(), "persistentVolumeReclaimPolicy": class.reclaim_policy().as_str(),
            "storageClassName": class.name, "local": {"path": path},
            "nodeAffinity": affinity(node),
        },
    });

    let new = template::complete(cx, PersistentVolume::KIND, "", Object(volume));
    Binding { is_provisioned: true, ..bind(cx, claim, new.key, new.object) }
}

pub(super) fn bind(
    cx: &Context<'_>,
    claim: (&ObjectKey, &Object),
    key: ObjectKey,
    mut volume: Object,
) -> Binding {
    let mut bound_claim = claim.1.clone();
    PersistentVolumeClaim::edit(&mut bound_claim).spec().volume_name().set(volume.name());
    PersistentVolume::edit(&mut volume).spec().claim_ref().set_json(json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": bound_claim.namespace(),
        "name": bound_claim.name(), "uid": bound_claim.uid(),
    }));

    add_finalizer(&mut volume, VOLUME_PROTECTION);
    set_phase(&mut volume, VolumePhase::Bound, &rfc3339(cx.now.wall));
    PersistentVolumeClaim::edit(&mut bound_claim).status().set_json(status(&volume));

    Binding { claim: (claim.0.clone(), bound_claim), volume: (key, volume), is_provisioned: false }
}

/// The `nodeAffinity` of a volume on a node.
pub fn affinity(node: &str) -> Value {
    let on_node = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]});
    json!({"required": {"nodeSelectorTerms": [on_node]}})
}

/// The status of a claim that is bound to this volume.
pub fn status(volume: &Object) -> Value {
    let spec = PersistentVolume::of(volume).spec();
    json!({"phase": "Bound", "accessModes": spec.access_modes().json(), "capacity": spec.capacity().json()})
}

pub fn set_phase(volume: &mut Object, phase: VolumePhase<'_>, time: &str) {
    if PersistentVolume::of(volume).status().phase() != phase {
        PersistentVolume::edit(volume)
            .status()
            .set_json(json!({"phase": phase.as_str(), "lastPhaseTransitionTime": time}));
    }
}

/// Adds a finalizer. Returns whether it was missing.
pub fn add_finalizer(object: &mut Object, finalizer: &str) -> bool {
    let is_missing = !object.finalizers().contains(&finalizer);
    if is_missing {
        object.edit_meta().finalizers().push(finalizer);
    }
    is_missing
}

pub(super) fn directory_name(volume: &str, namespace: &str, claim: &str) -> String {
    format!("{volume}_{namespace}_{claim}").chars().take(NAME_MAX).collect()
}
