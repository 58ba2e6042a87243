//! Automatic rollback of failed rollouts.

use api::Object;
use api::annotations::ROLLBACK;
use serde_json::json;

use super::fixture::{Fixture, deployment};
use crate::conditions;

/// A Deployment whose first revision is complete, and that has not opted in.
fn with_running_deployment(strategy: &str) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b"]);
    let mut web = deployment("web", 2);
    web["spec"]["strategy"] = json!({"type": strategy});
    web["spec"]["progressDeadlineSeconds"] = json!(30);
    web["spec"]["revisionHistoryLimit"] = json!(0);
    fixture.create("Deployment", web);
    fixture.converge();

    fixture
}

fn deploy(fixture: &mut Fixture, image: &str, opts_in: bool) {
    fixture.change("Deployment", "web", |web| {
        web.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
        web.set_annotation("kubernetes.io/change-cause", image);
        web.set_annotation(ROLLBACK, &opts_in.to_string());
    });
    fixture.settle();
}

fn web(fixture: &Fixture) -> Object {
    fixture.get("Deployment", "web").unwrap()
}

fn image(fixture: &Fixture) -> String {
    web(fixture).text("/spec/template/spec/containers/0/image").into()
}

fn crash(fixture: &mut Fixture, image: &str, restarts: i64) {
    let pod =
        fixture.active_pods().into_iter().find(|pod| pod.text("/spec/containers/0/image") == image).unwrap();
    fixture.set_pod_status(&pod, "Running", false);
    let status = json!({"name": "c", "restartCount": restarts,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 7}}});
    fixture.change("Pod", pod.name(), |pod| pod.set(&["status", "containerStatuses"], json!([status])));
    fixture.settle();
}

fn rollback_messages(fixture: &Fixture) -> Vec<&str> {
    fixture
        .events
        .iter()
        .filter(|(reason, _)| reason == "RolledBack")
        .map(|(_, text)| text.as_str())
        .collect()
}

#[test]
fn missed_deadline_is_reported_and_rolled_back() {
    for strategy in ["RollingUpdate", "Recreate"] {
        let mut fixture = with_running_deployment(strategy);
        deploy(&mut fixture, "bad", true);
        fixture.advance(31);
        assert_eq!(image(&fixture), "bad");
        assert_eq!(
            conditions::get(&web(&fixture), "Progressing").unwrap().reason(),
            "ProgressDeadlineExceeded"
        );

        fixture.new_leader();
        fixture.advance(2);
        assert_eq!(image(&fixture), "nginx:1");
        assert_eq!(web(&fixture).annotation("kubernetes.io/change-cause"), None);

        // The rollback may miss its deadline too.
        fixture.advance(100);
        fixture.converge();

        assert_eq!((image(&fixture).as_str(), rollback_messages(&fixture).len()), ("nginx:1", 1));
        assert!(
            rollback_messages(&fixture)[0]
                .contains("to revision 1, because revision 2 failed: it made no progress for 30 s")
        );
        assert_eq!(web(&fixture).int("/status/availableReplicas"), 2);
        assert!(conditions::is_true(&web(&fixture), "RolledBack"));

        deploy(&mut fixture, "good", true);
        assert!(conditions::get(&web(&fixture), "RolledBack").is_none());
    }
}

#[test]
fn crash_loop_counts_until_shortly_after_rollout() {
    for (seconds_after, expected) in [(None, "nginx:1"), (Some(100), "nginx:1"), (Some(125), "bad")] {
        let mut fixture = with_running_deployment("RollingUpdate");
        deploy(&mut fixture, "bad", true);

        if let Some(seconds) = seconds_after {
            fixture.converge();
            fixture.advance(seconds);
        }

        crash(&mut fixture, "bad", 2);
        fixture.advance(5);
        assert_eq!(image(&fixture), "bad", "a few crashes are no loop");

        crash(&mut fixture, "bad", 3);
        fixture.advance(3);
        assert_eq!(image(&fixture), expected, "{seconds_after:?}");
        assert!(
            rollback_messages(&fixture).iter().all(|text| text.ends_with("keeps crashing (exit code 7)"))
        );
    }
}

#[test]
fn target_is_the_last_revision_that_succeeded() {
    for opts_in_at_once in [true, false] {
        let mut fixture = with_running_deployment("RollingUpdate");
        deploy(&mut fixture, "good", opts_in_at_once);
        fixture.converge();
        deploy(&mut fixture, "bad", opts_in_at_once);

        fixture.advance(10);
        deploy(&mut fixture, "worse", true);
        fixture.advance(40);
        assert_eq!(image(&fixture), "good");
        assert_eq!(web(&fixture).annotation("kubernetes.io/change-cause"), Some("good"));
    }
}

#[test]
fn rollback_needs_opt_in_and_an_active_rollout() {
    let mut fixture = with_running_deployment("RollingUpdate");
    deploy(&mut fixture, "bad", false);
    crash(&mut fixture, "bad", 5);
    fixture.advance(100);
    fixture.change("Deployment", "web", |web| web.set(&["spec", "paused"], json!(true)));
    deploy(&mut fixture, "bad", true);
    fixture.advance(100);
    assert_eq!(image(&fixture), "bad");

    let mut fixture = with_running_deployment("RollingUpdate");
    deploy(&mut fixture, "good", true);
    fixture.converge();
    fixture.advance(200);
    for replicas in [0, 2] {
        fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(replicas)));
        fixture.advance(100);
    }
    assert_eq!((image(&fixture).as_str(), fixture.list("ReplicaSet").len()), ("good", 1));
}

#[test]
fn new_revision_cancels_a_pending_rollback() {
    let mut fixture = with_running_deployment("RollingUpdate");
    deploy(&mut fixture, "bad", true);
    crash(&mut fixture, "bad", 3);
    deploy(&mut fixture, "fixed", true);
    fixture.converge();
    fixture.advance(200);
    assert_eq!((image(&fixture).as_str(), rollback_messages(&fixture).len()), ("fixed", 0));
}

#[test]
fn revision_that_crashed_is_not_a_target() {
    let mut fixture = with_running_deployment("RollingUpdate");
    deploy(&mut fixture, "bad", true);
    fixture.converge();
    crash(&mut fixture, "bad", 1);
    deploy(&mut fixture, "worse", true);
    fixture.advance(40);
    assert_eq!(image(&fixture), "nginx:1");
}

#[test]
fn revision_that_only_a_reboot_has_restarted_is_a_target() {
    let mut fixture = with_running_deployment("RollingUpdate");
    deploy(&mut fixture, "good", true);
    fixture.converge();

    let pod = fixture.active_pods().remove(0);
    fixture.set_pod_status(&pod, "Running", false);
    let status = json!({"name": "c", "restartCount": 1, "lastState": {"terminated": {"reason": "ShimLost"}}});
    fixture.change("Pod", pod.name(), |pod| pod.set(&["status", "containerStatuses"], json!([status])));
    fixture.settle();

    deploy(&mut fixture, "bad", true);
    fixture.advance(40);
    assert_eq!(image(&fixture), "good");
}

#[test]
fn rollout_completed_in_the_future_is_not_observed() {
    let mut fixture = with_running_deployment("RollingUpdate");
    fixture.offset_clock(400);
    deploy(&mut fixture, "good", true);
    fixture.converge();

    fixture.offset_clock(0);
    fixture.advance(200);
    crash(&mut fixture, "good", 5);
    fixture.advance(5);
    assert_eq!(image(&fixture), "good");
}

#[test]
fn rollback_announced_in_the_future_proceeds() {
    let mut fixture = with_running_deployment("RollingUpdate");
    fixture.offset_clock(400);
    deploy(&mut fixture, "bad", true);
    crash(&mut fixture, "bad", 5);
    assert_eq!(image(&fixture), "bad");

    fixture.offset_clock(0);
    fixture.advance(5);
    assert_eq!(image(&fixture), "nginx:1");
}

/// Completes a second revision, and then loses all pods while Pod Security rejects their replacements.
fn completed_without_pods(seconds_later: u64) -> Fixture {
    let mut fixture = with_running_deployment("RollingUpdate");
    deploy(&mut fixture, "good", true);
    fixture.converge();
    fixture.advance(seconds_later);

    fixture.change("Namespace", "default", |namespace| {
        namespace.set_label("pod-security.kubernetes.io/enforce", "restricted");
    });
    for pod in fixture.active_pods() {
        fixture.remove(&pod);
    }
    fixture.advance(40);
    assert!(fixture.active_pods().is_empty());
    fixture
}

#[test]
fn completed_rollout_without_pods_does_not_time_out() {
    for seconds_later in [40, 200] {
        let fixture = completed_without_pods(seconds_later);

        assert_eq!(
            conditions::get(&web(&fixture), "Progressing").unwrap().reason(),
            "NewReplicaSetAvailable"
        );
        assert_eq!(image(&fixture), "good");
    }
}

#[test]
fn return_to_an_earlier_template_can_time_out() {
    let mut fixture = completed_without_pods(0);
    deploy(&mut fixture, "nginx:1", false);
    fixture.advance(31);

    assert_eq!(conditions::get(&web(&fixture), "Progressing").unwrap().reason(), "ProgressDeadlineExceeded");
}

#[test]
fn rollback_says_when_its_tag_names_another_image() {
    for (digest, is_reported) in [("sha256:1", false), ("sha256:2", true)] {
        let mut fixture = with_running_deployment("Recreate");
        for pod in fixture.active_pods() {
            let statuses = json!([{"name": "c", "imageID": "sha256:1"}]);
            fixture.change("Pod", pod.name(), |pod| pod.set(&["status", "containerStatuses"], statuses));
        }

        let spec = json!({"reference": "docker.io/library/nginx:1", "digest": digest});
        fixture.create("Image", json!({"metadata": {"name": "nginx"}, "spec": spec}));
        deploy(&mut fixture, "bad", true);
        fixture.advance(40);

        let message = rollback_messages(&fixture)[0];
        assert_eq!(message.contains("container c starts another image"), is_reported, "{message}");
    }
}
