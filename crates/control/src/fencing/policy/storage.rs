//! Classifies a pod's volumes: those that a replacement on another node would share, and those that it would lack.

use std::borrow::Cow;

use api::typed::{AccessMode, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use api::written::{holds_data, writable_volumes};
use api::{Object, containers, tmpfs};

use super::Objects;
use crate::volumes::directory;

/// A claim that a pod names, with the volume that it is bound to.
struct BoundClaim<'a> {
    claim: Cow<'a, Object>,
    volume: Cow<'a, Object>,
}

impl<'a> BoundClaim<'a> {
    fn of(objects: &'a impl Objects, pod: &Object, volume: Volume<'_>) -> Option<BoundClaim<'a>> {
        let source = volume.persistent_volume_claim();
        if !source.exists() {
            return None;
        }

        let claim = objects.object(PersistentVolumeClaim::KIND, pod.namespace(), source.claim_name())?;
        let volume_name = PersistentVolumeClaim::of(&claim).spec().volume_name();
        let volume = objects.object(PersistentVolume::KIND, "", volume_name)?;
        Some(BoundClaim { claim, volume })
    }

    /// Whether pods on several nodes can use it. A volume of one node needs no fencing, because it pins its pods.
    /// Nor does a tmpfs, of which each node has its own.
    fn is_shared(&self) -> bool {
        directory::volume_node(&self.volume).is_none() && !tmpfs::is_provisioned(&self.volume)
    }

    fn admits_one_pod(&self) -> bool {
        let mut modes = PersistentVolumeClaim::of(&self.claim).spec().access_modes();
        modes.any(|mode| mode == AccessMode::ReadWriteOncePod)
    }
}

/// Whether the pod has a kind of volume that can be shared between nodes.
pub(super) fn may_share_volumes(pod: &Object) -> bool {
    let mut volumes = Pod::of(pod).spec().volumes();
    volumes.any(|volume| volume.persistent_volume_claim().exists() || volume.nfs().exists())
}

/// Whether the pod has a `ReadWriteOncePod` claim that a pod on another node could use.
pub(super) fn has_single_pod_claim(objects: &impl Objects, pod: &Object) -> bool {
    let mut claims = Pod::of(pod).spec().volumes().filter_map(|volume| BoundClaim::of(objects, pod, volume));
    claims.any(|claim| claim.admits_one_pod() && claim.is_shared())
}

/// Whether the pod can write to a volume that a pod on another node could use.
pub(super) fn writes_shared_volume(objects: &impl Objects, pod: &Object) -> bool {
    writable_volumes(Pod::of(pod).spec()).any(|volume| {
        volume.nfs().exists() || BoundClaim::of(objects, pod, volume).is_some_and(|claim| claim.is_shared())
    })
}

/// Whether the pod can write data that is meant to last, and that stays behind if the pod moves. `emptyDir` and
/// `ephemeral` volumes do not count: every rollout discards them too.
pub(super) fn writes_node_data(objects: &impl Objects, pod: &Object) -> bool {
    let is_container = pod.annotation_is_true(containers::CONTAINER);

    writable_volumes(Pod::of(pod).spec()).any(|volume| {
        if is_container && containers::anonymous_claim(volume.json()).is_some() {
            return true;
        }

        match BoundClaim::of(objects, pod, volume) {
            Some(claim) => holds_data(PersistentVolume::of(&claim.volume).spec().host_path()),
            None => holds_data(volume.host_path()),
        }
    })
}
