//! Stacks, read by the real Compose.

mod replicas;

use testbed::KillMode;

use super::{copy_program, curl};
use crate::support::shell::sh;
use crate::support::world::World;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/stack");

#[test]
fn example_stack_runs_and_matches_its_manifests() {
    let world = &World::cluster(2, "stack-example");
    copy_program(world, "compose/bin/docker-compose", 0);

    for name in ["compose.yaml", "token.txt"] {
        std::fs::copy(format!("{EXAMPLE}/{name}"), world.host(0).srv_path().join(name)).unwrap();
    }

    let deploy = |flags: &str| {
        sh(world, 0, &format!("cd /srv; PATH=/srv:$PATH skein stack deploy -c compose.yaml {flags} tally"))
    };
    assert_eq!(
        deploy("--dry-run -o yaml"),
        std::fs::read_to_string(format!("{EXAMPLE}/manifests.yaml")).unwrap()
    );

    sh(world, 0, "skein tag small:1 busybox:1.37 && skein label node host1 storage=true");
    deploy("--wait");
    world.until("the worker's records are counted", || {
        curl(world, &["10.77.0.12:8080"]).strip_prefix("records: ").is_some_and(|count| count != "0\n")
    });
    let second_deploy = deploy("");
    assert!(second_deploy.lines().all(|line| line.ends_with(" unchanged")), "{second_deploy}");
}

#[test]
fn stack_features_survive_a_node_failure() {
    let world = &World::cluster(3, "stack-keys");
    copy_program(world, "compose/bin/docker-compose", 0);
    sh(world, 0, "mkdir /srv/keys");
    std::fs::write(world.host(0).srv_path().join("keys/compose.yaml"), include_str!("stack.yaml")).unwrap();

    let deploy = "cd /srv/keys; LICENCE=built PATH=/srv:$PATH skein stack deploy --wait keys 2>&1";
    let text = sh(world, 0, &format!("{deploy} || true"));
    assert!(text.contains("skein create secret generic password"), "{text}");

    sh(world, 0, "skein create secret generic password --from-literal=any=external");
    sh(world, 0, deploy);

    for number in 1..=3 {
        world.until("each node's port leads to its own replica", || {
            let pod = curl(world, &[&format!("10.77.0.1{number}:9100")]);
            !pod.is_empty() && world.get(0, "pod", pod.trim())["spec"]["nodeName"] == format!("host{number}")
        });
    }

    let fetch =
        "skein run --rm --network keys_default small:1 busybox timeout 2 wget -qO- 172.30.0.5 || true";
    assert_eq!(sh(world, 0, fetch), "builtexternal");

    let pods = sh(world, 0, "skein stack ps keys");
    let row = pods.lines().find(|line| line.starts_with("fixed")).unwrap();
    world
        .testbed
        .hosts()
        .iter()
        .find(|host| row.contains(host.name()))
        .unwrap()
        .kill(KillMode::Silent)
        .unwrap();
    world.until("the address has moved", || sh(world, 0, fetch) == "builtexternal");
}
