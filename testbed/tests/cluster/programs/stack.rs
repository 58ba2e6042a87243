//! The example stack, read by the real Compose.

use super::{copy, curl};
use crate::services::sh;
use crate::world::World;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/stack");

#[test]
fn the_example_stack_runs_and_its_manifests_are_current() {
    let world = &World::of(2, "stack-example");
    copy(world, "../compose/bin/docker-compose", 0);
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
    let again = deploy("");
    assert!(again.lines().all(|line| line.ends_with(" unchanged")), "{again}");
}
