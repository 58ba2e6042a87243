//! Translates how a container restarts, stops and is checked.

use api::Object;
use api::containers::lifecycle::{HealthCheck, RESTART};
use api::containers::{REMOVE, RESCHEDULE, RETRIES};
use bollard_stubs::models::{HealthConfig, RestartPolicy, RestartPolicyNameEnum as Policy};
use serde_json::json;

use super::{Draft, take_flag, take_if_set, take_list, take_positive};

const DEFAULT_STOP_SECONDS: i64 = 10;
/// Stands for Docker's timeout of -1, which waits indefinitely.
const MAX_STOP_SECONDS: i64 = 365 * 24 * 3600;
const MIN_HEALTH_NANOS: u64 = 1_000_000;

pub(super) fn translate(draft: &mut Draft<'_>) -> Result<(), String> {
    if take_flag(&mut draft.host.auto_remove) {
        draft.annotate(REMOVE, true);
    }
    set_restart_policy(&mut draft.result.pod, draft.host.restart_policy.take().unwrap_or_default())?;

    // Docker's request has no field for it, so `inspect` shows it as an annotation.
    let annotation = draft.host.annotations.as_mut().and_then(|annotations| annotations.remove(RESCHEDULE));
    if annotation.as_ref().is_some_and(|value| value != "true") {
        return Err(format!("invalid annotation {RESCHEDULE}: set it to true, or remove it"));
    }
    if draft.context.reschedule || annotation.is_some() {
        draft.annotate(RESCHEDULE, true);
    }

    let seconds = draft.config.stop_timeout.take().unwrap_or(DEFAULT_STOP_SECONDS);
    draft.spec()["terminationGracePeriodSeconds"] =
        json!(if seconds < 0 { MAX_STOP_SECONDS } else { seconds });

    translate_health_check(draft)
}

/// Replaces the pod's restart policy.
pub(super) fn set_restart_policy(pod: &mut Object, mut restart: RestartPolicy) -> Result<(), String> {
    for name in [RESTART, RETRIES] {
        pod.edit_meta().annotations().key(name).remove();
    }

    let retries = take_positive(&mut restart.maximum_retry_count, "the number of restarts")?;
    let policy = match restart.name.unwrap_or(Policy::NO) {
        Policy::ON_FAILURE => "OnFailure",
        _ if retries.is_some() => {
            return Err("only the restart policy on-failure takes a number of retries".into());
        }
        Policy::EMPTY | Policy::NO => "Never",
        name @ (Policy::ALWAYS | Policy::UNLESS_STOPPED) => {
            pod.set_annotation(RESTART, name.as_ref());
            "Always"
        }
    };
    if policy != "Never" && pod.annotation_is_true(REMOVE) {
        return Err("--rm and --restart cannot be used together: omit one".into());
    }

    pod.set(&["spec", "restartPolicy"], json!(policy));
    if let Some(count) = retries {
        pod.set_annotation(RETRIES, &count.to_string());
    }
    Ok(())
}

/// The request's values override the image's one by one.
fn translate_health_check(draft: &mut Draft<'_>) -> Result<(), String> {
    let requested = take_if_set(&mut draft.config.healthcheck);
    let is_requested = requested.is_some();
    let mut requested = requested.unwrap_or_default();
    let mut image: HealthConfig =
        serde_json::from_value(draft.context.image["Healthcheck"].clone()).unwrap_or_default();
    let nanos =
        |requested: &mut Option<i64>, image: Option<i64>, flag: &str| match take_positive(requested, flag)? {
            Some(..MIN_HEALTH_NANOS) => Err(format!("{flag} must be at least 1ms")),
            requested => Ok(requested.or(image.and_then(|value| value.try_into().ok())).unwrap_or(0)),
        };
    let retries =
        take_positive(&mut requested.retries, "--health-retries")?.and_then(|count| count.try_into().ok());

    let check = HealthCheck {
        test: take_if_set(&mut requested.test).unwrap_or_else(|| take_list(&mut image.test)),
        interval: nanos(&mut requested.interval, image.interval, "--health-interval")?,
        timeout: nanos(&mut requested.timeout, image.timeout, "--health-timeout")?,
        start_period: nanos(&mut requested.start_period, image.start_period, "--health-start-period")?,
        start_interval: nanos(
            &mut requested.start_interval,
            image.start_interval,
            "--health-start-interval",
        )?,
        retries: retries.or(image.retries.and_then(|count| count.try_into().ok())).unwrap_or(0),
    };

    match check.test.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["CMD" | "CMD-SHELL", _, ..] => {
            draft.result.needs_new_nodes |= is_requested;
            check.store(&mut draft.result.pod);
        }
        [] if is_requested => draft.warn(
            "the health check options have no effect: the image has no HEALTHCHECK, so add --health-cmd",
        ),
        [] => {}
        ["NONE", ..] => draft.result.form.no_health_check = is_requested,
        _ => {
            return Err(
                "invalid health check: its test must be NONE, or CMD or CMD-SHELL with a command".into()
            );
        }
    }

    Ok(())
}
