//! Turns a container's health check into probes. As in Swarm, it gets traffic once it is healthy, and is restarted
//! when it becomes unhealthy.

use api::Object;
use api::containers::lifecycle::HealthCheck;
use serde_json::json;

/// Docker's defaults.
const INTERVAL_SECONDS: u64 = 30;
const TIMEOUT_SECONDS: u64 = 30;
const START_INTERVAL_SECONDS: u64 = 5;
const RETRIES: u64 = 3;

pub(super) fn translate(pod: &mut Object) {
    let check = HealthCheck::of(pod).unwrap_or_default();
    // Removes the check from the pod, because the probes replace it.
    HealthCheck::default().store(pod);

    let command = match check.test.split_first() {
        Some((form, words)) if form == "CMD" => json!(words),
        Some((_, words)) => json!(["/bin/sh", "-c", words.join(" ")]),
        None => return,
    };

    let seconds = |nanos: u64, default| if nanos == 0 { default } else { nanos.div_ceil(1_000_000_000) };
    let probe = |period: u64, failures: u64| {
        json!({
            "exec": {"command": command}, "periodSeconds": period, "failureThreshold": failures,
            "timeoutSeconds": seconds(check.timeout, TIMEOUT_SECONDS),
        })
    };

    let interval = seconds(check.interval, INTERVAL_SECONDS);
    let retries = if check.retries == 0 { RETRIES } else { check.retries.into() };
    let start_interval = seconds(check.start_interval, START_INTERVAL_SECONDS.min(interval));
    let start_limit = seconds(check.start_period, 0).saturating_add(interval.saturating_mul(retries));
    let container = &mut pod.0["spec"]["containers"][0];

    // The first probe runs at once, and Docker's only after an interval.
    container["startupProbe"] = probe(start_interval, start_limit.div_ceil(start_interval).saturating_add(1));
    container["livenessProbe"] = probe(interval, retries);
}
