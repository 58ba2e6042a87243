//! Probes and their effect on readiness, restarts and rolling updates.

use serde_json::{Value, json};

use crate::support::world::{World, pod, web_deployment};

fn container_status(world: &World, name: &str) -> Value {
    world.get(0, "pod", name)["status"]["containerStatuses"][0].clone()
}

fn exec_in_pod(world: &World, pod: &str, line: &str) {
    world.run(0, &["skein", "exec", pod, "--", "sh", "-c", line]);
}

#[test]
fn probes_control_start_readiness_and_restarts() {
    let world = World::cluster(1, "probes");
    let mut probed_pod = pod("p", "httpd -f -p 8080 -h /tmp", "Always");
    let container_spec = &mut probed_pod["spec"]["containers"][0];
    container_spec["ports"] = json!([{"name": "web", "containerPort": 8080}]);
    container_spec["startupProbe"] =
        json!({"tcpSocket": {"port": "web"}, "periodSeconds": 1, "failureThreshold": 30});
    container_spec["readinessProbe"] =
        json!({"httpGet": {"path": "/ready", "port": "web"}, "periodSeconds": 1});
    container_spec["livenessProbe"] = json!({"exec": {"command": ["sh", "-c", "! test -e /tmp/sick"]}, "periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 2});

    world.apply(0, &probed_pod);
    world.until("it has started and is not ready", || {
        let container = container_status(&world, "p");
        container["started"] == true && container["ready"] == false
    });
    world.until("an event gives the reason", || {
        world.run(0, &["skein", "events"]).contains("Readiness probe failed: HTTP status 404")
    });
    exec_in_pod(&world, "p", "echo yes > /tmp/ready");
    world.until("it is ready", || container_status(&world, "p")["ready"] == true);

    let agent = world.host(0).agent_pid().unwrap();
    let before = world.get(0, "pod", "p")["status"].clone();
    world.host(0).kill_agent(nix::sys::signal::Signal::SIGKILL).unwrap();
    world.host(0).wait_for_new_agent(agent, std::time::Duration::from_secs(5)).unwrap();
    world.until("the API is back", || world.status(0).is_some_and(|status| status["leader"] == "host1"));
    exec_in_pod(&world, "p", "true");
    assert_eq!(world.get(0, "pod", "p")["status"], before, "a new agent keeps the pod's readiness");

    exec_in_pod(&world, "p", "echo > /tmp/sick");
    world.until("its liveness probe restarts it", || container_status(&world, "p")["restartCount"] == 1);
    world.until("it is up again, and not ready", || {
        let container = container_status(&world, "p");
        container["started"] == true && container["ready"] == false
    });
    assert!(world.run(0, &["skein", "events"]).contains("Liveness probe failed"));
}

pub fn rolling_update_waits_for_readiness(world: &World) {
    let with_probe = |path: &str| {
        let mut web = web_deployment("rolling", 2);
        let container = &mut web["spec"]["template"]["spec"]["containers"][0];
        container["readinessProbe"] = json!({"httpGet": {"path": path, "port": 8080}, "periodSeconds": 1});
        web
    };

    let ready = || world.get(0, "deployment", "rolling")["status"]["readyReplicas"].as_i64().unwrap_or(0);
    world.apply(0, &with_probe("/index.html"));
    world.until("both are ready", || ready() == 2);

    let old_pods = world.pod_names(0, "rolling");
    world.apply(0, &with_probe("/nothing"));
    let probe_failure = testbed::clock::poll(
        std::time::Duration::from_secs(20),
        std::time::Duration::from_millis(100),
        || {
            let events = world.run(0, &["skein", "events"]);
            let mut pod_events = events.lines().filter(|line| line.contains("pod/rolling-"));
            pod_events.any(|line| line.contains("Readiness probe failed: HTTP status 404")).then_some(())
        },
    );

    assert!(
        probe_failure.is_some(),
        "a new pod runs that never gets ready: {}{}{}",
        world.run(0, &["skein", "get", "pods", "-o", "wide"]),
        world.run(0, &["skein", "describe", "deployment", "rolling"]),
        world.run(0, &["skein", "events"])
    );

    assert_eq!(ready(), 2, "the old ones stay until new ones are ready");
    let current_pods = world.pod_names(0, "rolling");
    assert!(old_pods.iter().all(|name| current_pods.contains(name)), "{old_pods:?} {current_pods:?}");

    world.apply(0, &with_probe("/"));
    world.until("the update that gets ready replaces them", || {
        let current_pods = world.pod_names(0, "rolling");
        ready() == 2 && current_pods.len() == 2 && !old_pods.iter().any(|name| current_pods.contains(name))
    });
}
