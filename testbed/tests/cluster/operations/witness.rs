//! Two machines and a witness.

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::disks::CONFIG_MAPS_PATH;
use crate::support::services::apply_service;
use crate::support::shell::{expect_exit, sh, until_prints};
use crate::support::world::{World, web_deployment};

const WITNESS: usize = 2;
const BALANCER_ADDRESS: &str = "10.77.0.230";

#[test]
fn a_witness_only_votes() {
    let world = &World::unjoined(3, "witness");
    sh(world, 0, "skein init");
    world.join(0, 1);
    expect_exit(world, WITNESS, &format!("{} --witness", world.join_command(0).join(" ")), 0, "is a witness");
    world.wait_for_voters(3);
    world.load_image(0);

    run_in_order(cases![
        it_gets_no_pods_images_or_addresses(world),
        its_marks_cannot_be_removed(world),
        it_leads_fully_until_another_voter_is_fit(world),
        it_hands_over_once_the_other_voter_has_caught_up(world),
        it_remains_a_witness_after_a_restore(world),
    ]);
}

fn image_holders(world: &World, seen_by: usize) -> Vec<Value> {
    let images = world.get_list(seen_by, "images");
    let mut holders = images[0]["status"]["holders"].as_array().cloned().unwrap_or_default();

    holders.sort_by_key(ToString::to_string);
    holders
}

fn address_holder(world: &World, seen_by: usize) -> Value {
    world.get(seen_by, "service", "web")["metadata"]["annotations"]["skein.dev/holder"].clone()
}

fn until_web_runs_only_on(world: &World, node: &str) {
    world.until("the pods and the address have moved", || {
        world.running_pod_nodes(WITNESS, "web") == [node; 3] && address_holder(world, WITNESS) == node
    });
    world.until("the Service responds", || world.http(&format!("{BALANCER_ADDRESS}:80")).is_some());
}

fn write_map(world: &World, host: usize, name: &str) {
    let map = json!({"metadata": {"name": name}});
    world.until("a write succeeds", || {
        world.api(host).post(CONFIG_MAPS_PATH, &map).is_ok() || world.get(host, "configmap", name).is_object()
    });
}

fn restart(world: &World, host: usize) {
    world.host(host).boot().unwrap();
    world.host(host).start_agent().unwrap();
}

fn until_all_are_alive(world: &World) {
    world.until("all nodes are alive", || {
        ["host1", "host2"].iter().all(|name| world.member_state(WITNESS, name) == "alive")
    });
}

fn it_gets_no_pods_images_or_addresses(world: &World) {
    expect_exit(world, 0, "skein node ls", 0, "voter, witness");
    expect_exit(world, WITNESS, "skein run --rm small:1 true", 125, "is a witness, which runs no containers");

    let mut everywhere = web_deployment("everywhere", 0);
    everywhere["kind"] = json!("DaemonSet");
    everywhere["spec"].as_object_mut().unwrap().remove("replicas");
    everywhere["spec"]["template"]["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
    world.apply(0, &everywhere);
    world.apply(0, &web_deployment("web", 3));

    sh(world, 0, "skein rollout status daemonset/everywhere && skein rollout status deployment/web");
    assert_eq!(world.pod_names(0, "everywhere").len(), 2);
    assert!(!world.running_pod_nodes(0, "web").contains(&"host3".into()));

    sh(world, 0, &format!("skein address-pool add {BALANCER_ADDRESS}"));
    apply_service(world, "web", json!({"type": "LoadBalancer"}));

    sh(world, 0, "skein delete daemonset/everywhere");
    world.until("both machines have the image", || image_holders(world, 0) == ["host1", "host2"]);
    until_prints(world, "skein cluster check-failover", "host3");
    expect_exit(world, 0, "skein cluster check-failover", 0, "");
}

fn its_marks_cannot_be_removed(world: &World) {
    let patch = json!({"metadata": {"labels": {"skein.dev/witness": null}}, "spec": {"taints": null}});
    sh(world, 0, &format!("skein patch node host3 --type merge -p '{patch}'"));

    world.until("the marks are back", || {
        let node = world.get(0, "node", "host3");
        node["metadata"]["labels"]["skein.dev/witness"] == "true"
            && node["spec"]["taints"][0]["key"] == "skein.dev/witness"
    });
}

/// Only the witness has the newest entries, and host2 is no successor while it is marked as drained.
fn it_leads_fully_until_another_voter_is_fit(world: &World) {
    sh(world, 0, "skein annotate node host2 skein.dev/drain=true");
    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    write_map(world, 0, "without-host2");

    world.host(0).kill(KillMode::Silent).unwrap();
    world.host(1).start_agent().unwrap();
    world.until("the witness leads", || world.leader(WITNESS) == Some(WITNESS));

    until_web_runs_only_on(world, "host2");
    assert!(world.get(1, "configmap", "without-host2").is_object());
    assert_eq!(world.leader(1), Some(WITNESS));
    assert!(!image_holders(world, 1).contains(&json!("host3")));

    sh(world, 1, "skein annotate node host2 skein.dev/drain-");
    world.until("host2 leads", || world.leader(WITNESS) == Some(1));

    restart(world, 0);
    until_all_are_alive(world);
}

fn it_hands_over_once_the_other_voter_has_caught_up(world: &World) {
    let handovers = || world.agent_log(WITNESS).matches("this node is a witness").count();
    let earlier_handovers = handovers();

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    write_map(world, 1, "without-host1");

    world.host(1).kill(KillMode::Silent).unwrap();
    world.host(0).start_agent().unwrap();
    world.until("host1 leads", || world.leader(WITNESS) == Some(0));

    assert!(handovers() > earlier_handovers);
    assert!(world.get(0, "configmap", "without-host1").is_object());
    until_web_runs_only_on(world, "host1");
}

fn it_remains_a_witness_after_a_restore(world: &World) {
    sh(world, 0, "skein snapshot save /srv/snapshot");

    for index in [WITNESS, 0] {
        let host = world.host(index);
        host.stop_agent(Signal::SIGTERM).unwrap();
        sh(world, index, &format!("skein node reset --yes --cgroup-parent {}", host.cgroup_parent()));

        host.start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    sh(world, 0, "skein snapshot restore /srv/snapshot");
    expect_exit(world, WITNESS, &world.join_command(0).join(" "), 0, "is a witness");
}
