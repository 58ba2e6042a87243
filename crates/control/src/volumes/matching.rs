//! Matches claims to volumes by class, size, access modes, labels and their references to each other, as
//! Kubernetes does.

use api::Object;
use api::quantity::Quantity;
use api::selector::LabelSelector;
use api::typed::{PersistentVolume, PersistentVolumeClaim, VolumeMode};

use super::class::name_of;
use super::directory;
use crate::cache::{Cache, Cached};
use crate::key::ObjectKey;

/// The volumes that a claim can bind to, best first: those reserved for it, then the smallest.
pub fn candidates<'a>(cache: &'a Cache, claim: &Object) -> Vec<(&'a ObjectKey, &'a Cached)> {
    // No existing volume is the directory that a bind volume names.
    if claim.annotation(api::bind::ANNOTATION).is_some() {
        return Vec::new();
    }

    let volumes = cache.of_kind(PersistentVolume::KIND);
    let mut fitting_volumes: Vec<_> = volumes.filter(|(_, volume)| fits(claim, volume.object())).collect();
    fitting_volumes
        .sort_by_key(|(_, volume)| (!is_reserved_for(volume.object(), claim), size(volume.object())));
    fitting_volumes
}

/// Whether the volume refers to this claim by UID.
pub fn is_bound(volume: &Object, claim: &Object) -> bool {
    !claim.uid().is_empty() && PersistentVolume::of(volume).spec().claim_ref().uid() == claim.uid()
}

/// Whether a volume is reserved for this claim.
fn is_reserved_for(volume: &Object, claim: &Object) -> bool {
    let reference = PersistentVolume::of(volume).spec().claim_ref();
    (reference.namespace(), reference.name()) == (claim.namespace(), claim.name())
        && ["", claim.uid()].contains(&reference.uid())
}

pub fn fits(claim: &Object, volume: &Object) -> bool {
    let claim_spec = PersistentVolumeClaim::of(claim).spec();
    let spec = PersistentVolume::of(volume).spec();

    let names_other_volume = ![volume.name(), ""].contains(&claim_spec.volume_name());
    let requested = claim_spec.resources().requests().quantity("storage").unwrap_or_default();
    let is_same_mode =
        claim_spec.volume_mode().or(VolumeMode::Filesystem) == spec.volume_mode().or(VolumeMode::Filesystem);
    if names_other_volume || volume.is_deleting() || size(volume) < requested || !is_same_mode {
        return false;
    }

    // A reservation overrides the class, the access modes and the selector.
    if is_reserved_for(volume, claim) {
        return true;
    }

    // A volume that a conversion or a restore is filling already has a purpose.
    !spec.claim_ref().exists()
        && !directory::is_moving(volume)
        && name_of(volume).unwrap_or("") == name_of(claim).unwrap_or("")
        && claim_spec.access_modes().all(|mode| spec.access_modes().any(|offered| offered == mode))
        && LabelSelector::from_object(claim_spec.selector().json())
            .is_ok_and(|selector| selector.matches(volume.labels()))
}

pub fn size(volume: &Object) -> Quantity {
    PersistentVolume::of(volume).spec().capacity().quantity("storage").unwrap_or_default()
}
