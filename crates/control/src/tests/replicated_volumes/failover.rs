//! Tests takeovers, the replacement of the pods and copies of a failed node, and their forecast.

use api::containers::RESCHEDULE;
use api::skein_v1::{NodeForecast, QuorumForecast};

use super::*;
use crate::fencing::{Leases, policy};
use crate::forecast::Forecaster;

fn container() -> Value {
    let mut pod = bare_pod("db", &["data"]);
    pod["metadata"]["annotations"] = json!({RESCHEDULE: "true"});
    pod
}

#[test]
fn pod_is_replaced_without_a_lease_once_its_volume_has_failed_over() {
    let workload = workload("db", &["data"]);
    for (kind, object) in [("StatefulSet", workload.clone()), ("Deployment", workload), ("Pod", container())]
    {
        let mut fixture = running(kind, object, &["data"]);
        assert_eq!(policy::lease(&fixture.view(), &fixture.active_pods()[0]), None);

        fixture.kill_node("a");
        for batch in fixture.plan() {
            fixture.apply(batch);
        }
        assert_eq!(request(&fixture, "data"), Some(Request::Takeover), "{kind}, after one round");
        assert_eq!(pod_node(&fixture), "a");
        assert_pod_says(&fixture, "Ready", "as soon as its replicated volumes have failed over");
        assert_eq!(fixture.event_count("NodeNotReady"), 1);

        carry_out(&mut fixture, "data", &Request::Takeover);
        assert_eq!(pod_node(&fixture), "b", "{kind}");
    }
}

#[test]
fn volumes_of_a_pod_fail_over_together_or_not_at_all() {
    let mut fixture = running("StatefulSet", workload("db", &["data", "log"]), &["data", "log"]);
    edit(&mut fixture, "log", |record| record.secondary.state = Stale);
    set_health(&mut fixture, "a", Health::Dead);
    assert_eq!(request(&fixture, "data"), None);
    assert_pod_says(&fixture, "Ready", "up-to-date copy");

    finish_sync(&mut fixture, "log");
    carry_out(&mut fixture, "data", &Request::Takeover);
    assert_eq!(pod_node(&fixture), "a");

    carry_out(&mut fixture, "log", &Request::Takeover);
    assert_eq!(pod_node(&fixture), "b");
}

#[test]
fn takeover_is_withdrawn_when_it_no_longer_applies() {
    let mut fixture = database();
    set_health(&mut fixture, "a", Health::Dead);
    set_cordoned(&mut fixture, &["b"], true);
    assert_eq!(request(&fixture, "data"), None);
    assert_pod_says(&fixture, "Ready", "cordoned, tainted or full");

    set_cordoned(&mut fixture, &["b"], false);
    assert_eq!(request(&fixture, "data"), Some(Request::Takeover));

    set_health(&mut fixture, "a", Health::Healthy);
    assert_eq!(request(&fixture, "data"), None);
}

#[test]
fn takeover_waits_for_tolerations_and_the_eviction_pause() {
    let mut patient = workload("db", &["data"]);
    patient["spec"]["template"]["spec"]["tolerations"] =
        json!([{"key": health::UNREACHABLE, "operator": "Exists", "tolerationSeconds": 60}]);

    for (object, health, seconds) in
        [(patient, Health::Dead, 60), (workload("db", &["data"]), Health::AgentDown, 300)]
    {
        let mut fixture = running("StatefulSet", object, &["data"]);
        set_health(&mut fixture, "a", health);
        fixture.advance(seconds - 1);
        assert_eq!(request(&fixture, "data"), None);

        fixture.advance(1);
        assert_eq!(request(&fixture, "data"), Some(Request::Takeover));

        fixture.eviction_paused = true;
        fixture.settle();
        assert_eq!(request(&fixture, "data"), None);

        fixture.eviction_paused = false;
        fixture.settle();
        carry_out(&mut fixture, "data", &Request::Takeover);
        assert_eq!(pod_node(&fixture), "b");
    }
}

#[test]
fn pod_without_a_controller_keeps_its_volume_until_it_is_gone() {
    let mut fixture = running("Pod", bare_pod("db", &["data"]), &["data"]);
    set_health(&mut fixture, "a", Health::Dead);
    assert_eq!(request(&fixture, "data"), None);

    fixture.delete("Pod", "db", None);
    fixture.settle();
    assert_eq!(request(&fixture, "data"), Some(Request::Takeover));
}

#[test]
fn unconfirmed_record_and_promotion_are_left_alone() {
    let mut fixture = database();
    edit(&mut fixture, "data", |record| record.is_confirmed = false);
    set_health(&mut fixture, "a", Health::Dead);
    assert_eq!(request(&fixture, "data"), None);

    edit(&mut fixture, "data", |record| {
        record.is_confirmed = true;
        record.request = Some(Request::Promote("b".into()));
    });
    assert_eq!(request(&fixture, "data"), Some(Request::Promote("b".into())));
}

/// The copy on `b` is stale, `a` is dead, and a user has requested the promotion of `b`.
fn database_with_pending_promotion() -> Fixture {
    let mut fixture = database();
    edit(&mut fixture, "data", |record| record.secondary.state = Stale);
    set_health(&mut fixture, "a", Health::Dead);
    edit(&mut fixture, "data", |record| record.request = Some(Request::Promote("b".into())));

    fixture
}

#[test]
fn promotion_is_withdrawn_when_its_node_is_removed() {
    let mut fixture = database_with_pending_promotion();
    set_health(&mut fixture, "b", Health::Dead);
    assert_eq!(request(&fixture, "data"), Some(Request::Promote("b".into())));

    remove_node(&mut fixture, "b");
    assert_eq!(request(&fixture, "data"), None);
    assert_eq!(fixture.event_count("PromotionWithdrawn"), 1);

    set_health(&mut fixture, "a", Health::Healthy);
    assert_eq!(request(&fixture, "data"), Some(Request::Replace("c".into())));
}

#[test]
fn promotion_is_withdrawn_when_the_other_copy_is_usable_again() {
    let mut fixture = database_with_pending_promotion();
    edit(&mut fixture, "data", |record| record.primary.problem = Some("the disk has failed".into()));
    set_health(&mut fixture, "a", Health::Healthy);
    assert_eq!(request(&fixture, "data"), Some(Request::Promote("b".into())));

    edit(&mut fixture, "data", |record| record.primary.problem = None);
    assert_eq!(request(&fixture, "data"), None);
    assert_eq!(fixture.event_count("PromotionWithdrawn"), 1);
}

#[test]
fn pod_that_writes_other_shared_storage_also_waits_for_its_lease() {
    let mut object = workload("db", &["data", "files"]);
    object["spec"]["template"]["spec"]["volumes"][1] =
        json!({"name": "files", "nfs": {"server": "nas", "path": "/"}});
    let mut fixture = running("StatefulSet", object, &["data"]);
    let update = Leases::new("a", [].into()).renew(0, &fixture.view(), true).unwrap();
    fixture.store(&update.node);

    set_health(&mut fixture, "a", Health::Dead);
    fixture.advance(5);
    carry_out(&mut fixture, "data", &Request::Takeover);
    assert_eq!(pod_node(&fixture), "a");

    fixture.advance(8);
    assert_eq!(pod_node(&fixture), "b");
}

#[test]
fn removed_node_loses_its_volume_and_its_copy_at_once() {
    let mut fixture = database();
    remove_node(&mut fixture, "a");
    carry_out(&mut fixture, "data", &Request::Takeover);
    assert_eq!(pod_node(&fixture), "b");

    carry_out(&mut fixture, "data", &Request::Replace("c".into()));
    assert!(record(&fixture, "data").retired.is_empty());
}

#[test]
fn stranded_pod_is_replaced_or_gets_its_volume_back() {
    let switch = |record: &mut Record| {
        std::mem::swap(&mut record.primary, &mut record.secondary);
        record.secondary.state = Stale;
    };

    for (kind, object) in [("StatefulSet", workload("db", &["data"])), ("Pod", container())] {
        let mut fixture = running(kind, object, &["data"]);
        edit(&mut fixture, "data", switch);
        fixture.converge();
        assert_eq!(pod_node(&fixture), "b");
    }

    let mut fixture = running("Pod", bare_pod("db", &["data"]), &["data"]);
    edit(&mut fixture, "data", switch);
    assert_eq!(request(&fixture, "data"), None);

    finish_sync(&mut fixture, "data");
    carry_out(&mut fixture, "data", &Request::Handover);
    assert_eq!(pod_node(&fixture), "a");
    assert_eq!(request(&fixture, "data"), None);
}

#[test]
fn lost_copies_are_replaced_after_ten_minutes_one_at_a_time() {
    let mut fixture = running("StatefulSet", workload("db", &["data", "log"]), &["data", "log"]);
    set_health(&mut fixture, "b", Health::Dead);
    fixture.advance(300);
    set_health(&mut fixture, "b", Health::Healthy);
    assert_eq!(fixture.event_count("VolumeCopyReturned"), 2);

    set_health(&mut fixture, "b", Health::Dead);
    fixture.advance(599);
    assert_eq!(fixture.event_count("ReplacingCopy"), 0);

    fixture.advance(1);
    let [first, second] = if request(&fixture, "data").is_some() { ["data", "log"] } else { ["log", "data"] };
    carry_out(&mut fixture, first, &Request::Replace("c".into()));
    assert_eq!(request(&fixture, second), None);

    finish_sync(&mut fixture, first);
    assert_eq!(request(&fixture, second), Some(Request::Replace("c".into())));
}

#[test]
fn broken_copy_is_emptied_if_no_other_node_has_space() {
    let mut fixture = database();
    publish_space(&mut fixture, "c", 0);
    edit(&mut fixture, "data", |record| record.secondary.problem = Some("the file is missing".into()));
    assert_last_event(&fixture, "VolumeDegraded", "the file is missing");

    fixture.advance(600);
    assert_eq!(request(&fixture, "data"), Some(Request::Replace("b".into())));
}

#[test]
fn copy_that_was_never_created_is_replaced_directly() {
    let mut fixture = database();
    edit(&mut fixture, "data", |record| *record = Record::new(0, GIB, "a", "b"));
    set_health(&mut fixture, "b", Health::Dead);

    assert_eq!(Record { epoch: 1, ..record(&fixture, "data") }, Record::new(0, GIB, "a", "c"));
}

#[test]
fn forecast_tells_redundant_volumes_from_degraded_ones() {
    let predict = |fixture: &Fixture| {
        let quorum = QuorumForecast { holds: true, ..Default::default() };
        let mut forecaster = Forecaster::new(fixture.view(), fixture.now(), Default::default(), false);
        forecaster
            .predict(NodeForecast { node: "a".into(), quorum, ..Default::default() })
            .workloads
            .remove(0)
    };

    let mut fixture = database();
    assert_eq!(predict(&fixture).recovered, 1);

    edit(&mut fixture, "data", |record| record.secondary.state = Stale);
    let forecast = predict(&fixture);
    assert_eq!(forecast.recovered, 0);
    assert!(forecast.reason.contains("up-to-date copy"), "{}", forecast.reason);
}

#[test]
fn pods_of_a_shared_claim_stay_together_and_fail_over_together() {
    let mut fixture = cluster();
    let mut shared_claim = claim("data");
    shared_claim["spec"]["accessModes"] = json!(["ReadWriteMany"]);
    fixture.create("PersistentVolumeClaim", shared_claim);

    for name in ["web", "worker"] {
        let mut deployment = workload(name, &["data"]);
        deployment["spec"]["replicas"] = json!(2);
        fixture.create("Deployment", deployment);
    }
    fixture.converge();
    finish_sync(&mut fixture, "data");

    let [primary, secondary] = nodes_of(&fixture, "data");
    assert_eq!(fixture.pods_per_node(), [(primary.clone(), 4)].into());

    set_health(&mut fixture, &primary, Health::Dead);
    carry_out(&mut fixture, "data", &Request::Takeover);
    assert_eq!(fixture.pods_per_node(), [(secondary, 4)].into());
}

#[test]
fn stalled_copy_is_replaced_but_the_last_complete_one_is_kept() {
    let mut fixture = database();
    edit(&mut fixture, "data", |record| record.secondary.state = Stale);
    set_health(&mut fixture, "b", Health::Dead);
    fixture.advance(500);

    set_health(&mut fixture, "b", Health::Healthy);
    fixture.advance(599);
    assert_eq!(request(&fixture, "data"), None);

    fixture.advance(1);
    carry_out(&mut fixture, "data", &Request::Replace("c".into()));

    fixture.advance(1200);
    assert_eq!(request(&fixture, "data"), None);
}

#[test]
fn differing_copy_is_replaced_only_after_a_choice() {
    for (health, target) in [(Health::Healthy, "b"), (Health::Dead, "c")] {
        let mut fixture = database();
        let mismatch = |keep| Some(api::replication::Mismatch { differences: Default::default(), keep });

        edit(&mut fixture, "data", |record| record.mismatch = mismatch(None));
        set_health(&mut fixture, "b", health);
        fixture.advance(601);
        assert_eq!(request(&fixture, "data"), None);

        edit(&mut fixture, "data", |record| record.destination = Some("c".into()));
        assert_last_event(&fixture, "MoveFailed", "its copies differ");

        edit(&mut fixture, "data", |record| record.mismatch = mismatch(Some("a".into())));
        assert_eq!(request(&fixture, "data"), Some(Request::Replace(target.into())));
    }
}
