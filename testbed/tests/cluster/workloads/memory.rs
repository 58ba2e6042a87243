//! Memory protection, on nodes whose reserve leaves only a small amount to their pods.

use std::fs;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::shell::{expect_exit, sh, srv_file, try_sh, until_prints};
use crate::support::workloads::{condition, workload};
use crate::support::world::{World, pod};

const LIMIT_MIB: u64 = 300;
const ALLOCATABLE: &str = "276480Ki";

fn small_nodes(count: usize, name: &str) -> World {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap();
    let total_kib: u64 = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
    let flag = format!("--reserved-memory={}Ki", total_kib - (LIMIT_MIB << 10));

    let world = World::without_agents(count, name);
    for index in 0..count {
        world.host(index).start_agent_with(&[&flag], true).unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.form_cluster();
    world
}

/// Takes this much memory at 20 MiB a second, and keeps it. That is slow enough for an eviction to precede the kernel.
fn holding(mib: u64) -> String {
    let step = "dd if=/dev/zero bs=1M count=5 2>/dev/null; sleep 0.25";
    format!("(for step in $(seq {}); do {step}; done; touch /full; sleep 1000) | tail", mib / 5)
}

fn start_full(world: &World, mut pod: Value, request: &str) {
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"memory": request}});
    pod["spec"]["nodeName"] = json!("host1");
    world.apply(0, &pod);

    let name = pod["metadata"]["name"].as_str().unwrap();
    until_prints(world, &format!("skein exec {name} -- test -e /full && echo is full"), "is full");
}

fn allocatable(world: &World) -> Value {
    world.get(0, "node", "host1")["status"]["allocatable"]["memory"].clone()
}

fn group_limit(world: &World) -> String {
    let group = format!("{}/limited", world.host(0).cgroup_parent());
    let line = format!(
        "cat /sys/fs/cgroup{group}/memory.max || cat /sys/fs/cgroup/memory{group}/memory.limit_in_bytes"
    );

    sh(world, 0, &line).trim().into()
}

#[test]
fn pod_above_its_request_is_evicted_and_replaced_only_after_it_has_stopped() {
    let world = &small_nodes(1, "evicts");
    start_full(world, pod("within", &holding(150), "Never"), "200Mi");
    assert_eq!(allocatable(world), ALLOCATABLE);
    assert_eq!(group_limit(world), (LIMIT_MIB << 20).to_string());
    assert_eq!(
        sh(
            world,
            0,
            "grep -l /limited/ /proc/[0-9]*/cgroup | sed s/cgroup/comm/ | xargs grep -hs skein; true"
        ),
        ""
    );

    let line = format!(
        "echo start >>/srv/log; trap 'sleep 2; echo stop >>/srv/log; exit' TERM; {} & wait",
        holding(130)
    );
    world.apply(0, &workload("Deployment", "leak", "host1", &line));
    world.until("two replacements have started", || srv_file(world, 0, "log").lines().count() >= 5);
    assert!(srv_file(world, 0, "log").starts_with("start\nstop\nstart\nstop\nstart\n"));

    let pods = world.get_list(0, "pods");
    let evicted = pods.iter().find(|pod| pod["status"]["phase"] == "Failed").unwrap();
    assert_eq!(evicted["status"]["reason"], "Evicted");
    assert!(
        evicted["status"]["message"].as_str().unwrap().starts_with("The node was low on resource: memory.")
    );

    let node = world.get(0, "node", "host1");
    assert_eq!(condition(&node, "MemoryPressure")["status"], "True");
    assert_eq!(node["spec"]["taints"][0]["key"], "node.kubernetes.io/memory-pressure");
    assert!(try_sh(world, 0, "skein why node/host1").1.contains("so pod default/leak-"));

    until_prints(world, "skein why deployment/leak", "Request the memory that they need");
    assert_eq!(world.get(0, "pod", "within")["status"]["containerStatuses"][0]["ready"], true);
}

#[test]
fn build_goes_first_and_containers_keep_their_files_or_their_pause() {
    let world = &small_nodes(1, "builds");
    let run = |name_and_flags: &str, mib: u64| {
        sh(
            world,
            0,
            &format!(
                "skein run -d --name {name_and_flags} --stop-timeout 0 small:1 sh -c '{}'",
                holding(mib)
            ),
        );
    };

    run("paused", 170);
    until_prints(world, "skein exec paused test -e /full && echo is full", "is full");

    let build = format!(
        "mkdir /srv/app && cd /srv/app && cat >Dockerfile <<'END' && skein build .\nFROM small:1\nRUN {}\nEND",
        holding(110)
    );
    expect_exit(world, 0, &build, 1, "the node ran out of memory");

    sh(world, 0, "skein pause paused");
    run("stopped", 110);
    until_prints(
        world,
        "skein events | grep container/stopped || skein events | grep pod/stopped",
        "low on resource: memory",
    );
    until_prints(world, "skein inspect -f '{{.State.Status}}' paused stopped | xargs", "paused exited");
    expect_exit(world, 0, "skein why stopped | cat", 0, "failing");
    expect_exit(world, 0, "skein cp stopped:/www/index.html /srv && cat /srv/index.html", 0, "hello");

    run("again --restart always", 110);
    until_prints(world, "skein inspect -f 'restarts: {{.RestartCount}}' again", "restarts: 1");
}

#[test]
fn setting_moves_no_running_pod_and_survives_a_restart() {
    let world = &small_nodes(1, "setting");
    let is_limited = |name: &str| {
        until_prints(world, &format!("skein exec {name} -- echo is up"), "is up");
        let uid = world.get(0, "pod", name)["metadata"]["uid"].clone();

        try_sh(world, 0, &format!("grep -qs /limited/pod{}/ /proc/[0-9]*/cgroup", uid.as_str().unwrap())).0
            == 0
    };

    world.apply(0, &pod("first", "sleep 1000", "Always"));
    assert!(is_limited("first"));

    expect_exit(world, 0, "skein cluster memory-protection off", 0, "off");
    world.until("all memory is allocatable", || allocatable(world) != ALLOCATABLE);
    world.until("the limit is lifted", || group_limit(world) != (LIMIT_MIB << 20).to_string());
    assert!(try_sh(world, 0, "skein doctor").1.contains("run 'skein cluster memory-protection on'"));
    expect_exit(world, 0, "skein cluster export", 0, "memoryProtection: false");

    world.apply(0, &pod("second", "sleep 1000", "Always"));
    assert!(!is_limited("second"));

    expect_exit(world, 0, "skein cluster memory-protection on", 0, "once that is recreated");
    world.until("the limit is back", || group_limit(world) == (LIMIT_MIB << 20).to_string());

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent_with(&[], true).unwrap();
    until_prints(world, "skein cluster memory-protection", "protection: on");
    assert!(is_limited("first") && !is_limited("second"));

    sh(world, 0, "skein delete pods first second");
    let parent = world.host(0).cgroup_parent();
    until_prints(
        world,
        &format!("echo $(find /sys/fs/cgroup -type d -path '*{parent}/*pod*' | wc -l) left"),
        "0 left",
    );
}

#[test]
fn failover_check_counts_the_memory_that_pods_use() {
    let world = &small_nodes(2, "survivors");
    let check = "skein cluster check-failover host2 --fail-on memory";

    world.apply(0, &workload("Deployment", "large", "host2", &holding(150)));
    until_prints(world, "skein exec deployment/large -- test -e /full && echo is full", "is full");
    expect_exit(world, 0, check, 0, "host2");

    start_full(world, pod("other", &holding(150), "Never"), "1Mi");
    until_prints(world, check, "would overload the other nodes");
    expect_exit(world, 0, check, 3, "memory");
    expect_exit(world, 0, "skein cluster check-failover host2", 0, "memory");
}
