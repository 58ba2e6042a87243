//! Tests how primaries follow pods and destinations while all nodes are healthy.

use api::replication::ReplicaState::Unverified;

use super::*;

fn move_to(fixture: &mut Fixture, claim: &str, node: &str) {
    edit(fixture, claim, |record| record.destination = Some(node.into()));
}

#[test]
fn primary_follows_a_drained_pod_and_stays() {
    let mut fixture = database();
    edit(&mut fixture, "data", |record| record.secondary.state = Stale);
    set_cordoned(&mut fixture, &["a"], true);
    fixture.delete("Pod", "db-0", None);
    fixture.settle();
    assert_eq!(request(&fixture, "data"), None);
    assert_pod_says(&fixture, "PodScheduled", "copy on b once that is up to date");

    finish_sync(&mut fixture, "data");
    assert_pod_says(&fixture, "PodScheduled", "is switching to its copy on node b");

    carry_out(&mut fixture, "data", &Request::Handover);
    set_cordoned(&mut fixture, &["a"], false);
    assert_eq!(pod_node(&fixture), "b");
    assert_eq!(request(&fixture, "data"), None);
}

#[test]
fn pod_that_fits_on_neither_node_causes_no_handover() {
    let mut fixture = database();
    set_cordoned(&mut fixture, &["a", "b"], true);
    fixture.delete("Pod", "db-0", None);
    fixture.advance(60);

    assert_eq!(fixture.event_count("VolumeHandover"), 0);
}

#[test]
fn move_to_a_third_node_takes_all_volumes_of_the_pod() {
    let mut fixture = running("StatefulSet", workload("db", &["data", "log"]), &["data", "log"]);
    move_to(&mut fixture, "log", "c");

    let order = if request(&fixture, "data").is_some() { ["data", "log"] } else { ["log", "data"] };
    for claim in order {
        carry_out(&mut fixture, claim, &Request::Replace("c".into()));
        assert_eq!(pod_node(&fixture), "a", "the pod runs while the copies are filled");
        finish_sync(&mut fixture, claim);
    }

    let pod = fixture.get("Pod", "db-0").unwrap();
    assert_eq!(pod.meta().deletion_grace_period_seconds(), Some(30));

    fixture.converge();
    for claim in order {
        assert_eq!(pod_node(&fixture), "");
        carry_out(&mut fixture, claim, &Request::Handover);
        assert_eq!(record(&fixture, claim).destination, None);
    }
    assert_eq!(pod_node(&fixture), "c");
}

#[test]
fn impossible_move_ends_with_its_reason() {
    let assert_fails = |fixture: &mut Fixture, reason: &str| {
        move_to(fixture, "data", "c");
        assert_last_event(fixture, "MoveFailed", reason);
        assert_eq!(record(fixture, "data").destination, None);
        assert_eq!(request(fixture, "data"), None);
        assert_eq!(pod_node(fixture), "a");
    };

    assert_fails(
        &mut running("Pod", bare_pod("db", &["data"]), &["data"]),
        "no controller would recreate pod db",
    );

    let mut fixture = database();
    publish_space(&mut fixture, "c", 0);
    assert_fails(&mut fixture, "less than 1Gi free");

    set_health(&mut fixture, "c", Health::Dead);
    assert_fails(&mut fixture, "unreachable");
}

#[test]
fn move_spares_a_pod_whose_replacement_would_be_refused() {
    let mut fixture = database();
    fixture.change("Namespace", "default", |namespace| {
        namespace.0["metadata"]["labels"] = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    });
    move_to(&mut fixture, "data", "b");

    assert_last_event(&fixture, "MoveFailed", "pod db-0 could not be recreated");
    assert_eq!(pod_node(&fixture), "a");
}

#[test]
fn pod_leaves_a_primary_whose_disk_has_failed() {
    let mut fixture = database();
    edit(&mut fixture, "data", |record| record.primary.state = Unverified);
    fixture.converge();

    carry_out(&mut fixture, "data", &Request::Handover);
    assert_eq!(pod_node(&fixture), "b");
}

#[test]
fn volumes_of_a_pod_converge_on_two_nodes() {
    let mut fixture = running("StatefulSet", workload("db", &["data", "log"]), &["data", "log"]);
    set_cordoned(&mut fixture, &["a", "b", "c"], true);
    fixture.delete("Pod", "db-0", None);
    edit(&mut fixture, "log", |record| {
        record.primary.node = "b".into();
        record.secondary.node = "c".into();
    });

    set_cordoned(&mut fixture, &["b", "a", "c"], false);
    carry_out(&mut fixture, "data", &Request::Handover);
    assert_eq!(pod_node(&fixture), "b");

    let follower = if request(&fixture, "data").is_some() { "data" } else { "log" };
    let replacement = request(&fixture, follower).unwrap();
    carry_out(&mut fixture, follower, &replacement);
    finish_sync(&mut fixture, follower);

    assert_eq!(nodes_of(&fixture, "data"), nodes_of(&fixture, "log"));
    assert_eq!(fixture.event_count("ReplacingCopy"), 1);
}

fn evacuate(fixture: &mut Fixture, node: &str) {
    set_cordoned(fixture, &[node], true);
    fixture.change("Node", node, |node| {
        node.set_annotation(api::members::DRAIN_ANNOTATION, api::members::EVACUATION_MARK)
    });
    fixture.settle();
}

#[test]
fn evacuation_replaces_a_secondary_once_a_node_has_room() {
    let mut fixture = database();
    set_cordoned(&mut fixture, &["b"], true);
    assert_eq!(request(&fixture, "data"), None, "a plain drain leaves the copy");

    publish_space(&mut fixture, "c", 0);
    evacuate(&mut fixture, "b");
    assert_eq!(request(&fixture, "data"), None);

    publish_space(&mut fixture, "c", 100 * GIB);
    fixture.advance(10);
    carry_out(&mut fixture, "data", &Request::Replace("c".into()));
    assert_eq!(pod_node(&fixture), "a");
}

#[test]
fn evacuation_of_a_primary_switches_first() {
    let mut fixture = database();
    evacuate(&mut fixture, "a");
    assert_eq!(request(&fixture, "data"), None);

    fixture.delete("Pod", "db-0", None);
    fixture.settle();
    carry_out(&mut fixture, "data", &Request::Handover);
    carry_out(&mut fixture, "data", &Request::Replace("c".into()));
    assert_eq!(nodes_of(&fixture, "data"), ["b", "c"]);
}

#[test]
fn evacuation_does_not_wait_for_a_dead_node() {
    let mut fixture = database();
    set_health(&mut fixture, "b", Health::Dead);
    assert_eq!(request(&fixture, "data"), None);

    evacuate(&mut fixture, "b");
    assert_eq!(request(&fixture, "data"), Some(Request::Replace("c".into())));
}

#[test]
fn witness_gets_no_copy() {
    let mut fixture = database();
    fixture.change("Node", "c", |node| node.set_label(api::members::WITNESS, "true"));
    move_to(&mut fixture, "data", "c");
    assert_eq!(request(&fixture, "data"), None);

    evacuate(&mut fixture, "b");
    assert_eq!(request(&fixture, "data"), None);
}
