//! Tests Jobs.

use serde_json::{Value, json};

use super::bed::Bed;

fn job(bed: &mut Bed, extra: Value) {
    let template = json!({"metadata": {"labels": {"job-name": "j"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
    let mut body = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
    for (key, value) in extra.as_object().unwrap() {
        body["spec"][key] = value.clone();
    }
    bed.create("Job", body);
    bed.converge();
}

fn end_all(bed: &mut Bed, phase: &str) {
    for pod in bed.active() {
        bed.set_pod(&pod, phase, false);
    }
    bed.settle();
}

fn condition(bed: &Bed) -> (String, String) {
    let job = bed.get("Job", "j").unwrap();
    let last = job.list("/status/conditions").last().cloned().unwrap_or_default();
    (last["type"].as_str().unwrap_or("").into(), last["reason"].as_str().unwrap_or("").into())
}

#[test]
fn a_job_runs_to_completion_and_keeps_its_pods() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"completions": 5, "parallelism": 2}));
    assert_eq!(bed.active().len(), 2);
    for _ in 0..3 {
        end_all(&mut bed, "Succeeded");
        bed.converge();
    }
    let job = bed.get("Job", "j").unwrap();
    assert_eq!((job.int("/status/succeeded"), job.int("/status/active"), bed.list("Pod").len()), (5, 0, 5));
    assert_eq!(condition(&bed), ("Complete".into(), "CompletionsReached".into()));
    assert!(!job.text("/status/completionTime").is_empty() && bed.told("Completed") == 1);
    assert_eq!(bed.settle(), 0);
}

#[test]
fn failures_are_tried_again_after_a_doubling_pause() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"backoffLimit": 3}));
    for pause in [10, 20, 40] {
        end_all(&mut bed, "Failed");
        bed.pass(pause - 2);
        assert_eq!(bed.active().len(), 0, "{pause}");
        bed.pass(3);
        bed.converge();
        assert_eq!(bed.active().len(), 1, "{pause}");
    }
    end_all(&mut bed, "Failed");
    assert_eq!(condition(&bed), ("Failed".into(), "BackoffLimitExceeded".into()));
    bed.pass(1_000);
    assert_eq!((bed.active().len(), bed.list("Pod").len(), bed.told("BackoffLimitExceeded")), (0, 4, 1));
}

#[test]
fn a_retry_that_succeeds_completes_the_job() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({}));
    end_all(&mut bed, "Failed");
    bed.pass(11);
    bed.converge();
    end_all(&mut bed, "Succeeded");
    assert_eq!(condition(&bed).0, "Complete");
    let job = bed.get("Job", "j").unwrap();
    assert_eq!((job.int("/status/succeeded"), job.int("/status/failed")), (1, 1));
}

#[test]
fn a_deadline_ends_a_job() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"activeDeadlineSeconds": 30}));
    bed.pass(29);
    assert_eq!(bed.active().len(), 1);
    bed.pass(2);
    assert_eq!((condition(&bed).1, bed.active().len()), ("DeadlineExceeded".into(), 0));
}

#[test]
fn a_suspended_job_has_no_pods_until_it_is_resumed() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"suspend": true}));
    assert_eq!((bed.list("Pod").len(), condition(&bed).1), (0, "JobSuspended".into()));
    bed.change("Job", "j", |job| job.set(&["spec", "suspend"], json!(false)));
    bed.converge();
    assert_eq!((bed.active().len(), condition(&bed).1), (1, "JobResumed".into()));
}

#[test]
fn restarts_in_place_count_towards_the_limit() {
    for (limit, restarts, list, reason) in [
        (2, 1, "containerStatuses", ""),
        (2, 2, "containerStatuses", "BackoffLimitExceeded"),
        (2, 2, "initContainerStatuses", "BackoffLimitExceeded"),
        (0, 0, "containerStatuses", ""),
        (0, 1, "containerStatuses", "BackoffLimitExceeded"),
    ] {
        let mut bed = Bed::new(&["a"]);
        let spec = json!({"restartPolicy": "OnFailure", "containers": [{"name": "c", "image": "x:1"}]});
        job(&mut bed, json!({"backoffLimit": limit, "template": {"spec": spec}}));
        let name = bed.active()[0].name().to_string();
        bed.change("Pod", &name, |pod| {
            pod.set(&["status", list], json!([{"name": "c", "restartCount": restarts}]))
        });
        bed.settle();
        assert_eq!(condition(&bed).1, reason, "{restarts} of {limit} in {list}");
    }
}

#[test]
fn a_failed_job_says_so_when_its_pods_have_ended() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"activeDeadlineSeconds": 30}));
    bed.pass(31);
    assert_eq!(condition(&bed), ("FailureTarget".into(), "DeadlineExceeded".into()));
    assert_eq!(bed.told("DeadlineExceeded"), 0);
    bed.converge();
    assert_eq!(condition(&bed), ("Failed".into(), "DeadlineExceeded".into()));
    assert_eq!((bed.told("DeadlineExceeded"), bed.settle()), (1, 0));
}

#[test]
fn a_job_that_is_managed_elsewhere_is_left_alone() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"managedBy": "example.com/queue"}));
    assert!(bed.list("Pod").is_empty() && bed.get("Job", "j").unwrap().text("/status/startTime").is_empty());
}

#[test]
fn the_next_try_can_wait_for_the_end_of_the_last() {
    for (policy, pods) in [("TerminatingOrFailed", 1), ("Failed", 0)] {
        let mut bed = Bed::new(&["a"]);
        job(&mut bed, json!({"podReplacementPolicy": policy}));
        let name = bed.active()[0].name().to_string();
        bed.change("Pod", &name, |pod| {
            pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"))
        });
        bed.settle();
        assert_eq!(bed.active().len(), pods, "{policy}");
        bed.converge();
        assert_eq!(bed.active().len(), 1);
    }
}

#[test]
fn a_finished_job_goes_after_its_time_to_live() {
    let mut bed = Bed::new(&["a"]);
    job(&mut bed, json!({"ttlSecondsAfterFinished": 60}));
    end_all(&mut bed, "Succeeded");
    bed.pass(58);
    assert!(bed.get("Job", "j").is_some());
    bed.pass(4);
    bed.converge();
    assert!(bed.get("Job", "j").is_none() && bed.list("Pod").is_empty());
}
