//! Metrics, the metrics API, autoscaling and the cluster's history, through the loss of the leader.

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::world::{World, web_deployment};

fn kubectl(world: &World, host: usize, words: &str) -> String {
    world.run(host, &["sh", "-c", &format!("kubectl --kubeconfig /srv/kubeconfig {words}")])
}

/// The value of the first series that starts with this text.
fn metric_value(page: &str, series: &str) -> f64 {
    let line =
        page.lines().find(|line| line.starts_with(series)).unwrap_or_else(|| panic!("no {series} in {page}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

fn every_node_reports(world: &World, host: usize, leader: &str, busy_node: &str) {
    let proxy_get = |node: &str, path: &str| {
        kubectl(world, host, &format!("get --raw /api/v1/nodes/{node}/proxy/{path}"))
    };
    let local_metrics = kubectl(world, host, "get --raw /metrics");
    let leader_metrics = proxy_get(leader, "metrics");
    assert_eq!(
        [
            metric_value(&local_metrics, "skein_raft_is_leader"),
            metric_value(&leader_metrics, "skein_raft_is_leader")
        ],
        [0.0, 1.0]
    );
    assert_eq!(metric_value(&local_metrics, "skein_nodes{state=\"alive\"}"), 3.0);

    assert!(
        metric_value(
            &local_metrics,
            "skein_api_requests_total{verb=\"create\",resource=\"deployments\",code=\"201\"}"
        ) >= 1.0
    );
    assert!(
        metric_value(&local_metrics, "skein_node_certificate_expiry") > 1e9
            && metric_value(&local_metrics, "skein_disk_available_bytes") > 0.0
    );
    assert!(metric_value(&leader_metrics, "skein_pods{state=\"ready\"}") >= 1.0);

    let containers = proxy_get(busy_node, "metrics/cadvisor");
    for series in
        ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes", "container_threads"]
    {
        assert!(
            metric_value(&containers, &format!("{series}{{namespace=\"default\",pod=\"busy-")) > 0.0,
            "{containers}"
        );
    }

    assert!(metric_value(&containers, "container_cpu_cfs_throttled_periods_total") > 0.0);
    assert!(metric_value(&containers, "container_network_transmit_bytes_total") >= 0.0);
    assert!(metric_value(&proxy_get(busy_node, "metrics/resource"), "node_memory_working_set_bytes") > 0.0);

    let summary: Value = serde_json::from_str(&proxy_get(busy_node, "stats/summary")).unwrap();
    assert!(summary["pods"][0]["cpu"]["usageNanoCores"].as_u64().unwrap() > 0, "{summary}");

    let port = "get nodes -o jsonpath={.items[0].status.daemonEndpoints.kubeletEndpoint.Port}";
    assert_eq!([kubectl(world, host, port), kubectl(world, host, "get --raw /livez/ping")], ["10250", "ok"]);
    assert!(kubectl(world, host, "top pods -l app=busy --containers").contains("busy-"));
    assert_eq!(kubectl(world, host, "top nodes --no-headers").lines().count(), 3);
}

#[test]
fn usage_is_reported_and_scales_across_failover() {
    let world = World::cluster(3, "monitor");
    let host = world.follower();
    let leader = world.status(0).unwrap()["leader"].as_str().unwrap().to_string();
    std::fs::write(world.host(host).srv_path().join("kubeconfig"), world.run(host, &["skein", "kubeconfig"]))
        .unwrap();

    // Busy, at five times its request, until the file exists.
    let mut busy = web_deployment("busy", 1);
    let spec = &mut busy["spec"]["template"]["spec"];
    spec["nodeName"] = json!(world.host(host).name());
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    spec["containers"][0]["command"] = json!(["sh", "-c", "until test -e /srv/idle; do :; done; sleep 600"]);
    spec["containers"][0]["resources"] = json!({"requests": {"cpu": "10m"}, "limits": {"cpu": "50m"}});
    world.apply(host, &busy);

    let spec = json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 50, "scaleTargetRef": {"kind": "Deployment", "name": "busy"}});
    let autoscalers_v1 = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    world.api(host).post(autoscalers_v1, &json!({"metadata": {"name": "busy"}, "spec": spec})).unwrap();

    world.until("it is scaled up", || world.running_pod_nodes(host, "busy").len() == 3);
    world.until("autoscaling/v1 lists its usage", || {
        world.api(host).get(autoscalers_v1).unwrap()["items"][0]["status"]["currentCPUUtilizationPercentage"]
            .as_i64()
            > Some(50)
    });
    assert!(kubectl(&world, host, "get hpa").contains("%/50%"));

    every_node_reports(&world, host, &leader, world.host(host).name());

    // The load ends, and the leader dies.
    std::fs::write(world.host(host).srv_path().join("idle"), "").unwrap();
    let victim = world.testbed.hosts().iter().find(|node| node.name() == leader).unwrap();
    victim.kill(KillMode::Silent).unwrap();

    let history = || world.run(host, &["skein", "cluster", "history"]);
    let history_has = |event: &str| {
        // The second and third columns are the event and its node.
        history().lines().any(|line| line.split_whitespace().skip(1).take(2).eq([event, &leader]))
    };
    world.until("the history has the failure", || history_has("NodeDied"));
    assert!(history().contains(&format!("the previous leader was {leader}")), "{}", history());
    assert_eq!(
        metric_value(&kubectl(&world, host, "get --raw /metrics"), "skein_nodes{state=\"dead\"}"),
        1.0
    );
    assert!(kubectl(&world, host, "top pods").contains("busy-"));

    kubectl(
        &world,
        host,
        r#"patch hpa busy -p '{"spec":{"behavior":{"scaleDown":{"stabilizationWindowSeconds":0}}}}'"#,
    );

    world.until("the new leader scales it down", || world.running_pod_nodes(host, "busy").len() == 1);
    victim.boot().unwrap();
    victim.start_agent().unwrap();
    world.until("the history has the return", || history_has("NodeReturned"));
}
