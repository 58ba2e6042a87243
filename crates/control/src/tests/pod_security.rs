//! Tests that controllers create only pods that their namespace's Pod Security level allows.

use api::pod_security::ENFORCE;
use raft_store::{Command, Version};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::conditions;
use crate::conditions::REPLICA_FAILURE;

const KINDS: [&str; 5] = ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job"];

fn enforce(fixture: &mut Fixture, level: &str) {
    fixture.change("Namespace", "default", |namespace| namespace.set_label(ENFORCE[0], level));
}

fn workload(host_pid: bool) -> Value {
    let mut body = deployment("w", 1);
    body["spec"]["template"]["spec"]["hostPID"] = json!(host_pid);
    body
}

fn set_host_pid(fixture: &mut Fixture, kind: &str, value: bool) {
    fixture.change(kind, "w", |object| object.set(&["spec", "template", "spec", "hostPID"], json!(value)));
}

fn replica_failure(fixture: &Fixture, kind: &str) -> Option<String> {
    Some(conditions::get(&fixture.get(kind, "w")?, REPLICA_FAILURE)?.message().into())
}

#[test]
fn rejected_pods_are_reported_once_and_retried() {
    for (kind, by_label) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut fixture = Fixture::new(&["a"]);
        enforce(&mut fixture, "baseline");
        fixture.create(kind, workload(true));
        fixture.settle();

        let message = replica_failure(&fixture, kind).unwrap_or_default();
        assert!(
            message.contains(r#"violates PodSecurity "baseline:latest": host namespaces"#),
            "{kind}: {message}"
        );

        let revision = fixture.view().revision();
        fixture.new_leader();
        fixture.advance(300);
        assert_eq!(fixture.view().revision(), revision, "{kind} keeps writing");
        assert_eq!((fixture.list("Pod").len(), fixture.event_count("FailedCreate")), (0, 1), "{kind}");

        if by_label {
            enforce(&mut fixture, "privileged");
        } else {
            set_host_pid(&mut fixture, kind, false);
        }

        fixture.converge();
        assert_eq!(
            (fixture.active_pods().len(), replica_failure(&fixture, kind)),
            (1, None),
            "{kind} {by_label}"
        );
    }
}

#[test]
fn enforcement_needs_version_5_and_spares_pods() {
    for kind in KINDS {
        let mut fixture = Fixture::at_version(&["a"], Version(4));
        enforce(&mut fixture, "baseline");
        fixture.create(kind, workload(true));
        fixture.converge();
        fixture.propose(Command::SetVersion { version: Version(5), epoch: fixture.epoch() });
        fixture.converge();
        assert_eq!((fixture.active_pods().len(), replica_failure(&fixture, kind)), (1, None), "{kind}");
    }
}

#[test]
fn rejected_template_keeps_the_old_pods() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
        let mut fixture = Fixture::new(&["a"]);
        enforce(&mut fixture, "baseline");
        fixture.create(kind, workload(false));
        fixture.converge();

        let old_pods = fixture.active_pods();
        set_host_pid(&mut fixture, kind, true);
        fixture.converge();
        assert!(
            old_pods.len() == 1
                && fixture.active_pods() == old_pods
                && replica_failure(&fixture, kind).is_some(),
            "{kind}"
        );
    }
}

#[test]
fn container_is_rescheduled_only_if_allowed() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let annotations = json!({"skein.dev/container": "true", "skein.dev/reschedule": "true"});
    let spec = json!({"nodeName": "a", "hostPID": true, "containers": [{"name": "c", "image": "x:1"}]});
    fixture.create("Pod", json!({"metadata": {"name": "p", "annotations": annotations}, "spec": spec}));
    fixture.converge();
    enforce(&mut fixture, "baseline");
    fixture.kill_node("a");
    fixture.converge();

    let pod = fixture.get("Pod", "p").unwrap();
    assert!(conditions::get(&pod, "Ready").unwrap().message().contains("violates PodSecurity"));
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 1)].into());

    enforce(&mut fixture, "privileged");
    fixture.converge();
    assert_eq!(fixture.pods_per_node(), [("b".to_string(), 1)].into());
}
