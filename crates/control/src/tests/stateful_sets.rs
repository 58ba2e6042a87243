//! Tests the names, ordering, updates and claims of StatefulSets.

use api::Object;
use serde_json::{Value, json};

use super::fixture::{Fixture, kind};

fn stateful_set(replicas: i64, extra: Value) -> Value {
    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "nginx:1"}]}});
    let mut set = json!({
        "metadata": {"name": "web"},
        "spec": {
            "replicas": replicas, "serviceName": "names", "selector": {"matchLabels": {"app": "web"}}, "template": template,
        },
    });

    for (field, value) in extra.as_object().unwrap() {
        set["spec"][field] = value.clone();
    }

    set
}

fn claims() -> Value {
    json!([{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}])
}

/// The names of the active pods, with their image tags.
fn pod_summary(fixture: &Fixture) -> String {
    // The tag follows `nginx:`.
    let tag = |pod: &Object| pod.list("/spec/containers")[0]["image"].as_str().unwrap()[6..].to_string();
    let pods =
        fixture.active_pods().iter().map(|pod| format!("{}:{}", pod.name(), tag(pod))).collect::<Vec<_>>();
    pods.join(" ")
}

fn set_image(fixture: &mut Fixture, tag: &str) {
    fixture.change("StatefulSet", "web", |web| {
        web.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!(format!("nginx:{tag}"))
    });
}

fn set_ready(fixture: &mut Fixture, name: &str, ready: bool) {
    let pod = fixture.get("Pod", name).unwrap();
    fixture.set_pod_status(&pod, "Running", ready);
    fixture.settle();
}

/// Removes the terminating pods without making any pod ready.
fn finish_deletions(fixture: &mut Fixture) {
    let terminating: Vec<Object> = fixture.list("Pod").into_iter().filter(Object::is_deleting).collect();
    for pod in &terminating {
        fixture.remove(pod);
    }
    fixture.settle();
}

fn status(fixture: &Fixture, field: &str) -> i64 {
    fixture.get("StatefulSet", "web").unwrap().int(&format!("/status/{field}"))
}

#[test]
fn pods_are_created_in_order_with_stable_dns_names() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create("StatefulSet", stateful_set(3, json!({})));
    fixture.settle();
    assert_eq!(pod_summary(&fixture), "web-0:1");

    let pod = fixture.active_pods().remove(0);
    assert!(api::validate::create(kind("Pod"), &pod).is_ok());

    let revision = fixture.list("ControllerRevision").remove(0);
    let labels = json!({
        "app": "web", "apps.kubernetes.io/pod-index": "0", "statefulset.kubernetes.io/pod-name": "web-0",
        "controller-revision-hash": revision.name(),
    });
    assert_eq!(json!(pod.labels()), labels);
    assert_eq!((pod.text("/spec/hostname"), pod.text("/spec/subdomain")), ("web-0", "names"));

    set_ready(&mut fixture, "web-0", true);
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1");

    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1 web-2:1");

    for field in ["replicas", "readyReplicas", "availableReplicas", "currentReplicas", "updatedReplicas"] {
        assert_eq!(status(&fixture, field), 3, "{field}");
    }

    let web = fixture.get("StatefulSet", "web").unwrap();
    assert_eq!(web.text("/status/currentRevision"), revision.name());
    assert_eq!(web.text("/status/updateRevision"), revision.name());

    fixture.change("StatefulSet", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    fixture.settle();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1", "the highest ordinal is deleted first");

    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1");
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn parallel_pods_start_together_at_the_start_ordinal() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create(
        "StatefulSet",
        stateful_set(3, json!({"podManagementPolicy": "Parallel", "ordinals": {"start": 5}})),
    );
    assert_eq!((fixture.settle(), pod_summary(&fixture).as_str()), (1, "web-5:1 web-6:1 web-7:1"));

    fixture.change("StatefulSet", "web", |web| web.set(&["spec", "ordinals", "start"], json!(6)));
    fixture.settle();
    assert_eq!(pod_summary(&fixture), "web-6:1 web-7:1 web-8:1");
}

#[test]
fn rolling_update_starts_at_the_highest_ordinal() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create("StatefulSet", stateful_set(3, json!({})));
    fixture.converge();
    set_image(&mut fixture, "2");
    fixture.settle();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1");

    finish_deletions(&mut fixture);
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1 web-2:2");

    fixture.advance(1_000);
    assert_eq!(
        pod_summary(&fixture),
        "web-0:1 web-1:1 web-2:2",
        "the update waits for the new pod to become ready"
    );
    assert_eq!((status(&fixture, "updatedReplicas"), status(&fixture, "currentReplicas")), (1, 2));

    set_ready(&mut fixture, "web-2", true);
    assert_eq!(
        pod_summary(&fixture),
        "web-0:1 web-1:1 web-2:2",
        "a pod that just became ready may still crash"
    );

    fixture.advance(3);
    assert_eq!(pod_summary(&fixture), "web-0:1 web-2:2");

    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:2 web-1:2 web-2:2");

    let web = fixture.get("StatefulSet", "web").unwrap();
    assert_eq!(web.text("/status/currentRevision"), web.text("/status/updateRevision"));
}

#[test]
fn failed_update_recovers_after_a_rollback() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create("StatefulSet", stateful_set(3, json!({})));
    fixture.converge();
    set_image(&mut fixture, "bad");
    fixture.settle();

    finish_deletions(&mut fixture);
    set_ready(&mut fixture, "web-2", false);
    set_image(&mut fixture, "1");
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1 web-2:1");

    let numbers: Vec<i64> =
        fixture.list("ControllerRevision").iter().map(|revision| revision.int("/revision")).collect();
    assert!(numbers.len() == 2 && numbers.contains(&2) && numbers.contains(&3), "{numbers:?}");
}

#[test]
fn pods_below_the_partition_keep_their_revision() {
    let mut fixture = Fixture::new(&["a"]);
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 2}});
    fixture.create("StatefulSet", stateful_set(3, json!({"updateStrategy": strategy})));
    fixture.converge();
    set_image(&mut fixture, "2");
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1 web-2:2");

    for name in ["web-0", "web-1"] {
        let pod = fixture.get("Pod", name).unwrap();
        fixture.remove(&pod);
    }

    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1 web-2:2");

    let partition = ["spec", "updateStrategy", "rollingUpdate", "partition"];
    fixture.change("StatefulSet", "web", |web| web.set(&partition, json!(0)));
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:2 web-1:2 web-2:2");
}

#[test]
fn on_delete_updates_only_deleted_pods() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(2, json!({"updateStrategy": {"type": "OnDelete"}})));
    fixture.converge();
    set_image(&mut fixture, "2");
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1");

    let pod = fixture.get("Pod", "web-0").unwrap();
    fixture.remove(&pod);
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:2 web-1:1");
}

#[test]
fn min_ready_seconds_delay_the_next_pod() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(2, json!({"minReadySeconds": 10})));
    fixture.converge();
    assert_eq!((pod_summary(&fixture).as_str(), status(&fixture, "availableReplicas")), ("web-0:1", 0));

    fixture.advance(11);
    assert_eq!(
        (pod_summary(&fixture).as_str(), status(&fixture, "availableReplicas")),
        ("web-0:1 web-1:1", 1)
    );
}

#[test]
fn claims_are_reused_by_a_replacement_pod() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(1, json!({"volumeClaimTemplates": claims()})));
    assert_eq!(fixture.settle(), 1);

    let claim = fixture.get("PersistentVolumeClaim", "data-web-0").unwrap();
    let pod = fixture.active_pods().remove(0);
    assert!(api::validate::create(kind("PersistentVolumeClaim"), &claim).is_ok());
    assert_eq!((claim.label("app"), claim.text("/status/phase")), (Some("web"), "Bound"));
    assert!(claim.list("/metadata/ownerReferences").is_empty());

    let [data, token] = pod.list("/spec/volumes") else { panic!("{pod:?}") };
    assert_eq!(*data, json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-web-0"}}));
    assert!(api::service_accounts::is_automounted(api::typed::Volume::new(token)));

    fixture.remove(&pod);
    fixture.converge();
    let reused_claim = fixture.get("PersistentVolumeClaim", "data-web-0").unwrap();
    assert_eq!((reused_claim.uid(), pod_summary(&fixture).as_str()), (claim.uid(), "web-0:1"));

    let web = fixture.get("StatefulSet", "web").unwrap();
    fixture.remove(&web);
    fixture.converge();
    assert_eq!((fixture.list("Pod").len(), fixture.list("PersistentVolumeClaim").len()), (0, 1));
}

#[test]
fn claims_are_deleted_according_to_the_retention_policy() {
    for (when_scaled, when_deleted, after_scaling, after_deletion) in
        [("Retain", "Delete", 2, 0), ("Delete", "Retain", 1, 1), ("Delete", "Delete", 1, 0)]
    {
        let mut fixture = Fixture::new(&["a"]);
        let policy = json!({"whenScaled": when_scaled, "whenDeleted": when_deleted});
        let extra = json!({"volumeClaimTemplates": claims(), "persistentVolumeClaimRetentionPolicy": policy});
        fixture.create("StatefulSet", stateful_set(2, extra));
        fixture.converge();
        assert_eq!(fixture.list("PersistentVolumeClaim").len(), 2);

        fixture.change("StatefulSet", "web", |web| web.set(&["spec", "replicas"], json!(1)));
        fixture.settle();
        assert_eq!(fixture.list("PersistentVolumeClaim").len(), 2, "the claim is still in use by its pod");

        fixture.converge();
        assert_eq!(
            fixture.list("PersistentVolumeClaim").len(),
            after_scaling,
            "{when_scaled} {when_deleted}"
        );

        let web = fixture.get("StatefulSet", "web").unwrap();
        fixture.remove(&web);
        fixture.converge();
        assert_eq!(
            fixture.list("PersistentVolumeClaim").len(),
            after_deletion,
            "{when_scaled} {when_deleted}"
        );
    }
}

#[test]
fn pod_waits_for_a_terminating_claim() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(1, json!({"volumeClaimTemplates": claims()})));
    fixture.converge();
    fixture.delete("PersistentVolumeClaim", "data-web-0", Some("example.com/wait"));

    let pod = fixture.get("Pod", "web-0").unwrap();
    fixture.remove(&pod);
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "");

    let claim = fixture.get("PersistentVolumeClaim", "data-web-0").unwrap();
    fixture.remove(&claim);
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1");
    assert_ne!(fixture.get("PersistentVolumeClaim", "data-web-0").unwrap().uid(), claim.uid());
}

#[test]
fn lost_pod_is_deleted_before_it_is_recreated() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create("StatefulSet", stateful_set(2, json!({})));
    fixture.converge();

    let lost_pod = fixture.active_pods().remove(0);
    fixture.eviction_paused = true;
    fixture.kill_node(lost_pod.text("/spec/nodeName"));
    fixture.advance(60);
    assert_eq!(fixture.get("Pod", "web-0").unwrap().uid(), lost_pod.uid());
    assert_eq!(status(&fixture, "readyReplicas"), 1);

    fixture.eviction_paused = false;
    for batch in fixture.plan() {
        fixture.apply(batch);
    }

    assert!(fixture.get("Pod", "web-0").is_none());
    fixture.converge();
    let new_pod = fixture.get("Pod", "web-0").unwrap();
    assert!(
        new_pod.uid() != lost_pod.uid() && new_pod.text("/spec/nodeName") != lost_pod.text("/spec/nodeName")
    );
}

#[test]
fn failed_pod_is_recreated_even_if_its_node_is_dead() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create("StatefulSet", stateful_set(1, json!({})));
    fixture.converge();

    for node_dies in [false, true] {
        let failed_pod = fixture.active_pods().remove(0);
        fixture.set_pod_status(&failed_pod, "Failed", false);

        if node_dies {
            fixture.kill_node(failed_pod.text("/spec/nodeName"));
        }

        fixture.converge();
        assert_eq!(pod_summary(&fixture), "web-0:1");
    }
}

#[test]
fn recreated_set_adopts_its_pods_and_revisions() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(2, json!({})));
    fixture.converge();

    let uids_before: Vec<String> = fixture.active_pods().iter().map(|pod| pod.uid().to_string()).collect();
    fixture.delete("StatefulSet", "web", Some("orphan"));
    fixture.converge();
    assert!(fixture.get("StatefulSet", "web").is_none() && fixture.active_pods().len() == 2);

    fixture.create("StatefulSet", stateful_set(2, json!({})));
    fixture.converge();
    let uids_after: Vec<String> = fixture.active_pods().iter().map(|pod| pod.uid().to_string()).collect();
    assert_eq!((uids_before, fixture.list("ControllerRevision").len()), (uids_after, 1));
}

#[test]
fn pod_name_conflict_is_reported_and_retried() {
    let mut fixture = Fixture::new(&["a"]);
    let foreign_pod =
        json!({"metadata": {"name": "web-0"}, "spec": {"containers": [{"name": "c", "image": "nginx:9"}]}});
    let foreign_pod = fixture.create("Pod", foreign_pod);
    fixture.create("StatefulSet", stateful_set(1, json!({})));
    fixture.advance(100);
    assert_eq!((pod_summary(&fixture).as_str(), fixture.event_count("FailedCreate")), ("web-0:9", 1));

    fixture.remove(&foreign_pod);
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:1");
    assert!(fixture.get("StatefulSet", "web").unwrap().list("/status/conditions").is_empty());
}

#[test]
fn old_revisions_are_pruned_unless_in_use() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(1, json!({"revisionHistoryLimit": 1})));

    for tag in 2..6 {
        fixture.converge();
        set_image(&mut fixture, &tag.to_string());
    }

    fixture.settle();
    assert_eq!(
        fixture.list("ControllerRevision").len(),
        3,
        "the current revision, the pod's, and one old one"
    );

    fixture.converge();
    assert_eq!(fixture.list("ControllerRevision").len(), 2);
}

#[test]
fn ordered_scale_down_waits_for_ready_pods() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(3, json!({})));
    fixture.converge();

    let names = ["web-0", "web-1", "web-2"];
    for name in names {
        set_ready(&mut fixture, name, false);
    }

    fixture.change("StatefulSet", "web", |web| web.set(&["spec", "replicas"], json!(0)));
    fixture.advance(60);
    assert_eq!(fixture.active_pods().len(), 3);

    for name in names {
        set_ready(&mut fixture, name, true);
    }

    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1");
    fixture.converge();
    assert!(fixture.list("Pod").is_empty());
}

/// Reports that the node has started a pod now.
fn set_started(fixture: &mut Fixture, name: &str) {
    let now = api::duration::rfc3339(fixture.now().wall);
    fixture.change("Pod", name, |pod| pod.set(&["status", "startTime"], json!(now)));
}

#[test]
fn update_waits_for_a_busy_pod_and_keeps_order() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("StatefulSet", stateful_set(3, json!({})));
    fixture.converge();
    set_started(&mut fixture, "web-0");
    fixture.advance(10);

    set_ready(&mut fixture, "web-0", false);
    set_image(&mut fixture, "2");
    fixture.advance(600);
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1 web-2:1");

    set_ready(&mut fixture, "web-0", true);
    assert_eq!(pod_summary(&fixture), "web-0:1 web-1:1");
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "web-0:2 web-1:2 web-2:2");
}

#[test]
fn update_repairs_a_first_revision_that_never_worked() {
    for crashes in [false, true] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.create("StatefulSet", stateful_set(2, json!({})));
        fixture.settle();
        set_started(&mut fixture, "web-0");
        if crashes {
            fixture.advance(10);
            let statuses = json!([{"name": "c", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]);
            fixture.change("Pod", "web-0", |pod| pod.set(&["status", "containerStatuses"], statuses));
        }
        set_ready(&mut fixture, "web-0", false);

        set_image(&mut fixture, "2");
        fixture.converge();
        assert_eq!(pod_summary(&fixture), "web-0:2 web-1:2");
    }
}
