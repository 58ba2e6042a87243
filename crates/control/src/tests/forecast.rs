//! Tests the failover forecast against what the controllers then do.

use api::skein_v1::{NodeForecast, QuorumForecast};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::fencing::Leases;
use crate::forecast::Forecaster;

fn forecaster(fixture: &Fixture) -> Forecaster {
    Forecaster::new(fixture.view(), fixture.now(), Default::default(), fixture.eviction_paused)
}

fn partial_forecast(node: &str, has_quorum: bool) -> NodeForecast {
    NodeForecast {
        node: node.into(),
        quorum: QuorumForecast { holds: has_quorum, ..Default::default() },
        ..Default::default()
    }
}

/// Each workload with its ready, surviving and recovered replicas, and the seconds until its replacement.
fn summary(forecast: &NodeForecast) -> Vec<String> {
    let lines = forecast.workloads.iter().map(|workload| {
        let seconds = workload.replaced_after_seconds.map_or("never".into(), |seconds| seconds.to_string());
        format!(
            "{}/{} {} {} {} {seconds}",
            workload.kind, workload.name, workload.ready, workload.surviving, workload.recovered
        )
    });
    lines.collect()
}

fn with_spec(mut workload: Value, field: &str, value: Value) -> Value {
    workload["spec"]["template"]["spec"][field] = value;
    workload
}

fn requesting(name: &str, replicas: i64, cpu: &str) -> Value {
    let container = json!({"name": "c", "image": "x:1", "resources": {"requests": {"cpu": cpu}}});
    with_spec(deployment(name, replicas), "containers", json!([container]))
}

/// Nodes `a` and `b`, with these objects and all their pods on `a`.
fn on_first_node(objects: &[(&str, Value)]) -> Fixture {
    let mut fixture = Fixture::new(&["a"]);
    for (kind, object) in objects {
        fixture.create(kind, object.clone());
    }

    fixture.converge();
    fixture.add_node("b", json!({}));
    fixture.converge();

    if let Some(update) = Leases::new("a", [].into()).renew(0, &fixture.view(), true) {
        fixture.store(&update.node);
    }

    fixture
}

#[test]
fn forecast_predicts_recovery_of_each_pod_kind() {
    let toleration =
        json!([{"key": crate::health::UNREACHABLE, "operator": "Exists", "tolerationSeconds": 60}]);
    let mut set_with_claim = deployment("stored", 1);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set_with_claim["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);

    let pod = |name: &str, annotations: Value| {
        let spec = json!({"containers": [{"name": "c", "image": "x:1"}]});
        json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec})
    };
    let mut fixture = on_first_node(&[
        ("Deployment", deployment("web", 2)),
        ("Deployment", with_spec(deployment("patient", 1), "tolerations", toleration)),
        ("StatefulSet", deployment("fenced", 1)),
        ("StatefulSet", set_with_claim),
        ("DaemonSet", deployment("everywhere", 1)),
        ("Pod", pod("bare", json!({}))),
        (
            "Pod",
            pod("moved", json!({api::containers::CONTAINER: "true", api::containers::RESCHEDULE: "true"})),
        ),
    ]);

    let mut predictor = forecaster(&fixture);
    let forecast = predictor.predict(partial_forecast("a", true));

    let expected = [
        "Container/moved 1 0 1 0",
        "Deployment/patient 1 0 1 60",
        "Deployment/web 2 0 2 0",
        "Pod/bare 1 0 0 never",
        "StatefulSet/fenced 1 0 1 13",
        "StatefulSet/stored 1 0 0 never",
    ];

    assert_eq!(summary(&forecast), expected);
    assert_eq!(forecast.risks, ["outage", "interruption"]);
    assert_eq!(forecast.workloads[3].reason, "No controller replaces this pod");
    assert!(forecast.workloads[5].reason.contains("cannot run on another node"));
    assert!(predictor.predict(partial_forecast("b", true)).risks.is_empty());
    assert_eq!(predictor.predict(partial_forecast("a", true)), forecast, "a forecast leaves nothing behind");

    let no_quorum_forecast = predictor.predict(partial_forecast("b", false));
    assert_eq!(
        summary(&no_quorum_forecast),
        ["StatefulSet/fenced 1 0 0 never"],
        "it is frozen without a quorum"
    );
    assert_eq!(no_quorum_forecast.risks, ["quorum", "outage"]);
    assert!(
        predictor
            .predict(partial_forecast("a", false))
            .workloads
            .iter()
            .all(|workload| workload.recovered == 0)
    );

    fixture.kill_node("a");
    fixture.advance(61);
    assert_eq!(
        fixture.pods_per_node()["b"],
        1 + forecast.workloads.iter().map(|workload| workload.recovered).sum::<usize>()
    );
    assert!(forecaster(&fixture).predict(partial_forecast("a", true)).is_down);
}

#[test]
fn unschedulable_replacement_has_a_reason() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create("Deployment", requesting("large", 3, "3"));
    fixture.create("Deployment", requesting("waiting", 1, "9"));
    fixture.create_deployment("small", 6);
    fixture.converge();
    let forecast = forecaster(&fixture).predict(partial_forecast("a", true));
    assert_eq!(summary(&forecast), ["Deployment/large 3 2 2 never"]);
    assert_eq!((forecast.unschedulable.len(), forecast.risks), (1, vec!["capacity".into()]));

    fixture.change("Node", "a", |node| {
        *node = crate::health::with_health(node, crate::health::Health::Dead, jiff::Timestamp::UNIX_EPOCH)
    });
    fixture.converge();

    let is_waiting =
        |pod: &api::Object| pod.name().starts_with("large") && pod.text("/spec/nodeName").is_empty();
    let pod = fixture.active_pods().into_iter().find(is_waiting).unwrap();
    assert_eq!(forecast.unschedulable[0].reason, pod.list("/status/conditions")[0]["message"]);
}

#[test]
fn backup_repository_node_is_a_data_risk() {
    let fixture = Fixture::new(&["a", "b"]);
    let with_backups =
        NodeForecast { backup_repository: Some("/mnt/backup".into()), ..partial_forecast("a", true) };

    assert_eq!(forecaster(&fixture).predict(with_backups).risks, ["data"]);
}

#[test]
fn eviction_pause_prevents_recovery() {
    let mut fixture = on_first_node(&[("Deployment", deployment("web", 1))]);
    fixture.eviction_paused = true;
    let forecast = forecaster(&fixture).predict(partial_forecast("a", true));
    assert_eq!(summary(&forecast), ["Deployment/web 1 0 0 never"]);
    assert!(forecast.workloads[0].reason.contains("paused"));
}

#[test]
fn forecast_does_not_reload_state_for_each_node() {
    let names: Vec<String> = (0..100).map(|number| format!("node-{number}")).collect();
    let mut fixture = Fixture::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for number in 0..250 {
        let name = format!("app-{number}");
        let set = fixture.create("ReplicaSet", requesting(&name, 20, "10m"));
        let service = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
        fixture.create("Service", json!({"metadata": {"name": name}, "spec": service}));

        for replica in 0..20 {
            let mut pod = set.0["spec"]["template"].clone();
            pod["metadata"]["name"] = json!(format!("{name}-{replica}"));
            pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": set.uid(), "controller": true}]);
            pod["spec"]["nodeName"] = json!(names[(number * 20 + replica) % 100]);
            pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            fixture.create("Pod", pod);
        }
    }

    // Allocations measure the work, whatever else the machine is doing.
    let mut predictor = None;
    let loading = allocation_counter::measure(|| predictor = Some(forecaster(&fixture))).count_total;
    let mut predictor = predictor.unwrap();

    let predicting = allocation_counter::measure(|| {
        for name in &names[..10] {
            let forecast = predictor.predict(partial_forecast(name, true));
            assert_eq!((forecast.pods, summary(&forecast), forecast.risks.len()), (50, vec![], 0));
        }
    });

    let per_node = predicting.count_total / 10;
    assert!(per_node < loading / 2, "a node takes {per_node} allocations, and loading the state {loading}");
}

#[test]
fn preempted_pod_is_reported_as_displaced() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("PriorityClass", json!({"metadata": {"name": "high"}, "value": 1000}));
    fixture
        .create("Deployment", with_spec(requesting("important", 1, "3"), "priorityClassName", json!("high")));
    fixture.converge();
    fixture.add_node("b", json!({}));
    fixture.create("Deployment", requesting("batch", 1, "3"));
    fixture.converge();

    let forecast = forecaster(&fixture).predict(partial_forecast("a", true));
    assert_eq!(summary(&forecast), ["Deployment/batch 1 0 0 never", "Deployment/important 1 0 1 30"]);
    assert!(forecast.displaced[0].reason.starts_with("Preempted"));
}

#[test]
fn update_is_reported_if_it_stops_a_pod_that_cannot_be_replaced() {
    for (strategy, is_cordoned, is_reported) in
        [("Recreate", false, false), ("Recreate", true, true), ("RollingUpdate", true, false)]
    {
        let mut fixture = Fixture::new(&["a"]);
        let mut web = deployment("web", 1);
        web["spec"]["strategy"] = json!({"type": strategy});
        fixture.create("Deployment", web);
        fixture.converge();
        fixture.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(is_cordoned)));

        let mut updated = fixture.get("Deployment", "web").unwrap();
        updated.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!("new");
        updated.set_annotation(api::annotations::ROLLBACK, "true");

        let obstacle = forecaster(&fixture).update_obstacle(api::typed::Deployment::KIND, updated);
        assert_eq!(
            obstacle.is_some_and(|reason| reason.contains("unschedulable")),
            is_reported,
            "{strategy}"
        );
    }
}

#[test]
fn replacement_without_its_config_map_is_an_outage() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    let mut web = deployment("web", 1);
    web["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "settings"}}]);
    let settings = fixture.create("ConfigMap", json!({"metadata": {"name": "settings"}}));
    fixture.create("Deployment", web);
    fixture.converge();

    let node = fixture.active_pods()[0].text("/spec/nodeName").to_string();
    assert_eq!(forecaster(&fixture).predict(partial_forecast(&node, true)).risks, ["interruption"]);

    fixture.remove(&settings);
    let forecast = forecaster(&fixture).predict(partial_forecast(&node, true));
    assert_eq!(forecast.risks, ["outage"]);
    assert!(forecast.workloads[0].reason.ends_with("ConfigMap settings does not exist"));
}

#[test]
fn forecast_says_how_long_clients_wait() {
    let service = |name: &str, hold: &str| {
        let selector = &deployment("web", 1)["spec"]["selector"]["matchLabels"];
        json!({"metadata": {"name": name, "annotations": {api::hold::ANNOTATION: hold}}, "spec": {"selector": selector}})
    };
    let mut of_stack = deployment("db", 1);
    of_stack["metadata"]["annotations"] =
        json!({api::hold::ANNOTATION: "1m", api::stacks::STABLE_ADDRESS: "true"});

    let fixture = on_first_node(&[
        ("Deployment", of_stack),
        ("Deployment", deployment("plain", 1)),
        ("Deployment", deployment("web", 1)),
        ("Service", service("long", "30s")),
        ("Service", service("short", "20s")),
    ]);

    let forecast = forecaster(&fixture).predict(partial_forecast("a", true));
    let holds: Vec<_> = forecast.workloads.iter().map(|workload| workload.hold_seconds).collect();
    assert_eq!(holds, [Some(60), None, Some(20)]);
}
