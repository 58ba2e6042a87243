//! Follows a workload to its pods, or finds why it has none.

use std::rc::Rc;

use api::annotations::ROLLED_BACK;
use api::skein_v1::Health;
use api::typed::ConditionStatus::{False, True, Unknown};
use api::typed::{
    DaemonSet, Deployment, Job, Node, Pod, ReplicaSet, ReplicationController, Service, StatefulSet, Workload,
};
use api::{Kind, Object};

use crate::finding::{Cause, Finding, listed, missing_link, named_link, softened};
use crate::reader::{Reader, condition};
use crate::summary::Summary;
use crate::{latent, pods, warnings};

const DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";

/// The kinds whose pods keep running.
pub const SERVING_KINDS: [&Kind; 5] =
    [Deployment::KIND, StatefulSet::KIND, DaemonSet::KIND, ReplicaSet::KIND, ReplicationController::KIND];

pub fn is_workload(kind: &Kind) -> bool {
    SERVING_KINDS.contains(&kind) || kind == Job::KIND
}

struct Counts {
    desired: i64,
    ready: i64,
    /// Whether its controller has seen the newest spec, and has no pod left to replace.
    is_updated: bool,
}

impl Counts {
    fn of(kind: &Kind, workload: &Object) -> Counts {
        // The other kinds' statuses have these fields too.
        let status = Deployment::of(workload).status();
        let is_observed = status.observed_generation() >= workload.generation();
        let desired = Workload::of(workload).spec().replicas();

        match kind.id() {
            DaemonSet::ID => {
                let status = DaemonSet::of(workload).status();
                Counts {
                    desired: status.desired_number_scheduled(),
                    ready: status.number_ready(),
                    is_updated: is_observed,
                }
            }
            Deployment::ID => {
                let is_updated = is_observed && status.updated_replicas() >= status.replicas();
                Counts { desired, ready: status.ready_replicas(), is_updated }
            }
            _ => Counts { desired, ready: status.ready_replicas(), is_updated: is_observed },
        }
    }

    fn is_complete(&self) -> bool {
        self.is_updated && self.ready >= self.desired
    }
}

/// Examines a workload of one of the [`SERVING_KINDS`].
pub fn examine(reader: &Reader<'_>, kind: &Kind, workload: &Object) -> Finding {
    let counts = Counts::of(kind, workload);
    let summary = match counts.desired {
        0 if kind == DaemonSet::KIND => "no node matches its selector and tolerations".into(),
        0 => "scaled to 0".into(),
        desired => format!("{} of {desired} pods are ready", counts.ready),
    };

    // Pods that have ended or are leaving get replacements, and matter only while those are missing.
    let is_relevant = |pod: &Summary| !(pod.pod.has_ended || (pod.is_deleting && counts.is_complete()));
    let mut causes = Vec::from_iter(refusal(workload));
    causes.extend(pod_causes(reader, kind, workload, is_relevant));
    if counts.is_complete() {
        causes.retain(|cause| cause.health() != Health::Unknown);
    }

    match kind.id() {
        Deployment::ID => add_rollout_cause(workload, &counts, &mut causes),
        DaemonSet::ID if counts.desired == 0 && counts.is_updated => {
            causes.push(unmatched_daemon_cause(reader, workload));
        }
        _ => {}
    }
    if causes.is_empty() && !counts.is_complete() {
        causes.push(Cause::progressing("RollingOut", "Its controller is creating or replacing pods"));
    }

    // Many published StatefulSets name a Service that they do not need.
    let needs_service = kind == StatefulSet::KIND && counts.desired > 0;
    let mut missing_service = needs_service.then(|| missing_service_cause(reader, workload)).flatten();
    if causes.iter().any(|cause| cause.health().is_fault()) {
        causes.extend(missing_service.take());
    }

    if counts.is_complete() {
        latent::add_causes(reader, kind, workload, &mut causes);
    }

    let notes = Vec::from_iter(missing_service);
    Finding { notes, ..Finding::new(summary, softened(causes, counts.ready > 0)) }
}

fn unmatched_daemon_cause(reader: &Reader<'_>, daemon_set: &Object) -> Cause {
    let selector = Workload::of(daemon_set).spec().template().spec().node_selector();
    let nodes = reader.index(Node::KIND, "");
    let is_unknown =
        |label: &(&str, &str)| nodes.as_ref().is_none_or(|nodes| nodes.with_labels(&[*label]).is_empty());

    let labels: Vec<String> =
        selector.iter().filter(is_unknown).map(|(key, value)| format!("{key}={value}")).collect();
    let message = if labels.is_empty() {
        "It runs nowhere: no node matches its selector, affinity and tolerations".into()
    } else {
        format!("It runs nowhere: no node that it may use has the labels {}", listed(labels))
    };

    Cause::degraded("NoMatchingNode", &message)
        .remedy("Correct its pod template, or label a node: see 'skein get nodes --show-labels'")
}

fn missing_service_cause(reader: &Reader<'_>, stateful_set: &Object) -> Option<Cause> {
    let namespace = stateful_set.namespace();
    let name = StatefulSet::of(stateful_set).spec().service_name();
    if name.is_empty() || !reader.is_missing(Service::KIND, namespace, name) {
        return None;
    }

    let message = format!("Its Service {name} does not exist, so its pods have no DNS names");
    let cause = Cause::degraded("MissingService", &message)
        .remedy("Create it with 'clusterIP: None' and the pods' labels as its selector");
    Some(cause.via(missing_link(Service::KIND, namespace, name)))
}

/// Why its controller cannot create pods.
pub fn refusal(workload: &Object) -> Option<Cause> {
    let detail = condition(workload, "ReplicaFailure", True)?.message();
    let (reason, remedy) = if detail.contains("quota") {
        (
            "QuotaExceeded",
            format!(
                "Set or lower the pod's requests and limits, or have the quota raised: see 'skein describe quota -n {}'",
                workload.namespace()
            ),
        )
    } else if detail.contains("PodSecurity") {
        (
            "PodSecurityViolation",
            "Change these settings in the pod template, or have the namespace's level changed".into(),
        )
    } else {
        ("PodsRefused", "Correct the pod template, or what refuses it".into())
    };

    Some(Cause::failing(reason, &format!("Its pods cannot be created: {detail}")).remedy(&remedy))
}

pub fn pod_causes(
    reader: &Reader<'_>,
    kind: &Kind,
    workload: &Object,
    is_relevant: impl Fn(&Summary) -> bool,
) -> Vec<Cause> {
    let namespace = workload.namespace();
    let Some(index) = reader.index(Pod::KIND, namespace) else {
        return vec![Cause::forbidden(Pod::KIND, namespace, "")];
    };

    let Some(owners) = pod_owners(reader, kind, workload) else {
        return vec![Cause::forbidden(ReplicaSet::KIND, namespace, "")];
    };

    let own_pods = owners.iter().flat_map(|(uid, _)| index.controlled_by(uid));
    let mut causes = pods::causes_of_all(reader, namespace, own_pods.filter(|pod| is_relevant(pod)));

    // The ReplicaSet of an earlier version has only pods that have ended, and a Job's evicted pods stay relevant.
    for (uid, name) in &owners {
        if kind != Job::KIND && index.controlled_by(uid).iter().any(|pod| !pod.pod.has_ended) {
            causes.extend(eviction_cause(reader, namespace, name));
        }
    }

    causes
}

/// The UIDs and names of the controllers of a workload's pods. `None` if the caller may not list them.
fn pod_owners(reader: &Reader<'_>, kind: &Kind, workload: &Object) -> Option<Vec<(String, String)>> {
    if kind != Deployment::KIND {
        return Some(vec![(workload.uid().into(), workload.name().into())]);
    }

    let sets = reader.index(ReplicaSet::KIND, workload.namespace())?;
    Some(
        sets.controlled_by(workload.uid())
            .into_iter()
            .map(|set| (set.uid.clone(), set.name.clone()))
            .collect(),
    )
}

/// One of a workload's pods that has not ended.
pub fn sample_pod(reader: &Reader<'_>, kind: &Kind, workload: &Object) -> Option<Rc<Object>> {
    let index = reader.index(Pod::KIND, workload.namespace())?;
    let owners = pod_owners(reader, kind, workload)?;
    let sample =
        owners.iter().flat_map(|(uid, _)| index.controlled_by(uid)).find(|pod| !pod.pod.has_ended)?;

    reader.get(Pod::KIND, workload.namespace(), &sample.name).ok()
}

fn eviction_cause(reader: &Reader<'_>, namespace: &str, controller_name: &str) -> Option<Cause> {
    let (pod, detail) = warnings::eviction(reader, namespace, controller_name)?;
    let remedy = if detail.starts_with(api::memory::EVICTION_MESSAGE) {
        "Request the memory that they need, or fix their leak. Until then, their replacements wait up to five minutes"
    } else {
        "Raise the limit that they exceed, or make them write less"
    };
    let cause = Cause::failing("Evicted", &format!("Its pods keep being evicted: {detail}")).remedy(remedy);

    Some(cause.via(named_link(Pod::KIND, namespace, &pod, "Evicted")))
}

fn add_rollout_cause(deployment: &Object, counts: &Counts, causes: &mut Vec<Cause>) {
    let has_fault = causes.iter().any(|cause| cause.health().is_fault());
    let Some(own_cause) = rollout_cause(deployment, counts, has_fault) else { return };

    // What the pods still wait for is then the better explanation.
    if own_cause.reason() == DEADLINE_EXCEEDED {
        for cause in causes.iter_mut().filter(|cause| cause.health() == Health::Progressing) {
            *cause = cause.clone().with_health(Health::Failing);
        }
    }
    causes.push(own_cause);
}

/// `has_fault` tells whether the cause of a stalled rollout is known already.
fn rollout_cause(deployment: &Object, counts: &Counts, has_fault: bool) -> Option<Cause> {
    let target = format!("deployment/{} -n {}", deployment.name(), deployment.namespace());

    if let Some(rollback) =
        condition(deployment, ROLLED_BACK, True).or(condition(deployment, ROLLED_BACK, Unknown))
    {
        let message = format!("Its last change does not run. {}", rollback.message());
        return Some(
            Cause::degraded("RolledBack", &message).remedy("Correct the change, and apply it again"),
        );
    }

    if counts.is_complete() {
        None
    } else if Deployment::of(deployment).spec().paused() {
        let cause = Cause::failing("RolloutPaused", "Its rollout is paused");
        Some(cause.remedy(&format!("Run 'skein rollout resume {target}'")))
    } else if !has_fault && condition(deployment, "Progressing", False).is_some() {
        let cause = Cause::failing(DEADLINE_EXCEEDED, "Its rollout has exceeded its progress deadline");
        Some(cause.remedy(&format!("Raise progressDeadlineSeconds, or run 'skein rollout undo {target}'")))
    } else {
        None
    }
}
