//! Tests Indexed Jobs, and the failure and success policies.

use api::Object;
use serde_json::{Value, json};

use super::fixture::Fixture;

const INDEX: &str = "batch.kubernetes.io/job-completion-index";

fn create_job(fixture: &mut Fixture, extra: Value) {
    let containers = json!([{"name": "c", "image": "x:1"}, {"name": "own", "image": "x:1", "env": [{"name": "JOB_COMPLETION_INDEX", "value": "mine"}]}]);
    let template = json!({"spec": {"restartPolicy": "Never", "initContainers": [{"name": "i", "image": "x:1"}], "containers": containers}});
    let mut body = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
    body["spec"].as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    fixture.create("Job", body);
    fixture.converge();
}

fn indexed(completions: i64, parallelism: i64) -> Value {
    json!({"completionMode": "Indexed", "completions": completions, "parallelism": parallelism})
}

fn merged(mut spec: Value, extra: Value) -> Value {
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    spec
}

fn running_indexes(fixture: &Fixture) -> Vec<String> {
    let mut indexes: Vec<String> =
        fixture.active_pods().iter().map(|pod| pod.annotation(INDEX).unwrap_or("none").to_string()).collect();
    indexes.sort();
    indexes
}

/// Terminates the pod of an index with this exit code.
fn finish(fixture: &mut Fixture, index: &str, code: i64) -> Object {
    let pod =
        fixture.active_pods().into_iter().find(|pod| pod.annotation(INDEX).unwrap_or("") == index).unwrap();
    fixture.change("Pod", pod.name(), |pod| {
        pod.set(
            &["status", "containerStatuses"],
            json!([{"name": "c", "state": {"terminated": {"exitCode": code}}}]),
        )
    });

    fixture.set_pod_status(&pod, if code == 0 { "Succeeded" } else { "Failed" }, false);
    fixture.settle();
    pod
}

fn status(fixture: &Fixture, field: &str) -> String {
    fixture.get("Job", "j").unwrap().text(&format!("/status/{field}")).to_string()
}

fn final_condition(fixture: &mut Fixture) -> (String, String, String) {
    fixture.converge();
    let job = fixture.get("Job", "j").unwrap();
    let last = job.list("/status/conditions").last().cloned().unwrap_or_default();
    let text = |field: &str| last[field].as_str().unwrap_or("").to_string();
    (text("type"), text("reason"), text("message"))
}

#[test]
fn each_index_succeeds_once() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, indexed(4, 2));
    assert_eq!(running_indexes(&fixture), ["0", "1"]);

    finish(&mut fixture, "1", 0);
    assert_eq!(
        (running_indexes(&fixture), status(&fixture, "completedIndexes")),
        (vec!["0".into(), "2".into()], "1".into())
    );

    finish(&mut fixture, "0", 1);
    fixture.advance(11);
    assert_eq!(running_indexes(&fixture), ["0", "2"], "a failed index is retried");

    for index in ["2", "0", "3"] {
        finish(&mut fixture, index, 0);
    }

    assert_eq!(
        (status(&fixture, "completedIndexes").as_str(), final_condition(&mut fixture).0.as_str()),
        ("0-3", "Complete")
    );
    assert_eq!(fixture.get("Job", "j").unwrap().int("/status/succeeded"), 4);
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn pod_gets_its_completion_index() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, indexed(1, 1));
    let pod = fixture.active_pods().remove(0);
    assert!(pod.name().starts_with("j-0-") && pod.name().len() == "j-0-".len() + 5, "{}", pod.name());
    assert_eq!(
        (pod.text("/spec/hostname"), pod.label(INDEX), pod.annotation(INDEX)),
        ("j-0", Some("0"), Some("0"))
    );

    let path = json!(format!("metadata.labels['{INDEX}']"));
    for container in ["/spec/initContainers/0", "/spec/containers/0"] {
        let variable = pod.0.pointer(container).unwrap()["env"][0].clone();
        assert_eq!(
            (&variable["name"], &variable["valueFrom"]["fieldRef"]["fieldPath"]),
            (&json!("JOB_COMPLETION_INDEX"), &path)
        );
    }

    assert_eq!(
        pod.0["spec"]["containers"][1]["env"],
        json!([{"name": "JOB_COMPLETION_INDEX", "value": "mine"}])
    );
}

#[test]
fn backoff_limit_per_index_fails_indexes_separately() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, merged(indexed(3, 3), json!({"backoffLimitPerIndex": 1})));
    finish(&mut fixture, "1", 1);
    fixture.advance(11);
    let second_attempt = finish(&mut fixture, "1", 1);
    assert_eq!(second_attempt.annotation("batch.kubernetes.io/job-index-failure-count"), Some("1"));

    fixture.advance(600);
    assert_eq!(
        (running_indexes(&fixture), status(&fixture, "failedIndexes")),
        (vec!["0".into(), "2".into()], "1".into())
    );

    finish(&mut fixture, "0", 0);
    finish(&mut fixture, "2", 0);
    assert_eq!(final_condition(&mut fixture).1, "FailedIndexes");
    assert_eq!(status(&fixture, "completedIndexes"), "0,2");
}

#[test]
fn exceeding_max_failed_indexes_fails_the_job() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(
        &mut fixture,
        merged(indexed(5, 5), json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 1})),
    );
    finish(&mut fixture, "1", 1);
    assert_eq!(running_indexes(&fixture).len(), 4);

    finish(&mut fixture, "3", 1);
    assert_eq!(
        (final_condition(&mut fixture).1.as_str(), running_indexes(&fixture).len()),
        ("MaxFailedIndexesExceeded", 0)
    );
}

fn policy_for_exit_code(action: &str) -> Value {
    let rule =
        json!({"action": action, "onExitCodes": {"containerName": "c", "operator": "In", "values": [42]}});
    json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule]}})
}

#[test]
fn pod_failure_policy_matches_exit_codes() {
    for (action, code, expected) in [
        ("FailJob", 42, "PodFailurePolicy"),
        ("FailJob", 1, "BackoffLimitExceeded"),
        ("Ignore", 42, ""),
        ("Ignore", 1, "BackoffLimitExceeded"),
        ("Count", 42, "BackoffLimitExceeded"),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        create_job(&mut fixture, policy_for_exit_code(action));

        let pod = finish(&mut fixture, "", code);
        let (_, reason, message) = final_condition(&mut fixture);
        assert_eq!(reason, expected, "{action} {code}");

        if reason == "PodFailurePolicy" {
            let expected_message = format!(
                "Container c for pod default/{} failed with exit code 42 matching FailJob rule at index 0",
                pod.name()
            );
            assert_eq!(message, expected_message);
        }

        fixture.advance(11);
        assert_eq!(fixture.active_pods().len(), usize::from(reason.is_empty()), "{action} {code}");
    }
}

#[test]
fn exit_code_can_fail_an_index() {
    let mut fixture = Fixture::new(&["a"]);
    let rule = json!({"action": "FailIndex", "onExitCodes": {"operator": "NotIn", "values": [1]}});
    let extra = json!({"backoffLimitPerIndex": 5, "podFailurePolicy": {"rules": [rule]}});
    create_job(&mut fixture, merged(indexed(2, 2), extra));
    finish(&mut fixture, "0", 42);
    finish(&mut fixture, "1", 1);
    fixture.advance(11);
    assert_eq!(
        (running_indexes(&fixture), status(&fixture, "failedIndexes")),
        (vec!["1".into()], "0".into())
    );
}

#[test]
fn pod_failure_policy_can_ignore_disruptions() {
    let mut fixture = Fixture::new(&["a"]);
    let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]});
    create_job(&mut fixture, json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule]}}));

    let name = fixture.active_pods()[0].name().to_string();
    fixture.change("Pod", &name, |pod| {
        pod.set(&["status", "phase"], json!("Failed"));
        pod.set(&["status", "conditions"], json!([{"type": "DisruptionTarget", "status": "True"}]));
    });
    fixture.advance(11);
    assert_eq!((final_condition(&mut fixture).0.as_str(), fixture.active_pods().len()), ("", 1));
    assert_eq!(fixture.get("Job", "j").unwrap().int("/status/failed"), 0);
}

#[test]
fn success_policy_completes_a_job_early() {
    for (rule, needed_indexes) in [
        (json!({"succeededIndexes": "0,2"}), ["0", "2"].as_slice()),
        (json!({"succeededIndexes": "1-3", "succeededCount": 1}), &["0", "2"]),
        (json!({"succeededCount": 3}), &["0", "1", "3"]),
        (json!({"succeededCount": 4}), &["0", "1", "2", "3"]),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        create_job(&mut fixture, merged(indexed(4, 4), json!({"successPolicy": {"rules": [rule]}})));

        for (finished_count, index) in needed_indexes.iter().enumerate() {
            assert_eq!(running_indexes(&fixture).len(), 4 - finished_count, "{rule}");
            finish(&mut fixture, index, 0);
        }

        let expected = ("Complete".into(), "SuccessPolicy".into(), "Matched rules at index 0".into());
        assert_eq!((final_condition(&mut fixture), running_indexes(&fixture).len()), (expected, 0), "{rule}");
    }
}
