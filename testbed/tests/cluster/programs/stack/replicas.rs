//! The identities of a stack's replicas, and its files, through updates, rollbacks and the loss of a node.

use testbed::KillMode;

use super::copy_program;
use crate::support::shell::{sh, try_sh};
use crate::support::world::World;

const READ_FILES: &str = "cat /run/secrets/key /motd /app.conf /pages/*";
const FIRST_FILES: &str = "one one id_queue one good page";

fn deploy(world: &World, version: &str, flags: &str) -> String {
    sh(
        world,
        0,
        &format!(
            "cd /srv/id; VERSION={version} PATH=/srv:$PATH skein stack deploy --ship-files {flags} id 2>&1"
        ),
    )
}

/// The name and the node of each pod of a service.
fn pods_of(world: &World, service: &str) -> Vec<[String; 2]> {
    let mut pods = world.get_list(0, "pods");
    pods.retain(|pod| pod["metadata"]["labels"]["skein.dev/service"] == service);

    let fields = pods.iter().map(|pod| [&pod["metadata"]["name"], &pod["spec"]["nodeName"]]);
    fields.map(|fields| fields.map(|field| field.as_str().unwrap_or_default().to_owned())).collect()
}

/// Waits until a command prints these texts, one in each pod of a service. The name of the pod's node becomes `NODE`.
fn until_prints(world: &World, service: &str, line: &str, expected: &[&str]) {
    world.until(&format!("{service} prints {expected:?}"), || {
        let run = |[pod, node]: [String; 2]| {
            try_sh(world, 0, &format!("skein exec {pod} -- sh -c '{line}'")).1.trim().replace(&node, "NODE")
        };

        let mut outputs: Vec<String> = pods_of(world, service).into_iter().map(run).collect();
        outputs.sort();
        outputs == expected
    });
}

fn until_identities_hold(world: &World) {
    until_prints(world, "queue", "hostname -i >/dev/null && hostname", &["id-queue-1"]);
    until_prints(world, "queue", "busybox stat -c %u:%g:%a /run/secrets/key", &["1000:1001:400"]);
    until_prints(world, "queue", READ_FILES, &[FIRST_FILES]);
    until_prints(world, "member", "echo $(hostname) $ID $NODE", &["n-1 1 NODE", "n-2 2 NODE"]);
    until_prints(world, "queue", "nslookup -type=a n-2. >/dev/null && echo found", &["found"]);
}

#[test]
fn replicas_keep_their_identities_and_rollbacks_restore_their_files() {
    let world = &World::cluster(3, "stack-replicas");
    copy_program(world, "compose/bin/docker-compose", 0);
    sh(world, 0, "mkdir -p /srv/id/pages; cd /srv/id; printf 'good ' > app.conf; printf page > pages/a");
    std::fs::write(world.host(0).srv_path().join("id/compose.yaml"), include_str!("replicas.yaml")).unwrap();

    let output = deploy(world, "one", "--wait");
    assert!(!output.contains("not supported"), "{output}");
    until_identities_hold(world);
    assert_eq!(sh(world, 0, "skein stack logs --raw id client"), "id_client 99 hello\n");
    assert!(!deploy(world, "one", "").contains(" configured"));

    deploy_removes_what_a_rollback_restored(world);
    slots_keep_their_volumes(world);
    rollbacks_restore_the_files(world);

    let [_, node] = pods_of(world, "queue").remove(0);
    world.testbed.hosts().iter().find(|host| host.name() == node).unwrap().kill(KillMode::Silent).unwrap();
    world.until("the pods have moved", || {
        ["queue", "member"].iter().flat_map(|service| pods_of(world, service)).all(|[_, other]| other != node)
    });
    until_identities_hold(world);

    let copies = || sh(world, 0, "skein get secrets,configmaps -o name").matches(".rev-").count();
    assert!(copies() >= 4);
    sh(world, 0, "skein stack rm id");
    assert_eq!(copies(), 0);
}

fn deploy_removes_what_a_rollback_restored(world: &World) {
    let has_variable = || sh(world, 0, "skein get deployment id-member -o json").contains("OBSOLETE");

    for edit in ["s/{ID:/{OBSOLETE: a, ID:/", "s/OBSOLETE: a, //"] {
        sh(world, 0, &format!("sed -i '{edit}' /srv/id/compose.yaml"));
        deploy(world, "one", "--wait");
    }
    sh(world, 0, "skein rollout undo deployment/id-member");
    assert!(has_variable());

    deploy(world, "one", "--wait");
    assert!(!has_variable());
}

fn slots_keep_their_volumes(world: &World) {
    let read = "echo $(cat /data/names)";
    sh(world, 0, "skein rollout restart deployment/id-store; skein rollout status deployment/id-store");
    sh(world, 0, "skein stack scale id store=3");
    until_prints(world, "store", read, &["id-store-1 id-store-1", "id-store-2 id-store-2", "id-store-3"]);

    sh(world, 0, "skein stack scale id store=1");
    until_prints(world, "store", read, &["id-store-1 id-store-1"]);
}

fn rollbacks_restore_the_files(world: &World) {
    sh(world, 0, "cd /srv/id; printf 'good too ' > app.conf; rm pages/a; printf other > pages/b");
    deploy(world, "two", "--wait");
    until_prints(world, "queue", READ_FILES, &["two two id_queue two good too other"]);

    sh(world, 0, "skein rollout undo deployment/id-queue; skein rollout status deployment/id-queue");
    until_prints(world, "queue", READ_FILES, &[FIRST_FILES]);

    sh(world, 0, r#"skein patch deployment id-queue -p '{"spec": {"progressDeadlineSeconds": 15}}'"#);
    let pods = pods_of(world, "queue");
    sh(world, 0, "printf bad > /srv/id/app.conf");
    deploy(world, "three", "");
    world.until("the update has begun", || pods_of(world, "queue") != pods);
    until_prints(world, "queue", READ_FILES, &[FIRST_FILES]);
}
