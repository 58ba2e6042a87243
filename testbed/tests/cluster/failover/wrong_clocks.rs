//! Wrong clocks are named, and leave no damage once they are corrected.

use std::fs;

use agent_cluster::clock;
use agent_cluster::identity::pki;
use serde_json::{Value, json};

use crate::support::cases::{cases, run_in_order};
use crate::support::faults::set_clock;
use crate::support::world::{World, pod, web_deployment};

/// A little over 400 days, so that the message does not depend on rounding.
const AHEAD_S: i64 = 400 * 86_400 + 60;

/// A cluster whose agents follow [`set_clock`]. They do so only if the link exists when they start.
fn with_adjustable_clocks(hosts: usize, name: &str) -> World {
    let world = World::without_agents(hosts, name);
    for index in 0..hosts {
        set_clock(&world, index, 0);
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.form_cluster();
    world
}

fn readiness(world: &World, index: usize, query: &str) -> String {
    let url = format!("https://127.0.0.1:6443/readyz{query}");
    world.host(index).run(["curl", "-sk", "-m", "8", "-w", " %{http_code}", &url]).unwrap().stdout
}

fn save_kubeconfig(world: &World, index: usize, name: &str) {
    let kubeconfig = world.run(index, &["skein", "kubeconfig"]);
    fs::write(world.host(index).srv_path().join(name), kubeconfig).unwrap();
}

/// kubectl's own clock is always correct.
fn is_accepted(world: &World, index: usize, kubeconfig: &str) -> bool {
    let path = format!("/srv/{kubeconfig}");
    world.host(index).run(["kubectl", "--kubeconfig", &path, "get", "nodes"]).unwrap().success()
}

fn job(name: &str, line: &str, mut spec: Value) -> Value {
    spec["template"] = json!({"spec": pod(name, line, "Never")["spec"]});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec})
}

fn job_status(world: &World, name: &str) -> Value {
    world.get(0, "job", name)["status"].clone()
}

fn is_current(time: &Value) -> bool {
    let time = time.as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
    time.is_some_and(|time| clock::wall().duration_since(time).abs().as_secs() < 3_600)
}

#[test]
fn leader_with_a_clock_jump_expires_nothing() {
    let world = with_adjustable_clocks(3, "clock-jump");
    let victim = world.leader(0).unwrap();
    let name = world.host(victim).name();

    let mut limited_pod = pod("limited", "sleep 1000", "Never");
    limited_pod["spec"]["nodeName"] = json!(name);
    limited_pod["spec"]["activeDeadlineSeconds"] = json!(3_600);
    world.apply(0, &limited_pod);
    world.apply(0, &job("running", "sleep 1000", json!({"activeDeadlineSeconds": 3_600})));
    world.apply(0, &job("finished", "true", json!({"ttlSecondsAfterFinished": 3_600})));
    save_kubeconfig(&world, victim, "before");
    world.until("the workloads run", || {
        world.pod_phase(0, "limited") == "Running"
            && job_status(&world, "running")["ready"] == 1
            && job_status(&world, "finished")["completionTime"].is_string()
    });

    // The writes make the controllers and the pod's task run before the clock is reported as suspect.
    set_clock(&world, victim, AHEAD_S);
    world.run(victim, &["skein", "label", "pod", "limited", "touched=yes"]);
    world.apply(victim, &pod("created", "sleep 1000", "Never"));
    save_kubeconfig(&world, victim, "meanwhile");

    world.until("another voter leads", || world.leader(0).is_some_and(|leader| leader != victim));
    let refusal = readiness(&world, victim, "");
    assert!(refusal.contains("400d ahead of the voters' median") && refusal.ends_with("503"), "{refusal}");
    assert_eq!(readiness(&world, (victim + 1) % 3, ""), "ok 200");
    world.until("the check can be excluded", || readiness(&world, victim, "?exclude=clock") == "ok 200");
    world.until("the status names the node", || {
        world.run(0, &["skein", "cluster", "status"]).contains(&format!("{name}: its clock is 400d ahead"))
    });

    assert!(is_accepted(&world, victim, "before") && is_accepted(&world, victim, "meanwhile"));
    assert!(is_current(&world.get(0, "pod", "created")["metadata"]["creationTimestamp"]));
    assert_eq!(world.pod_phase(0, "limited"), "Running");
    assert_eq!(job_status(&world, "running")["active"], 1);
    assert_eq!(job_status(&world, "finished")["succeeded"], 1);

    set_clock(&world, victim, 0);
    world.until("the node is ready", || readiness(&world, victim, "") == "ok 200");
    world.until("the note is gone", || !world.run(0, &["skein", "cluster", "status"]).contains("its clock"));
}

#[test]
fn recovery_from_undetectable_clock_errors() {
    let world = &with_adjustable_clocks(2, "clock-recovery");
    save_kubeconfig(world, 0, "before");

    run_in_order(cases![recovers_from_a_voter_in_1970(world), recovers_from_all_clocks_being_ahead(world)]);
}

fn recovers_from_a_voter_in_1970(world: &World) {
    // This offset puts the clock at the Unix epoch.
    set_clock(world, 0, -clock::wall().as_second());
    world.until("the voter is not ready", || readiness(world, 0, "").ends_with("503"));
    assert!(readiness(world, 0, "").contains("a date before this release was built"));
    assert_eq!(readiness(world, 1, ""), "ok 200", "the observer's clock is correct");

    let mut client = pod("client", "sleep 1000", "Never");
    client["spec"]["nodeName"] = json!("host2");
    world.apply(1, &client);
    world.apply(1, &job("limited", "sleep 1000", json!({"activeDeadlineSeconds": 3_600})));
    world.until("pods still start", || {
        world.pod_phase(0, "client") == "Running" && job_status(world, "limited")["ready"] == 1
    });
    assert!(!is_current(&job_status(world, "limited")["startTime"]));

    set_clock(world, 0, 0);
    world.until("the Job's start is corrected", || is_current(&job_status(world, "limited")["startTime"]));
    world.until("the pod's token is accepted", || {
        let path = "/var/run/secrets/kubernetes.io/serviceaccount/token";
        let token = world.run(1, &["skein", "exec", "client", "--", "cat", path]);
        let header = format!("Authorization: Bearer {}", token.trim());
        let curl = ["curl", "-skf", "-H", &header, "https://127.0.0.1:6443/api"];
        world.host(0).run(curl).unwrap().success()
    });
    assert_eq!(job_status(world, "limited")["active"], 1);
    assert!(is_accepted(world, 0, "before"));
}

fn recovers_from_all_clocks_being_ahead(world: &World) {
    let last_run = || world.get(0, "cronjob", "often")["status"]["lastScheduleTime"].clone();
    let scale = |replicas: usize| {
        world.run(0, &["skein", "scale", "deployment/web", &format!("--replicas={replicas}")]);
        world.until("the Endpoints follow", || {
            let endpoints = world.get(0, "endpoints", "web");
            endpoints["subsets"][0]["addresses"]
                .as_array()
                .is_some_and(|addresses| addresses.len() == replicas)
        });
    };

    let template = json!({"spec": job("often", "true", json!({}))["spec"]});
    world.apply(
        0,
        &json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "often"},
            "spec": {"schedule": "* * * * *", "jobTemplate": template},
        }),
    );
    world.apply(0, &web_deployment("web", 1));
    world.run(0, &["skein", "expose", "deployment", "web", "--port", "8080"]);

    for index in 0..2 {
        set_clock(world, index, AHEAD_S);
    }
    scale(2);
    save_kubeconfig(world, 0, "ahead");
    world.until("the CronJob runs in the future", || last_run().is_string() && !is_current(&last_run()));

    for index in 0..2 {
        set_clock(world, index, 0);
    }
    scale(4);
    world.until("the schedule continues from now", || {
        world.get_list(0, "events").iter().any(|event| event["reason"] == "ClockSkew")
    });
    assert!(last_run().is_null() || is_current(&last_run()));
    world.until("the older kubeconfig works again", || is_accepted(world, 0, "before"));
}

#[test]
fn certificate_from_a_wrong_clock_is_replaced_once_the_clocks_are_compared() {
    const RIGHT_S: i64 = 400 * 86_400;
    const BEHIND_S: i64 = 100 * 86_400;

    let world = &with_adjustable_clocks(3, "clock-certificate");
    let is_valid_at = |index: usize, offset_s: i64| {
        let pem = fs::read_to_string(world.host(index).data_path().join("member/node.crt")).unwrap();
        let (from, until) = pki::validity(&pki::certificate_der(&pem).unwrap()).unwrap();
        (from..until).contains(&(clock::wall().as_second() + offset_s))
    };

    for index in 0..3 {
        set_clock(world, index, BEHIND_S);
    }
    world.until("all have renewed by the wrong time", || (0..3).all(|index| is_valid_at(index, BEHIND_S)));

    // The second node learns the time only by comparing the clocks.
    for index in [0, 2] {
        set_clock(world, index, RIGHT_S);
    }
    let corrected = clock::monotonic();

    world.until("all have renewed by the right time", || (0..3).all(|index| is_valid_at(index, RIGHT_S)));
    let delay = clock::monotonic() - corrected;
    assert!(delay.as_secs() < 45, "a node waited for its check after a minute: {delay:?}");
}
