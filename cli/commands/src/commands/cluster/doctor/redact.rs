//! The allow-lists that decide what of an object or a log enters a diagnostic bundle.
//!
//! Anything that can quote a container's command, environment or output is left out, including most messages.

use serde_json::{Map, Value};

const COMMON_FIELDS: &str = "metadata.{namespace,name,uid,generation,creationTimestamp,deletionTimestamp,finalizers} \
    metadata.ownerReferences.{kind,name} status.conditions.{type,status,reason,lastTransitionTime}";

/// The fields of each kind, besides [`COMMON_FIELDS`]. A path passes through lists, and includes everything below its end.
pub const KINDS: [(&str, &str); 19] = [
    (
        "nodes",
        "metadata.labels spec.{podCIDR,taints,unschedulable} status.{addresses,allocatable,capacity,nodeInfo} \
         status.conditions.message",
    ),
    ("namespaces", "status.phase"),
    (
        "pods",
        "spec.{nodeName,hostNetwork,priority,priorityClassName,restartPolicy} \
         spec.{containers,initContainers}.{name,image,resources,ports} spec.volumes.persistentVolumeClaim \
         status.{phase,reason,podIP,qosClass,startTime,nominatedNodeName} \
         status.{containerStatuses,initContainerStatuses}.{name,imageID,ready,restartCount} \
         status.{containerStatuses,initContainerStatuses}.{state,lastState}.{waiting,running,terminated}.{reason,exitCode,startedAt,finishedAt}",
    ),
    ("events", "type reason count firstTimestamp lastTimestamp involvedObject.{kind,namespace,name}"),
    (
        "deployments",
        "spec.{replicas,paused,strategy} status.{observedGeneration,replicas,readyReplicas,updatedReplicas}",
    ),
    ("replicasets", "spec.replicas status.{observedGeneration,replicas,readyReplicas}"),
    (
        "statefulsets",
        "spec.{replicas,updateStrategy} status.{observedGeneration,replicas,readyReplicas,updatedReplicas}",
    ),
    ("daemonsets", "status.{observedGeneration,desiredNumberScheduled,numberReady,updatedNumberScheduled}"),
    (
        "jobs",
        "spec.{completions,parallelism,backoffLimit,suspend} status.{active,succeeded,failed,startTime}",
    ),
    ("cronjobs", "spec.{schedule,timeZone,suspend} status.{lastScheduleTime,lastSuccessfulTime}"),
    (
        "horizontalpodautoscalers",
        "spec.{scaleTargetRef,minReplicas,maxReplicas} status.{currentReplicas,desiredReplicas}",
    ),
    ("poddisruptionbudgets", "spec.{minAvailable,maxUnavailable} status.{currentHealthy,disruptionsAllowed}"),
    ("services", "spec.{type,clusterIP,ports,externalTrafficPolicy} status.loadBalancer"),
    ("endpointslices", "ports endpoints.{addresses,conditions,nodeName}"),
    ("ingresses", "spec.ingressClassName spec.rules.host spec.rules.http.paths.backend status.loadBalancer"),
    ("networkpolicies", "spec.policyTypes"),
    ("networks", ""),
    ("persistentvolumeclaims", "spec.{accessModes,resources,storageClassName,volumeName} status.phase"),
    (
        "persistentvolumes",
        "spec.{capacity,nodeAffinity,storageClassName} spec.claimRef.{namespace,name} status.phase",
    ),
];

/// The reasons of events whose messages hold only names, numbers and skein's own text.
const PLAIN_EVENTS: &str = "AcceptsPods AddressHeld AddressPending AgentAway BackOff CannotStartPods Completed Evicted \
    FailedBinding FailedScheduling NodeCannotStartPods \
    ImageLost ImagePlatformMismatch ImageUnavailable ImageUnderReplicated Killing NoBackend NodeDead NodeHasDiskPressure \
    NodeFit NodeNotReady NodePorts NodeUnfit PortTaken Preempted ProvisioningFailed ProvisioningSucceeded Pulled Pulling RulesNotApplied \
    ScalingReplicaSet Scheduled Started StateDiffers StoreReplaced SuccessfulCreate SuccessfulDelete TaintManagerEviction Thawed";

/// The modules whose errors can quote a pod's or a build's command, environment or output.
const QUOTING_MODULES: [&str; 5] =
    ["agent::pods", "agent::builds", "agent::images::build_cache", "agent::volumes::ownership", "runtime"];
/// Their names in earlier releases, whose lines a log may still have.
const FORMER_QUOTING_MODULES: [&str; 2] = ["agent::node::worker", "agent::node::build"];
/// The fields that are kept in their log lines.
const PLAIN_FIELDS: [&str; 3] = ["pod=", "uid=", "container="];
/// The crates whose log lines are kept.
const LOGGED_CRATES: [&str; 7] =
    ["agent", "control", "images", "ingress", "netfabric", "raft_store", "runtime"];

const REDACTED: &str = "[redacted]";

/// The listed fields of an object.
pub fn summary(object: &Value, fields: &str) -> Value {
    let is_plain = PLAIN_EVENTS.split(' ').any(|reason| object["reason"] == reason);
    let paths = [COMMON_FIELDS, fields, if is_plain { "message" } else { "" }];
    let paths = paths.iter().flat_map(|paths| paths.split_whitespace());
    let paths: Vec<Vec<&str>> = paths.map(|path| path.split('.').collect()).collect();
    select(object, &paths.iter().map(Vec::as_slice).collect::<Vec<_>>())
}

fn select(value: &Value, paths: &[&[&str]]) -> Value {
    match value {
        _ if paths.iter().any(|path| path.is_empty()) => value.clone(),
        Value::Array(items) => items.iter().map(|item| select(item, paths)).collect(),
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| {
                let is_named = |step: &str| {
                    step.trim_matches(['{', '}']).split(',').any(|alternative| alternative == name)
                };
                let subpaths = paths.iter().filter_map(|path| path.split_first());
                let subpaths: Vec<_> =
                    subpaths.filter(|(step, _)| is_named(step)).map(|(_, rest)| rest).collect();
                (!subpaths.is_empty()).then(|| (name.clone(), select(value, &subpaths)))
            };

            Value::Object(fields.iter().filter_map(field).collect::<Map<_, _>>())
        }
        _ => Value::Null,
    }
}

/// skein's own lines from the level `info` up, the locations of panics, and the errors that ended the agent.
pub fn log(text: &str) -> String {
    let mut redacted_log = String::new();
    let mut may_continue_quote = false;
    for line in text.lines() {
        let is_fatal =
            (line.starts_with("thread '") && line.contains(" panicked at ")) || line.starts_with("error: ");
        let time = line.split(' ').next().filter(|word| word.parse::<jiff::Timestamp>().is_ok());
        let safe_line = match time {
            Some(_) => log_line(line),
            None => (is_fatal && !may_continue_quote).then(|| line.into()),
        };

        // A quote may have several lines, and those may look like anything.
        if time.is_some() {
            may_continue_quote = safe_line.as_deref() != Some(line);
        }

        if let Some(safe_line) = safe_line {
            redacted_log += &safe_line;
            redacted_log.push('\n');
        }
    }

    redacted_log
}

fn log_line(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let time = words.next()?;
    let level = words.next()?;

    // At debug level, spans such as `pod{name=a/b}:` precede the module. They are left out.
    let mut module = words.next()?;
    let has_spans = module.contains('{');
    if has_spans {
        while !module.ends_with("}:") {
            module = words.next()?;
        }
        module = words.next()?;
    }

    if !["INFO", "WARN", "ERROR"].contains(&level) || !LOGGED_CRATES.contains(&module.split(':').next()?) {
        return None;
    }

    // A span's fields come from users and could imitate a module, so such a line is always redacted.
    let mut quoting_modules = QUOTING_MODULES.iter().chain(&FORMER_QUOTING_MODULES);
    if !has_spans && !quoting_modules.any(|quoting| module.starts_with(quoting)) {
        return Some(line.into());
    }

    let words: Vec<&str> = words.collect();
    let message_words = words.iter().take_while(|word| !word.contains('=')).count();
    let is_plain = |word: &&&str| PLAIN_FIELDS.iter().any(|field| word.starts_with(field));
    let plain_words = message_words + words[message_words..].iter().take_while(is_plain).count();
    let rest = if plain_words < words.len() { REDACTED } else { "" };

    Some(format!("{time} {level:>5} {module} {} {rest}", words[..plain_words].join(" ")).trim_end().into())
}

/// Removes what looks like a credential: tokens, and the password and query of a URL. This is a second line of defense.
pub fn credentials(text: &str) -> String {
    let is_separator = |c: char| c.is_whitespace() || c == '"' || c == '\\';
    let mut redacted_text = String::with_capacity(text.len());
    for chunk in text.split_inclusive(is_separator) {
        let word = chunk.trim_end_matches(is_separator);
        // Join tokens and JSON Web Tokens.
        let token_start = ["skein1.", "eyJ"].iter().filter_map(|start| word.find(start)).min();
        match (token_start.filter(|position| word.len() - position > 64), word.split_once("://")) {
            (_, Some((scheme, rest))) => {
                let rest = rest
                    .rsplit_once('@')
                    .filter(|_| !rest.contains("@sha256:"))
                    .map_or(rest, |(_, host)| host);
                redacted_text.extend([scheme, "://", rest.split('?').next().unwrap_or_default()]);
            }
            (Some(position), None) => redacted_text.extend([&word[..position], REDACTED]),
            (None, None) => redacted_text.push_str(word),
        }

        redacted_text.push_str(&chunk[word.len()..]);
    }

    redacted_text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_summary_has_only_the_listed_fields() {
        let pod = json!({
            "metadata": {"name": "a", "annotations": {"k": "secret"}, "labels": {"k": "secret"}},
            "spec": {"containers": [{"name": "c", "args": ["secret"], "env": [{"value": "secret"}]}], "volumes": "secret"},
            "status": {"containerStatuses": [{"state": {"terminated": {"exitCode": 1, "message": "secret"}}}]},
        });

        let expected = json!({
            "metadata": {"name": "a"}, "spec": {"containers": [{"name": "c"}], "volumes": null},
            "status": {"containerStatuses": [{"state": {"terminated": {"exitCode": 1}}}]},
        });
        assert_eq!(summary(&pod, KINDS[2].1), expected);

        let message = |reason| summary(&json!({"reason": reason, "message": "text"}), "")["message"].clone();
        assert_eq!(["FailedScheduling", "Unhealthy"].map(message), [json!("text"), Value::Null]);
    }

    #[test]
    fn log_omits_other_crates_and_quoting_errors() {
        let timestamp = "2026-01-01T00:00:00.000001Z";
        let kept_lines =
            format!("{timestamp}  WARN agent::store: slow error=disk\nerror: the store failed\n");
        let text = format!(
            "{kept_lines}{timestamp} DEBUG agent::store: secret\n{timestamp}  INFO hyper::proto: secret\nsecret on a second line\n\
             {timestamp}  WARN agent::node::worker::pod_task: failed pod=a/b error=no secret pod=secret\nerror: secret\n"
        );
        assert_eq!(
            log(&text),
            format!(
                "{kept_lines}{timestamp}  WARN agent::node::worker::pod_task: failed pod=a/b [redacted]\n"
            )
        );
    }

    #[test]
    fn log_keeps_warnings_within_spans() {
        let start = "2026-01-01T00:00:00.000001Z  WARN";
        let line = format!("{start} pod{{uid=1 name=a/b}}: agent::store: failed pod=a/b error=secret\n");
        assert_eq!(log(&line), format!("{start} agent::store: failed pod=a/b [redacted]\n"));
    }

    #[test]
    fn log_redacts_errors_of_pods_and_builds() {
        for module in ["agent::pods::pod_task", "agent::builds"] {
            let start = format!("2026-01-01T00:00:00.000001Z  WARN {module}: failed");
            assert_eq!(log(&format!("{start} error=secret\n")), format!("{start} [redacted]\n"));
        }
    }

    #[test]
    fn tokens_and_the_passwords_and_queries_of_urls_are_removed() {
        let text = format!(
            "\"http://u:p@ss@proxy:3128/a?sig=x\" t=skein1.{0} eyJ{0}\nskein1.example.org é",
            "0".repeat(64)
        );
        assert_eq!(
            credentials(&text),
            "\"http://proxy:3128/a\" t=[redacted] [redacted]\nskein1.example.org é"
        );
    }

    #[test]
    fn every_quoting_module_exists() {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for module in QUOTING_MODULES {
            let (package, path) = module.split_once("::").unwrap_or((module, "lib"));
            let file = format!("src/{}.rs", path.replace("::", "/"));

            // Every part of the agent logs as `agent` (cli/src/logging.rs).
            let parts = std::fs::read_dir(repository.join(package)).into_iter().flatten();
            let mut crates: Vec<_> = parts.map(|part| part.unwrap().path()).collect();
            crates.push(repository.join("crates").join(package));

            let exists = crates.iter().any(|directory| directory.join(&file).exists());
            assert!(exists, "{module} has moved: list its new name, and keep this one as a former name");
        }
    }
}
