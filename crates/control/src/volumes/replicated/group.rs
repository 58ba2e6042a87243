//! The replicated volumes that scheduled pods mount together, and the changes that are planned for their records.

use std::collections::BTreeMap;

use api::replication::{Record, ReplicaState, Request};

use super::users;
use crate::cache::{Cached, PodRef};
use crate::key::ObjectKey;
use crate::nodes;
use crate::pod::awaits_other_scheduler;
use crate::step::{Context, Step};

/// One volume of a group.
pub struct Volume<'a> {
    pub key: &'a ObjectKey,
    pub cached: &'a Cached,
    pub stored: &'a Record,
    /// The record to store. It starts without the leader's previous request, so one that is not made again is withdrawn.
    pub next: Record,
    claim: Option<&'a Cached>,
}

impl<'a> Volume<'a> {
    fn read(cx: &Context<'a>, key: &ObjectKey) -> Option<Volume<'a>> {
        let (key, stored) = cx.cache.records().get_key_value(key)?;
        let cached = cx.cached(key)?;
        let claim = users::claim_of(cx.cache, cached.object()).map(|(_, claim)| claim);

        let mut next = stored.clone();
        next.request.take_if(|request| {
            matches!(request, Request::Takeover | Request::Handover | Request::Replace(_))
        });
        Some(Volume { key, cached, stored, next, claim })
    }

    /// Whether the leader may make a request now.
    pub fn accepts_request(&self) -> bool {
        self.stored.is_confirmed && self.next.request.is_none()
    }

    /// Returns whether the request is new.
    pub fn request(&mut self, request: Request) -> bool {
        self.next.request = Some(request);
        self.next.request != self.stored.request
    }

    /// Whether the secondary is on this node, and could become the primary without losing a write.
    pub fn can_switch_to(&self, cx: &Context<'_>, node: &str) -> bool {
        self.accepts_request()
            && self.stored.secondary.node == node
            && nodes::has_standby(cx.cache, self.stored)
    }

    /// Whether the primary could fill a new copy now.
    pub fn can_fill_copy(&self, cx: &Context<'_>) -> bool {
        let primary = &self.stored.primary;
        self.accepts_request()
            && primary.state == ReplicaState::InSync
            && primary.problem.is_none()
            && !nodes::is_unreachable(cx.cache, &primary.node)
            && !self.awaits_choice(cx)
    }

    /// Whether the secondary differs from the primary and still exists. It may be the intact copy.
    pub fn awaits_choice(&self, cx: &Context<'_>) -> bool {
        let secondary = &self.stored.secondary;
        self.stored.mismatch.is_some()
            && !self.stored.is_primary_chosen()
            && !secondary.has_deleted_files()
            && nodes::is_member(cx, &secondary.node)
    }

    /// Records an event on the claim, or on the volume if it has none.
    pub fn report(&self, reason: &'static str, message: String, step: &mut Step) {
        let subject = self.claim.unwrap_or(self.cached);
        step.record_event((subject.kind, subject.object()), reason, message);
    }

    pub fn warn(&self, reason: &'static str, message: String, step: &mut Step) {
        let subject = self.claim.unwrap_or(self.cached);
        step.warn((subject.kind, subject.object()), reason, message);
    }
}

/// Volumes that must have the same primary. A volume that no scheduled pod mounts is a group by itself.
pub struct Group<'a> {
    /// Ordered by name.
    pub volumes: Vec<Volume<'a>>,
    /// The pods that have a node, including terminating ones.
    pub scheduled_pods: Vec<PodRef<'a>>,
    /// The pods that wait for a scheduler.
    pub pending_pods: Vec<PodRef<'a>>,
}

impl<'a> Group<'a> {
    pub fn of(cx: &Context<'a>, key: &ObjectKey) -> Group<'a> {
        let mut volumes = BTreeMap::new();
        let mut pods = BTreeMap::new();
        let mut unvisited = vec![key.clone()];

        while let Some(key) = unvisited.pop() {
            if volumes.contains_key(&key) {
                continue;
            }
            let Some(volume) = Volume::read(cx, &key) else { continue };

            for pod @ (pod_key, _, info) in users::pods_of(cx.cache, volume.cached.object()) {
                if pods.insert(pod_key, pod).is_none() && !info.node.is_empty() {
                    unvisited
                        .extend(users::volumes_of(cx.cache, info).into_iter().map(|(key, _)| key.clone()));
                }
            }
            volumes.insert(key, volume);
        }

        Group {
            volumes: volumes.into_values().collect(),
            scheduled_pods: pods.values().copied().filter(|(_, _, pod)| !pod.node.is_empty()).collect(),
            pending_pods: pods
                .values()
                .copied()
                .filter(|pod| pod.2.scheduling_class.is_some() || awaits_other_scheduler(pod))
                .collect(),
        }
    }

    /// The scheduled pods that would have to be replaced if the volumes were on this node.
    pub fn pods_to_move(&self, target: &str) -> Vec<PodRef<'a>> {
        self.scheduled_pods
            .iter()
            .copied()
            .filter(|(_, _, pod)| pod.is_active() && pod.node != target)
            .collect()
    }

    /// Whether every volume has its primary on this node, or could switch to it now.
    pub fn can_switch_to(&self, cx: &Context<'_>, node: &str) -> bool {
        self.volumes.iter().all(|volume| volume.stored.primary.node == node || volume.can_switch_to(cx, node))
    }

    /// Writes the records that have changed.
    pub fn write(self, step: &mut Step) {
        for volume in self.volumes.iter().filter(|volume| volume.next != *volume.stored) {
            let mut object = volume.cached.object().clone();
            crate::replication::write(&mut object, &volume.next);
            step.put(volume.key.clone(), volume.cached.kind, object);
        }
    }
}
