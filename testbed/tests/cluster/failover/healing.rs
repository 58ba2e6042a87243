//! Rebalancing and automatic rollback on a running cluster.

use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::stop::StopOnDrop;
use crate::support::world::{World, web_deployment};

fn skein(world: &World, index: usize, line: &str) -> String {
    world.run(index, &std::iter::once("skein").chain(line.split(' ')).collect::<Vec<_>>())
}

fn web(replicas: u32) -> Value {
    let mut web = web_deployment("web", replicas);
    let spec = &mut web["spec"]["template"]["spec"];
    spec["terminationGracePeriodSeconds"] = json!(2);
    spec["containers"][0]["readinessProbe"] =
        json!({"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5});
    web
}

fn replicas_on(world: &World, node: &str) -> usize {
    world.running_pod_nodes(0, "web").iter().filter(|name| *name == node).count()
}

#[test]
fn rebalancing_loses_no_request() {
    let world = World::cluster(3, "rebalance");
    let victim = world.follower();
    let name = world.host(world.follower()).name().to_string();
    assert!(
        skein(&world, 0, "cluster rebalancing")
            .contains("is on: pods move to a node once it has been healthy for 5m")
    );
    assert!(
        world.fails(0, &["skein", "cluster", "rebalancing", "--after", "0s"]).contains("between 1s and 24h")
    );

    world.apply(0, &web(6));
    let spec =
        json!({"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 8080, "nodePort": 30080}]});
    world
        .apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}));
    skein(&world, 0, "rollout status web");
    assert_eq!(skein(&world, 0, "rebalance").trim(), "Nothing to move.");

    // A node dies and returns without pods.
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until("its pods run elsewhere", || {
        replicas_on(&world, &name) == 0 && world.running_pod_nodes(0, "web").len() == 6
    });
    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();

    let plan = || serde_json::from_str::<Value>(&skein(&world, 0, "rebalance --dry-run -o json")).unwrap();
    world.until("two moves are planned", || plan()["moves"].as_array().unwrap().len() == 2);
    assert_eq!((plan()["moves"][0]["to"].as_str(), replicas_on(&world, &name)), (Some(name.as_str()), 0));

    // Automatic rebalancing, while a client keeps sending requests.
    let stop = AtomicBool::new(false);
    testbed::clock::threads(|scope| {
        let client = scope.spawn(|| {
            let responses = std::iter::repeat_with(|| world.try_http("10.77.0.11:30080"));
            let paced = responses.inspect(|_| std::thread::sleep(std::time::Duration::from_millis(10)));
            paced.take_while(|_| !stop.load(Ordering::Relaxed)).collect::<Vec<_>>()
        });

        let stop = StopOnDrop(&stop);
        skein(&world, 0, "cluster rebalancing on --after 2s");
        world.until("two replicas have moved", || {
            replicas_on(&world, &name) == 2 && world.pod_names(0, "web").len() == 6
        });
        drop(stop);

        let responses = client.join().unwrap();
        let failures: Vec<_> = responses
            .iter()
            .filter(|response| !response.as_ref().is_ok_and(|text| text.contains("hello")))
            .collect();
        assert!(responses.len() > 20 && failures.is_empty(), "{} requests: {failures:?}", responses.len());
    });

    // On request, while the leader's agent is killed.
    skein(&world, 0, "cluster rebalancing off");
    skein(&world, 0, &format!("cordon {name}"));

    for pod in world.get_list(0, "pods").iter().filter(|pod| pod["spec"]["nodeName"] == name.as_str()) {
        skein(&world, 0, &format!("delete pod {}", pod["metadata"]["name"].as_str().unwrap()));
    }

    skein(&world, 0, "rollout status web");
    skein(&world, 0, &format!("uncordon {name}"));
    world.until("two moves are planned again", || plan()["moves"].as_array().unwrap().len() == 2);

    let leader = world.leader(0).unwrap();
    testbed::clock::threads(|scope| {
        let command = scope.spawn(|| skein(&world, (leader + 1) % 3, "rebalance"));
        // The seventh pod is the replacement of the first one to move.
        world.until("a move has started", || world.pod_names(0, "web").len() == 7);
        world.host(leader).stop_agent(Signal::SIGKILL).unwrap();
        world.host(leader).start_agent().unwrap();
        let output = command.join().unwrap();
        assert!(output.contains("default: Moved web-"), "{output}");
    });

    world
        .until("they have moved", || replicas_on(&world, &name) == 2 && world.pod_names(0, "web").len() == 6);
}

#[test]
fn failed_rollout_is_rolled_back_across_failover() {
    let world = World::cluster(3, "rollback");
    let index = world.follower();
    let apply = |document: &Value| {
        let line = format!("echo '{document}' | skein apply --rollback-on-failure -f -");
        world.host(index).run(["sh", "-c", &line]).unwrap()
    };
    assert!(apply(&web(2)).success());

    let mut broken_web = web(2);
    broken_web["spec"]["progressDeadlineSeconds"] = json!(6);
    broken_web["spec"]["template"]["spec"]["containers"][0]["command"] = json!(["sleep", "1000"]);

    let leader = world.leader(0).unwrap();
    let outcome = testbed::clock::threads(|scope| {
        let command = scope.spawn(|| apply(&broken_web));
        world.until("the rollout has started", || world.pod_names(index, "web").len() == 3);
        world.host(leader).stop_agent(Signal::SIGKILL).unwrap();
        let outcome = command.join().unwrap();
        world.host(leader).start_agent().unwrap();
        outcome
    });

    assert!(
        !outcome.success() && outcome.stderr.contains("deployment.apps/web was rolled back"),
        "{}",
        outcome.stderr
    );

    assert!(outcome.stderr.contains("it made no progress for 6 s"), "{}", outcome.stderr);
    let template = world.get(index, "deployment", "web")["spec"]["template"].clone();
    assert_eq!(template["spec"]["containers"][0]["command"][0], "sh");
    assert!(skein(&world, index, "events").contains("Rolling back to revision 1"));
    assert!(apply(&web(2)).success(), "applying the good revision again is no failure");
}
