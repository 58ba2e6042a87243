//! Validates CronJobs: the schedule, the time zone and, with the rules for Jobs, the template.

use serde_json::{Value, json};

use super::job;
use super::pod::one_of;
use super::workload::not_negative;
use crate::cron::{self, Schedule};
use crate::errors::Cause;
use crate::object::Object;

/// A Job's name is eleven characters longer, and becomes a label of its pods.
const NAME: usize = 52;
const COUNTS: [&str; 3] = ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"];

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    let spec = &object.0["spec"];

    if object.name().len() > NAME {
        let why = format!("must be no more than {NAME} characters");
        causes.push(Cause::invalid("metadata.name", &json!(object.name()), &why));
    }

    schedule(spec, &mut causes);
    one_of("spec", spec, "concurrencyPolicy", &["Allow", "Forbid", "Replace"], &mut causes);

    for field in COUNTS.iter() {
        not_negative(&format!("spec.{field}"), &spec[*field], &mut causes);
    }

    if spec["jobTemplate"]["spec"]["manualSelector"] == true {
        let why = "the selector is generated for each Job";
        causes.push(Cause::forbidden("spec.jobTemplate.spec.manualSelector", why));
    }

    if !spec["jobTemplate"]["spec"]["selector"].is_null() {
        causes.push(Cause::forbidden(
            "spec.jobTemplate.spec.selector",
            "the selector is generated for each Job",
        ));
    }

    causes.extend(super::labels("spec.jobTemplate.labels", spec.pointer("/jobTemplate/metadata/labels")));
    causes.extend(template(object));
    causes
}

fn schedule(spec: &Value, causes: &mut Vec<Cause>) {
    let text = spec["schedule"].as_str().unwrap_or("");
    if text.contains("TZ") {
        let why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        causes.push(Cause::invalid("spec.schedule", &spec["schedule"], why));
    } else if let Err(why) = Schedule::parse(text) {
        causes.push(Cause::invalid("spec.schedule", &spec["schedule"], &why.to_string()));
    }

    if spec["timeZone"].as_str().is_some_and(|name| cron::zone(name).is_none()) {
        let why = "unknown time zone: use an IANA time zone name, such as Europe/Berlin or Etc/UTC";
        causes.push(Cause::invalid("spec.timeZone", &spec["timeZone"], why));
    }
}

/// Validates the Job template with the rules for Jobs.
fn template(object: &Object) -> Vec<Cause> {
    let name = format!("{}-{}", object.name(), "0".repeat(8));
    let mut run =
        Object(json!({"metadata": {"name": name}, "spec": object.0["spec"]["jobTemplate"]["spec"]}));
    crate::defaults::apply("batch.v1.Job", &mut run.0);

    let mut causes = job::check(&run);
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
        let long = "x".repeat(53);
        for (name, spec, expected) in [
            ("c", json!({"timeZone": "Europe/Berlin"}), ""),
            (long.as_str(), json!({}), "metadata.name"),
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
            let mut whole = json!({"schedule": "@hourly", "jobTemplate": template});
            whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());

            let mut object = json!({"metadata": {"name": name}, "spec": whole});
            crate::defaults::apply("batch.v1.CronJob", &mut object);
            let fields: Vec<String> = check(&Object(object)).into_iter().map(|cause| cause.field).collect();
            assert_eq!(fields.join(" "), expected, "{spec}");
        }
    }
}
