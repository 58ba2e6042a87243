//! Determines which pods must run at most once, which cannot run on another node, which lose something by moving,
//! and which get a lease.
//!
//! The leader and the nodes apply the same rules, each to its own copy of the objects. Node health plays no
//! part.

mod owners;
mod storage;

use std::borrow::Cow;
use std::sync::LazyLock;

use api::annotations::FAILOVER_DELAY;
use api::kinds::Kind;
use api::replication::{self, Record};
use api::typed::{
    CronJob, Job, Node, PersistentVolume, PersistentVolumeClaim, Pod, PodReplacementPolicy, ReplicaSet,
    StatefulSet, Taint, Workload,
};
use api::{Object, containers, keys, stacks};
use raft_store::{Version, View};
use serde_json::json;

use super::LEASE_SECONDS;
use crate::cache::{Cache, Cached};
use crate::features;
use crate::health::UNREACHABLE;
use crate::job::retries::would_replace;
use crate::key::ObjectKey;
use crate::pod::Tolerance;
use crate::scheduler::filter::{NodeInfo, tolerates};
use crate::step::Context;
use crate::volumes::directory::claim_name;
pub(super) use owners::Root;
pub use owners::owner;
use owners::{Owners, belongs_to};

/// How long a pod that loses work or data by moving waits for its node. Kubernetes gives every pod this time.
pub const DELAY_SECONDS: i64 = 300;

/// A source of objects.
pub trait Objects {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>>;
    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>>;
}

impl Objects for Cache {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>> {
        self.get(&ObjectKey::new(kind, namespace, name)).map(|cached| Cow::Borrowed(cached.object()))
    }

    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>> {
        self.of_kind(Node::KIND).map(|(_, cached)| Cow::Borrowed(cached.object()))
    }
}

impl Objects for View {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>> {
        let entry = self.get(keys::object(kind, namespace, name).as_bytes())?;
        Object::from_slice(entry.value()).ok().map(Cow::Owned)
    }

    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>> {
        static NODE_PREFIX: LazyLock<String> = LazyLock::new(|| keys::prefix(Node::KIND, None));
        let entries = self.prefix(NODE_PREFIX.as_bytes(), None);
        entries.filter_map(|entry| Object::from_slice(entry.value()).ok().map(Cow::Owned))
    }
}

impl Objects for Context<'_> {
    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Cow<'_, Object>> {
        self.cache.object(kind, namespace, name)
    }

    fn nodes(&self) -> impl Iterator<Item = Cow<'_, Object>> {
        self.cache.nodes()
    }
}

/// A source of objects that knows the cluster version, which selects the rules.
pub trait State: Objects {
    fn version(&self) -> Version;
}

impl State for View {
    fn version(&self) -> Version {
        View::version(self)
    }
}

impl State for Context<'_> {
    fn version(&self) -> Version {
        self.version
    }
}

/// What an exclusive pod must not overlap with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exclusion {
    /// The pod that its controller starts in its place.
    Replacement,
    /// Also a pod of another owner, such as a CronJob's next run or the next user of a claim.
    AnySuccessor,
}

/// Whether the pod can be exclusive, judged without other objects. Nodes look up the owners of only these pods.
pub fn may_be_exclusive(pod: &Object) -> bool {
    belongs_to(pod, StatefulSet::KIND)
        || belongs_to(pod, Job::KIND)
        || has_fencing_annotation(pod)
        || storage::may_share_volumes(pod)
}

fn has_fencing_annotation(pod: &Object) -> bool {
    pod.annotation(api::FENCING) == Some("true")
}

/// Whether the pod must never run at the same time as its replacement.
pub fn is_exclusive(state: &impl State, pod: &Object) -> bool {
    exclusion(state, pod).is_some()
}

fn exclusion(state: &impl State, pod: &Object) -> Option<Exclusion> {
    if !may_be_exclusive(pod) {
        return None;
    }

    let owners = Owners::of(state, pod);
    let setting = owners.setting(pod, api::FENCING);
    if setting == Some(false) {
        return None;
    }

    if state.version() >= features::CAUTIOUS_FAILOVER
        && (setting == Some(true) || promises_single_writer(state, pod, &owners))
    {
        return Some(Exclusion::AnySuccessor);
    }

    if state.version() >= features::LASTING_FENCES && outlives_its_workload(state, pod) {
        return Some(Exclusion::AnySuccessor);
    }

    let job = owners.controller.as_deref().filter(|_| belongs_to(pod, Job::KIND));
    let awaits_termination =
        job.is_some_and(|job| Job::of(job).spec().pod_replacement_policy() == PodReplacementPolicy::Failed);
    (awaits_termination || belongs_to(pod, StatefulSet::KIND)).then_some(Exclusion::Replacement)
}

/// `Recreate` alone is no such promise: it only orders rollouts, and every single-replica service of a stack has it.
fn promises_single_writer(objects: &impl Objects, pod: &Object, owners: &Owners<'_>) -> bool {
    owners.forbids_concurrent_runs()
        || storage::has_single_pod_claim(objects, pod)
        || (owners.recreates_single_replica() && storage::writes_shared_volume(objects, pod))
}

/// Whether the pod of a deleted workload must keep its shared volume until it has certainly stopped. The reason for its
/// fencing went with the workload, but its node's record remains. A stack's next service waits for it in any case.
fn outlives_its_workload(objects: &impl Objects, pod: &Object) -> bool {
    let was_fenced = || {
        let node = objects.object(Node::KIND, "", Pod::of(pod).spec().node_name());
        node.is_some_and(|node| super::Record::of(&node).contains(pod))
    };

    matches!(Root::of(objects, pod), Root::Deleted)
        && storage::writes_shared_volume(objects, pod)
        && (pod.label(stacks::STACK).is_some() || was_fenced())
}

/// Whether the pod may be abandoned only after its lease has expired. A Job's last attempt needs none, unless a pod of
/// another owner can follow it.
pub fn needs_lease(state: &impl State, pod: &Object) -> bool {
    match exclusion(state, pod) {
        None => false,
        Some(_) if is_fenced_by_volumes(state, pod) => false,
        Some(Exclusion::Replacement) => !is_last_attempt(state, pod, 1),
        Some(Exclusion::AnySuccessor) => true,
    }
}

/// A replicated volume stops the writes of its old primary itself. That does not protect other shared storage, or
/// whatever made a user ask for fencing.
fn is_fenced_by_volumes(state: &impl State, pod: &Object) -> bool {
    !replicated_volumes(state, pod).is_empty()
        && !storage::writes_shared_volume(state, pod)
        && !storage::has_single_pod_claim(state, pod)
        && Owners::of(state, pod).setting(pod, api::FENCING) != Some(true)
}

/// Whether an object that is about to lose `owner` must be annotated, so that it or its pods stay fenced.
pub(crate) fn inherits_fencing(cx: &Context<'_>, dependent: &Cached, owner: &Cached) -> bool {
    let object = dependent.object();
    if cx.version < features::CAUTIOUS_FAILOVER
        || object.controller_uid() != Some(owner.uid())
        || object.annotation(api::FENCING).is_some()
    {
        return false;
    }

    match (dependent.kind.id(), &dependent.pod) {
        (_, Some(pod)) => !pod.is_terminated() && is_exclusive(cx, object),
        (ReplicaSet::ID, _) => {
            cx.cache.pods_of(object.uid()).any(|(_, pod, _)| is_exclusive(cx, pod.object()))
        }
        (Job::ID, _) if owner.kind == CronJob::KIND => match owner.object().annotation(api::FENCING) {
            Some(setting) => setting == "true",
            None => owners::forbids_concurrent_runs(owner.object()),
        },
        _ => false,
    }
}

/// Like [`inherits_fencing`], for a pod whose controller no longer exists.
pub(crate) fn stays_fenced(cx: &Context<'_>, dependent: &Cached) -> bool {
    cx.version >= features::CAUTIOUS_FAILOVER
        && dependent.object().annotation(api::FENCING).is_none()
        && dependent.pod.as_ref().is_some_and(|pod| !pod.is_terminated())
        && is_exclusive(cx, dependent.object())
}

/// Why a pod waits [`DELAY_SECONDS`] for its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delay {
    /// Its replacement would start the Job's work from the beginning.
    LosesWork,
    /// Its replacement would not have the data that it keeps on its node.
    LosesData,
    /// An annotation asks for it.
    Requested,
}

/// Why the pod is not replaced as soon as possible, unless a toleration sets its own time.
pub fn delay(state: &impl State, pod: &Object) -> Option<Delay> {
    if state.version() < features::CAUTIOUS_FAILOVER {
        return None;
    }

    match Owners::of(state, pod).setting(pod, FAILOVER_DELAY) {
        Some(false) => None,
        Some(true) => Some(Delay::Requested),
        None if belongs_to(pod, Job::KIND) => Some(Delay::LosesWork),
        None => storage::writes_node_data(state, pod).then_some(Delay::LosesData),
    }
}

/// Whether no other node could run a replacement, because of the pod's volumes, node selector or affinity, or its template's `nodeName`.
/// A replicated volume allows the nodes of both its copies.
pub fn is_pinned(objects: &impl Objects, pod: &Object) -> bool {
    if is_named_by_template(objects, pod) {
        return true;
    }

    let node = Pod::of(pod).spec().node_name();
    let volumes = lasting_volumes(objects, pod);
    let records: Vec<Option<Record>> = volumes.iter().map(|volume| Record::of(volume)).collect();

    !objects.nodes().filter(|other_node| other_node.name() != node).any(|other_node| {
        let info = NodeInfo::read(&ObjectKey::new(Node::KIND, "", other_node.name()), &other_node);
        let is_accessible = |(volume, record): (&Cow<'_, Object>, &Option<Record>)| match record {
            Some(record) => record.replica_on(info.name).is_some(),
            None => info.can_access(volume),
        };
        let is_allowed = !info.is_witness || crate::scheduler::filter::accepts_witness(pod);
        is_allowed && info.is_selected(pod) && volumes.iter().zip(&records).all(is_accessible)
    })
}

/// Whether the pod or its replacement could run on another node, if its replicated volumes were there.
pub(crate) fn can_follow_volumes(objects: &impl Objects, pod: &Object, node: &NodeInfo<'_>) -> bool {
    let volumes = lasting_volumes(objects, pod);

    !is_named_by_template(objects, pod)
        && node.is_selected(pod)
        && volumes.iter().all(|volume| replication::is_replicated(volume) || node.can_access(volume))
}

/// Whether the template of the pod's controller names the pod's node.
fn is_named_by_template(objects: &impl Objects, pod: &Object) -> bool {
    let node = Pod::of(pod).spec().node_name();
    let names_node =
        |owner: Cow<'_, Object>| Workload::of(&owner).spec().template().spec().node_name() == node;

    !node.is_empty() && owner(objects, pod).is_some_and(names_node)
}

/// The PersistentVolumes that the pod's replacement would mount too.
fn lasting_volumes<'a>(objects: &'a impl Objects, pod: &Object) -> Vec<Cow<'a, Object>> {
    // An ephemeral volume is created again with the replacement, and so are the anonymous volumes of a rescheduled container.
    let is_rescheduled = pod.annotation_is_true(containers::RESCHEDULE);
    let persistent_volumes = Pod::of(pod).spec().volumes().filter(|volume| {
        !(volume.ephemeral().exists()
            || (is_rescheduled && containers::anonymous_claim(volume.json()).is_some()))
    });

    persistent_volumes
        .filter_map(|volume| {
            objects.object(PersistentVolumeClaim::KIND, pod.namespace(), &claim_name(pod, volume.json())?)
        })
        .filter_map(|claim| {
            objects.object(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name())
        })
        .collect()
}

/// The records of the replicated volumes that the pod's replacement would mount too.
pub(crate) fn replicated_volumes(objects: &impl Objects, pod: &Object) -> Vec<Record> {
    lasting_volumes(objects, pod).iter().filter_map(|volume| Record::of(volume)).collect()
}

/// Whether the pod belongs to a Job that would not replace it, if it were one of `lost_pods` pods that are lost together.
pub fn is_last_attempt(objects: &impl Objects, pod: &Object, lost_pods: i64) -> bool {
    belongs_to(pod, Job::KIND) && owner(objects, pod).is_some_and(|job| !would_replace(&job, pod, lost_pods))
}

/// The pod's toleration of an unreachable node. Only one that names the taint counts: a pod that tolerates every taint still fails over.
pub fn toleration(pod: &Object) -> Tolerance {
    let taint = json!({"key": UNREACHABLE, "effect": "NoExecute"});
    let mut tolerations = Pod::of(pod).spec().tolerations();
    tolerations
        .find(|toleration| toleration.key() == UNREACHABLE && tolerates(*toleration, Taint::new(&taint)))
        .into()
}

/// The lease duration in seconds, extended by the pod's toleration or else by its [`delay`]; `None` if it has no limit.
pub fn tolerated_lease(state: &impl State, pod: &Object) -> Option<u64> {
    let extension = match toleration(pod) {
        Tolerance::None if delay(state, pod).is_some() => DELAY_SECONDS,
        Tolerance::None => 0,
        Tolerance::Seconds(seconds) => seconds,
        Tolerance::Forever => return None,
    };

    Some(LEASE_SECONDS + u64::try_from(extension).unwrap_or(0))
}

/// The lease of an exclusive pod. A pod that would not be replaced has none, because freezing it would only cause downtime.
pub fn lease(state: &impl State, pod: &Object) -> Option<u64> {
    // An orphan is marked. It keeps its lease, because a new owner may adopt it while its node is cut off.
    let is_replaceable = owners::controller(pod).is_some()
        || pod.annotation_is_true(containers::RESCHEDULE)
        || has_fencing_annotation(pod);
    if !is_replaceable || !needs_lease(state, pod) || is_pinned(state, pod) {
        return None;
    }

    tolerated_lease(state, pod)
}
