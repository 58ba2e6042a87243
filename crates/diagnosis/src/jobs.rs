//! Follows a Job to its pods, and a CronJob to its last Job.

use api::Object;
use api::cron::{self, Schedule};
use api::skein_v1::Health;
use api::typed::ConditionStatus::True;
use api::typed::{ConcurrencyPolicy, CronJob, Job};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::finding::{Cause, Finding, link, softened, worst};
use crate::latent;
use crate::reader::{Reader, condition};
use crate::summary::Summary;
use crate::workloads::{pod_causes, refusal};

/// A CronJob fails once this many runs have been skipped for one Job, or have begun without a success.
const MIN_MISSED_RUNS: usize = 3;
/// The most earlier Jobs whose durations are read.
const MAX_COMPARED_JOBS: usize = 10;
/// The causes that use up a retry, so that the Job fails if they last.
const FAILED_ATTEMPTS: [&str; 4] = ["ContainerFails", "InitContainerFails", "OutOfMemory", "PodFailed"];
const DEFAULT_BACKOFF_LIMIT: i64 = 6;
/// About as long as the default retries take.
const RETRY_SECONDS: i64 = 900;

pub fn examine(reader: &Reader<'_>, job: &Object) -> Finding {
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
    for cause in pod_causes(reader, Job::KIND, job, |pod| !pod.is_deleting) {
        let is_retried = FAILED_ATTEMPTS.contains(&cause.reason());
        causes.push(if is_retried { cause.with_health(retry_health(reader, job)) } else { cause });
    }

    let summary = format!(
        "{} pods are active, {} have succeeded and {} have failed",
        status.active(),
        status.succeeded(),
        status.failed()
    );
    Finding::new(summary, softened(causes, status.ready().unwrap_or(0) > 0))
}

/// With a high limit, a Job can retry for days.
fn retry_health(reader: &Reader<'_>, job: &Object) -> Health {
    let is_new = reader.is_within(RETRY_SECONDS, job.meta().creation_timestamp().timestamp());
    let ends_soon = Job::of(job).spec().backoff_limit().is_none_or(|limit| limit <= DEFAULT_BACKOFF_LIMIT);

    if is_new || ends_soon { Health::Progressing } else { Health::Degraded }
}

pub fn examine_cron_job(reader: &Reader<'_>, cron_job: &Object) -> Finding {
    if CronJob::of(cron_job).spec().suspend() == Some(true) {
        return Finding::healthy("Suspended");
    }

    let mut finding = examine_last_jobs(reader, cron_job);
    latent::add_causes(reader, CronJob::KIND, cron_job, &mut finding.causes);

    match missing_success(cron_job) {
        Some(cause) if finding.causes.is_empty() => Finding::new("no recent run has succeeded", [cause]),
        _ => finding,
    }
}

/// The times of a CronJob's runs after this one.
fn runs_after(cron_job: &Object, time: Timestamp) -> Option<impl Iterator<Item = Timestamp>> {
    let spec = CronJob::of(cron_job).spec();
    let schedule = Schedule::parse(spec.schedule()).ok()?;
    let zone = spec.time_zone().and_then(cron::zone).unwrap_or(TimeZone::UTC);

    Some(std::iter::successors(Some(time), move |time| schedule.next(*time, &zone)).skip(1))
}

/// The cause if several runs have begun since the last success, and their Jobs are gone or were replaced.
fn missing_success(cron_job: &Object) -> Option<Cause> {
    let spec = CronJob::of(cron_job).spec();
    let status = CronJob::of(cron_job).status();
    let created = cron_job.meta().creation_timestamp().timestamp();
    let rescheduled = cron_job.annotation(cron::SINCE).and_then(|text| text.parse().ok());
    let since = status.last_successful_time().timestamp().max(created).max(rescheduled)?;

    if runs_after(cron_job, since)?.nth(MIN_MISSED_RUNS - 1)? > status.last_schedule_time().timestamp()? {
        return None;
    }

    let is_replaced = matches!(spec.concurrency_policy(), ConcurrencyPolicy::Replace);
    let remedy = if is_replaced {
        "Each Job is replaced by the next: check that it can finish in time"
    } else {
        "Its Jobs are deleted too soon to tell why: raise failedJobsHistoryLimit or ttlSecondsAfterFinished"
    };

    let health = match spec.job_template().spec().ttl_seconds_after_finished() {
        // A success may go unrecorded.
        Some(0) => Health::Unknown,
        // This may be the first run after a suspension.
        _ if !is_replaced && !status.active().is_empty() => Health::Progressing,
        _ => Health::Failing,
    };
    Some(Cause::new(health, "NoSuccessfulRun", &format!("No run has succeeded since {since}")).remedy(remedy))
}

fn examine_last_jobs(reader: &Reader<'_>, cron_job: &Object) -> Finding {
    let namespace = cron_job.namespace();
    let Some(jobs) = reader.index(Job::KIND, namespace) else {
        return Finding::new("Scheduled", [Cause::forbidden(Job::KIND, namespace, "")]);
    };
    let own_jobs = jobs.controlled_by(cron_job.uid());
    let newest = own_jobs.iter().max_by_key(|job| job.created);

    let mut refusals = reader.events(cron_job).into_iter().filter(|event| event.reason == "FailedCreate");
    if let Some(event) = refusals.find(|event| event.time > newest.and_then(|job| job.created)) {
        let cause = Cause::failing("JobsRefused", &format!("Its Jobs cannot be created: {}", event.message));
        return Finding::new("its last run did not start", [cause]);
    }

    let Some(job) = newest.and_then(|job| reader.get(Job::KIND, namespace, &job.name).ok()) else {
        // A date such as 30 February is a common way to allow only manual runs.
        let is_never_due = runs_after(cron_job, reader.now()).is_some_and(|mut runs| runs.next().is_none());
        return Finding::healthy(if is_never_due {
            "its schedule is never due"
        } else {
            "it has no Job at the moment"
        });
    };

    let mut causes = examine(reader, &job).traced(Job::KIND, &job);
    causes.extend(blockage(reader, cron_job, &job, &own_jobs));

    // A schedule whose runs all fail has a new Job most of the time, which has not failed yet.
    let previous = own_jobs.iter().filter(|other| other.name != job.name()).max_by_key(|other| other.created);
    if condition(&job, "Complete", True).is_none()
        && !worst(&causes).is_some_and(|cause| cause.health().is_fault())
        && let Some(previous) = previous.and_then(|other| reader.get(Job::KIND, namespace, &other.name).ok())
        && condition(&previous, "Failed", True).is_some()
    {
        causes.extend(softened(examine(reader, &previous).traced(Job::KIND, &previous), true));
    }

    let has_fault = worst(&causes).is_some_and(|cause| cause.health().is_fault());
    Finding::new(if has_fault { "its last Job has a problem" } else { "its last Job has no problem" }, causes)
}

/// The cause if a Job keeps later ones from starting, and runs for much longer than earlier ones did.
fn blockage(reader: &Reader<'_>, cron_job: &Object, job: &Object, all_jobs: &[&Summary]) -> Option<Cause> {
    let spec = CronJob::of(cron_job).spec();
    let has_ended = ["Complete", "Failed"].iter().any(|end| condition(job, end, True).is_some());
    if has_ended || !matches!(spec.concurrency_policy(), ConcurrencyPolicy::Forbid) {
        return None;
    }

    let started = job.meta().creation_timestamp().timestamp()?;
    if runs_after(cron_job, started)?.nth(MIN_MISSED_RUNS - 1)? > reader.now() {
        return None;
    }

    let earlier_jobs = all_jobs.iter().rev().take(MAX_COMPARED_JOBS);
    let earlier_jobs =
        earlier_jobs.filter_map(|other| reader.get(Job::KIND, job.namespace(), &other.name).ok());
    let usual_seconds = earlier_jobs.filter_map(|other| duration_seconds(&other)).max().unwrap_or(0);
    if reader.is_within(2 * usual_seconds, Some(started)) {
        return None;
    }

    let name = job.name();
    let message =
        format!("Job {name} has been running since {started}, and no later run starts until it ends");
    let remedy = format!(
        "If it hangs, run 'skein delete job {name} -n {}', and set activeDeadlineSeconds in the jobTemplate",
        job.namespace()
    );
    Some(Cause::failing("BlockedByJob", &message).remedy(&remedy).via(link(Job::KIND, job, "Running")))
}

/// `None` unless the Job has succeeded.
fn duration_seconds(job: &Object) -> Option<i64> {
    let status = Job::of(job).status();
    let end = status.completion_time().timestamp()?;

    Some(end.duration_since(status.start_time().timestamp()?).as_secs())
}
