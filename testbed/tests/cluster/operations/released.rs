//! The current build opens the stores and backups of earlier releases (`testbed/released`).

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use testbed::small_image;

use crate::storage::backups::until_with_restic;
use crate::support::shell::{expect_success, sh};
use crate::support::world::World;

fn release_directory(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(release)
}

fn run_unpacker(program: &str, args: &[&str], file: &Path) -> Vec<u8> {
    let output = Command::new(program).args(args).arg(file).output().unwrap();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Whether `actual` has everything in `expected`. A later build may add fields.
pub fn is_superset(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(fields) => fields.iter().all(|(name, value)| is_superset(&actual[name], value)),
        Value::Array(items) => {
            let actual = actual.as_array().map(Vec::as_slice).unwrap_or_default();
            actual.len() == items.len()
                && items.iter().zip(actual).all(|(item, actual)| is_superset(actual, item))
        }
        expected => actual == expected,
    }
}

/// Compares every object with what the release returned for it.
fn assert_objects_unchanged(world: &World, release: &str) {
    let text = std::fs::read(release_directory(release).join("objects.json")).unwrap();
    let expected: Vec<Value> = serde_json::from_slice(&text).unwrap();
    assert!(expected.len() > 10);

    for object in expected {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or("default").to_owned();
        let kind = object["kind"].as_str().unwrap().to_lowercase();
        let words = ["skein", "get", &kind, &text("name"), "-n", &text("namespace"), "-o", "json"];
        let actual: Value = serde_json::from_str(&world.run(0, &words)).unwrap();
        assert!(is_superset(&actual, &object), "{release}: {object}\nis now\n{actual}");
    }
}

/// Starts three agents on a release's data directories.
fn open_stores(release: &str) -> World {
    let world = World::without_agents(3, &format!("released-{release}"));
    for host in world.testbed.hosts() {
        let archive_path = format!("{}/data", host.name());
        let directory = host.data_path();
        let args = ["--strip-components=2", "-C", directory.to_str().unwrap(), "-x", &archive_path, "-Jf"];
        run_unpacker("tar", &args, &release_directory(release).join("stores.tar.xz"));
        host.start_agent().unwrap();
    }

    world.until("three voters have a leader", || {
        let status = world.status(0).unwrap_or_default();
        status["leader"].is_string() && status["voters"].as_array().is_some_and(|voters| voters.len() == 3)
    });
    assert_objects_unchanged(&world, release);

    let newest = raft_store::Supported::OURS.newest.0;
    world.until("the cluster version is raised", || {
        world.status(0).is_some_and(|status| status["version"]["cluster"] == newest)
    });

    world
}

fn restore_backup(release: &str, recovery_key: &str) -> World {
    let world = World::unjoined(1, &format!("backup-{release}"));
    let backup = run_unpacker("xz", &["-dc"], &release_directory(release).join("cluster.skein-backup.xz"));
    std::fs::write(world.host(0).srv_path().join("state"), backup).unwrap();

    let restore = ["skein", "cluster", "restore", "/srv/state", "--recovery-key", "-"];
    world.host(0).command(restore).stdin(recovery_key).run_ok().unwrap();
    assert_objects_unchanged(&world, release);

    world
}

#[test]
fn stores_of_1b41fc6_open_and_accept_writes() {
    let world = open_stores("1b41fc6");
    world.run(1, &["skein", "scale", "deployment/redis", "--replicas", "2"]);
    assert_eq!(world.get(0, "deployment", "redis")["spec"]["replicas"], 2);
}

#[test]
fn backup_of_1b41fc6_is_restored() {
    restore_backup(
        "1b41fc6",
        "skein-recovery1.b16b2cdc2903f2be834b324de71b77e18cfe6ab05bce768bcf272276f0f88387",
    );
}

#[test]
fn stores_of_ab0409d_open_with_all_their_data() {
    let world = &open_stores("ab0409d");
    world.until("the stored quota applies, and is reported", || {
        let status = world.run(0, &["sh", "-c", "skein cluster status 2>&1; true"]);
        status.contains("these ResourceQuotas took effect")
            && world.get(0, "quota", "pods")["status"]["used"]["pods"].is_string()
    });
    // Through the node that has no copy of the image.
    jane_pulls_her_image(world, 1, "ca4bbc5671f5bd004a2ea051efccfd2ec35a365197d4e1e15c58a7e64b0e8ede");

    load_tools(world);
    let read = ["skein", "exec", "db-0", "--", "sh", "-c", "echo $password; cat /data/index.html"];
    world.until("db-0 runs", || world.host(0).run(read).unwrap().success());
    assert_eq!(world.run(0, &read), "sealed-at-rest\nfirst-start-1798203628\n");

    // Each run appends a line to a file in its volume and to one in its writable layer, and prints both.
    assert_eq!(sh(world, 0, "skein logs stopped"), "in-volume\nin-layer\n");
    sh(world, 0, "skein start stopped");
    world.until("the container has run again with its data", || {
        let log = world.host(0).run(["skein", "logs", "stopped"]).unwrap().stdout;
        log.ends_with("in-volume\nin-volume\nin-layer\nin-layer\n")
    });
    let stopped_pod = world.get(0, "pod", "stopped");
    assert_eq!(stopped_pod["spec"]["nodeName"], "host2");
    assert_eq!(stopped_pod["metadata"]["annotations"]["skein.dev/network"], "shop");
}

#[test]
fn backup_of_ab0409d_is_restored() {
    let key = "skein-recovery1.e37f3efbf31267154114d4d34d734b06acedb99e9fb72913f29b7465626264a3";
    jane_logs_in(&restore_backup("ab0409d", key), 0);
}

/// The layer of `jane/note:1` in the data of 469c8bf.
const NOTE_LAYER: &str = "401ddcdfe8eb94a4c8b2fad64c864bf6e6f6e31671c590f098c3b79e91a335b2";
/// What `db-0` wrote to its volume in that cluster.
const FIRST_START: &str = "first-start-1798465610\n";

#[test]
fn stores_of_469c8bf_open_with_all_their_data() {
    let world = &open_stores("469c8bf");
    // Through the node that has no copy of the image.
    jane_pulls_her_image(world, 1, NOTE_LAYER);
    assert_secret_is_readable(world);
    assert_widget_keeps_its_rule_and_owner(world);

    load_tools(world);
    assert_database_has_its_first_start(world, FIRST_START);
    assert_container_restarts_with_its_data(world);
}

#[test]
fn backup_of_469c8bf_is_restored() {
    let key = "skein-recovery1.e5bc0c527f69044f38fde2dbb96b2b3b83a4899e7ee20347c76eac8e55ba2785";
    let world = &restore_backup("469c8bf", key);

    jane_logs_in(world, 0);
    assert_secret_is_readable(world);
    assert_widget_keeps_its_rule_and_owner(world);
}

#[test]
fn restic_repository_of_469c8bf_is_restored() {
    let world = &World::unjoined(2, "repository-469c8bf");
    let srv = world.host(0).srv_path();
    run_unpacker(
        "tar",
        &["-C", srv.to_str().unwrap(), "-xJf"],
        &release_directory("469c8bf").join("repository.tar.xz"),
    );
    std::fs::write(srv.join("password"), "example-password").unwrap();

    expect_success(
        world,
        0,
        "skein backup restore --repository /srv/repository --password-file /srv/password",
    );
    assert_secret_is_readable(world);
    assert_widget_keeps_its_rule_and_owner(world);
    jane_pulls_her_image(world, 0, NOTE_LAYER);

    // Both volumes belong to host2, and are restored when it joins.
    world.join(0, 1);
    until_with_restic(world, 0, "the volumes are restored", || {
        world.api(0).get("/skein/v1/backup-status").is_ok_and(|status| status["restoring"] == json!([]))
    });

    load_tools(world);
    sh(world, 0, "skein scale statefulset/db --replicas 1");
    assert_database_has_its_first_start(world, FIRST_START);
    assert_eq!(sh(world, 1, "skein run --rm -v notes:/notes tools:1 cat /notes/f"), "one\n");
}

/// A cluster that was copied during a key rotation. Each release wrote it with the same steps.
struct RotatingCluster {
    release: &'static str,
    recovery_key: &'static str,
    /// The layer of `jane/note:1`.
    note_layer: &'static str,
    /// The index of the node that has no copy of that image.
    node_without_note: usize,
    /// What `db-0` wrote to its volume.
    first_start: &'static str,
}

const CLUSTER_OF_D64DD23: RotatingCluster = RotatingCluster {
    release: "d64dd23",
    recovery_key: "skein-recovery1.d928143c3b88d4bf03179e0b50584ed6553652a335ee334f6b9cc666b344f045",
    note_layer: "77af55d8f0b1c3e91c596f9fb186980e3716a8fe0a303cfa38b931ccf5b4937d",
    node_without_note: 1,
    first_start: "first-start-1798730355\n",
};

const CLUSTER_OF_7DEED22: RotatingCluster = RotatingCluster {
    release: "7deed22",
    recovery_key: "skein-recovery1.6b3356780ca7047fb1f0a809bd30ba1235942b85c6e263f034f1dc86caba1e63",
    note_layer: "58d5257c8b417ee7bf74920c08a69be96b60363aeb4b7db2dd606d459a41ca76",
    node_without_note: 2,
    first_start: "first-start-1799070410\n",
};

#[test]
fn stores_of_d64dd23_open_with_all_their_data() {
    assert_stores_open(&CLUSTER_OF_D64DD23);
}

#[test]
fn backup_of_d64dd23_is_restored() {
    assert_backup_is_restored(&CLUSTER_OF_D64DD23);
}

#[test]
fn stores_of_7deed22_open_with_all_their_data() {
    assert_stores_open(&CLUSTER_OF_7DEED22);
}

#[test]
fn backup_of_7deed22_is_restored() {
    assert_backup_is_restored(&CLUSTER_OF_7DEED22);
}

fn assert_stores_open(cluster: &RotatingCluster) {
    let world = &open_stores(cluster.release);
    jane_pulls_her_image(world, cluster.node_without_note, cluster.note_layer);
    assert_policy_and_receiver_are_kept(world);

    load_tools(world);
    assert_database_has_its_first_start(world, cluster.first_start);
    assert_container_restarts_with_its_data(world);

    // The release began this rotation. The objects include a Secret from before it, and one from after.
    expect_success(world, 0, "skein cluster rotate --finish");
    assert_objects_unchanged(world, cluster.release);
}

fn assert_backup_is_restored(cluster: &RotatingCluster) {
    let world = &restore_backup(cluster.release, cluster.recovery_key);

    jane_logs_in(world, 0);
    assert_secret_is_readable(world);
    assert_policy_and_receiver_are_kept(world);
}

fn assert_policy_and_receiver_are_kept(world: &World) {
    let refusal = world.fails(0, &["skein", "create", "configmap", "forbidden"]);
    assert!(refusal.contains("no-forbidden"), "{refusal}");

    let receivers = sh(world, 0, "skein notifications ls");
    assert!(receivers.lines().any(|row| row.starts_with("local ")), "{receivers}");
}

fn assert_container_restarts_with_its_data(world: &World) {
    // Each run appends a line to a file in its volume and to one in its writable layer.
    let read = "skein cp stopped:/f /srv/f && skein cp stopped:/notes/f /srv/g && cat /srv/f /srv/g";
    sh(world, 0, "skein start stopped");
    world.until("the container has run again with its data", || {
        world.host(0).run(["sh", "-c", read]).unwrap().stdout == "one\n".repeat(4)
    });
    let stopped_pod = world.get(0, "pod", "stopped");
    assert_eq!(stopped_pod["spec"]["nodeName"], "host2");
    assert_eq!(stopped_pod["metadata"]["annotations"]["skein.dev/network"], "shop");
}

fn assert_secret_is_readable(world: &World) {
    let read = "skein get secret login -o jsonpath='{.data.password}' | base64 -d";
    assert_eq!(sh(world, 0, read), "sealed-at-rest");
}

fn assert_database_has_its_first_start(world: &World, expected: &str) {
    let read = ["skein", "exec", "db-0", "--", "cat", "/d/index.html"];
    world.until("db-0 runs", || world.host(0).run(read).unwrap().success());
    assert_eq!(world.run(0, &read), expected);
}

fn assert_widget_keeps_its_rule_and_owner(world: &World) {
    let path = "/apis/example.com/v1/namespaces/default/widgets/one";
    let apply = |manager: &str, size: i64| {
        let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "spec": {"size": size}});
        let path = format!("{path}?fieldManager={manager}");
        world.api(0).request("PATCH", &path, "application/apply-patch+yaml", &widget.to_string())
    };
    assert_eq!(world.api(0).get(path).unwrap()["spec"]["size"], 7);

    let conflict = apply("other", 8).unwrap_err().to_string();
    assert!(conflict.contains("conflict") && conflict.contains("kubectl"), "{conflict}");
    let invalid = apply("kubectl", 0).unwrap_err().to_string();
    assert!(invalid.contains("self.size > 0"), "{invalid}");

    apply("kubectl", 8).unwrap();
    assert_eq!(world.api(0).get(path).unwrap()["spec"]["size"], 8);
}

/// The blobs of the pods' image are left out of the data.
fn load_tools(world: &World) {
    let tools = small_image::archive_of(&small_image::layer().unwrap(), "docker.io/library/tools:1").unwrap();
    std::fs::write(world.host(0).srv_path().join("tools.tar"), tools).unwrap();
    sh(world, 0, "skein image load /srv/tools.tar");
}

fn jane_pulls_her_image(world: &World, index: usize, layer: &str) {
    jane_logs_in(world, index);

    let pull = "skopeo --insecure-policy copy -q --src-creds jane:example-password docker://registry.skein:5000/jane/note:1";
    let file = sh(world, index, &format!("{pull} dir:/srv/note && tar -xzOf /srv/note/{layer} f"));
    assert_eq!(file, "built-here\n");
}

fn jane_logs_in(world: &World, index: usize) {
    sh(world, index, "skein registry trust");
    let login = |password: &str| {
        let words = ["skein", "login", "-u", "jane", "--password-stdin", "registry.skein:5000"];
        world.host(index).command(words).stdin(password).run().unwrap().success()
    };
    world.until("jane logs in", || login("example-password"));
    assert!(!login("wrong-password"));
}
