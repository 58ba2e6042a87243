//! Matches claims to volumes by class, size, access modes, labels and their references to each other, as
//! Kubernetes does.

use api::Object;
use api::quantity::Quantity;
use api::selector::LabelSelector;
use serde_json::Value;

use super::class::named;
use crate::index::{Known, World};
use crate::key::ObjectKey;
use crate::pod::quantity;

/// The volumes that this claim may have, best first: what is meant for it, then the smallest.
pub fn candidates<'a>(world: &'a World, claim: &Object) -> Vec<(&'a ObjectKey, &'a Known)> {
    let all = world.of_kind("PersistentVolume");
    let mut fitting: Vec<_> = all.filter(|(_, volume)| fits(claim, &volume.object)).collect();
    fitting.sort_by_key(|(_, volume)| (!means(&volume.object, claim), size(&volume.object)));
    fitting
}

/// Whether they belong together already, by the volume's word.
pub fn is_bound(volume: &Object, claim: &Object) -> bool {
    !claim.uid().is_empty() && volume.text("/spec/claimRef/uid") == claim.uid()
}

/// Whether a volume is kept for this claim.
fn means(volume: &Object, claim: &Object) -> bool {
    let says = |field: &str| volume.text(&format!("/spec/claimRef/{field}"));
    (says("namespace"), says("name")) == (claim.namespace(), claim.name())
        && (says("uid").is_empty() || says("uid") == claim.uid())
}

pub fn fits(claim: &Object, volume: &Object) -> bool {
    let (wanted, spec) = (&claim.0["spec"], &volume.0["spec"]);
    let wants_another = ![volume.name(), ""].contains(&claim.text("/spec/volumeName"));
    let asked = wanted.pointer("/resources/requests/storage").and_then(quantity).unwrap_or_default();
    if wants_another || volume.is_deleting() || size(volume) < asked || mode(wanted) != mode(spec) {
        return false;
    }
    // Who names the claim knows what it does.
    if means(volume, claim) {
        return true;
    }
    let modes = |spec: &Value| spec["accessModes"].as_array().cloned().unwrap_or_default();
    let offered = modes(spec);
    spec["claimRef"].is_null()
        && named(volume).unwrap_or("") == named(claim).unwrap_or("")
        && modes(wanted).iter().all(|mode| offered.contains(mode))
        && is_selected(&wanted["selector"], volume)
}

fn mode(spec: &Value) -> &str {
    spec["volumeMode"].as_str().unwrap_or("Filesystem")
}

fn is_selected(selector: &Value, volume: &Object) -> bool {
    selector.is_null()
        || LabelSelector::from_object(selector).is_ok_and(|selector| selector.matches(volume.labels()))
}

pub fn size(volume: &Object) -> Quantity {
    volume.0.pointer("/spec/capacity/storage").and_then(quantity).unwrap_or_default()
}
