//! Workloads that run but could not start again, and ordinary work that is no problem.

use api::skein_v1::Health::{Degraded, Failing, Healthy, Progressing};
use serde_json::{Value, json};

use super::fixture::{AN_HOUR_AGO, Cluster, JUST_NOW, condition, crashed, owned_by, running, seconds_ago};

fn site_with(spec: Value) -> Cluster {
    let mut cluster = Cluster::site();
    cluster.set("Deployment/web", "apiVersion", json!("apps/v1"));
    cluster.set("Deployment/web", "kind", json!("Deployment"));
    cluster.set("Deployment/web", "spec.template.spec", spec);
    cluster
}

#[test]
fn running_workload_is_degraded_if_its_next_pod_cannot_start() {
    for (spec, text) in [
        (json!({"containers": [{"envFrom": [{"secretRef": {"name": "db"}}]}]}), "Secret db does not exist"),
        (json!({"volumes": [{"configMap": {"name": "conf"}}]}), "ConfigMap conf does not exist"),
        (
            json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}),
            "PersistentVolumeClaim data",
        ),
        (json!({"containers": [{"image": "removed:1"}]}), "skein tag 0123456789ab"),
        (json!({"nodeSelector": {"disk": "ssd"}}), "no node matches"),
    ] {
        let cluster = site_with(spec);
        cluster.expect("Deployment/web", Degraded, "CannotRestart", text);
        assert_eq!(cluster.problems(), ["Deployment/web CannotRestart"]);
    }

    let optional = site_with(json!({"volumes": [{"configMap": {"name": "conf", "optional": true}}]}));
    assert_eq!(optional.diagnose("Deployment/web").health, Healthy);
}

#[test]
fn claim_that_waits_for_its_pods_to_end_is_a_latent_fault() {
    let mut cluster = site_with(json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}));
    cluster.add("PersistentVolumeClaim/data", json!({"metadata": {"deletionTimestamp": JUST_NOW}}));

    cluster.expect("Deployment/web", Degraded, "CannotRestart", "has been deleted");
}

#[test]
fn stricter_pod_security_level_is_a_latent_fault() {
    let mut cluster = site_with(json!({"containers": [{"name": "c"}]}));
    cluster.set(
        "Namespace/shop",
        "metadata.labels",
        json!({"pod-security.kubernetes.io/enforce": "restricted"}),
    );

    cluster.expect("Deployment/web", Degraded, "CannotRestart", "violates PodSecurity");
}

#[test]
fn job_with_retries_left_is_progressing_unless_they_last_for_days() {
    let mut cluster = Cluster::site();
    cluster.add("Job/task", json!({"spec": {"backoffLimit": 6}, "status": {"active": 1}}));

    let mut status = crashed("Error", 1, "");
    status["name"] = json!("c");
    let spec = json!({"nodeName": "host1", "containers": [{"name": "c"}]});
    let metadata = json!({"ownerReferences": owned_by("Job", "task")});
    cluster.add(
        "Pod/task-1",
        json!({"metadata": metadata, "spec": spec, "status": {"containerStatuses": [status]}}),
    );
    cluster.expect("Job/task", Progressing, "ContainerFails", "exit code 1");

    cluster.set("Job/task", "spec.backoffLimit", json!(1_000));
    cluster.expect("Job/task", Degraded, "ContainerFails", "exit code 1");
}

#[test]
fn program_may_take_minutes_to_open_its_first_port() {
    for (seconds, listeners, health) in [
        (15, vec!["0.0.0.0:8080"], Progressing),
        (100, vec![], Progressing),
        (100, vec!["0.0.0.0:8080"], Failing),
        (300, vec![], Failing),
    ] {
        let mut cluster = Cluster::site();
        cluster.listeners = listeners;
        cluster.set("Pod/web-1", "spec.containers.0.readinessProbe", json!({"periodSeconds": 2}));
        cluster.break_pod(running(&seconds_ago(seconds)));

        cluster.expect("Deployment/web", health, "ReadinessProbeFails", "");
    }

    let mut cluster = Cluster::site();
    cluster.listeners.clear();
    cluster.set("Pod/web-1", "status.containerStatuses.0.state", running(&seconds_ago(100))["state"].clone());
    cluster.expect("Service/web", Progressing, "PortNotListening", "no port");
}

#[test]
fn container_whose_user_has_seen_it_fail_is_not_listed() {
    let mut cluster = Cluster::site();
    let exit = json!({"terminated": {"exitCode": 1, "startedAt": JUST_NOW, "finishedAt": JUST_NOW}});
    let status = json!({"phase": "Failed", "containerStatuses": [{"name": "c", "state": exit}]});
    let metadata = json!({"annotations": {api::containers::CONTAINER: "true"}});
    cluster.add(
        "Pod/once",
        json!({"metadata": metadata, "spec": {"containers": [{"name": "c"}]}, "status": status}),
    );

    assert_eq!(cluster.problems(), [""; 0]);
    cluster.expect("Pod/once", Failing, "ContainerFails", "exit code 1");

    cluster.set("Pod/once", "status.containerStatuses.0.state.terminated.startedAt", json!(AN_HOUR_AGO));
    assert_eq!(cluster.problems(), ["Pod/once ContainerFails"]);
}

#[test]
fn pod_that_no_node_matches_keeps_its_cause_while_a_node_is_down() {
    let mut cluster = Cluster::site();
    cluster.unschedule("1 node(s) had untolerated taint {node.kubernetes.io/unreachable: }, 1 node(s) didn't match Pod's node affinity/selector");
    cluster.set("Pod/web-1", "spec.nodeSelector", json!({"disk": "ssd"}));
    cluster.kill_node("host2");

    let cause = cluster.expect("Deployment/web", Failing, "NoMatchingNode", "label a node");
    assert!(cause.chain.iter().all(|link| link.object.kind != "Node"));

    cluster.set("Node/host2", "metadata.labels", json!({"disk": "ssd"}));
    cluster.expect("Deployment/web", Failing, "NodeNotReady", "Repair the nodes");
}

#[test]
fn namespace_names_the_object_that_blocks_its_deletion() {
    let mut cluster = Cluster::site();
    cluster.set("Namespace/shop", "metadata.deletionTimestamp", json!(AN_HOUR_AGO));
    cluster.add(
        "ConfigMap/held",
        json!({"metadata": {"deletionTimestamp": AN_HOUR_AGO, "finalizers": ["a.test/keep"]}}),
    );

    cluster.expect(
        "Namespace/shop",
        Degraded,
        "BlockedByFinalizer",
        "ConfigMap held, which has the finalizers a.test/keep",
    );
}

#[test]
fn certificate_is_not_healthy_without_its_secret() {
    let mut cluster = Cluster::site();
    let status = json!({"conditions": [condition("Ready", "True", "", "")]});
    cluster.add("Certificate/site", json!({"spec": {"secretName": "site"}, "status": status}));
    cluster.add("CustomResourceDefinition/certificates.cert-manager.io", json!({}));

    cluster.expect("Certificate/site", Failing, "MissingCertificate", "turned the built-in issuer off");
}

#[test]
fn policy_without_dns_is_a_note() {
    let mut cluster = Cluster::site();
    cluster.is_blocked = |_, peer| matches!(peer, crate::Peer::Dns);

    let diagnosis = cluster.diagnose("Deployment/web");
    assert_eq!(diagnosis.health, Healthy);
    assert!(diagnosis.notes[0].contains("cannot resolve names"), "{:?}", diagnosis.notes);
}
