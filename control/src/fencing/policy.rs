//! Determines which pods must run at most once, which cannot run on another node, and which get a lease.
//!
//! The leader and the nodes apply the same rules, each to its own copy of the objects. Node health plays no
//! part.

use std::borrow::Cow;
use std::sync::LazyLock;

use api::kinds::Kind;
use api::typed::{
    Job, Node, PersistentVolume, PersistentVolumeClaim, Pod, PodReplacementPolicy, StatefulSet, Taint,
    Workload,
};
use api::{Object, containers, keys};
use raft_store::View;
use serde_json::json;

use super::LEASE_SECONDS;
use crate::cache::Cache;
use crate::health::UNREACHABLE;
use crate::job::retries::would_replace;
use crate::key::ObjectKey;
use crate::pod::Tolerance;
use crate::scheduler::filter::{NodeInfo, tolerates};
use crate::volumes::directory::claim_name;

/// The controllers whose pods can be exclusive.
const EXCLUSIVE: [&Kind; 2] = [StatefulSet::KIND, Job::KIND];

/// A source of objects.
pub trait Objects {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>>;
    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>>;
}

impl Objects for Cache {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>> {
        self.get(&ObjectKey::new(kind, namespace, name)).map(|cached| Cow::Borrowed(&cached.object))
    }

    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>> {
        self.of_kind(Node::KIND).map(|(_, cached)| Cow::Borrowed(&cached.object))
    }
}

impl Objects for View {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>> {
        let entry = self.get(keys::object(kind, namespace, name).as_bytes())?;
        Object::from_slice(entry.value()).ok().map(Cow::Owned)
    }

    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>> {
        static PREFIX: LazyLock<String> = LazyLock::new(|| keys::prefix(Node::KIND, None));
        let entries = self.prefix(PREFIX.as_bytes(), None);
        entries.filter_map(|entry| Object::from_slice(entry.value()).ok().map(Cow::Owned))
    }
}

/// The kind and name of a pod's controller, if it is a built-in one that replaces pods.
fn controller(pod: &Object) -> Option<(&'static Kind, &str)> {
    let owner = pod.meta().owner_references().find(|owner| owner.is_controller())?;
    let kind = owner.replicating_kind().or_else(|| EXCLUSIVE.into_iter().find(|kind| owner.is(kind)))?;
    Some((kind, owner.name()))
}

pub fn owner<'a>(objects: &'a impl Objects, pod: &Object) -> Option<Cow<'a, Object>> {
    let (kind, name) = controller(pod)?;
    objects.object(kind, pod.namespace(), name).filter(|owner| Some(owner.uid()) == pod.controller_uid())
}

/// Whether the pod's kind of controller can make it exclusive.
pub fn may_be_exclusive(pod: &Object) -> bool {
    controller(pod).is_some_and(|(kind, _)| EXCLUSIVE.contains(&kind))
}

/// Whether the pod must never run at the same time as its replacement.
pub fn is_exclusive(objects: &impl Objects, pod: &Object) -> bool {
    let Some((kind, _)) = controller(pod).filter(|(kind, _)| EXCLUSIVE.contains(kind)) else { return false };
    let owner = owner(objects, pod);
    let opts_out = |object: &Object| object.annotation(api::FENCING) == Some("false");
    if opts_out(pod) || owner.as_deref().is_some_and(opts_out) {
        return false;
    }
    kind == StatefulSet::KIND
        || owner
            .is_some_and(|job| Job::of(&job).spec().pod_replacement_policy() == PodReplacementPolicy::Failed)
}

/// Whether no other node could run a replacement, because of the pod's volumes, node selector or affinity, or its template's `nodeName`.
pub fn is_pinned(objects: &impl Objects, pod: &Object) -> bool {
    let node = Pod::of(pod).spec().node_name();
    if owner(objects, pod)
        .is_some_and(|owner| Workload::of(&owner).spec().template().spec().node_name() == node)
    {
        return true;
    }
    // An ephemeral volume is created again with the replacement, and so are the anonymous volumes of a rescheduled container.
    let is_rescheduled = containers::is(pod, containers::RESCHEDULE);
    let persistent = Pod::of(pod).spec().volumes().filter(|volume| {
        !(volume.ephemeral().exists()
            || (is_rescheduled && containers::anonymous_claim(volume.json()).is_some()))
    });
    let volumes: Vec<_> = persistent
        .filter_map(|volume| {
            objects.object(PersistentVolumeClaim::KIND, pod.namespace(), &claim_name(pod, volume.json())?)
        })
        .filter_map(|claim| {
            objects.object(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name())
        })
        .collect();
    !objects.nodes().filter(|other| other.name() != node).any(|other| {
        let info = NodeInfo::read(&ObjectKey::new(Node::KIND, "", other.name()), &other);
        info.is_selected(pod) && volumes.iter().all(|volume| info.can_access(volume))
    })
}

/// Whether the pod belongs to a Job that would not replace it, if it were one of `lost_pods` pods that are lost together.
pub fn is_last_attempt(objects: &impl Objects, pod: &Object, lost_pods: i64) -> bool {
    controller(pod).is_some_and(|(kind, _)| kind == Job::KIND)
        && owner(objects, pod).is_some_and(|job| !would_replace(&job, pod, lost_pods))
}

/// The pod's toleration of an unreachable node. Only one that names the taint counts: a pod that tolerates every taint still fails over.
pub fn toleration(pod: &Object) -> Tolerance {
    let taint = json!({"key": UNREACHABLE, "effect": "NoExecute"});
    let mut tolerations = Pod::of(pod).spec().tolerations();
    tolerations
        .find(|toleration| toleration.key() == UNREACHABLE && tolerates(*toleration, Taint::new(&taint)))
        .into()
}

/// The lease duration from the pod's toleration, in seconds; `None` if it has no limit.
pub fn tolerated_lease(pod: &Object) -> Option<u64> {
    match toleration(pod) {
        Tolerance::None => Some(LEASE_SECONDS),
        Tolerance::Seconds(seconds) => Some(LEASE_SECONDS + u64::try_from(seconds).unwrap_or(0)),
        Tolerance::Forever => None,
    }
}

/// The lease of an exclusive pod. A pod that would not be replaced has none, because freezing it would only cause downtime.
pub fn lease(objects: &impl Objects, pod: &Object) -> Option<u64> {
    tolerated_lease(pod).filter(|_| !is_pinned(objects, pod) && !is_last_attempt(objects, pod, 1))
}
