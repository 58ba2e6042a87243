//! Validates CronJobs: the schedule, the time zone and, with the rules for Jobs, the template.

use serde_json::json;

use super::job;
use super::values::{check_not_negative, check_one_of};
use crate::cron::{self, Schedule};
use crate::errors::Cause;
use crate::object::Object;
use crate::typed::{CronJob, CronJobSpec, Job};

/// A Job's name is eleven characters longer, and becomes a label of its pods.
const MAX_NAME_LENGTH: usize = 52;

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = CronJob::of(object).spec();
    let mut causes = Vec::new();

    if object.name().len() > MAX_NAME_LENGTH {
        let why = format!("must be no more than {MAX_NAME_LENGTH} characters");
        causes.push(Cause::invalid("metadata.name", &json!(object.name()), &why));
    }

    check_schedule(spec, &mut causes);
    check_one_of(
        "spec",
        "concurrencyPolicy",
        spec.concurrency_policy(),
        &["Allow", "Forbid", "Replace"],
        &mut causes,
    );
    check_not_negative("spec", "startingDeadlineSeconds", spec.starting_deadline_seconds(), &mut causes);
    check_not_negative(
        "spec",
        "successfulJobsHistoryLimit",
        spec.successful_jobs_history_limit(),
        &mut causes,
    );
    check_not_negative("spec", "failedJobsHistoryLimit", spec.failed_jobs_history_limit(), &mut causes);

    let template = spec.job_template();
    let why = "the selector is generated for each Job";
    if template.spec().manual_selector() == Some(true) {
        causes.push(Cause::forbidden("spec.jobTemplate.spec.manualSelector", why));
    }
    if template.spec().selector().exists() {
        causes.push(Cause::forbidden("spec.jobTemplate.spec.selector", why));
    }

    causes.extend(super::check_labels("spec.jobTemplate.labels", template.metadata().labels()));
    causes.extend(check_template(object));
    causes
}

fn check_schedule(spec: CronJobSpec<'_>, causes: &mut Vec<Cause>) {
    if spec.schedule().contains("TZ") {
        let why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        causes.push(Cause::invalid("spec.schedule", spec.schedule_json(), why));
    } else if let Err(why) = Schedule::parse(spec.schedule()) {
        causes.push(Cause::invalid("spec.schedule", spec.schedule_json(), &why.to_string()));
    }

    if spec.time_zone().is_some_and(|name| cron::zone(name).is_none()) {
        let why = "unknown time zone: use an IANA time zone name, such as Europe/Berlin or Etc/UTC";
        causes.push(Cause::invalid("spec.timeZone", &json!(spec.time_zone()), why));
    }
}

/// Validates the Job template with the rules for Jobs.
fn check_template(object: &Object) -> Vec<Cause> {
    // A Job's name ends in its scheduled time in minutes, which has eight digits.
    let name = format!("{}-{}", object.name(), "0".repeat(8));
    let spec = CronJob::of(object).spec().job_template().spec();
    let mut job = Object(json!({"metadata": {"name": name}, "spec": spec.json()}));
    crate::defaults::apply(Job::KIND.type_name, &mut job.0);

    let mut causes = job::check(&job);
    for cause in &mut causes {
        if let Some(field) = cause.field.strip_prefix("spec.") {
            cause.field = format!("spec.jobTemplate.spec.{field}");
        }
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_their_field() {
        let long_name = "x".repeat(53);
        for (name, spec, expected) in [
            ("c", json!({"timeZone": "Europe/Berlin"}), ""),
            (long_name.as_str(), json!({}), "metadata.name"),
            ("c", json!({"schedule": "0 25 * * *"}), "spec.schedule"),
            ("c", json!({"schedule": "TZ=UTC 0 2 * * *"}), "spec.schedule"),
            ("c", json!({"timeZone": "Europe/Atlantis"}), "spec.timeZone"),
            ("c", json!({"concurrencyPolicy": "Never"}), "spec.concurrencyPolicy"),
            ("c", json!({"startingDeadlineSeconds": -1}), "spec.startingDeadlineSeconds"),
            (
                "c",
                json!({"jobTemplate": {"spec": {"template": {"spec": {"restartPolicy": "Always", "containers": [{"name": "c", "image": "x:1"}]}}}}}),
                "spec.jobTemplate.spec.template.spec.restartPolicy",
            ),
        ] {
            let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]});
            let template = json!({"spec": {"template": {"spec": pod}}});
            let mut full_spec = json!({"schedule": "@hourly", "jobTemplate": template});
            full_spec.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());

            let mut object = json!({"metadata": {"name": name}, "spec": full_spec});
            crate::defaults::apply("batch.v1.CronJob", &mut object);
            let fields: Vec<String> = check(&Object(object)).into_iter().map(|cause| cause.field).collect();
            assert_eq!(fields.join(" "), expected, "{spec}");
        }
    }
}
