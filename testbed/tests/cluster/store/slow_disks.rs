//! Disks whose syncs take longer than an election timeout.

use std::fs;

use testbed::KillMode;

use crate::support::disks::{cluster_with_delayable_syncs, delay_syncs};
use crate::support::images::image_with;
use crate::support::registry_client::Client;
use crate::support::shell::sh;
use crate::support::workloads::{first_beat_elsewhere, heartbeat_workload, last_beat};
use crate::support::world::World;

fn until_leader(world: &World, seen_by: usize, former_leader: Option<usize>) -> usize {
    let mut leader = None;
    world.until("there is a new leader", || {
        leader = world.leader(seen_by);
        leader.is_some() && leader != former_leader
    });
    leader.unwrap()
}

#[test]
fn slow_disks_elect_a_leader_and_freeze_no_pod() {
    let world = cluster_with_delayable_syncs("slow-disks");
    let sets = ["db1", "db2", "db3"];
    for (index, set) in sets.into_iter().enumerate() {
        world.apply(0, &heartbeat_workload("StatefulSet", set, world.host(index).name()));
        world.until("the pod runs", || world.running_pod_nodes(0, set) == [world.host(index).name()]);
    }

    let old_leader = until_leader(&world, 0, None);
    let survivors = [(old_leader + 1) % 3, (old_leader + 2) % 3];
    for index in survivors {
        delay_syncs(&world, index, 2_000);
    }
    world.host(old_leader).kill(KillMode::Silent).unwrap();

    until_leader(&world, survivors[0], Some(old_leader));
    for index in survivors {
        world.run(index, &["skein", "create", "configmap", sets[index]]);
    }
    world.until("the lost pod's replacement is scheduled", || {
        let pods = world.get_list(survivors[0], "pods");
        let nodes = pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str());
        nodes.filter(|node| *node != world.host(old_leader).name()).count() == 3
    });
    let replaced_at = first_beat_elsewhere(&world, old_leader, sets[old_leader]);

    for index in survivors {
        world.until("the other pods still run", || last_beat(&world, index, sets[index]) > replaced_at);

        let log = world.agent_log(index);
        assert!(!log.contains("thawing the pod"), "a pod was frozen:\n{log}");
        assert!(!log.contains("fitness changed"), "a node was found unfit:\n{log}");
    }
}

#[test]
fn leader_with_a_stalled_disk_yields() {
    let world = cluster_with_delayable_syncs("stalled-leader");
    let old_leader = until_leader(&world, 0, None);
    let follower = (old_leader + 1) % 3;

    delay_syncs(&world, old_leader, 600_000);
    world.run(follower, &["skein", "create", "configmap", "written"]);

    until_leader(&world, follower, Some(old_leader));

    let cause = "this node's disk hangs";
    world.until("its status names the cause", || {
        world.status(old_leader).is_some_and(|status| status["advice"].to_string().contains(cause))
    });
    assert!(world.agent_log(old_leader).contains(cause));

    // It serves and forwards from memory, but that does not pass for progress of its disk.
    world.run(old_leader, &["skein", "create", "configmap", "forwarded"]);
    assert!(world.run(old_leader, &["skein", "get", "configmaps"]).contains("written"));
    world.until("it is unfit", || world.run(old_leader, &["skein", "get", "nodes"]).contains("StoreStalled"));

    assert!(world.host(old_leader).run(["skein", "doctor"]).unwrap().stdout.contains(cause));

    // It knows a new tag, but would hang in storing the image.
    fs::write(world.host(follower).srv_path().join("new.tar"), image_with("new", b"", "new:1")).unwrap();
    world.run(follower, &["skein", "image", "load", "/srv/new.tar"]);
    sh(&world, follower, "echo secret | skein user add jane --password-stdin");
    world.run(follower, &["skein", "tag", "new:1", "registry.skein:5000/jane/app:1"]);

    let client = Client::new(&world, old_leader, "jane:secret");
    let pull = client.get("/v2/jane/app/manifests/1");
    let push = client.request("POST", "/v2/jane/app/blobs/uploads/", "", b"");

    for response in [pull, push] {
        assert_eq!(response.status, 503);
        assert!(response.json().to_string().contains(cause), "{}", response.json());
    }
}
