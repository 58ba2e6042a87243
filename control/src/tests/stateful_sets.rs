//! Tests the names, ordering, updates and claims of StatefulSets.

use api::Object;
use serde_json::{Value, json};

use super::bed::{Bed, kind};

fn set(replicas: i64, extra: Value) -> Value {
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

/// Names of the pods that are neither ended nor on their way out, with the tags of their images.
fn pods(bed: &Bed) -> String {
    let tag = |pod: &Object| pod.list("/spec/containers")[0]["image"].as_str().unwrap()[6..].to_string();
    let pods = bed.active().iter().map(|pod| format!("{}:{}", pod.name(), tag(pod))).collect::<Vec<_>>();
    pods.join(" ")
}

fn set_image(bed: &mut Bed, tag: &str) {
    bed.change("StatefulSet", "web", |web| {
        web.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!(format!("nginx:{tag}"))
    });
}

fn set_ready(bed: &mut Bed, name: &str, ready: bool) {
    let pod = bed.get("Pod", name).unwrap();
    bed.set_pod(&pod, "Running", ready);
    bed.settle();
}

/// The nodes finish what is on its way out, and nothing becomes ready.
fn finish(bed: &mut Bed) {
    let leaving: Vec<Object> = bed.list("Pod").into_iter().filter(Object::is_deleting).collect();
    leaving.iter().for_each(|pod| bed.remove(pod));
    bed.settle();
}

fn status(bed: &Bed, field: &str) -> i64 {
    bed.get("StatefulSet", "web").unwrap().int(&format!("/status/{field}"))
}

#[test]
fn pods_come_one_after_the_other_with_names_that_dns_knows() {
    let mut bed = Bed::new(&["a", "b", "c"]);
    bed.create("StatefulSet", set(3, json!({})));
    bed.settle();
    assert_eq!(pods(&bed), "web-0:1");
    let pod = bed.active().remove(0);
    assert!(api::validate::create(kind("Pod"), &pod).is_ok());
    let revision = bed.list("ControllerRevision").remove(0);
    let labels = json!({
        "app": "web", "apps.kubernetes.io/pod-index": "0", "statefulset.kubernetes.io/pod-name": "web-0",
        "controller-revision-hash": revision.name(),
    });
    assert_eq!(json!(pod.labels()), labels);
    assert_eq!((pod.text("/spec/hostname"), pod.text("/spec/subdomain")), ("web-0", "names"));
    set_ready(&mut bed, "web-0", true);
    assert_eq!(pods(&bed), "web-0:1 web-1:1");
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:1");
    for field in ["replicas", "readyReplicas", "availableReplicas", "currentReplicas", "updatedReplicas"] {
        assert_eq!(status(&bed, field), 3, "{field}");
    }
    let web = bed.get("StatefulSet", "web").unwrap();
    assert_eq!(web.text("/status/currentRevision"), revision.name());
    assert_eq!(web.text("/status/updateRevision"), revision.name());
    bed.change("StatefulSet", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    bed.settle();
    assert_eq!(pods(&bed), "web-0:1 web-1:1", "the last one goes first");
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1");
    assert_eq!(bed.settle(), 0);
}

#[test]
fn parallel_pods_come_at_once_from_the_first_ordinal_on() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(3, json!({"podManagementPolicy": "Parallel", "ordinals": {"start": 5}})));
    assert_eq!((bed.settle(), pods(&bed).as_str()), (1, "web-5:1 web-6:1 web-7:1"));
    bed.change("StatefulSet", "web", |web| web.set(&["spec", "ordinals", "start"], json!(6)));
    bed.settle();
    assert_eq!(pods(&bed), "web-6:1 web-7:1 web-8:1");
}

#[test]
fn an_update_goes_down_from_the_highest_and_waits_for_each() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.create("StatefulSet", set(3, json!({})));
    bed.converge();
    set_image(&mut bed, "2");
    bed.settle();
    assert_eq!(pods(&bed), "web-0:1 web-1:1");
    finish(&mut bed);
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:2");
    bed.pass(1_000);
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:2", "it is not ready");
    assert_eq!((status(&bed, "updatedReplicas"), status(&bed, "currentReplicas")), (1, 2));
    set_ready(&mut bed, "web-2", true);
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:2", "it may end at once");
    bed.pass(3);
    assert_eq!(pods(&bed), "web-0:1 web-2:2");
    bed.converge();
    assert_eq!(pods(&bed), "web-0:2 web-1:2 web-2:2");
    let web = bed.get("StatefulSet", "web").unwrap();
    assert_eq!(web.text("/status/currentRevision"), web.text("/status/updateRevision"));
}

#[test]
fn a_bad_update_that_is_taken_back_recovers() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.create("StatefulSet", set(3, json!({})));
    bed.converge();
    set_image(&mut bed, "bad");
    bed.settle();
    finish(&mut bed);
    set_ready(&mut bed, "web-2", false);
    set_image(&mut bed, "1");
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:1");
    let numbers: Vec<i64> = bed.list("ControllerRevision").iter().map(|one| one.int("/revision")).collect();
    assert!(numbers.len() == 2 && numbers.contains(&2) && numbers.contains(&3), "{numbers:?}");
}

#[test]
fn a_partition_keeps_the_pods_below_it_also_when_they_are_made_anew() {
    let mut bed = Bed::new(&["a"]);
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 2}});
    bed.create("StatefulSet", set(3, json!({"updateStrategy": strategy})));
    bed.converge();
    set_image(&mut bed, "2");
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:2");
    for name in ["web-0", "web-1"] {
        let pod = bed.get("Pod", name).unwrap();
        bed.remove(&pod);
    }
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1 web-1:1 web-2:2");
    let partition = ["spec", "updateStrategy", "rollingUpdate", "partition"];
    bed.change("StatefulSet", "web", |web| web.set(&partition, json!(0)));
    bed.converge();
    assert_eq!(pods(&bed), "web-0:2 web-1:2 web-2:2");
}

#[test]
fn who_updates_on_delete_deletes() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(2, json!({"updateStrategy": {"type": "OnDelete"}})));
    bed.converge();
    set_image(&mut bed, "2");
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1 web-1:1");
    let pod = bed.get("Pod", "web-0").unwrap();
    bed.remove(&pod);
    bed.converge();
    assert_eq!(pods(&bed), "web-0:2 web-1:1");
}

#[test]
fn min_ready_seconds_pass_before_the_next_one_comes() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(2, json!({"minReadySeconds": 10})));
    bed.converge();
    assert_eq!((pods(&bed).as_str(), status(&bed, "availableReplicas")), ("web-0:1", 0));
    bed.pass(11);
    assert_eq!((pods(&bed).as_str(), status(&bed, "availableReplicas")), ("web-0:1 web-1:1", 1));
}

#[test]
fn a_pod_comes_with_its_claims_and_finds_them_again() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(1, json!({"volumeClaimTemplates": claims()})));
    assert_eq!(bed.settle(), 1);
    let (claim, pod) = (bed.get("PersistentVolumeClaim", "data-web-0").unwrap(), bed.active().remove(0));
    assert!(api::validate::create(kind("PersistentVolumeClaim"), &claim).is_ok());
    assert_eq!((claim.label("app"), claim.text("/status/phase")), (Some("web"), "Bound"));
    assert!(claim.list("/metadata/ownerReferences").is_empty());
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-web-0"}}]);
    assert_eq!(pod.0["spec"]["volumes"], volumes);
    bed.remove(&pod);
    bed.converge();
    let again = bed.get("PersistentVolumeClaim", "data-web-0").unwrap();
    assert_eq!((again.uid(), pods(&bed).as_str()), (claim.uid(), "web-0:1"));
    let web = bed.get("StatefulSet", "web").unwrap();
    bed.remove(&web);
    bed.converge();
    assert_eq!((bed.list("Pod").len(), bed.list("PersistentVolumeClaim").len()), (0, 1));
}

#[test]
fn claims_go_with_whom_the_policy_says() {
    for (scaled, deleted, after_scaling, after_deletion) in
        [("Retain", "Delete", 2, 0), ("Delete", "Retain", 1, 1), ("Delete", "Delete", 1, 0)]
    {
        let mut bed = Bed::new(&["a"]);
        let policy = json!({"whenScaled": scaled, "whenDeleted": deleted});
        let extra = json!({"volumeClaimTemplates": claims(), "persistentVolumeClaimRetentionPolicy": policy});
        bed.create("StatefulSet", set(2, extra));
        bed.converge();
        assert_eq!(bed.list("PersistentVolumeClaim").len(), 2);
        bed.change("StatefulSet", "web", |web| web.set(&["spec", "replicas"], json!(1)));
        bed.settle();
        assert_eq!(bed.list("PersistentVolumeClaim").len(), 2, "its pod still has it");
        bed.converge();
        assert_eq!(bed.list("PersistentVolumeClaim").len(), after_scaling, "{scaled} {deleted}");
        let web = bed.get("StatefulSet", "web").unwrap();
        bed.remove(&web);
        bed.converge();
        assert_eq!(bed.list("PersistentVolumeClaim").len(), after_deletion, "{scaled} {deleted}");
    }
}

#[test]
fn a_pod_waits_for_a_claim_that_is_on_its_way_out() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(1, json!({"volumeClaimTemplates": claims()})));
    bed.converge();
    bed.delete("PersistentVolumeClaim", "data-web-0", Some("example.com/wait"));
    let pod = bed.get("Pod", "web-0").unwrap();
    bed.remove(&pod);
    bed.converge();
    assert_eq!(pods(&bed), "");
    let claim = bed.get("PersistentVolumeClaim", "data-web-0").unwrap();
    bed.remove(&claim);
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1");
    assert_ne!(bed.get("PersistentVolumeClaim", "data-web-0").unwrap().uid(), claim.uid());
}

#[test]
fn a_pod_of_a_dead_machine_is_gone_before_its_name_comes_back() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.create("StatefulSet", set(2, json!({})));
    bed.converge();
    let lost = bed.active().remove(0);
    bed.brake = true;
    bed.kill_node(lost.text("/spec/nodeName"));
    bed.pass(60);
    assert_eq!(bed.get("Pod", "web-0").unwrap().uid(), lost.uid());
    assert_eq!(status(&bed, "readyReplicas"), 1);
    bed.brake = false;
    for batch in bed.plan() {
        bed.apply(batch);
    }
    assert!(bed.get("Pod", "web-0").is_none());
    bed.converge();
    let new = bed.get("Pod", "web-0").unwrap();
    assert!(new.uid() != lost.uid() && new.text("/spec/nodeName") != lost.text("/spec/nodeName"));
}

#[test]
fn a_pod_that_ended_comes_back_also_from_a_dead_machine() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.create("StatefulSet", set(1, json!({})));
    bed.converge();
    for dies in [false, true] {
        let ended = bed.active().remove(0);
        bed.set_pod(&ended, "Failed", false);
        if dies {
            bed.kill_node(ended.text("/spec/nodeName"));
        }
        bed.converge();
        assert_eq!(pods(&bed), "web-0:1");
    }
}

#[test]
fn a_set_that_is_made_anew_takes_its_pods_and_history_back() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(2, json!({})));
    bed.converge();
    let before: Vec<String> = bed.active().iter().map(|pod| pod.uid().to_string()).collect();
    bed.delete("StatefulSet", "web", Some("orphan"));
    bed.converge();
    assert!(bed.get("StatefulSet", "web").is_none() && bed.active().len() == 2);
    bed.create("StatefulSet", set(2, json!({})));
    bed.converge();
    let after: Vec<String> = bed.active().iter().map(|pod| pod.uid().to_string()).collect();
    assert_eq!((before, bed.list("ControllerRevision").len()), (after, 1));
}

#[test]
fn a_name_that_is_taken_is_told_and_waited_for() {
    let mut bed = Bed::new(&["a"]);
    let other =
        json!({"metadata": {"name": "web-0"}, "spec": {"containers": [{"name": "c", "image": "nginx:9"}]}});
    let other = bed.create("Pod", other);
    bed.create("StatefulSet", set(1, json!({})));
    bed.pass(100);
    assert_eq!((pods(&bed).as_str(), bed.told("FailedCreate")), ("web-0:9", 1));
    bed.remove(&other);
    bed.converge();
    assert_eq!(pods(&bed), "web-0:1");
    assert!(bed.get("StatefulSet", "web").unwrap().list("/status/conditions").is_empty());
}

#[test]
fn history_beyond_its_limit_goes_and_what_pods_are_made_of_stays() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(1, json!({"revisionHistoryLimit": 1})));
    for tag in 2..6 {
        bed.converge();
        set_image(&mut bed, &tag.to_string());
    }
    bed.settle();
    assert_eq!(bed.list("ControllerRevision").len(), 3, "the present one, that of the pod, and one more");
    bed.converge();
    assert_eq!(bed.list("ControllerRevision").len(), 2);
}

#[test]
fn an_ordered_set_does_not_shrink_while_its_pods_are_unready() {
    let mut bed = Bed::new(&["a"]);
    bed.create("StatefulSet", set(3, json!({})));
    bed.converge();
    let names = ["web-0", "web-1", "web-2"];
    names.iter().for_each(|name| set_ready(&mut bed, name, false));
    bed.change("StatefulSet", "web", |web| web.set(&["spec", "replicas"], json!(0)));
    bed.pass(60);
    assert_eq!(bed.active().len(), 3);
    names.iter().for_each(|name| set_ready(&mut bed, name, true));
    assert_eq!(pods(&bed), "web-0:1 web-1:1");
    bed.converge();
    assert!(bed.list("Pod").is_empty());
}
