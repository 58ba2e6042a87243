//! Finds the claim and the pods of a replicated volume, and the replicated volumes of a pod.

use api::Object;
use api::replication::{Record, Request};
use api::typed::{PersistentVolume, PersistentVolumeClaim};

use crate::cache::{Cache, Cached, PodRef};
use crate::key::ObjectKey;
use crate::pod::PodInfo;
use crate::volumes::matching;

/// The claim that a volume is bound to.
pub fn claim_of<'a>(cache: &'a Cache, volume: &Object) -> Option<(ObjectKey, &'a Cached)> {
    let reference = PersistentVolume::of(volume).spec().claim_ref();
    let key = ObjectKey::new(PersistentVolumeClaim::KIND, reference.namespace(), reference.name());
    let claim = cache.get(&key)?;

    // During a conversion, two volumes can refer to one claim.
    let is_named = PersistentVolumeClaim::of(claim.object()).spec().volume_name() == volume.name();
    (is_named && matching::is_bound(volume, claim.object())).then_some((key, claim))
}

/// The pods that mount a volume and have not terminated, scheduled or not.
pub fn pods_of<'a>(cache: &'a Cache, volume: &Object) -> Vec<PodRef<'a>> {
    let Some((claim, _)) = claim_of(cache, volume) else { return Vec::new() };

    cache.pods_claiming(&claim).filter(|(_, _, pod)| !pod.is_terminated()).collect()
}

/// The node that is about to become the primary of a volume, and so the only one for its pods.
pub fn next_primary(volume: &Object) -> Option<String> {
    let record = Record::of(volume)?;
    matches!(record.request, Some(Request::Handover | Request::Takeover)).then_some(record.secondary.node)
}

/// The replicated volumes that a pod mounts.
pub fn volumes_of<'a>(cache: &'a Cache, pod: &PodInfo) -> Vec<(&'a ObjectKey, &'a Record)> {
    if cache.records().is_empty() {
        return Vec::new();
    }

    let claims = pod.claims.iter().filter_map(|key| cache.get(key));
    let volumes = claims.filter_map(|claim| {
        let name = PersistentVolumeClaim::of(claim.object()).spec().volume_name();
        cache.records().get_key_value(&ObjectKey::new(PersistentVolume::KIND, "", name))
    });
    volumes.collect()
}
