//! Tests of the pod planner.

use super::*;
use serde_json::{Value, json};

fn pod(policy: &str, extra: Value) -> Object {
    let mut pod =
        Object(json!({"spec": {"restartPolicy": policy, "containers": [{"name": "a"}, {"name": "b"}]}}));
    if let Some(map) = extra.as_object() {
        for (key, value) in map {
            pod.0[key] = value.clone();
        }
    }

    pod
}

fn observed_container(name: &str, attempt: u32, state: ContainerState) -> ObservedContainer {
    let started = matches!(state, ContainerState::Running { .. });
    ObservedContainer {
        name: name.into(),
        attempt,
        restart_streak: attempt,
        state,
        is_started: started,
        needs_replacement: false,
    }
}

fn observed_pod(containers: Vec<ObservedContainer>, now: i64) -> ObservedPod {
    ObservedPod { sandboxed: true, exists_in_runtime: true, containers, now, ..ObservedPod::default() }
}

const RUNNING: ContainerState = ContainerState::Running { since: 0 };

fn start(container: &str, attempt: u32) -> Step {
    Step::Start { container: container.into(), attempt }
}

#[test]
fn sandbox_first_then_containers_in_order() {
    let pod = pod("Always", json!({}));
    assert_eq!(next(Some(&pod), &ObservedPod::default()), Step::Sandbox);
    assert_eq!(next(Some(&pod), &observed_pod(vec![], 0)), start("a", 0));
    assert_eq!(next(Some(&pod), &observed_pod(vec![observed_container("a", 0, RUNNING)], 0)), start("b", 0));

    let both = vec![observed_container("a", 0, RUNNING), observed_container("b", 0, RUNNING)];
    assert_eq!(next(Some(&pod), &observed_pod(both, 0)), Step::Wait { until: None });
}

#[test]
fn the_first_restart_is_immediate_and_later_ones_back_off() {
    let pod = pod("Always", json!({}));
    let exited = |attempt| {
        vec![
            observed_container(
                "a",
                attempt,
                ContainerState::Exited { code: 1, started: 900, finished: 1_000 },
            ),
            observed_container("b", 0, RUNNING),
        ]
    };
    assert_eq!(next(Some(&pod), &observed_pod(exited(0), 1_000)), start("a", 1));
    assert_eq!(next(Some(&pod), &observed_pod(exited(1), 1_000)), Step::Wait { until: Some(11_000) });
    assert_eq!(next(Some(&pod), &observed_pod(exited(1), 11_000)), start("a", 2));

    let back_off_count = |attempt| backing_off(&pod, &observed_pod(exited(attempt), 1_000)).count();
    assert_eq!((back_off_count(0), back_off_count(1)), (0, 1));
    assert_eq!(next(Some(&pod), &observed_pod(exited(3), 1_000)), Step::Wait { until: Some(41_000) });
    assert_eq!(next(Some(&pod), &observed_pod(exited(40), 1_000)), Step::Wait { until: Some(301_000) });
}

#[test]
fn times_from_a_wrong_clock_neither_delay_a_restart_nor_end_a_pod() {
    let exited = ContainerState::Exited { code: 1, started: 900_000, finished: 900_100 };
    let containers = vec![observed_container("a", 1, exited), observed_container("b", 0, RUNNING)];
    assert_eq!(next(Some(&pod("Always", json!({}))), &observed_pod(containers, 1_000)), start("a", 2));

    let now: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
    let started = |time| Object(json!({"spec": {"activeDeadlineSeconds": 1}, "status": {"startTime": time}}));
    assert_eq!(deadline(&started("2027-01-01T00:00:00Z"), now), Some(now.as_millisecond() + 1_000));
    assert_eq!(deadline(&started("1970-01-01T00:00:00Z"), now), None);
}

#[test]
fn the_back_off_resets_after_a_long_run() {
    assert_eq!(back_off(5, BACK_OFF_RESET_MS), 0);
    assert_eq!(back_off(next_restart_streak(5, BACK_OFF_RESET_MS), 0), INITIAL_BACK_OFF_MS);
    assert_eq!(back_off(next_restart_streak(1, 0), 0), 2 * INITIAL_BACK_OFF_MS);
}

#[test]
fn attempts_continue_from_the_status_if_the_runtime_has_no_record() {
    let status = json!([{"name": "a", "restartCount": 3, "containerID": "skein://u/a/3"}, {"name": "b", "restartCount": 0}]);
    let pod = pod("Always", json!({"status": {"containerStatuses": status}}));
    assert_eq!(next(Some(&pod), &observed_pod(vec![], 0)), start("a", 4));
    assert_eq!(next(Some(&pod), &observed_pod(vec![observed_container("a", 4, RUNNING)], 0)), start("b", 0));
}

#[test]
fn a_rescheduled_container_starts_with_the_current_run() {
    let pod = pod("Always", json!({"metadata": {"annotations": {containers::RUN: "3"}}}));
    assert_eq!(next(Some(&pod), &observed_pod(vec![], 0)), start("a", 3));
}

fn container() -> Object {
    let metadata = json!({"uid": "u", "annotations": {containers::CONTAINER: "true"}});
    pod("Always", json!({"metadata": metadata, "spec": {"containers": [{"name": "a"}]}}))
}

#[test]
fn a_created_container_is_prepared_once_and_gets_no_sandbox() {
    let mut pod = container();
    lifecycle::leave_unstarted(&mut pod);
    assert_eq!(next(Some(&pod), &ObservedPod::default()), Step::Create);

    let prepared = ObservedPod { exists_in_runtime: true, prepared: true, ..ObservedPod::default() };
    assert_eq!(next(Some(&pod), &prepared), Step::Wait { until: None });
    assert_eq!(next(Some(&container()), &prepared), Step::Sandbox);

    let interrupted = observed_pod(vec![observed_container("a", 0, ContainerState::Stale)], 0);
    assert_eq!(next(Some(&container()), &interrupted), start("a", 0), "its files are not discarded");
}

#[test]
fn a_pause_applies_to_one_attempt_and_does_not_delay_a_stop() {
    let mut pod = container();
    pod.set_annotation(lifecycle::PAUSE, "skein://u/a/1");
    let up = |attempt, paused| ObservedPod {
        paused,
        ..observed_pod(vec![observed_container("a", attempt, RUNNING)], 0)
    };
    assert_eq!(next(Some(&pod), &up(1, false)), Step::Pause(true));
    assert_eq!(next(Some(&pod), &up(1, true)), Step::Wait { until: None });
    assert_eq!(next(Some(&pod), &up(2, false)), Step::Wait { until: None });
    assert_eq!(next(Some(&container()), &up(1, true)), Step::Pause(false));

    pod.set_annotation(containers::STOPPED, "3");
    assert!(matches!(next(Some(&pod), &up(1, true)), Step::Stop { .. }));
}

#[test]
fn the_restart_policy_decides_which_containers_restart() {
    let done = |code| {
        vec![
            observed_container("a", 0, ContainerState::Exited { code, started: 0, finished: 0 }),
            observed_container("b", 0, RUNNING),
        ]
    };
    assert_eq!(next(Some(&pod("Never", json!({}))), &observed_pod(done(1), 0)), Step::Wait { until: None });
    assert_eq!(
        next(Some(&pod("OnFailure", json!({}))), &observed_pod(done(0), 0)),
        Step::Wait { until: None }
    );
    assert_eq!(next(Some(&pod("OnFailure", json!({}))), &observed_pod(done(2), 0)), start("a", 1));
}

#[test]
fn a_changed_image_restarts_the_container_regardless_of_policy() {
    let mut pod = pod("Never", json!({}));
    pod.set(&["spec", "terminationGracePeriodSeconds"], json!(7));
    let next_step = |state| {
        let replaced = ObservedContainer { needs_replacement: true, ..observed_container("a", 3, state) };
        next(Some(&pod), &observed_pod(vec![replaced, observed_container("b", 0, RUNNING)], 0))
    };
    assert_eq!(next_step(RUNNING), Step::Stop { containers: vec!["a".into()], grace_seconds: 7 });
    assert_eq!(next_step(ContainerState::Exited { code: 143, started: 0, finished: 0 }), start("a", 4));
}

#[test]
fn init_containers_run_one_by_one_before_the_others() {
    let mut pod = pod("Always", json!({}));
    pod.set(&["spec", "initContainers"], json!([{"name": "i"}, {"name": "j"}]));

    let init = |name: &str| Step::Start { container: name.into(), attempt: 0 };
    let ok = ContainerState::Exited { code: 0, started: 0, finished: 0 };
    assert_eq!(next(Some(&pod), &observed_pod(vec![], 0)), init("i"));
    assert_eq!(
        next(Some(&pod), &observed_pod(vec![observed_container("i", 0, RUNNING)], 0)),
        Step::Wait { until: None }
    );
    assert_eq!(next(Some(&pod), &observed_pod(vec![observed_container("i", 0, ok.clone())], 0)), init("j"));
    assert_eq!(
        next(
            Some(&pod),
            &observed_pod(vec![observed_container("i", 0, ok.clone()), observed_container("j", 0, ok)], 0)
        ),
        start("a", 0)
    );
}

#[test]
fn a_sidecar_starts_before_and_stops_after_the_main_containers() {
    let mut pod = pod("Never", json!({}));
    pod.set(&["spec", "initContainers"], json!([{"name": "s", "restartPolicy": "Always"}, {"name": "i"}, {"name": "t", "restartPolicy": "Always"}]));
    pod.set(&["spec", "terminationGracePeriodSeconds"], json!(7));

    let init = |name: &str, attempt| Step::Start { container: name.into(), attempt };
    let stop = |name: &str| Step::Stop { containers: vec![name.into()], grace_seconds: 7 };
    let exited = |code| ContainerState::Exited { code, started: 0, finished: 0 };
    let next_step =
        |containers: &[ObservedContainer]| next(Some(&pod), &observed_pod(containers.to_vec(), 0));
    let unstarted_sidecar = ObservedContainer { is_started: false, ..observed_container("s", 0, RUNNING) };

    assert_eq!(next_step(&[]), init("s", 0));
    assert_eq!(
        next_step(&[unstarted_sidecar]),
        Step::Wait { until: None },
        "its startup probe has not succeeded"
    );

    // The containers start in order. In the end, the list is s, i, t, a, b.
    let mut observed = vec![observed_container("s", 0, RUNNING)];
    assert_eq!(next_step(&observed), init("i", 0));

    observed.push(observed_container("i", 0, exited(0)));
    assert_eq!(next_step(&observed), init("t", 0));

    observed.push(observed_container("t", 0, RUNNING));
    assert_eq!(next_step(&observed), start("a", 0));

    observed.extend([observed_container("a", 0, RUNNING), observed_container("b", 0, RUNNING)]);
    observed[0].state = exited(1);
    assert_eq!(next_step(&observed), init("s", 1), "whatever the pod's policy");

    // Once both main containers have exited, the sidecars stop.
    observed[0] = observed_container("s", 1, RUNNING);
    observed[3].state = exited(0);
    assert_eq!(next_step(&observed), Step::Wait { until: None });

    observed[4].state = exited(0);
    assert_eq!(next_step(&observed), stop("t"), "the last first");

    observed[2].state = exited(143);
    assert_eq!(next_step(&observed), stop("s"));

    observed[0].state = exited(143);
    assert_eq!(next_step(&observed), Step::Wait { until: None });
}

#[test]
fn sidecars_of_a_deleted_pod_stop_last_within_the_remaining_grace_period() {
    let mut pod = pod(
        "Always",
        json!({"metadata": {"deletionTimestamp": "1970-01-01T00:01:40Z", "deletionGracePeriodSeconds": 30}}),
    );
    pod.set(&["spec", "initContainers"], json!([{"name": "s", "restartPolicy": "Always"}]));

    let stop = |name: &str, grace_seconds| Step::Stop { containers: vec![name.into()], grace_seconds };
    let both = vec![observed_container("s", 0, RUNNING), observed_container("a", 0, RUNNING)];
    let last = vec![observed_container("s", 0, RUNNING)];
    assert_eq!(next(Some(&pod), &observed_pod(both, 70_000)), stop("a", 30));
    assert_eq!(next(Some(&pod), &observed_pod(last.clone(), 90_000)), stop("s", 10));
    assert_eq!(next(Some(&pod), &observed_pod(last, 100_000)), stop("s", 2));
}

#[test]
fn a_terminated_pod_is_released_once_and_not_restarted() {
    let done = ContainerState::Exited { code: 0, started: 0, finished: 0 };
    let ended =
        observed_pod(vec![observed_container("a", 0, done.clone()), observed_container("b", 0, done)], 0);
    let wait = Step::Wait { until: None };
    let running = pod("Never", json!({"status": {"phase": "Running"}}));
    assert_eq!(next(Some(&running), &ended), wait, "the status is written first");

    let lost = ObservedPod { sandboxed: false, ..ended.clone() };
    assert_eq!(next(Some(&running), &lost), wait, "no new sandbox for what will not run");

    let mut succeeded = pod("Never", json!({"status": {"phase": "Succeeded"}}));
    succeeded.set(&["spec", "terminationGracePeriodSeconds"], json!(30));
    assert_eq!(next(Some(&succeeded), &ended), Step::Release);

    let released = ObservedPod { sandboxed: false, released: true, ..ended };
    assert_eq!(next(Some(&succeeded), &released), wait);
    assert_eq!(next(None, &released), Step::Remove);

    let evicted = observed_pod(vec![observed_container("a", 0, RUNNING)], 0);
    let stop = Step::Stop { containers: vec!["a".into()], grace_seconds: 30 };
    assert_eq!(next(Some(&succeeded), &evicted), stop);
    assert_eq!(next(Some(&succeeded), &ObservedPod::default()), wait, "a pod that never was here");
}

#[test]
fn a_node_that_shuts_down_stops_its_pods_and_starts_none() {
    let mut pod = pod("Always", json!({}));
    pod.set(&["spec", "terminationGracePeriodSeconds"], json!(7));

    let down = |containers| ObservedPod { shutdown: true, ..observed_pod(containers, 0) };
    let stop = Step::Stop { containers: vec!["a".into()], grace_seconds: 7 };
    assert_eq!(next(Some(&pod), &down(vec![observed_container("a", 0, RUNNING)])), stop);

    let ended = ContainerState::Exited { code: 143, started: 0, finished: 0 };
    assert_eq!(next(Some(&pod), &down(vec![observed_container("a", 0, ended)])), Step::Wait { until: None });

    let fresh = ObservedPod { shutdown: true, ..ObservedPod::default() };
    assert_eq!(next(Some(&pod), &fresh), Step::Wait { until: None });
}

#[test]
fn a_deleted_pod_stops_then_is_removed_then_forgotten() {
    let pod = pod(
        "Always",
        json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 5}}),
    );
    let stop = Step::Stop { containers: vec!["a".into()], grace_seconds: 5 };
    assert_eq!(next(Some(&pod), &observed_pod(vec![observed_container("a", 0, RUNNING)], 0)), stop);

    let ended = ContainerState::Exited { code: 0, started: 0, finished: 0 };
    assert_eq!(next(Some(&pod), &observed_pod(vec![observed_container("a", 0, ended)], 0)), Step::Remove);
    assert_eq!(next(Some(&pod), &ObservedPod::default()), Step::Forget);
    assert_eq!(next(None, &ObservedPod::default()), Step::Wait { until: None });
}

#[test]
fn the_stop_of_a_force_deleted_pod_is_not_abandoned() {
    assert!(shortens_grace(None, 30));
    let Step::Stop { grace_seconds, .. } =
        next(None, &observed_pod(vec![observed_container("a", 0, RUNNING)], 0))
    else {
        panic!("no stop")
    };
    assert!(!shortens_grace(None, grace_seconds));
}

fn pod_with_activity(name: &str, activity: Activity, containers: Vec<ObservedContainer>) -> ObservedPod {
    ObservedPod { activities: [(name.into(), activity)].into(), ..observed_pod(containers, 0) }
}

const CRASHED: ContainerState = ContainerState::Exited { code: 1, started: 0, finished: 0 };
const IDLE: Step = Step::Wait { until: None };

#[test]
fn a_start_delays_only_later_containers_and_first_starts() {
    let pod = pod("Always", json!({}));
    let starting =
        |name, containers| next(Some(&pod), &pod_with_activity(name, Activity::Starting, containers));

    assert_eq!(starting("a", vec![observed_container("a", 0, ContainerState::Stale)]), IDLE);
    assert_eq!(
        starting("a", vec![observed_container("a", 1, RUNNING), observed_container("b", 0, CRASHED)]),
        IDLE
    );
    assert_eq!(starting("b", vec![]), IDLE);
    assert_eq!(starting("b", vec![observed_container("a", 0, CRASHED)]), start("a", 1));
    assert_eq!(starting("b", vec![observed_container("a", 1, CRASHED)]), Step::Wait { until: Some(10_000) });
}

#[test]
fn a_container_that_is_stopping_or_cannot_start_delays_no_other() {
    let pod = pod("Always", json!({}));
    assert_eq!(next(Some(&pod), &pod_with_activity("a", Activity::Delayed, vec![])), start("b", 0));

    let replaced = ObservedContainer { needs_replacement: true, ..observed_container("a", 0, RUNNING) };
    let stopping =
        pod_with_activity("a", Activity::Stopping, vec![replaced, observed_container("b", 0, CRASHED)]);
    assert_eq!(next(Some(&pod), &stopping), start("b", 1));
}

#[test]
fn a_blocked_start_delays_the_removal_of_a_pod_but_no_stop() {
    let starting = |state| {
        next(None, &pod_with_activity("b", Activity::Starting, vec![observed_container("a", 0, state)]))
    };

    assert_eq!(starting(RUNNING), Step::Stop { containers: vec!["a".into()], grace_seconds: 0 });
    assert_eq!(starting(CRASHED), IDLE);
}

#[test]
fn a_container_that_was_resumed_for_its_stop_is_not_paused_again() {
    let mut pod = container();
    pod.set_annotation(lifecycle::PAUSE, "skein://u/a/0");

    assert_eq!(
        next(
            Some(&pod),
            &pod_with_activity("a", Activity::Stopping, vec![observed_container("a", 0, RUNNING)])
        ),
        IDLE
    );
}

#[test]
fn stop_reason_names_the_rule_that_stops_a_container() {
    let running = observed_pod(vec![observed_container("a", 0, RUNNING)], 0);
    let replaced = observed_pod(
        vec![ObservedContainer { needs_replacement: true, ..observed_container("a", 0, RUNNING) }],
        0,
    );
    let shutdown = ObservedPod { shutdown: true, ..running.clone() };

    for (extra, facts, reason) in [
        (
            json!({"metadata": {"deletionTimestamp": "2027-01-01T00:00:00Z"}}),
            &running,
            StopReason::PodDeleted,
        ),
        (json!({"status": {"phase": "Failed"}}), &running, StopReason::PodEnded),
        (json!({}), &shutdown, StopReason::NodeShutdown),
        (json!({}), &replaced, StopReason::SpecChanged),
    ] {
        let pod = pod("Always", extra);
        assert!(matches!(next(Some(&pod), facts), Step::Stop { .. }), "{reason:?}");
        assert_eq!(stop_reason(Some(&pod), facts), reason);
    }
}
