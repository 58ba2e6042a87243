//! Follows a workload to its pods, or finds why it has none.

use api::annotations::ROLLED_BACK;
use api::skein_v1::Health;
use api::typed::ConditionStatus::{False, True, Unknown};
use api::typed::{
    CronJob, DaemonSet, Deployment, Job, Pod, ReplicaSet, ReplicationController, StatefulSet, Workload,
};
use api::{Kind, Object};

use crate::finding::{Cause, Finding, softened, worst};
use crate::pods;
use crate::reader::{Reader, condition};
use crate::summary::Summary;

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

    if kind == Deployment::KIND {
        let has_fault = causes.iter().any(|cause| cause.health().is_fault());
        causes.extend(rollout_cause(workload, &counts, has_fault));
    }
    if causes.is_empty() && !counts.is_complete() {
        causes.push(Cause::progressing("RollingOut", "Its controller is creating or replacing pods"));
    }

    Finding::new(summary, softened(causes, counts.ready > 0))
}

/// Why its controller cannot create pods.
fn refusal(workload: &Object) -> Option<Cause> {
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
            "Remove these settings from the pod template, or have the namespace's level changed".into(),
        )
    } else {
        ("PodsRefused", "Correct the pod template, or what refuses it".into())
    };

    Some(Cause::failing(reason, &format!("Its pods cannot be created: {detail}")).remedy(&remedy))
}

fn pod_causes(
    reader: &Reader<'_>,
    kind: &Kind,
    workload: &Object,
    is_relevant: impl Fn(&Summary) -> bool,
) -> Vec<Cause> {
    let namespace = workload.namespace();
    let Some(index) = reader.index(Pod::KIND, namespace) else {
        return vec![Cause::forbidden(Pod::KIND, namespace, "")];
    };

    let owners: Vec<String> = if kind == Deployment::KIND {
        let Some(sets) = reader.index(ReplicaSet::KIND, namespace) else {
            return vec![Cause::forbidden(ReplicaSet::KIND, namespace, "")];
        };
        sets.controlled_by(workload.uid()).into_iter().map(|set| set.uid.clone()).collect()
    } else {
        vec![workload.uid().into()]
    };

    let own_pods = owners.iter().flat_map(|owner| index.controlled_by(owner));
    pods::causes_of_all(reader, namespace, own_pods.filter(|pod| is_relevant(pod)))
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
        let cause =
            Cause::failing("ProgressDeadlineExceeded", "Its rollout has exceeded its progress deadline");
        Some(cause.remedy(&format!("Raise progressDeadlineSeconds, or run 'skein rollout undo {target}'")))
    } else {
        None
    }
}

pub fn examine_job(reader: &Reader<'_>, job: &Object) -> Finding {
    let status = Job::of(job).status();

    if condition(job, "Complete", True).is_some() {
        return Finding::healthy("Complete");
    }
    if let Some(failure) = condition(job, "Failed", True) {
        let message = format!("The Job has failed: {}", failure.message());
        let own_cause =
            Cause::failing(failure.reason(), &message).remedy("Remove the cause, and create the Job again");

        // At its deadline a Job kills its pods, so their exits explain nothing.
        let has_timed_out = failure.reason() == "DeadlineExceeded";
        let mut causes = pod_causes(reader, Job::KIND, job, |pod| pod.pod.has_ended && !has_timed_out);
        causes.push(own_cause);
        return Finding::new("Failed", causes);
    }
    if Job::of(job).spec().suspend() == Some(true) {
        return Finding::healthy("Suspended");
    }

    let mut causes = Vec::from_iter(refusal(job));
    causes.extend(pod_causes(reader, Job::KIND, job, |pod| !pod.is_deleting));

    let summary = format!(
        "{} pods are active, {} have succeeded and {} have failed",
        status.active(),
        status.succeeded(),
        status.failed()
    );
    Finding::new(summary, softened(causes, status.ready().unwrap_or(0) > 0))
}

pub fn examine_cron_job(reader: &Reader<'_>, cron_job: &Object) -> Finding {
    let namespace = cron_job.namespace();
    if CronJob::of(cron_job).spec().suspend() == Some(true) {
        return Finding::healthy("Suspended");
    }

    let Some(jobs) = reader.index(Job::KIND, namespace) else {
        return Finding::new("Scheduled", [Cause::forbidden(Job::KIND, namespace, "")]);
    };
    let newest = jobs.controlled_by(cron_job.uid()).into_iter().max_by_key(|job| job.created);

    let mut refusals = reader.events(cron_job).into_iter().filter(|event| event.reason == "FailedCreate");
    if let Some(event) = refusals.find(|event| event.time > newest.and_then(|job| job.created)) {
        let cause = Cause::failing("JobsRefused", &format!("Its Jobs cannot be created: {}", event.message));
        return Finding::new("its last run did not start", [cause]);
    }

    let Some(job) = newest.and_then(|job| reader.get(Job::KIND, namespace, &job.name).ok()) else {
        return Finding::healthy("it has no Job at the moment");
    };

    let causes = examine_job(reader, &job).traced(Job::KIND, &job);
    let has_fault = worst(&causes).is_some_and(|cause| cause.health().is_fault());
    Finding::new(if has_fault { "its last Job has a problem" } else { "its last Job has no problem" }, causes)
}
