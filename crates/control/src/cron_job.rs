//! The CronJob controller: creates a Job for each scheduled run, deletes old Jobs and updates the status.
//!
//! A Job is created in the transaction that records its scheduled time, so a change of leader cannot
//! duplicate a run.

use api::Object;
use api::cron::{self, Schedule};
use api::duration::rfc3339;
use api::typed::{ConcurrencyPolicy, CronJob, CronJobStatus, Job};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::cache::Cached;
use super::key::ObjectKey;
use super::step::{Context, Step};
use super::{admission, conditions, garbage, removal, template, wrong_clock};

/// The scheduled time of a run. Jobs that users create from the template lack this annotation.
const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed runs than this indicate a problem, such as clock skew.
const MAX_MISSED: usize = 100;

type JobRef<'a> = (&'a ObjectKey, &'a Cached);

/// Starts the run that is due, and deletes old Jobs.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(cron) = cx.cached(key) else { return step };

    let jobs: Vec<JobRef<'_>> = cx.cache.controlled(cron.uid(), Job::KIND).collect();
    let mut object = cron.object().clone();
    let mut running: Vec<JobRef<'_>> = jobs
        .iter()
        .filter(|(_, job)| job.object().annotation(SCHEDULED_TIMESTAMP).is_some() && !is_finished(job))
        .copied()
        .collect();

    record_finished(cron, &jobs, &running, &mut step);
    if cx.is_clock_trusted {
        forget_future_times(cx, cron, &mut object, &mut step);
    }

    update_last_success(cx, &jobs, &mut object);
    let run = if cron.is_deleting() || garbage::is_collectable(cx, cron.owner_references()) {
        None
    } else {
        prune_history(cx, cron, &jobs, &mut step);
        start_due_run(cx, cron, &mut running, &mut object, &mut step)
    };

    let running = running.iter().map(|(_, job)| job.object()).chain(&run);
    let active: Vec<Value> = running.map(job_reference).collect();
    let mut edit = CronJob::edit(&mut object);
    if active.is_empty() {
        _ = CronJobStatus::edit_json(edit.status().json_mut()).active().remove();
    } else {
        edit.status().active().set_json(active);
    }

    step.put_changed(key, cron, object);
    step
}

fn is_finished(job: &Cached) -> bool {
    ["Complete", "Failed"].iter().any(|condition| conditions::is_true(job.object(), condition))
}

fn job_reference(job: &Object) -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "namespace": job.namespace(), "name": job.name(), "uid": job.uid(),
    })
}

/// Records events for the Jobs that the status still lists as active, but that have finished or are gone.
fn record_finished(cron: &Cached, jobs: &[JobRef<'_>], running: &[JobRef<'_>], step: &mut Step) {
    for active_reference in CronJob::of(cron.object()).status().active() {
        let is_same = |(_, job): &&JobRef<'_>| active_reference.uid() == job.uid();
        if running.iter().any(|job| is_same(&job)) {
            continue;
        }

        let name = active_reference.name();
        let subject = (cron.kind, cron.object());
        match jobs.iter().find(is_same) {
            Some((_, job)) => {
                let condition =
                    if conditions::is_true(job.object(), "Complete") { "Complete" } else { "Failed" };
                step.record_event(
                    subject,
                    "SawCompletedJob",
                    format!("Saw completed job: {name}, condition: {condition}"),
                );
            }
            None => step.record_event(subject, "MissingJob", format!("Active job went missing: {name}")),
        }
    }
}

/// Restarts the schedule from now if a clock that was ahead has left times that would stop it until then.
fn forget_future_times(cx: &Context<'_>, cron: &Cached, object: &mut Object, step: &mut Step) {
    let is_in_future = |time: &Timestamp| wrong_clock::is_in_future(*time, cx.now.wall);

    if CronJob::of(object).status().last_successful_time().timestamp().as_ref().is_some_and(is_in_future) {
        CronJob::edit(object).status().last_successful_time().remove();
    }

    let Some(last) = last_run(cx, object).filter(is_in_future) else { return };
    CronJob::edit(object).status().last_schedule_time().remove();
    object.set_annotation(cron::SINCE, &cx.time());

    let message = format!(
        "The schedule had advanced to {}, so a clock is or was wrong: continuing from now",
        rfc3339(last)
    );
    step.warn((cron.kind, cron.object()), "ClockSkew", message);
}

/// Updates the time of the last success, which may be that of a manually created Job.
fn update_last_success(cx: &Context<'_>, jobs: &[JobRef<'_>], object: &mut Object) {
    let completed = jobs.iter().filter(|(_, job)| conditions::is_true(job.object(), "Complete"));
    let last = completed
        .map(|(_, job)| Job::of(job.object()).status().completion_time())
        .filter(|time| !time.timestamp().is_some_and(|time| wrong_clock::is_in_future(time, cx.now.wall)))
        .map(|time| time.as_str())
        .max()
        .unwrap_or("");

    if last > CronJob::of(object).status().last_successful_time().as_str() {
        CronJob::edit(object).status().last_successful_time().set(last);
    }
}

/// Deletes finished Jobs beyond the history limits, oldest first.
fn prune_history(cx: &Context<'_>, cron: &Cached, jobs: &[JobRef<'_>], step: &mut Step) {
    let spec = CronJob::of(cron.object()).spec();
    for (condition, limit) in
        [("Complete", spec.successful_jobs_history_limit()), ("Failed", spec.failed_jobs_history_limit())]
    {
        let Some(limit) = limit else { continue };
        let mut finished: Vec<&JobRef<'_>> =
            jobs.iter().filter(|(_, job)| conditions::is_true(job.object(), condition)).collect();
        finished.sort_by_key(|(key, job)| {
            // A Job from the future would otherwise count as the newest, and displace every later one.
            let started = Job::of(job.object()).status().start_time().timestamp();
            (started.filter(|time| !wrong_clock::is_in_future(*time, cx.now.wall)), *key)
        });

        let surplus = finished.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
        for job in finished.into_iter().take(surplus).filter(|(_, job)| !job.is_deleting()) {
            remove_job(cx, cron, *job, step);
        }
    }
}

fn remove_job(cx: &Context<'_>, cron: &Cached, (key, job): JobRef<'_>, step: &mut Step) {
    if step.has_capacity() {
        removal::remove(cx, key, job, step);
        let message = format!("Deleted job {}", job.name());
        step.record_event((cron.kind, cron.object()), "SuccessfulDelete", message);
    }
}

/// Creates the Job for the latest due run, if there is one and it may start.
fn start_due_run(
    cx: &Context<'_>,
    cron: &Cached,
    running: &mut Vec<JobRef<'_>>,
    object: &mut Object,
    step: &mut Step,
) -> Option<Object> {
    let spec = CronJob::of(cron.object()).spec();
    if spec.suspend() == Some(true) || !cx.is_namespace_active(cron.namespace()) {
        return None;
    }

    let schedule = Schedule::parse(spec.schedule()).ok()?;
    let zone = match spec.time_zone().unwrap_or("") {
        "" => TimeZone::UTC,
        name => cron::zone(name)?,
    };
    let last_run_time = last_run(cx, object)?;

    let due = schedule.last(last_run_time, cx.now.wall, &zone);
    if let Some(next) = schedule.next(due.unwrap_or(last_run_time).max(cx.now.wall), &zone) {
        step.wake_at(next);
    }

    let due = due.filter(|due| is_within_deadline(cx, cron, *due))?;

    // Remember the state, to undo a replacement if the new Job is not admitted.
    let running_before = running.clone();
    let write_count = step.writes.len();
    let event_count = step.events.len();

    match spec.concurrency_policy() {
        // The run starts when the previous one has finished, if it is still within its deadline.
        ConcurrencyPolicy::Forbid if !running.is_empty() => return None,
        ConcurrencyPolicy::Replace => {
            for job in running.drain(..) {
                remove_job(cx, cron, job, step);
            }
        }
        _ => {}
    }

    let times =
        std::iter::successors(schedule.next(last_run_time, &zone), |time| schedule.next(*time, &zone));
    let missed_times: Vec<Timestamp> = times.take_while(|time| *time < due).take(MAX_MISSED + 1).collect();
    record_missed(cron, &missed_times, step);

    let job = create_job(cx, cron, due, &zone, step);
    // The run stays due, and replaces nothing yet.
    if step.admission.is_held_back() {
        *running = running_before;
        step.writes.truncate(write_count);
        step.events.truncate(event_count);
        admission::report_refusal(cron, "FailedCreate", step);
        return None;
    }

    CronJob::edit(object).status().last_schedule_time().set(&rfc3339(due));
    step.read_namespace(cron.namespace());
    job
}

/// Runs up to this time have been handled, or predate the current schedule.
fn last_run(cx: &Context<'_>, cron: &Object) -> Option<Timestamp> {
    let since = cron.annotation(cron::SINCE).and_then(|text| text.parse().ok());
    let scheduled = CronJob::of(cron).status().last_schedule_time().timestamp();

    // The creation time cannot be rewritten, so the annotation replaces a wrong one.
    let created = cron.meta().creation_timestamp().timestamp();
    let created = created.filter(|time| since.is_none() || !wrong_clock::is_in_future(*time, cx.now.wall));

    scheduled.or(created).max(since)
}

fn is_within_deadline(cx: &Context<'_>, cron: &Cached, due: Timestamp) -> bool {
    let deadline = CronJob::of(cron.object()).spec().starting_deadline_seconds();
    deadline.is_none_or(|seconds| due.as_second().saturating_add(seconds) >= cx.now.wall.as_second())
}

/// Reports missed runs once, when the next run starts.
fn record_missed(cron: &Cached, missed: &[Timestamp], step: &mut Step) {
    let Some(last) = missed.last() else { return };
    let (reason, message) = match missed.len() {
        0..=MAX_MISSED => {
            let last = last.strftime("%a, %d %b %Y %H:%M:%S +0000");
            ("MissSchedule", format!("Missed scheduled time to start a job: {last}"))
        }
        _ => (
            "TooManyMissedTimes",
            "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew"
                .into(),
        ),
    };

    step.warn((cron.kind, cron.object()), reason, message);
}

/// Creates the Job for a run. Its name contains the scheduled time.
fn create_job(
    cx: &Context<'_>,
    cron: &Cached,
    due: Timestamp,
    zone: &TimeZone,
    step: &mut Step,
) -> Option<Object> {
    let name = format!("{}-{}", cron.name(), due.as_second() / 60);
    let template = CronJob::of(cron.object()).spec().job_template();
    let mut job = template::instantiate(&name, template.metadata(), template.spec().json());
    job.edit_meta().owner_references().push(template::controller_reference(cron));

    let time = due.to_zoned_datetime(zone.clone()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
    job.set_annotation(SCHEDULED_TIMESTAMP, &time.replace("+00:00", "Z"));

    let mut new = template::complete(cx, Job::KIND, cron.namespace(), job);
    api::defaults::default_job_selector(&mut new.object);
    Job::edit(&mut new.object).status().set_json(json!({}));

    if cx.cached(&new.key).is_some() {
        let message = format!("Error creating job: {name} already exists");
        step.warn((cron.kind, cron.object()), "FailedCreate", message);
        return None;
    }

    let new = admission::admit(cx, cron, new, step)?;
    step.record_event((cron.kind, cron.object()), "SuccessfulCreate", format!("Created job {name}"));
    step.put(new.key, new.kind, new.object.clone());

    Some(new.object)
}
