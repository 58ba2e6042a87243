//! Volume-aware scheduling: restricts a pod to the nodes that have its data, and binds `WaitForFirstConsumer`
//! claims together with the pod.
//!
//! A binding made for one pod also applies to later pods in the same pass.

use std::collections::BTreeSet;

use api::Object;
use api::typed::{AccessMode, PersistentVolume, PersistentVolumeClaim, Pod};

use super::Pass;
use super::filter::NodeInfo;
use crate::cache::{Cached, PodRef};
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::volumes::binding::{self, Binding};
use crate::volumes::class::Class;
use crate::volumes::directory::{self, claim_name};
use crate::volumes::matching;

/// The claims of one pod.
#[derive(Default)]
pub struct Claims<'a>(Vec<ClaimState<'a>>);

enum ClaimState<'a> {
    Bound {
        key: &'a ObjectKey,
        claim: &'a Object,
        volume: &'a Object,
    },
    /// Bound for another pod of this pass. That step may be rejected, so this one writes the binding too.
    PendingBinding(Box<Binding>),
    /// To be bound with the pod: to one of `candidates`, best first, or to a new volume.
    Unbound {
        key: &'a ObjectKey,
        claim: &'a Object,
        class: Class<'a>,
        candidates: Vec<(&'a ObjectKey, &'a Cached)>,
    },
}

impl<'a> Claims<'a> {
    /// The state of the pod's claims, or the reason why it cannot run on any node.
    pub fn read(pass: &Pass<'a>, pod: &PodRef<'a>) -> Result<Claims<'a>, String> {
        pod.2.claims.iter().map(|key| ClaimState::read(pass, key, pod)).collect::<Result<_, _>>().map(Claims)
    }

    /// Why the claims rule out a node.
    pub fn rejection_reason(&self, node: &NodeInfo<'_>) -> Option<String> {
        if !self.0.is_empty() && node.volumes_dir().is_none() {
            return Some("node(s) had an agent that does not support volumes: upgrade it".into());
        }

        let mut taken_volumes = BTreeSet::new();
        self.0.iter().find_map(|state| {
            let (is_satisfied, reason) = match state {
                ClaimState::Bound { volume, .. } => {
                    (node.can_access(volume), "didn't match PersistentVolume's node affinity")
                }
                ClaimState::PendingBinding(planned_binding) => (
                    node.can_access(&planned_binding.volume.1),
                    "didn't match PersistentVolume's node affinity",
                ),
                ClaimState::Unbound { claim, class, candidates, .. } => {
                    let is_found = take_best_volume(candidates, node, &mut taken_volumes).is_some();
                    (
                        is_found || class.provisioning_error(claim).is_none(),
                        "didn't find available persistent volumes to bind",
                    )
                }
            };

            (!is_satisfied).then(|| format!("node(s) {reason}"))
        })
    }

    /// Binds the claims on the pod's node.
    pub fn bind(&self, cx: &Context<'_>, node: &NodeInfo<'_>, step: &mut Step) -> Vec<Binding> {
        let mut taken_volumes = BTreeSet::new();
        let mut bindings = Vec::new();
        for state in &self.0 {
            bindings.push(match state {
                ClaimState::Bound { key, volume, .. } => {
                    step.read((*key).clone());
                    // A move may begin to stop the volume's pods.
                    step.read(ObjectKey::new(PersistentVolume::KIND, "", volume.name()));
                    continue;
                }
                ClaimState::PendingBinding(planned_binding) => (**planned_binding).clone(),
                ClaimState::Unbound { key, claim, class, candidates } => {
                    match take_best_volume(candidates, node, &mut taken_volumes) {
                        Some(volume) => binding::bind_existing(cx, (key, claim), volume),
                        None => binding::provision(
                            cx,
                            (key, claim),
                            *class,
                            (node.name, node.volumes_dir().unwrap_or_default()),
                        ),
                    }
                }
            });
        }

        for planned_binding in &bindings {
            planned_binding.write(step);
        }

        bindings
    }

    /// For each bound claim that blocks the pod: where its data is, and the remedy.
    pub fn hints(&self, pass: &Pass<'_>, pod: &PodRef<'_>) -> Vec<String> {
        let bound_claims = self.0.iter().filter_map(|state| match state {
            ClaimState::Bound { claim, volume, .. } => Some((claim.name(), directory::volume_node(volume)?)),
            _ => None,
        });

        let hint = |(claim, node_name): (&str, &str)| {
            let reason = match pass.index_by_name.get(node_name).map(|index| (&pass.nodes[*index], &pass.loads[*index])) {
                None => "which is no longer in the cluster: the pod starts if the node rejoins with the same name and disk; deleting the claim abandons the data".to_string(),
                Some((node, _)) if !node.ready => {
                    "which is unreachable: the pod starts when the node is back; deleting the claim abandons the data".into()
                }
                Some((node, _)) if node.is_cordoned => {
                    format!("which is cordoned: run 'kubectl uncordon {node_name}' to let the pod start there")
                }
                Some((node, load)) => {
                    let reason = node.rejection_reason(&pod.1.object).map_or_else(|| node.insufficient_resources(load, pod.2), |reason| vec![reason]);
                    format!("which cannot run the pod ({}): the pod starts there when that changes", reason.first()?)
                }
            };

            Some(format!("The data of persistentvolumeclaim \"{claim}\" is on node {node_name}, {reason}."))
        };

        bound_claims.filter_map(hint).collect()
    }
}

/// The best volume for a node that no other claim of the pod has taken.
fn take_best_volume<'a>(
    candidates: &[(&'a ObjectKey, &'a Cached)],
    node: &NodeInfo<'_>,
    taken_volumes: &mut BTreeSet<&'a ObjectKey>,
) -> Option<(&'a ObjectKey, &'a Cached)> {
    let mut free = candidates.iter().filter(|(key, _)| !taken_volumes.contains(key));
    let volume = free.find(|(_, volume)| node.can_access(&volume.object))?;
    taken_volumes.insert(volume.0);
    Some(*volume)
}

impl<'a> ClaimState<'a> {
    fn read(pass: &Pass<'a>, key: &'a ObjectKey, pod: &PodRef<'a>) -> Result<ClaimState<'a>, String> {
        let name = key.as_str().rsplit('/').next().unwrap_or("");
        let error = |problem: &str| Err(format!("persistentvolumeclaim \"{name}\" {problem}"));
        let Some(cached) = pass.cx.cached(key) else { return error("not found") };

        let claim = &cached.object;
        if claim.is_deleting() {
            return error("is being deleted");
        }
        if !is_usable_by(claim, &pod.1.object, name) {
            return error("was not created for this pod, whose ephemeral volume needs that name");
        }

        let spec = PersistentVolumeClaim::of(claim).spec();
        if spec.access_modes().any(|mode| mode == AccessMode::ReadWriteOncePod)
            && pass.is_claim_in_use(key, pod.0)
        {
            return error("is ReadWriteOncePod and is in use by another pod");
        }

        if let Some(planned_binding) = pass.bindings.get(key) {
            return Ok(ClaimState::PendingBinding(Box::new(planned_binding.clone())));
        }

        let volume = spec.volume_name();
        if !volume.is_empty() {
            let named_volume = pass
                .cx
                .cached(&ObjectKey::new(PersistentVolume::KIND, "", volume))
                .map(|cached| &cached.object);
            return match named_volume.filter(|volume| matching::is_bound(volume, claim)) {
                Some(volume) if let Some(node) = directory::held_for(volume) => {
                    error(&format!("is being moved to node {node}"))
                }
                Some(volume) => Ok(ClaimState::Bound { key, claim, volume }),
                None => error(&format!("is not bound yet: it requests volume \"{volume}\"")),
            };
        }

        let class = Class::of(pass.cx.cache, claim);
        if !class.waits_for_consumer() {
            let reason = class
                .provisioning_error(claim)
                .map_or_else(String::new, |event| format!(" ({})", event.message));
            return Err(format!("pod has unbound immediate PersistentVolumeClaims: \"{name}\"{reason}"));
        }

        let mut candidates = matching::candidates(pass.cx.cache, claim);
        candidates.retain(|(key, _)| {
            !pass.bindings.values().any(|planned_binding| planned_binding.volume.0 == **key)
        });
        Ok(ClaimState::Unbound { key, claim, class, candidates })
    }
}

/// The claim of an `ephemeral` volume must be controlled by the pod.
fn is_usable_by(claim: &Object, pod: &Object, name: &str) -> bool {
    let mut volumes = Pod::of(pod).spec().volumes().filter(|volume| volume.ephemeral().exists());
    volumes.all(|volume| {
        claim_name(pod, volume.json()).as_deref() != Some(name) || claim.controller_uid() == Some(pod.uid())
    })
}
