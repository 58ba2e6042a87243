//! Binds a claim to a volume, always writing both, and chooses the directory of a newly provisioned volume.

use api::Object;
use api::duration::rfc3339;
use serde_json::{Value, json};

use super::class::Class;
use super::directory::{HOSTNAME, PROVISIONED_BY};
use crate::index::Known;
use crate::key::{ObjectKey, row};
use crate::step::{Context, Step};
use crate::template;

/// Finalizer of claims, as Kubernetes names it: they stay while a pod uses them.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Finalizer of volumes, as Kubernetes names it: they stay while they are bound.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The longest name of a file.
const NAME_MAX: usize = 255;

/// A claim that has its volume, and the volume.
#[derive(Clone)]
pub struct Bond {
    pub claim: (ObjectKey, Object),
    pub volume: (ObjectKey, Object),
    pub is_made: bool,
}

impl Bond {
    /// Both in one transaction, which can be told of once.
    pub fn write(&self, step: &mut Step) {
        let (claim, volume) = (row("PersistentVolumeClaim"), row("PersistentVolume"));
        if self.is_made {
            let text = format!("Successfully provisioned volume {}", self.volume.1.name());
            step.tell((claim, &self.claim.1), "ProvisioningSucceeded", text);
        }
        step.put(self.claim.0.clone(), claim, self.claim.1.clone());
        step.put(self.volume.0.clone(), volume, self.volume.1.clone());
    }
}

/// Gives a volume that is there to a claim.
pub fn join(cx: &Context<'_>, claim: (&ObjectKey, &Object), volume: (&ObjectKey, &Known)) -> Bond {
    bond(cx, claim, volume.0.clone(), volume.1.object.clone())
}

/// Makes a volume on a machine for a claim.
pub fn make(
    cx: &Context<'_>,
    claim: (&ObjectKey, &Object),
    class: Class<'_>,
    (node, directory): (&str, &str),
) -> Bond {
    let (name, spec) = (format!("pvc-{}", claim.1.uid()), &claim.1.0["spec"]);
    let directory = class.directory().unwrap_or(directory).trim_end_matches('/');
    let path = format!("{directory}/{}", directory_name(&name, claim.1.namespace(), claim.1.name()));
    let on_node = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]});
    let volume = json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: class.provisioner()}},
        "spec": {
            "capacity": {"storage": spec["resources"]["requests"]["storage"]}, "accessModes": spec["accessModes"],
            "persistentVolumeReclaimPolicy": class.reclaim_policy(), "storageClassName": class.name, "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        },
    });
    let made = template::complete(cx, row("PersistentVolume"), "", Object(volume));
    Bond { is_made: true, ..bond(cx, claim, made.key, made.object) }
}

fn bond(cx: &Context<'_>, claim: (&ObjectKey, &Object), key: ObjectKey, mut volume: Object) -> Bond {
    let mut claimed = claim.1.clone();
    claimed.set(&["spec", "volumeName"], json!(volume.name()));
    volume.set(
        &["spec", "claimRef"],
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claimed.namespace(),
            "name": claimed.name(), "uid": claimed.uid(),
        }),
    );
    protect(&mut volume, VOLUME_PROTECTION);
    set_phase(&mut volume, "Bound", &rfc3339(cx.now.wall));
    claimed.0["status"] = status(&volume);
    Bond { claim: (claim.0.clone(), claimed), volume: (key, volume), is_made: false }
}

/// The status of a claim that has this volume.
pub fn status(volume: &Object) -> Value {
    let spec = &volume.0["spec"];
    json!({"phase": "Bound", "accessModes": spec["accessModes"], "capacity": spec["capacity"]})
}

pub fn set_phase(volume: &mut Object, phase: &str, time: &str) {
    if volume.text("/status/phase") != phase {
        volume.0["status"] = json!({"phase": phase, "lastPhaseTransitionTime": time});
    }
}

/// Adds a finalizer; answers whether it was missing.
pub fn protect(object: &mut Object, finalizer: &str) -> bool {
    let mut finalizers = object.list("/metadata/finalizers").to_vec();
    let is_missing = !finalizers.iter().any(|name| name == finalizer);
    if is_missing {
        finalizers.push(json!(finalizer));
        object.set(&["metadata", "finalizers"], json!(finalizers));
    }
    is_missing
}

fn directory_name(volume: &str, namespace: &str, claim: &str) -> String {
    format!("{volume}_{namespace}_{claim}").chars().take(NAME_MAX).collect()
}
