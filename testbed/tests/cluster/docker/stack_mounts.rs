//! `stack deploy --replicate-mounts`. These nodes have no DRBD, so the volumes get a local class.
//! `testbed/vm/replicated` has the same flow with two copies. A stand-in for Compose prints the project.

use serde_json::{Value, json};
use testbed::KillMode;
use testbed::formation::Formation;

use crate::storage::replicated::hide_drbd_utils;
use crate::support::shell::{expect_exit, sh, try_sh, until_prints};
use crate::support::world::World;

const FLAGS: &str = "--replicate-mounts 64M --mount-class local-path";
/// The host that has the directories.
const HOME: usize = 1;
const FOLDER: &str = "/srv/shop";
/// Appends each number to the volume, and then reports it in a directory that stays a bind mount.
const COUNTER: &str = "trap exit TERM; while :; do n=$$(busybox wc -l < /data/count); echo $$n >> /data/count; echo $$n >> /seen/count; sleep 0.1; done";

fn bind(source: &str, target: &str) -> Value {
    json!({"type": "bind", "source": source, "target": target})
}

fn service(command: &str, volumes: &[Value]) -> Value {
    json!({"image": "small:1", "command": ["sh", "-c", command], "volumes": volumes, "stop_grace_period": "3s"})
}

fn project(folder: &str) -> Value {
    let mount = |name: &str, target: &str| bind(&format!("{folder}/{name}"), target);
    let mut keys = mount("data/keys", "/keys");
    keys["read_only"] = json!(true);

    json!({"services": {
        "db": service(COUNTER, &[mount("data", "/data"), bind("/srv/seen", "/seen")]),
        "web": service("sleep 999", &[keys, mount("state.json", "/state.json")]),
    }})
}

/// Prepares a host, and returns the command that deploys the project there.
fn deploy_command(world: &World, host: usize, folder: &str, project: &Value, arguments: &str) -> String {
    let stand_in = r"printf '#!/bin/sh\ncat /srv/project.json\n' > /srv/bin/docker; chmod +x /srv/bin/docker";
    sh(world, host, &format!("mkdir -p /srv/bin {folder}; {stand_in}"));
    std::fs::write(world.host(host).srv_path().join("project.json"), project.to_string()).unwrap();

    format!("cd {folder}; PATH=/srv/bin:$PATH skein stack deploy {arguments} 2>&1")
}

/// Deploys on a node that does not have the data, and in another folder.
fn deploy_elsewhere(world: &World, flags: &str) -> String {
    deploy_command(world, 0, "/srv/clone", &project("/srv/clone"), &format!("{flags} shop"))
}

fn exec(world: &World, workload: &str, line: &str) -> String {
    let command = format!("skein exec deployment/{workload} -- sh -c '{line}'");
    world.until("the service runs", || {
        try_sh(world, 0, &format!("skein exec deployment/{workload} -- true")).0 == 0
    });
    sh(world, 0, &command)
}

fn is_directory(claim: &Value) -> bool {
    claim["metadata"]["annotations"][api::bind::ANNOTATION].is_string()
}

fn listing(world: &World, folder: &str) -> String {
    sh(world, HOME, &format!("find {folder} -printf '%p %s %m %U %C@\\n' | sort"))
}

#[test]
fn bind_mounts_become_volumes_without_losing_a_write() {
    let world = &World::without_agents(3, "stack-mounts");
    hide_drbd_utils(world);
    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();

    sh(
        world,
        HOME,
        "mkdir -p /srv/shop/data/keys; cd /srv/shop; echo state > state.json; echo private > .env",
    );
    sh(world, HOME, "cd /srv/shop/data; touch count keys/a; chown -R 70:71 .; chmod 750 .; chmod 600 keys/a");
    sh(world, HOME, "cd /srv/shop/data; ln -s ../.env link; head -c 12000000 /dev/urandom > large");

    // This leaves a revision with other directories.
    sh(world, HOME, "mkdir -p /srv/earlier/data/keys; touch /srv/earlier/state.json /srv/earlier/data/count");
    sh(world, HOME, &deploy_command(world, HOME, "/srv/earlier", &project("/srv/earlier"), "--wait shop"));
    sh(world, HOME, &deploy_command(world, HOME, FOLDER, &project(FOLDER), "--wait shop"));
    world.until("the earlier pods are gone", || {
        !json!(world.get_list(0, "pods")).to_string().contains("/srv/earlier")
    });
    sh(world, HOME, ": > /srv/seen/count");

    refusals_change_nothing(world);
    interrupted_copy_is_resumed(world);
    later_deploys_keep_the_volumes(world);
    new_stack_never_touches_its_directories(world);
}

fn refusals_change_nothing(world: &World) {
    let objects = || sh(world, 0, "skein get pods -o name; skein get pvc -o name");
    let before = objects();

    expect_exit(world, 0, &deploy_elsewhere(world, &FLAGS.replace("64M", "16M")), 1, "does not fit");
    expect_exit(
        world,
        0,
        &deploy_elsewhere(world, "--replicate-mounts 64M"),
        1,
        "no node can hold a replicated volume",
    );

    sh(world, HOME, "skein run -d --name rival -v /srv/shop/data/keys:/keys small:1 sleep 999");
    expect_exit(world, 0, &deploy_elsewhere(world, FLAGS), 1, "container rival can write to /srv/shop/data");
    sh(world, HOME, "skein rm -f rival");

    sh(world, 0, "skein cordon host2");
    expect_exit(world, 0, &deploy_elsewhere(world, FLAGS), 1, "run 'skein uncordon host2'");
    sh(world, 0, "skein uncordon host2");

    world.until("only the stack's first pods exist", || objects() == before);
}

fn interrupted_copy_is_resumed(world: &World) {
    let deploy = deploy_elsewhere(world, FLAGS);

    // `web` ignores SIGTERM, so the move lasts at least its grace period.
    let _client = world.host(0).spawn(["sh", "-c", &format!("({deploy}) > /srv/deploy.log")]).unwrap();
    let first_move = || world.api(0).get("/skein/v1/volume-moves").unwrap_or_default()[0].clone();
    world.until("the move stops the writers", || first_move()["phase"] == "Stopping");
    world.host(HOME).kill(KillMode::Silent).unwrap();

    until_prints(world, "cat /srv/deploy.log", "repeat the deploy");
    assert!(world.get_list(0, "pvc").iter().all(is_directory));

    world.host(HOME).boot().unwrap();
    world.host(HOME).start_agent().unwrap();
    world.until("the services run on the directory again", || {
        try_sh(world, 0, "skein exec deployment/shop-db -- touch /data/again").0 == 0
    });
    sh(world, HOME, "test -e /srv/shop/data/again -a -s /srv/shop/data/large");

    let is_listed = || try_sh(world, 0, "skein why -o json").1.contains("MountNotReplicated");
    assert!(is_listed());

    expect_exit(world, 0, &deploy_elsewhere(world, ""), 0, "is still the directory /srv/shop/data");
    expect_exit(
        world,
        0,
        &deploy_elsewhere(world, &format!("{FLAGS} --wait")),
        0,
        "from /srv/shop/data on node host2",
    );
    assert!(!world.get_list(0, "pvc").iter().any(is_directory));
    world.until("the problem is resolved", || !is_listed());

    // After a lost write, a number would be reported twice.
    assert_eq!(sh(world, HOME, "sort /srv/seen/count | uniq -d"), "");
    assert_eq!(
        exec(world, "shop-db", "busybox stat -c %u:%g:%a /data /data/keys/a; busybox readlink /data/link"),
        "70:71:750\n70:71:600\n../.env\n"
    );
    assert_eq!(sh(world, HOME, "ls -A /var/lib/skein/volumes/*statejson*"), "state.json\n");
}

fn later_deploys_keep_the_volumes(world: &World) {
    let before = listing(world, FOLDER);
    exec(world, "shop-db", "echo new > /data/keys/b");
    assert_eq!(
        exec(world, "shop-web", "echo more >> /state.json; cat /keys/b /state.json"),
        "new\nstate\nmore\n"
    );

    let output = sh(world, 0, &deploy_elsewhere(world, ""));
    assert!(!output.contains("configured") && !output.contains("has changed"), "{output}");
    assert_eq!(listing(world, FOLDER), before);

    let revisions = json!(world.get_list(0, "replicasets")).to_string();
    for folder in ["/srv/shop/", "/srv/earlier/"] {
        assert!(!revisions.contains(folder), "a revision still mounts a directory in {folder}");
    }

    let patch = json!({"spec": {"template": {"spec": {"volumes": [{"name": "old", "hostPath": {"path": "/srv/shop/data"}}]}}}});
    expect_exit(world, 0, &format!("skein patch deployment shop-db -p '{patch}'"), 1, "is outdated");

    sh(world, HOME, "skein stack rm shop; echo stale > /srv/shop/data/keys/b; mv /srv/shop /srv/moved");
    let deploy =
        deploy_command(world, HOME, "/srv/moved", &project("/srv/moved"), &format!("{FLAGS} --wait shop"));
    let output = expect_exit(world, HOME, &deploy, 0, "/srv/moved/data on node host2 has changed");
    assert!(!output.contains("state.json on node host2 has changed"), "{output}");
    assert_eq!(exec(world, "shop-web", "cat /keys/b /state.json"), "new\nstate\nmore\n");
}

fn new_stack_never_touches_its_directories(world: &World) {
    sh(world, HOME, "mkdir -p /srv/new/blog /srv/new/media; echo photo > /srv/new/media/a");
    let before = listing(world, "/srv/new");

    let volumes = [bind("/srv/new/media", "/media"), bind("/srv/new/blog/missing", "/data")];
    let project = json!({"services": {"app": service("touch /media/b /data/c; sleep 999", &volumes)}});
    let arguments = format!("{FLAGS} --replicate-path /srv/new/media blog");
    expect_exit(
        world,
        HOME,
        &deploy_command(world, HOME, "/srv/new/blog", &project, &arguments),
        0,
        "will start empty",
    );
    assert_eq!(exec(world, "blog-app", "cat /media/a"), "photo\n");

    sh(world, 0, "skein volume move $(skein volume ls -q | grep blog-mount-media) host3");
    assert_eq!(exec(world, "blog-app", "cat /media/a /media/b /data/c"), "photo\n");

    // The claim of a deploy that was interrupted before its copy.
    let deploy =
        deploy_command(world, HOME, "/srv/new/blog", &project, &format!("--dry-run -o json {arguments}2"));
    let list: Value = serde_json::from_str(&sh(world, HOME, deploy.trim_end_matches("2>&1"))).unwrap();
    let claim = list["items"].as_array().unwrap().iter().find(|item| is_directory(item)).unwrap();
    world.apply(0, claim);

    let has_bind_volume =
        || world.get_list(0, "pv").iter().any(|volume| volume["spec"]["hostPath"].is_object());
    world.until("the claim is bound", has_bind_volume);
    sh(world, 0, &format!("skein volume rm {}", claim["metadata"]["name"]));
    world.until("its PersistentVolume is deleted, like those that were converted", || !has_bind_volume());
    assert_eq!(listing(world, "/srv/new"), before);
}
