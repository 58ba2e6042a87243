//! A node that is alive but unfit: the cluster stops relying on it, and takes it back once it has recovered.

use serde_json::{Value, json};

use crate::support::disks::{fill_store_disk, free_store_disk, with_small_disks, write_large_map};
use crate::support::services::expose;
use crate::support::workloads::condition;
use crate::support::world::{World, web_deployment};

const BALANCER_IP: &str = "10.77.0.230";

fn address_holder(world: &World, seen_by: usize) -> Option<usize> {
    let service = world.get(seen_by, "service", "web");
    let name = &service["metadata"]["annotations"]["skein.dev/holder"];

    world.testbed.hosts().iter().position(|host| *name == host.name())
}

/// The nodes with a ready endpoint of the Service.
fn serving_nodes(world: &World, seen_by: usize, service: &str) -> Vec<Value> {
    let slices = world.get_list(seen_by, "endpointslices");
    let service_slices =
        slices.iter().filter(|slice| slice["metadata"]["labels"]["kubernetes.io/service-name"] == service);
    let endpoints = service_slices.flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);

    ready.map(|endpoint| endpoint["nodeName"].clone()).collect()
}

fn responds(world: &World) -> bool {
    (0..10).all(|_| world.http(&format!("{BALANCER_IP}:80")).is_some_and(|text| text.contains("hello")))
}

/// The response to an administrator's request to a node's API port.
fn write_over_the_network(world: &World, index: usize) -> String {
    let url = format!("https://{}:6443/api/v1/namespaces/default/configmaps", world.host(index).address());
    let body = json!({"metadata": {"name": "remote"}});
    let script = format!(
        "for part in certificate key; do sed -n \"s/.*client-$part-data: *//p\" /srv/kubeconfig | base64 -d; done >/srv/client.pem
        curl -sk --noproxy '*' --cert /srv/client.pem -H 'Content-Type: application/json' -d '{body}' {url}"
    );

    world.run(0, &["sh", "-c", &script])
}

#[test]
fn full_store_makes_a_node_unfit_until_freed() {
    let world = &with_small_disks(3, "unfit");
    world.load_image(0);
    world.run(0, &["skein", "address-pool", "add", BALANCER_IP]);

    // Without a grace period, a deleted pod does not wait for its node to stop it.
    let mut web = web_deployment("web", 3);
    web["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(1);
    world.apply(0, &web);
    expose(world, "web", "LoadBalancer");
    world.until("the address answers", || serving_nodes(world, 0, "web").len() == 3 && responds(world));

    let victim = address_holder(world, 0).unwrap();
    let name = world.host(victim).name();
    let observer = (victim + 1) % 3;
    let prints = |words: &[&str], text: &str| world.run(observer, words).contains(text);

    world.write_kubeconfig();

    // Fill the disk of the node that holds the address.
    fill_store_disk(world, victim);
    let mut count = 0;
    world.until("the store is full", || {
        count += 1;
        // A write can fail while a full leader hands over.
        let _ = write_large_map(world, observer, &format!("m{count}"));
        prints(&["skein", "node", "ls"], "disk full")
    });

    world.until("the node is unfit", || {
        condition(&world.get(observer, "node", name), "Ready")["reason"] == "StoreFull"
    });
    assert!(prints(&["skein", "get", "nodes"], "NotReady,StoreFull"));
    assert!(prints(&["skein", "node", "ls"], "alive, disk full, unfit (StoreFull)"));
    assert!(prints(&["skein", "cluster", "status"], &format!("{name} is unfit: its store's disk is full")));
    world.until("an event names the cause", || prints(&["skein", "events"], "is unfit (StoreFull)"));

    // It still confirms a caller's access, and forwards writes.
    assert!(world.api(victim).get("/api/v1/secrets?resourceVersion=0").is_ok());
    let response = write_over_the_network(world, victim);
    assert!(response.contains("resourceVersion"), "{response}");
    assert!(prints(&["skein", "get", "configmaps"], "remote"));

    world.until("the node has no endpoints and no address", || {
        let serves = |service| serving_nodes(world, observer, service).contains(&json!(name));
        !serves("web") && !serves("kubernetes") && address_holder(world, observer) != Some(victim)
    });

    world.run(observer, &["skein", "rollout", "restart", "deployment/web"]);
    world.run(observer, &["skein", "rollout", "status", "deployment/web"]);
    world.until("the address leads to the new pods", || responds(world));
    world.until("the node has released the address", || {
        !world.run(victim, &["ip", "address"]).contains(BALANCER_IP)
    });
    world.until("the node has stopped the old pod", || world.pod_names(observer, "web").len() == 3);

    let other_node = world.host((victim + 2) % 3).name();
    let check = world
        .host(observer)
        .run(["skein", "cluster", "check-failover", other_node, "--fail-on", "quorum"])
        .unwrap();
    assert_eq!(check.code(), Some(3), "{}", check.stdout);
    assert!(world.fails(observer, &["skein", "node", "rm", name]).contains("--force"));

    free_store_disk(world, victim);
    world.until("the node is ready", || {
        condition(&world.get(observer, "node", name), "Ready")["status"] == "True"
    });
}
