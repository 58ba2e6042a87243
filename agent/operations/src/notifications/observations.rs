//! Turns the list of problems into alerts.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::store;
use agent_objects::objects::replicated;
use api::skein_v1::{
    CLUSTER_KIND, ChainLink, ClusterPart, Diagnosis, Health, ObjectRef, RootCause, Severity,
};
use api::typed::{PersistentVolume, Pod};
use jiff::Timestamp;
use raft_store::View;

use super::alert::{Alert, AlertId, AlertName, Observation, Observations};
use super::basic_alerts;
use super::explanations::{self, WORKLOAD_KINDS};
use super::queue::Queue;
use super::settings::Receiver;
use crate::reboot_record;

/// Further problems of a namespace wait until these have ended, so that one tenant cannot fill the queues.
const MAX_PER_NAMESPACE: usize = 50;

/// The causes that [`basic_alerts`] announces, if they are the entry's own.
const NODE_REASONS: [&str; 4] = ["NodeDown", "AgentDown", "NodeUnfit", "CannotStartPods"];
const VOLUME_REASONS: [&str; 7] = [
    "VolumeCopiesDiffer",
    "VolumeDamaged",
    "VolumeDegraded",
    "VolumeFull",
    "VolumeNearlyFull",
    "VolumeStalled",
    "VolumeUnverified",
];

pub fn of(view: &View, list: &[Diagnosis], now: Timestamp) -> Observations {
    let announced = announced(view);
    let mut observations = Observations::new();

    for (subject, explanation) in basic_subjects(list, &announced) {
        observations.extend(basic_alerts::observe(view, &subject, explanation));
    }

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for entry in list {
        for cause in entry.causes.iter().filter(|cause| cause.health.is_fault()) {
            let Some((id, observation)) = observe(entry, cause, &observations) else { continue };
            if observations.contains_key(&id) {
                continue;
            }

            let count = counts.entry(&entry.object.namespace).or_default();
            *count += 1;
            let is_surplus =
                *count > MAX_PER_NAMESPACE && !id.name.is_basic() && !entry.object.namespace.is_empty();
            let must_wait = is_surplus || may_be_starting(view, cause, now);
            observations.insert(id, if must_wait { Observation::Undecided } else { observation });
        }
    }

    // Starting again, or going down, is no recovery.
    let unsettled: BTreeSet<String> =
        list.iter().filter(|entry| is_unsettled(entry)).map(|entry| entry.object.path()).collect();
    for id in announced {
        let has_own_end = id.name.is_basic() && id.name != AlertName::CertificateExpiring;
        if unsettled.contains(&id.subject) && !has_own_end {
            observations.entry(id).or_insert(Observation::Undecided);
        }
    }

    explanations::add(&mut observations, list);
    if let Some(node) = reboot_record::Record::of(view).as_ref().and_then(|record| record.excused_node(now)) {
        excuse_reboot(view, &mut observations, node);
    }

    observations
}

/// Holds back the alerts for a rebooting node and for the redundancy that it takes along. Outages are still announced.
fn excuse_reboot(view: &View, observations: &mut Observations, node: &str) {
    let mut expected =
        BTreeSet::from([AlertId { name: AlertName::NodeDown, subject: format!("node/{node}") }]);
    for volume in replicated::list(view) {
        if volume.record.replica_on(node).is_some() && volume.status() == api::replication::Status::Degraded {
            expected.insert(AlertId {
                name: AlertName::VolumeDegraded,
                subject: format!("persistentvolume/{}", volume.volume),
            });
        }
    }

    for (id, observation) in observations {
        let is_expected = match &*observation {
            Observation::Unsteady { alert, explained_by: Some(explanation) } => {
                alert.severity == Some(Severity::Warning)
                    && explanation.is_covered(|cause| expected.contains(cause))
            }
            _ => expected.contains(id),
        };

        if is_expected {
            *observation = Observation::Undecided;
        }
    }
}

fn announced(view: &View) -> BTreeSet<AlertId> {
    let receivers = Receiver::all(view);
    receivers.iter().flat_map(|receiver| Queue::of(view, &receiver.id).announced().into_keys()).collect()
}

/// The subjects that may have a basic alert, each with the message of its worst cause.
fn basic_subjects<'a>(
    list: &'a [Diagnosis],
    announced: &BTreeSet<AlertId>,
) -> BTreeMap<String, Option<&'a str>> {
    let mut subjects: BTreeMap<_, _> = announced.iter().map(|id| (id.subject.clone(), None)).collect();

    for entry in list {
        let links = entry.causes.iter().flat_map(|cause| &cause.chain);
        for link in links.filter(|link| link.object.is_builtin(PersistentVolume::KIND.kind)) {
            subjects.entry(link.object.path()).or_default();
        }

        subjects.insert(entry.object.path(), entry.causes.first().map(|cause| cause.message.as_str()));
    }

    subjects
}

fn is_unsettled(entry: &Diagnosis) -> bool {
    let is_down = |cause: &RootCause| matches!(cause.reason.as_str(), "NodeDown" | "AgentDown");
    !entry.health.is_fault() || (entry.object.is_builtin("Node") && entry.causes.iter().any(is_down))
}

/// A slow program without a startup probe fails its readiness probe in every ordinary rollout.
fn may_be_starting(view: &View, cause: &RootCause, now: Timestamp) -> bool {
    let Some(ChainLink { object, .. }) = cause.chain.last() else { return false };
    if cause.reason != "ReadinessProbeFails" {
        return false;
    }

    let pod = store::get(view, Pod::KIND, &object.namespace, &object.name);
    let started = pod.and_then(|pod| Pod::of(&pod).status().start_time().timestamp());
    started.is_some_and(|started| now.duration_since(started).as_secs() < diagnosis::SLOW_START_SECONDS)
}

/// `None` if a cause is intended, or has a basic alert among `observations`.
fn observe(
    entry: &Diagnosis,
    cause: &RootCause,
    observations: &Observations,
) -> Option<(AlertId, Observation)> {
    let object = &entry.object;
    let id = AlertId { name: alert_name(object, &cause.reason)?, subject: object.path() };
    let severity = if cause.health == Health::Failing { Severity::Critical } else { Severity::Warning };
    let text = format!("{} {}", cause.message, cause.remedy);

    if id.name.is_basic() {
        let prefixes = ["Backup", "Certificate", "Credential"];
        let reason = prefixes.iter().find_map(|prefix| cause.reason.strip_prefix(prefix))?;
        let alert = Alert::new(id.clone(), reason, text.trim_end());

        return Some((
            id,
            Observation::Problem(alert.with_severity(severity).in_namespace(&object.namespace)),
        ));
    }

    // The alert for a rollout that has timed out has the same cause.
    let rollout = observations.get(&AlertId { name: AlertName::RolloutFailed, ..id.clone() });
    if rollout.and_then(Observation::alert).is_some_and(|alert| alert.reason == "TimedOut") {
        return Some((id, Observation::Undecided));
    }

    let summary = format!("{} is {}. {}", id.subject, cause.health.as_str(), text.trim_end());
    let alert = Alert::new(id.clone(), &cause.reason, &summary).with_severity(severity);
    Some((id, Observation::Unsteady { alert: alert.in_namespace(&object.namespace), explained_by: None }))
}

fn alert_name(object: &ObjectRef, reason: &str) -> Option<AlertName> {
    if !object.group.is_empty() {
        return Some(AlertName::ObjectUnhealthy);
    }

    Some(match (object.kind.as_str(), reason) {
        ("MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration", _) => AlertName::ObjectUnhealthy,
        // A workload that is scaled to zero has been stopped.
        (_, "NoReplicas") | ("Deployment", "RolledBack") => return None,
        ("Node", _) if NODE_REASONS.contains(&reason) => return None,
        ("PersistentVolume" | "PersistentVolumeClaim", _) if VOLUME_REASONS.contains(&reason) => return None,

        (CLUSTER_KIND, _) if *object == ClusterPart::Backups.reference() => AlertName::BackupFailed,
        (CLUSTER_KIND | "AddressPool", _) => AlertName::ClusterDegraded,
        ("Credential", _) => AlertName::CredentialExpiring,
        ("Secret", _) => AlertName::CertificateExpiring,
        ("Node", "DiskFilling" | "DiskPressure" | "StoreDiskLow") => AlertName::DiskFilling,
        ("Node", _) => AlertName::NodeDegraded,
        (kind, _) if WORKLOAD_KINDS.contains(&kind) => AlertName::WorkloadUnhealthy,
        ("Job" | "CronJob", _) => AlertName::JobUnhealthy,
        ("PersistentVolume" | "PersistentVolumeClaim", _) => AlertName::ClaimUnhealthy,
        ("Service" | "Ingress" | "Gateway" | "HTTPRoute" | "GRPCRoute", _) => AlertName::RouteUnhealthy,
        _ => AlertName::ObjectUnhealthy,
    })
}
