//! Keeps a stack's new pod off its volumes while a pod that has given them up may still write to them.
//!
//! A workload orders only its own pods. This covers a service that is renamed, removed and deployed again, or replaced by
//! another. The earlier pod counts until its object is gone or has ended: its node has stopped it, or
//! [`crate::nodes`] has abandoned it. Services that share a volume while both run do not wait for each other.

use std::borrow::Cow;

use api::typed::{Deployment, PersistentVolumeClaim, Pod, Workload};
use api::written::{self, Data};
use api::{Object, keys, stacks};
use raft_store::View;

use super::is_force_deleted;
use super::policy::{Objects, Root};

/// A pod that must stop before another starts.
#[derive(Debug, Clone, PartialEq)]
pub struct Predecessor {
    pub pod: Object,
    /// What both use, for messages.
    pub data: String,
}

/// What a pod that has not started yet must wait for.
pub fn predecessor(view: &View, pod: &Object) -> Option<Predecessor> {
    pod.label(stacks::STACK)?;

    let spec = Pod::of(pod).spec();
    let claims = spec.volumes().map(|volume| volume.persistent_volume_claim()).filter(|claim| claim.exists());
    let used: Vec<Data<'_>> =
        claims.map(|claim| Data::Claim(claim.claim_name())).chain(written::by(spec)).collect();
    if used.is_empty() {
        return None;
    }

    // Searching the stored text is much cheaper than decoding every pod.
    let may_share = |text: &str| {
        used.iter().any(|data| match data {
            Data::Claim(name) => text.contains(name),
            Data::Directory(_) => text.contains("hostPath") && text.contains(spec.node_name()),
        })
    };
    let prefix = keys::prefix(Pod::KIND, Some(pod.namespace()));
    let entries = view.prefix(prefix.as_bytes(), None);
    let entries = entries.filter(|entry| str::from_utf8(entry.value()).is_ok_and(may_share));

    let others = entries.filter_map(|entry| Object::from_slice(entry.value()).ok());
    others.filter(|other| other.uid() != pod.uid() && may_run(other)).find_map(|other| {
        let other_spec = Pod::of(&other).spec();
        let is_reachable =
            |data: &Data<'_>| matches!(data, Data::Claim(_)) || other_spec.node_name() == spec.node_name();

        let mut shared = written::by(other_spec)
            .filter(is_reachable)
            .filter(|data| used.iter().any(|own| own.overlaps(*data)));
        let data = shared.find(|data| has_given_up(view, &other, *data))?;
        let data = data.describe(|name| {
            view.object(PersistentVolumeClaim::KIND, pod.namespace(), name).map(Cow::into_owned)
        });

        drop(shared);
        Some(Predecessor { pod: other, data })
    })
}

fn may_run(pod: &Object) -> bool {
    pod.label(stacks::STACK).is_some() && !Pod::of(pod).has_ended() && !is_force_deleted(pod)
}

/// Whether the pod's service will not write to the data again once this pod has stopped.
fn has_given_up(view: &View, pod: &Object, data: Data<'_>) -> bool {
    let workload = match Root::of(view, pod) {
        Root::None => return false,
        Root::Deleted => return true,
        Root::Present(workload) => workload,
    };

    let spec = Workload::of(&workload).spec();
    let is_stopped = workload.kind() == Deployment::KIND.kind && spec.replicas() == 0;

    // The old pods of an update that is stuck keep running, and must not block the services that share with them.
    is_stopped || (pod.is_deleting() && !written::includes(spec.template().spec(), data))
}
