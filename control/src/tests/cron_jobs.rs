//! Tests CronJobs. The simulated clock starts on a Friday at 08:00 UTC.

use serde_json::{Value, json};

use super::bed::{Bed, kind};

const HOUR: u64 = 3_600;

fn cron(bed: &mut Bed, extra: Value) {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]});
    let job = json!({"metadata": {"labels": {"team": "a"}, "annotations": {"note": "b"}}, "spec": {"template": {"spec": pod}}});
    let mut spec = json!({"schedule": "30 * * * *", "jobTemplate": job});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    bed.create("CronJob", json!({"metadata": {"name": "c"}, "spec": spec}));
    bed.settle();
}

fn jobs(bed: &Bed) -> Vec<String> {
    bed.list("Job").iter().map(|job| job.name().to_string()).collect()
}

/// What the status says: active jobs, last run, last success.
fn status(bed: &Bed) -> (usize, String, String) {
    let cron = bed.get("CronJob", "c").unwrap();
    let text =
        |field: &str| cron.text(&format!("/status/{field}")).replace("2027-01-", "").replace(":00Z", "");
    (cron.list("/status/active").len(), text("lastScheduleTime"), text("lastSuccessfulTime"))
}

fn end_all(bed: &mut Bed, phase: &str) {
    bed.converge();
    for pod in bed.active() {
        bed.set_pod(&pod, phase, false);
    }
    bed.converge();
}

#[test]
fn a_job_is_made_when_the_schedule_comes_due() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({}));
    bed.pass(HOUR / 2 - 1);
    assert!(jobs(&bed).is_empty());
    bed.pass(1);
    // Minutes since 1970.
    assert_eq!(jobs(&bed), ["c-30000030"]);
    assert_eq!((status(&bed), bed.active().len()), ((1, "15T08:30".into(), String::new()), 1));
    let job = bed.get("Job", "c-30000030").unwrap();
    let due = job.annotation("batch.kubernetes.io/cronjob-scheduled-timestamp");
    assert_eq!(
        (job.label("team"), job.annotation("note"), due),
        (Some("a"), Some("b"), Some("2027-01-15T08:30:00Z"))
    );
    assert_eq!(job.list("/metadata/ownerReferences")[0]["kind"], "CronJob");
    assert!(api::validate::create(kind("Job"), &job).is_ok(), "it is as the API would have made it");
    end_all(&mut bed, "Succeeded");
    assert_eq!(status(&bed), (0, "15T08:30".into(), "15T08:30".into()));
    assert_eq!((bed.told("SuccessfulCreate"), bed.told("SawCompletedJob"), bed.settle()), (2, 1, 0));
}

#[test]
fn a_time_zone_says_when_the_day_begins() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({"schedule": "0 6 * * *", "timeZone": "America/New_York"}));
    bed.pass(4 * HOUR);
    let job = &bed.list("Job")[0];
    let due = job.annotation("batch.kubernetes.io/cronjob-scheduled-timestamp");
    assert_eq!((status(&bed).1.as_str(), due), ("15T11:00", Some("2027-01-15T06:00:00-05:00")));
}

#[test]
fn ended_jobs_are_kept_up_to_their_limits() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({"successfulJobsHistoryLimit": 2}));
    for phase in ["Succeeded", "Succeeded", "Succeeded", "Succeeded"] {
        bed.pass(HOUR);
        end_all(&mut bed, phase);
    }
    assert_eq!(jobs(&bed), ["c-30000150", "c-30000210"]);
    assert_eq!((bed.list("Pod").len(), bed.told("SuccessfulDelete"), bed.settle()), (2, 2, 0));
}

#[test]
fn the_policy_says_what_becomes_of_a_run_that_lasts() {
    for (policy, jobs_after, active) in [
        ("Allow", vec!["c-30000030", "c-30000090"], 2),
        ("Forbid", vec!["c-30000030"], 1),
        ("Replace", vec!["c-30000090"], 1),
    ] {
        let mut bed = Bed::new(&["a"]);
        cron(&mut bed, json!({"concurrencyPolicy": policy}));
        for _ in 0..2 {
            bed.pass(HOUR);
            bed.converge();
        }
        assert_eq!(
            (jobs(&bed), status(&bed).0, bed.active().len()),
            (jobs_after.iter().map(ToString::to_string).collect(), active, active),
            "{policy}"
        );
    }
}

#[test]
fn a_forbidden_run_starts_when_the_one_before_has_ended() {
    for (deadline, made) in [(json!(null), 2), (json!(600), 1)] {
        let mut bed = Bed::new(&["a"]);
        cron(&mut bed, json!({"concurrencyPolicy": "Forbid", "startingDeadlineSeconds": deadline}));
        bed.pass(HOUR);
        bed.pass(HOUR);
        end_all(&mut bed, "Succeeded");
        assert_eq!(jobs(&bed).len(), made, "{deadline}");
    }
}

#[test]
fn the_last_of_the_missed_runs_is_made_up_for_once() {
    for (schedule, slept, told) in [
        ("30 * * * *", 5 * HOUR, "MissSchedule"),
        ("* * * * *", 5 * HOUR, "TooManyMissedTimes"),
        ("30 * * * *", HOUR, ""),
    ] {
        let mut bed = Bed::new(&["a"]);
        cron(&mut bed, json!({"schedule": schedule}));
        // Nobody leads for hours; then one after the other does.
        bed.millis += slept * 1000;
        for _ in 0..3 {
            bed.new_leader();
            bed.settle();
        }
        assert_eq!(jobs(&bed).len(), 1, "{schedule}");
        let warned = ["MissSchedule", "TooManyMissedTimes"].map(|reason| bed.told(reason));
        assert_eq!(warned, ["MissSchedule", "TooManyMissedTimes"].map(|reason| usize::from(reason == told)));
        bed.pass(HOUR);
        assert!(jobs(&bed).len() > 1, "it goes on");
    }
}

#[test]
fn what_is_missed_by_more_than_the_deadline_is_not_run() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({"startingDeadlineSeconds": 60}));
    bed.millis += HOUR * 1000;
    bed.new_leader();
    bed.settle();
    assert!(jobs(&bed).is_empty());
    bed.pass(HOUR / 2);
    assert_eq!((status(&bed).1.as_str(), bed.told("MissSchedule")), ("15T09:30", 1));
}

#[test]
fn a_clock_that_is_set_forward_is_noticed() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({"schedule": "@daily"}));
    bed.ahead += 20 * HOUR * 1000;
    bed.pass(60);
    assert_eq!(status(&bed).1, "16T00:00");
}

#[test]
fn another_schedule_runs_nothing_of_the_past() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({}));
    bed.pass(HOUR);
    let now = api::duration::rfc3339(bed.now().wall);
    bed.change("CronJob", "c", |cron| {
        cron.set(&["spec", "schedule"], json!("45 * * * *"));
        cron.set(&["metadata", "annotations", api::cron::SINCE], json!(now));
    });
    bed.pass(HOUR / 2);
    assert_eq!(jobs(&bed).len(), 1);
    bed.pass(HOUR / 4);
    assert_eq!((jobs(&bed).len(), status(&bed).1.as_str()), (2, "15T09:45"));
}

#[test]
fn a_suspended_one_makes_nothing() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({"suspend": true}));
    bed.pass(2 * HOUR);
    assert!(jobs(&bed).is_empty());
    bed.change("CronJob", "c", |cron| cron.set(&["spec", "suspend"], json!(false)));
    bed.settle();
    assert_eq!(status(&bed).1, "15T09:30");
}

#[test]
fn a_job_made_by_hand_is_no_run() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({"concurrencyPolicy": "Forbid"}));
    let owner = bed.get("CronJob", "c").unwrap();
    let reference = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": owner.uid(), "controller": true});
    let metadata = json!({"name": "now", "annotations": {"cronjob.kubernetes.io/instantiate": "manual"}, "ownerReferences": [reference]});
    bed.create("Job", json!({"metadata": metadata, "spec": owner.0["spec"]["jobTemplate"]["spec"]}));
    bed.converge();
    assert_eq!(status(&bed), (0, String::new(), String::new()));
    bed.pass(HOUR / 2);
    assert_eq!((jobs(&bed).len(), status(&bed).0), (2, 1), "it does not hold up a run");
    end_all(&mut bed, "Succeeded");
    assert_eq!((status(&bed).0, bed.told("SawCompletedJob"), bed.told("MissingJob")), (0, 1, 0));
}

#[test]
fn its_jobs_go_with_it() {
    let mut bed = Bed::new(&["a"]);
    cron(&mut bed, json!({}));
    bed.pass(HOUR);
    bed.converge();
    bed.delete("CronJob", "c", None);
    bed.converge();
    assert!(jobs(&bed).is_empty() && bed.list("Pod").is_empty());
}
