//! Tests Jobs.

use serde_json::{Value, json};

use super::fixture::{DAYS_TO_1970, Fixture};

fn create_job(fixture: &mut Fixture, extra: Value) {
    let template = json!({"metadata": {"labels": {"job-name": "j"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
    let mut body = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
    for (key, value) in extra.as_object().unwrap() {
        body["spec"][key] = value.clone();
    }

    fixture.create("Job", body);
    fixture.converge();
}

fn finish_all(fixture: &mut Fixture, phase: &str) {
    for pod in fixture.active_pods() {
        fixture.set_pod_status(&pod, phase, false);
    }
    fixture.settle();
}

/// The type and reason of the Job's last condition.
fn last_condition(fixture: &Fixture) -> (String, String) {
    let job = fixture.get("Job", "j").unwrap();
    let last = job.list("/status/conditions").last().cloned().unwrap_or_default();
    (last["type"].as_str().unwrap_or("").into(), last["reason"].as_str().unwrap_or("").into())
}

#[test]
fn job_runs_to_completion_and_keeps_its_pods() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"completions": 5, "parallelism": 2}));
    assert_eq!(fixture.active_pods().len(), 2);

    for _ in 0..3 {
        finish_all(&mut fixture, "Succeeded");
        fixture.converge();
    }

    let job = fixture.get("Job", "j").unwrap();
    assert_eq!(
        (job.int("/status/succeeded"), job.int("/status/active"), fixture.list("Pod").len()),
        (5, 0, 5)
    );
    assert_eq!(last_condition(&fixture), ("Complete".into(), "CompletionsReached".into()));
    assert!(!job.text("/status/completionTime").is_empty() && fixture.event_count("Completed") == 1);
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn failed_pods_are_retried_with_exponential_backoff() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"backoffLimit": 3}));

    for backoff in [10, 20, 40] {
        finish_all(&mut fixture, "Failed");
        fixture.advance(backoff - 2);
        assert_eq!(fixture.active_pods().len(), 0, "{backoff}");

        fixture.advance(3);
        fixture.converge();
        assert_eq!(fixture.active_pods().len(), 1, "{backoff}");
    }

    finish_all(&mut fixture, "Failed");
    assert_eq!(last_condition(&fixture), ("Failed".into(), "BackoffLimitExceeded".into()));

    fixture.advance(1_000);
    assert_eq!(
        (fixture.active_pods().len(), fixture.list("Pod").len(), fixture.event_count("BackoffLimitExceeded")),
        (0, 4, 1)
    );
}

#[test]
fn retry_that_succeeds_completes_the_job() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({}));
    finish_all(&mut fixture, "Failed");
    fixture.advance(11);
    fixture.converge();
    finish_all(&mut fixture, "Succeeded");
    assert_eq!(last_condition(&fixture).0, "Complete");

    let job = fixture.get("Job", "j").unwrap();
    assert_eq!((job.int("/status/succeeded"), job.int("/status/failed")), (1, 1));
}

#[test]
fn exceeding_the_active_deadline_fails_the_job() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"activeDeadlineSeconds": 30}));
    fixture.advance(29);
    assert_eq!(fixture.active_pods().len(), 1);

    fixture.advance(2);
    assert_eq!((last_condition(&fixture).1, fixture.active_pods().len()), ("DeadlineExceeded".into(), 0));
}

#[test]
fn suspended_job_has_no_pods_until_it_is_resumed() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"suspend": true}));
    assert_eq!((fixture.list("Pod").len(), last_condition(&fixture).1), (0, "JobSuspended".into()));

    fixture.change("Job", "j", |job| job.set(&["spec", "suspend"], json!(false)));
    fixture.converge();
    assert_eq!((fixture.active_pods().len(), last_condition(&fixture).1), (1, "JobResumed".into()));
}

#[test]
fn container_restarts_count_towards_the_backoff_limit() {
    for (limit, restarts, list, reason) in [
        (2, 1, "containerStatuses", ""),
        (2, 2, "containerStatuses", "BackoffLimitExceeded"),
        (2, 2, "initContainerStatuses", "BackoffLimitExceeded"),
        (0, 0, "containerStatuses", ""),
        (0, 1, "containerStatuses", "BackoffLimitExceeded"),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        let spec = json!({"restartPolicy": "OnFailure", "containers": [{"name": "c", "image": "x:1"}]});
        create_job(&mut fixture, json!({"backoffLimit": limit, "template": {"spec": spec}}));

        let name = fixture.active_pods()[0].name().to_string();
        fixture.change("Pod", &name, |pod| {
            pod.set(&["status", list], json!([{"name": "c", "restartCount": restarts}]))
        });
        fixture.settle();
        assert_eq!(last_condition(&fixture).1, reason, "{restarts} of {limit} in {list}");
    }
}

#[test]
fn failed_condition_waits_for_pods_to_terminate() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"activeDeadlineSeconds": 30}));
    fixture.advance(31);
    assert_eq!(last_condition(&fixture), ("FailureTarget".into(), "DeadlineExceeded".into()));
    assert_eq!(fixture.event_count("DeadlineExceeded"), 0);

    fixture.converge();
    assert_eq!(last_condition(&fixture), ("Failed".into(), "DeadlineExceeded".into()));
    assert_eq!((fixture.event_count("DeadlineExceeded"), fixture.settle()), (1, 0));
}

#[test]
fn job_managed_by_another_controller_is_ignored() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"managedBy": "example.com/queue"}));
    assert!(
        fixture.list("Pod").is_empty()
            && fixture.get("Job", "j").unwrap().text("/status/startTime").is_empty()
    );
}

#[test]
fn pod_replacement_policy_can_wait_for_termination() {
    for (policy, pods) in [("TerminatingOrFailed", 1), ("Failed", 0)] {
        let mut fixture = Fixture::new(&["a"]);
        create_job(&mut fixture, json!({"podReplacementPolicy": policy}));

        let name = fixture.active_pods()[0].name().to_string();
        fixture.change("Pod", &name, |pod| {
            pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"))
        });
        fixture.settle();
        assert_eq!(fixture.active_pods().len(), pods, "{policy}");

        fixture.converge();
        assert_eq!(fixture.active_pods().len(), 1);
    }
}

#[test]
fn finished_job_is_deleted_after_its_ttl() {
    let mut fixture = Fixture::new(&["a"]);
    create_job(&mut fixture, json!({"ttlSecondsAfterFinished": 60}));
    finish_all(&mut fixture, "Succeeded");
    fixture.advance(58);
    assert!(fixture.get("Job", "j").is_some());

    fixture.advance(4);
    fixture.converge();
    assert!(fixture.get("Job", "j").is_none() && fixture.list("Pod").is_empty());
}

#[test]
fn job_result_is_visible_with_a_ttl_of_zero() {
    for (phase, condition) in [("Succeeded", "Complete"), ("Failed", "Failed")] {
        let mut fixture = Fixture::new(&["a"]);
        create_job(&mut fixture, json!({"ttlSecondsAfterFinished": 0, "backoffLimit": 0}));
        let start_revision = fixture.view().revision();
        finish_all(&mut fixture, phase);
        fixture.advance(3);
        assert!(crate::conditions::is_true(&fixture.get("Job", "j").unwrap(), condition));

        fixture.advance(3);
        assert!(fixture.get("Job", "j").is_none());
        let view = fixture.view();
        let changes =
            view.changes(start_revision).unwrap().filter(|change| change.key().starts_with(b"o/batch/jobs/"));
        let last_version = changes.filter_map(|change| change.before.as_ref()).last().unwrap();
        assert!(
            crate::conditions::is_true(&api::Object::from_slice(last_version.value()).unwrap(), condition),
            "{phase}"
        );
    }
}

#[test]
fn deadline_restarts_after_a_clock_correction() {
    // The offsets of the node that creates the Job, and of the leader that starts it.
    for (creator_offset, leader_offset) in
        [(0, DAYS_TO_1970), (DAYS_TO_1970, DAYS_TO_1970), (0, -400), (400, 400)]
    {
        let mut fixture = Fixture::new(&["a"]);
        fixture.offset_clock(creator_offset);
        create_job(&mut fixture, json!({"activeDeadlineSeconds": 3600, "suspend": true}));
        fixture.offset_clock(leader_offset);
        fixture.change("Job", "j", |job| job.set(&["spec", "suspend"], json!(false)));
        fixture.converge();

        fixture.offset_clock(0);
        fixture.advance(3599);
        assert_eq!(fixture.active_pods().len(), 1, "{creator_offset}, {leader_offset}");
        fixture.advance(2);
        assert_eq!(last_condition(&fixture).1, "DeadlineExceeded", "{creator_offset}, {leader_offset}");
    }
}

#[test]
fn failure_in_the_future_does_not_delay_the_next_pod() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.offset_clock(400);
    create_job(&mut fixture, json!({}));
    finish_all(&mut fixture, "Failed");
    assert!(fixture.active_pods().is_empty());

    fixture.offset_clock(0);
    fixture.converge();
    assert_eq!(fixture.active_pods().len(), 1);
}
