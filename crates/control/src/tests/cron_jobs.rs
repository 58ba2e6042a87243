//! Tests CronJobs. The simulated clock starts on a Friday at 08:00 UTC.

use serde_json::{Value, json};

use super::fixture::{DAYS_TO_1970, Fixture, kind};

const HOUR: u64 = 3_600;

fn create_cron_job(fixture: &mut Fixture, extra: Value) {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]});
    let job = json!({"metadata": {"labels": {"team": "a"}, "annotations": {"note": "b"}}, "spec": {"template": {"spec": pod}}});
    let mut spec = json!({"schedule": "30 * * * *", "jobTemplate": job});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    fixture.create("CronJob", json!({"metadata": {"name": "c"}, "spec": spec}));
    fixture.settle();
}

fn job_names(fixture: &Fixture) -> Vec<String> {
    fixture.list("Job").iter().map(|job| job.name().to_string()).collect()
}

/// The number of active Jobs, `lastScheduleTime` and `lastSuccessfulTime`.
fn status(fixture: &Fixture) -> (usize, String, String) {
    let cron = fixture.get("CronJob", "c").unwrap();
    let text =
        |field: &str| cron.text(&format!("/status/{field}")).replace("2027-01-", "").replace(":00Z", "");
    (cron.list("/status/active").len(), text("lastScheduleTime"), text("lastSuccessfulTime"))
}

fn finish_all(fixture: &mut Fixture, phase: &str) {
    fixture.converge();
    for pod in fixture.active_pods() {
        fixture.set_pod_status(&pod, phase, false);
    }
    fixture.converge();
}

#[test]
fn job_is_created_at_the_scheduled_time() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({}));
    fixture.advance(HOUR / 2 - 1);
    assert!(job_names(&fixture).is_empty());

    fixture.advance(1);
    // The suffix is the scheduled time in minutes since the Unix epoch.
    assert_eq!(job_names(&fixture), ["c-30000030"]);
    assert_eq!((status(&fixture), fixture.active_pods().len()), ((1, "15T08:30".into(), String::new()), 1));

    let job = fixture.get("Job", "c-30000030").unwrap();
    let due = job.annotation("batch.kubernetes.io/cronjob-scheduled-timestamp");
    assert_eq!(
        (job.label("team"), job.annotation("note"), due),
        (Some("a"), Some("b"), Some("2027-01-15T08:30:00Z"))
    );
    assert_eq!(job.list("/metadata/ownerReferences")[0]["kind"], "CronJob");
    assert!(api::validate::create(kind("Job"), &job).is_ok(), "the Job passes API validation");

    finish_all(&mut fixture, "Succeeded");
    assert_eq!(status(&fixture), (0, "15T08:30".into(), "15T08:30".into()));
    assert_eq!(
        (fixture.event_count("SuccessfulCreate"), fixture.event_count("SawCompletedJob"), fixture.settle()),
        (2, 1, 0)
    );
}

#[test]
fn schedule_uses_the_time_zone() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({"schedule": "0 6 * * *", "timeZone": "America/New_York"}));
    fixture.advance(4 * HOUR);
    let job = &fixture.list("Job")[0];
    let due = job.annotation("batch.kubernetes.io/cronjob-scheduled-timestamp");
    assert_eq!((status(&fixture).1.as_str(), due), ("15T11:00", Some("2027-01-15T06:00:00-05:00")));
}

#[test]
fn finished_jobs_are_kept_up_to_the_history_limit() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({"successfulJobsHistoryLimit": 2}));

    for phase in ["Succeeded", "Succeeded", "Succeeded", "Succeeded"] {
        fixture.advance(HOUR);
        finish_all(&mut fixture, phase);
    }

    assert_eq!(job_names(&fixture), ["c-30000150", "c-30000210"]);
    assert_eq!(
        (fixture.list("Pod").len(), fixture.event_count("SuccessfulDelete"), fixture.settle()),
        (2, 2, 0)
    );
}

#[test]
fn concurrency_policy_applies_to_overlapping_runs() {
    for (policy, jobs_after, active) in [
        ("Allow", vec!["c-30000030", "c-30000090"], 2),
        ("Forbid", vec!["c-30000030"], 1),
        ("Replace", vec!["c-30000090"], 1),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        create_cron_job(&mut fixture, json!({"concurrencyPolicy": policy}));

        for _ in 0..2 {
            fixture.advance(HOUR);
            fixture.converge();
        }

        assert_eq!(
            (job_names(&fixture), status(&fixture).0, fixture.active_pods().len()),
            (jobs_after.iter().map(ToString::to_string).collect(), active, active),
            "{policy}"
        );
    }
}

#[test]
fn forbidden_run_starts_after_the_previous_one() {
    for (deadline, job_count) in [(json!(null), 2), (json!(600), 1)] {
        let mut fixture = Fixture::new(&["a"]);
        create_cron_job(
            &mut fixture,
            json!({"concurrencyPolicy": "Forbid", "startingDeadlineSeconds": deadline}),
        );
        fixture.advance(HOUR);
        fixture.advance(HOUR);
        finish_all(&mut fixture, "Succeeded");
        assert_eq!(job_names(&fixture).len(), job_count, "{deadline}");
    }
}

#[test]
fn only_the_latest_missed_run_is_started() {
    for (schedule, downtime, expected) in [
        ("30 * * * *", 5 * HOUR, "MissSchedule"),
        ("* * * * *", 5 * HOUR, "TooManyMissedTimes"),
        ("30 * * * *", HOUR, ""),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        create_cron_job(&mut fixture, json!({"schedule": schedule}));

        // There is no leader for hours, then several leader changes.
        fixture.millis += downtime * 1000;
        for _ in 0..3 {
            fixture.new_leader();
            fixture.settle();
        }

        assert_eq!(job_names(&fixture).len(), 1, "{schedule}");
        let warning_counts = ["MissSchedule", "TooManyMissedTimes"].map(|reason| fixture.event_count(reason));
        assert_eq!(
            warning_counts,
            ["MissSchedule", "TooManyMissedTimes"].map(|reason| usize::from(reason == expected))
        );

        fixture.advance(HOUR);
        assert!(job_names(&fixture).len() > 1, "later runs still create Jobs");
    }
}

#[test]
fn run_past_its_starting_deadline_is_skipped() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({"startingDeadlineSeconds": 60}));
    fixture.millis += HOUR * 1000;
    fixture.new_leader();
    fixture.settle();
    assert!(job_names(&fixture).is_empty());

    fixture.advance(HOUR / 2);
    assert_eq!((status(&fixture).1.as_str(), fixture.event_count("MissSchedule")), ("15T09:30", 1));
}

#[test]
fn forward_clock_jump_starts_the_due_run() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({"schedule": "@daily"}));
    fixture.wall_offset_ms += 20 * HOUR as i64 * 1000;
    fixture.advance(60);
    assert_eq!(status(&fixture).1, "16T00:00");
}

#[test]
fn changed_schedule_does_not_start_past_runs() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({}));
    fixture.advance(HOUR);

    let now = api::duration::rfc3339(fixture.now().wall);
    fixture.change("CronJob", "c", |cron| {
        cron.set(&["spec", "schedule"], json!("45 * * * *"));
        cron.set(&["metadata", "annotations", api::cron::SINCE], json!(now));
    });
    fixture.advance(HOUR / 2);
    assert_eq!(job_names(&fixture).len(), 1);

    fixture.advance(HOUR / 4);
    assert_eq!((job_names(&fixture).len(), status(&fixture).1.as_str()), (2, "15T09:45"));
}

#[test]
fn suspended_cron_job_creates_no_jobs() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({"suspend": true}));
    fixture.advance(2 * HOUR);
    assert!(job_names(&fixture).is_empty());

    fixture.change("CronJob", "c", |cron| cron.set(&["spec", "suspend"], json!(false)));
    fixture.settle();
    assert_eq!(status(&fixture).1, "15T09:30");
}

#[test]
fn manually_created_job_does_not_count_as_active() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({"concurrencyPolicy": "Forbid"}));

    let owner = fixture.get("CronJob", "c").unwrap();
    let reference = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": owner.uid(), "controller": true});
    let metadata = json!({"name": "now", "annotations": {"cronjob.kubernetes.io/instantiate": "manual"}, "ownerReferences": [reference]});
    fixture.create("Job", json!({"metadata": metadata, "spec": owner.0["spec"]["jobTemplate"]["spec"]}));
    fixture.converge();
    assert_eq!(status(&fixture), (0, String::new(), String::new()));

    fixture.advance(HOUR / 2);
    assert_eq!(
        (job_names(&fixture).len(), status(&fixture).0),
        (2, 1),
        "a manual Job does not block a scheduled run"
    );

    finish_all(&mut fixture, "Succeeded");
    assert_eq!(
        (status(&fixture).0, fixture.event_count("SawCompletedJob"), fixture.event_count("MissingJob")),
        (0, 1, 0)
    );
}

#[test]
fn deleting_a_cron_job_deletes_its_jobs() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({}));
    fixture.advance(HOUR);
    fixture.converge();
    fixture.delete("CronJob", "c", None);
    fixture.converge();
    assert!(job_names(&fixture).is_empty() && fixture.list("Pod").is_empty());
}

#[test]
fn schedule_resumes_after_a_clock_correction() {
    for (is_created_ahead, hours_ahead) in [(false, 1), (true, 1), (true, 0)] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.offset_clock(if is_created_ahead { 400 } else { 0 });
        create_cron_job(&mut fixture, json!({"successfulJobsHistoryLimit": 1}));
        fixture.offset_clock(400);
        fixture.advance(hours_ahead * HOUR);
        finish_all(&mut fixture, "Succeeded");

        fixture.offset_clock(0);
        fixture.settle();
        assert_eq!(status(&fixture), (0, String::new(), String::new()));

        fixture.advance((2 - hours_ahead) * HOUR);
        finish_all(&mut fixture, "Succeeded");
        assert_eq!(job_names(&fixture), ["c-30000090"]);
        assert_eq!(status(&fixture), (0, "15T09:30".into(), "15T10:00".into()));
        assert_eq!((fixture.event_count("ClockSkew"), fixture.settle()), (1, 0));
    }
}

#[test]
fn lagging_clock_repeats_no_run() {
    for offset_ms in [DAYS_TO_1970 * 86_400_000, -45 * 60_000] {
        let mut fixture = Fixture::new(&["a"]);
        create_cron_job(&mut fixture, json!({}));
        fixture.advance(HOUR / 2);
        finish_all(&mut fixture, "Succeeded");
        let before = fixture.get("CronJob", "c");

        fixture.wall_offset_ms = offset_ms;
        fixture.advance(HOUR);
        assert_eq!((fixture.get("CronJob", "c"), job_names(&fixture).len()), (before, 1));
    }
}

#[test]
fn schedule_is_rewritten_only_by_a_trusted_clock() {
    let mut fixture = Fixture::new(&["a"]);
    create_cron_job(&mut fixture, json!({}));
    fixture.advance(HOUR / 2);
    finish_all(&mut fixture, "Succeeded");
    let before = fixture.get("CronJob", "c");

    fixture.control.set_clock_trusted(false);
    fixture.offset_clock(-400);
    fixture.advance(HOUR);
    assert_eq!((fixture.get("CronJob", "c"), job_names(&fixture).len()), (before, 1));

    fixture.control.set_clock_trusted(true);
    fixture.settle();
    assert_eq!(fixture.event_count("ClockSkew"), 1);
}
