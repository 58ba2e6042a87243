//! Backups of volumes that are being written, one on each node.

use super::HOSTS;
use crate::support::backup_steps;
use crate::support::shell::expect_success;
use crate::support::world::World;

/// Starts a container on each node. Its volume has the node's name, and allows a pause.
pub fn start_writers(world: &World) {
    let run = |line: &str| expect_success(world, 0, line);
    let writer = "echo kept >/data/file; while :; do echo >>/data/log; sleep 0.05; done";

    for node in ["host1", "host2", "host3"] {
        run(&format!("skein run -d --node {node} -v {node}:/data small:1 sh -c '{writer}'"));
        run(&format!("skein annotate pvc {node} skein.dev/backup-max-pause=30s"));
    }
}

/// Makes a complete backup, and returns its ID.
pub fn create(world: &World) -> String {
    let id = backup_steps::start(world);
    let outcome = backup_steps::until_ended(world, &id);
    assert_eq!(outcome["result"], "complete", "{outcome}");

    id
}

pub fn assert_is_of_one_instant(world: &World, id: &str) {
    let copies = backup_steps::copies(world, id);
    let consistencies: Vec<_> = copies.iter().map(|copy| &copy["consistency"]).collect();
    assert_eq!(consistencies, ["instant"; HOSTS]);
}

pub fn assert_each_is_restored(world: &World, ids: &[String]) {
    let run = |line: &str| expect_success(world, 0, line);

    for (index, id) in ids.iter().enumerate() {
        run(&format!("skein volume restore copy{index} --from host3 --node host1 --backup {id}"));
        assert_eq!(run(&format!("skein run --rm -v copy{index}:/data small:1 cat /data/file")), "kept\n");
    }
}
