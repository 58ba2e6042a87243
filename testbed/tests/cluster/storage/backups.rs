//! Backups with Debian's restic to a directory on one node, and restores, while nodes are killed.

mod policies;

use std::time::Duration;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cheap_key;
use crate::support::faults::{destroy, until_member_state};
use crate::support::shell::{expect_exit, expect_success, srv_file, try_sh};
use crate::support::workloads::workload;
use crate::support::world::World;

const REPOSITORY_FLAGS: &str = "--repository /srv/repository --password-file /srv/password";
const CLAIM: &str = "data-db-0";
/// Files with every attribute that a restore must keep.
const CREATE_FILES: &str = "echo first >rows; mkdir -m 2750 own; chown 70:71 own .; chmod 710 .; ln rows own/hard; ln -s /etc etc; mkfifo pipe";
const LIST_FILES: &str = "stat -c '%n %F %a %u:%g %h' . rows own own/hard etc pipe; readlink etc; cat rows";

/// Like [`World::until`], with a timeout that suits restic.
#[track_caller]
pub fn until_with_restic(world: &World, index: usize, what: &str, condition: impl Fn() -> bool) {
    let outcome = testbed::clock::poll(Duration::from_secs(300), Duration::from_millis(200), || {
        condition().then_some(())
    });
    let describe_state = "skein backup status; skein get pods,pv -o wide; skein get events | tail -n 20";
    assert!(outcome.is_some(), "{what}: {}", try_sh(world, index, describe_state).1);
}

/// A StatefulSet whose pod writes what it finds in its volume to `/srv/found` when it starts.
fn start_database(world: &World, node: &str) {
    let mut set = workload("StatefulSet", "db", node, "ls /data >/srv/found; exec sleep 10000");
    let template = &mut set["spec"]["template"];
    template["metadata"]["annotations"] = json!({
        "skein.dev/pre-backup": "[ ! -e /srv/refuse ] || { echo no dump >&2; exit 4; }; cp /data/rows /data/dump; echo pre >>/srv/hooks",
        "post.hook.backup.velero.io/command": r#"["sh", "-c", "rm -f /data/dump; echo post >>/srv/hooks"]"#,
    });
    template["spec"]["terminationGracePeriodSeconds"] = json!(1);

    let mounts = template["spec"]["containers"][0]["volumeMounts"].as_array_mut().unwrap();
    mounts.push(json!({"name": "data", "mountPath": "/data"}));

    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": storage}]);
    world.apply(0, &set);
    world.until("the database runs", || world.running_pod_nodes(0, "db") == [node]);
}

/// A shell line that runs `line` in a claim's directory, on its node.
fn in_volume(claim: &str, line: &str) -> String {
    let volume = format!("$(skein get pvc {claim} -o jsonpath='{{.spec.volumeName}}')");
    format!("set -e; path=$(skein get pv {volume} -o jsonpath='{{.spec.local.path}}'); cd \"$path\"; {line}")
}

fn backup_status(world: &World, index: usize) -> Value {
    world.api(index).get("/skein/v1/backup-status").unwrap_or_default()
}

fn backups(world: &World, index: usize) -> Vec<Value> {
    serde_json::from_str(&expect_success(world, index, "skein backup ls -o json")).unwrap()
}

/// Starts a backup that cannot end soon, and waits until the volume's node has locked the repository.
fn start_long_backup(world: &World, repository_host: usize, volume_host: usize) {
    expect_success(world, volume_host, &in_volume(CLAIM, "truncate -s 1T endless; : >/srv/hooks"));
    expect_success(world, repository_host, "skein backup create -d");
    until_with_restic(world, repository_host, "restic reads the volume", || {
        srv_file(world, volume_host, "hooks") == "pre\n" && lock_count(world, repository_host) > 0
    });
}

fn lock_count(world: &World, index: usize) -> usize {
    let entries = std::fs::read_dir(world.host(index).srv_path().join("repository/locks")).unwrap();
    // A finished lock file is named by its SHA-256 digest.
    entries.flatten().filter(|entry| entry.file_name().len() == 64).count()
}

#[test]
fn volume_restores_in_place_as_copy_and_after_loss() {
    let world = World::cluster(3, "backups");
    let victim = world.follower();
    let node = world.host(world.follower()).name();
    // The victim is host 1 or 2, and the spare is the other of the two.
    let spare = 3 - victim;
    start_database(&world, node);
    expect_success(&world, victim, &in_volume(CLAIM, CREATE_FILES));
    let listing = expect_success(&world, victim, &in_volume(CLAIM, LIST_FILES));

    // Configuration, with its mistakes.
    expect_success(&world, 0, "echo correct-horse >/srv/password");
    expect_exit(&world, 0, "skein backup create", 1, "run 'skein backup configure'");

    expect_exit(
        &world,
        0,
        "skein backup configure --repository here --password-file /srv/password",
        1,
        "absolute path",
    );

    let configure_in_data_directory =
        "skein backup configure --repository /var/lib/skein/restic --password-file /srv/password";
    expect_exit(&world, 0, configure_in_data_directory, 1, "choose a directory outside it");
    expect_success(&world, spare, "mv /usr/bin/restic /usr/bin/absent");

    let restic_warning = format!("restic 0.14 or newer is missing on {}", world.host(spare).name());
    expect_exit(
        &world,
        0,
        &format!("skein backup configure {REPOSITORY_FLAGS} --every off --keep 1"),
        0,
        &restic_warning,
    );
    expect_success(&world, spare, "mv /usr/bin/absent /usr/bin/restic");
    cheap_key::install(world.host(0), "/srv/repository", "correct-horse");

    expect_exit(
        &world,
        0,
        &configure_in_data_directory.replace("/var/lib/skein", "/srv/unmounted"),
        1,
        "mount its disk",
    );
    expect_exit(
        &world,
        0,
        &configure_in_data_directory.replace("/var/lib/skein/restic", "/srv"),
        1,
        "not a restic repository",
    );

    let configure_with_wrong_password =
        "echo wrong | skein backup configure --repository /srv/repository --password-file -";
    expect_exit(&world, 0, configure_with_wrong_password, 1, "wrong password");

    // A snapshot that is not skein's, which must survive to the end.
    let restic = "restic -r /srv/repository -p /srv/password --no-cache";
    expect_success(&world, 0, &format!("{restic} backup --tag foreign /srv/password"));

    let risk_warning = "The backup repository /srv/repository is on this node";
    expect_exit(&world, spare, "skein cluster check-failover host1 --fail-on data", 3, risk_warning);

    expect_exit(&world, spare, "skein backup create", 0, "is complete");
    assert_eq!(srv_file(&world, victim, "hooks"), "pre\npost\n");

    expect_exit(&world, 0, "grep -r correct-horse /var/lib/skein", 1, "");

    // In place: the pod starts again on the backed-up files.
    expect_success(&world, victim, &in_volume(CLAIM, "echo second >rows; touch later"));
    expect_exit(&world, 0, &format!("skein volume restore {CLAIM}"), 1, "nothing was restored");
    expect_success(&world, 0, &format!("skein volume restore {CLAIM} --yes"));
    assert_eq!(expect_success(&world, victim, &in_volume(CLAIM, LIST_FILES)), listing);

    world.until("the pod finds the dump", || {
        srv_file(&world, victim, "found") == "dump\netc\nown\npipe\nrows\n"
    });
    world.until("the database runs", || world.running_pod_nodes(0, "db") == [node]);

    // A failed hook makes the backup partial.
    expect_success(&world, victim, "touch /srv/refuse");
    expect_exit(
        &world,
        0,
        "skein backup create",
        3,
        "default/db-0 failed: exit code 4: no dump; the backup has its copy of",
    );

    expect_success(&world, victim, "rm /srv/refuse");

    // restic's command line has no password, and its URL cannot be guessed.
    start_long_backup(&world, 0, victim);
    let in_restic_proc =
        |line: &str| format!("cd $(dirname $(grep -lx restic /proc/[0-9]*/comm 2>/dev/null)) && {line}");
    expect_exit(&world, victim, &in_restic_proc(&format!("grep {CLAIM} mountinfo")), 0, "nosymfollow");
    expect_exit(&world, victim, &in_restic_proc("grep -c correct-horse cmdline"), 1, "0");

    let url =
        "url=$(tr '\\0' '\\n' <environ | sed -n 's/^RESTIC_REPOSITORY=rest://p'); curl -sfI --noproxy '*'";
    expect_exit(&world, victim, &in_restic_proc(&format!("{url} ${{url}}config")), 0, "200 OK");
    assert_ne!(try_sh(&world, victim, &in_restic_proc(&format!("{url} ${{url%/*/}}/guess/config"))).0, 0);

    // The volume's node dies during the backup.
    world.host(victim).kill(KillMode::Silent).unwrap();
    until_with_restic(&world, 0, "the backup has ended", || backup_status(&world, 0)["running"].is_null());
    let last_backup = &backup_status(&world, 0)["last"];
    assert!(
        last_backup["problems"][0].as_str().unwrap().contains(&format!("{node} is unreachable")),
        "{last_backup}"
    );
    assert_eq!(
        (&last_backup["warnings"], lock_count(&world, 0)),
        (&json!([]), 0),
        "the stale lock blocked nothing"
    );

    let prune_report =
        expect_success(&world, 0, &format!("{restic} prune --dry-run --max-unused 0 | grep 'total prune'"));
    assert!(
        !prune_report.contains(" 0 blobs"),
        "nothing is pruned while the lost node may write: {prune_report}"
    );

    let backup_list = backups(&world, 0);
    assert_eq!(
        (backup_list.len(), &backup_list[0]["id"], &backup_list[0]["result"]),
        (1, &last_backup["id"], &json!("partial"))
    );

    expect_exit(&world, spare, "skein cluster status", 0, "lacks the current data");
    // Either host 0 or the spare leads.
    let leader = usize::from(world.status(0).unwrap()["leader"] != "host1") * spare;
    expect_exit(
        &world,
        leader,
        "curl -s --unix-socket /run/skein/agent.sock http://skein/metrics",
        0,
        "skein_backup_last_result{result=\"partial\"} 1",
    );

    // The only backup is the second partial one in a row, and still has the volume.
    let target = world.host(spare).name();
    until_member_state(&world, victim, "dead");
    expect_exit(&world, 0, &format!("skein volume restore {CLAIM} --yes"), 1, "choose another with --node");
    expect_success(
        &world,
        0,
        &format!("skein volume restore {CLAIM} --node {target} --yes && skein node confirm-dead {node}"),
    );

    until_with_restic(&world, 0, "the database runs on the other node", || {
        world.running_pod_nodes(0, "db") == [target]
    });
    assert_eq!(expect_success(&world, spare, &in_volume(CLAIM, LIST_FILES)), listing);

    // A claim that does not exist is created.
    expect_exit(&world, 0, "skein volume restore other", 1, "no backup of this cluster has a copy");
    expect_exit(
        &world,
        0,
        &format!("skein volume restore copy --from {CLAIM}"),
        1,
        "choose another with --node",
    );
    expect_success(&world, 0, &format!("skein volume restore copy --from {CLAIM} --node host1"));
    assert_eq!(expect_success(&world, 0, "skein run --rm -v copy:/data small:1 cat /data/dump"), "first\n");

    expect_success(&world, spare, &format!("skein backup rm {}", last_backup["id"].as_str().unwrap()));
    let snapshots: Value =
        serde_json::from_str(&expect_success(&world, 0, &format!("{restic} snapshots --json"))).unwrap();
    assert_eq!((&snapshots[0]["tags"], &snapshots[1]), (&json!(["foreign"]), &Value::Null));

    expect_success(&world, 0, &format!("{restic} check --read-data"));
    expect_exit(&world, 0, "skein node reset || true", 0, "the backup repository /srv/repository is on");
}

#[test]
fn cluster_restores_from_a_scheduled_backup() {
    let world = World::cluster(3, "disaster");
    start_database(&world, "host3");
    expect_success(&world, 2, &in_volume(CLAIM, CREATE_FILES));
    let listing = expect_success(&world, 2, &in_volume(CLAIM, LIST_FILES));
    expect_success(&world, 0, "skein create secret generic key --from-literal=k=hunter2");
    expect_success(
        &world,
        1,
        &format!("echo correct-horse >/srv/password; skein backup configure {REPOSITORY_FLAGS}"),
    );
    until_with_restic(&world, 1, "the first backup has ended", || {
        backup_status(&world, 1)["last"].is_object()
    });
    assert_eq!(backup_status(&world, 1)["last"]["result"], "complete", "{}", backup_status(&world, 1));
    cheap_key::install(world.host(1), "/srv/repository", "correct-horse");

    // The agent of the volume's node dies: restic dies with it, and the next agent runs the hook that it owes.
    start_long_backup(&world, 1, 2);
    let restic_processes = expect_success(&world, 2, "echo $(grep -lx restic /proc/[0-9]*/comm 2>/dev/null)");
    assert!(restic_processes.contains("/proc/"), "{restic_processes}");

    world.host(2).kill_agent(nix::sys::signal::Signal::SIGKILL).unwrap();
    until_with_restic(&world, 1, "the post-backup command has run", || {
        srv_file(&world, 2, "hooks") == "pre\npost\n"
    });

    // The next agent runs a restic of its own, for example to read its version.
    let survivors = try_sh(&world, 2, &format!("grep -slx restic {}", restic_processes.trim())).1;
    assert_eq!(survivors.trim(), "");
    until_with_restic(&world, 1, "the backup has ended", || {
        backup_status(&world, 1)["last"]["result"] == "partial"
    });

    // The leader dies during a backup.
    let leader = world.leader(1).unwrap();
    start_long_backup(&world, 1, 2);
    world.host(leader).kill(KillMode::Silent).unwrap();
    let witness = (leader + 1) % 3;
    until_with_restic(&world, witness, "the backup has failed", || {
        backup_status(&world, witness)["last"]["result"] == "failed"
    });
    expect_exit(&world, witness, "skein cluster status", 0, "failed: see 'skein backup status'");
    until_with_restic(&world, witness, "the job has ended", || {
        leader == 2 || srv_file(&world, 2, "hooks") == "pre\npost\n"
    });

    // All nodes are lost, and the cluster is restored from the repository.
    destroy(&world, 0..3);
    expect_success(&world, 2, "rm /srv/found");
    let backup_list = expect_success(&world, 1, &format!("skein backup ls {REPOSITORY_FLAGS}"));
    assert_eq!(backup_list.lines().count(), 3, "the unfinished backup is not offered: {backup_list}");
    expect_exit(
        &world,
        1,
        &format!("skein backup restore 1 {REPOSITORY_FLAGS}"),
        1,
        "there is no backup \"1\"",
    );
    let output = expect_exit(
        &world,
        1,
        &format!("skein backup restore {REPOSITORY_FLAGS}"),
        0,
        "default/data-db-0   host3",
    );
    assert!(output.contains("brings back the backup password of that time"), "{output}");
    assert_eq!(world.get(1, "secret", "key")["data"]["k"], "aHVudGVyMg==");

    // While the volume cannot be restored, its pod waits.
    expect_success(&world, 2, "mv /usr/bin/restic /usr/bin/absent");
    world.join(1, 2);
    until_with_restic(&world, 1, "the pod and the claim say why they wait", || {
        let description =
            try_sh(&world, 1, &format!("skein describe pod db-0; skein describe pvc {CLAIM}")).1;
        description.contains("waiting for its data")
            && description.contains("restic 0.14 or newer is missing on host3")
    });
    assert!(!world.host(2).srv_path().join("found").exists());
    expect_success(&world, 2, "mv /usr/bin/absent /usr/bin/restic");
    until_with_restic(&world, 1, "the pod starts on its data", || {
        srv_file(&world, 2, "found") == "dump\netc\nown\npipe\nrows\n"
    });
    assert_eq!(expect_success(&world, 2, &in_volume(CLAIM, LIST_FILES)), listing);
    until_with_restic(&world, 1, "nothing waits", || backup_status(&world, 1)["restoring"] == json!([]));
}

#[test]
fn incomplete_removal_is_an_error() {
    let world = &World::cluster(1, "backups-removal");
    expect_success(world, 0, "echo correct-horse >/srv/password");
    expect_success(world, 0, &format!("skein backup configure {REPOSITORY_FLAGS} --every off"));
    cheap_key::install(world.host(0), "/srv/repository", "correct-horse");
    expect_success(world, 0, "skein backup create");
    let remove = format!("skein backup rm {}", backups(world, 0)[0]["id"].as_str().unwrap());

    // Invalid requests are refused at once.
    for (arguments, error) in [
        ("configure --max-pause 2m", "from 1s to 1m"),
        ("configure --keep-weekly 1001", "from 0 to 1000"),
        ("configure --check-every soon", "invalid interval"),
        ("configure --check-subsets 0", "from 1 to 256"),
        ("create --volume absent", "default/absent: it does not exist"),
    ] {
        expect_exit(world, 0, &format!("skein backup {arguments}"), 1, error);
    }

    // restic skips a snapshot that it cannot read. It could be a manifest that refers to the others.
    let damaged_snapshot = format!("/srv/repository/snapshots/{}", "a".repeat(64));
    expect_success(world, 0, &format!("echo damaged >{damaged_snapshot}"));
    expect_exit(world, 0, &remove, 1, "cannot read snapshot aaaa");
    assert_eq!(backups(world, 0).len(), 1, "backups are still listed");
    expect_success(world, 0, &format!("rm {damaged_snapshot}"));

    // Newer versions end a failed deletion with these codes, after retrying it for minutes.
    expect_success(world, 0, "mv /usr/bin/restic /usr/bin/real-restic");
    for (code, error) in [(0, "was not removed"), (3, "exit status: 3")] {
        let wrapper = format!(r#"case "$*" in *forget*) exit {code};; esac; exec real-restic "$@""#);
        expect_success(
            world,
            0,
            &format!("printf '%s\\n' '#!/bin/sh' '{wrapper}' >/usr/bin/restic; chmod +x /usr/bin/restic"),
        );
        expect_exit(world, 0, &remove, 1, error);
    }

    expect_success(world, 0, r"printf '#!/bin/sh\necho restic 0.12.1 compiled' >/usr/bin/restic");
    expect_exit(world, 0, &remove, 1, "host1 has restic 0.12, but 0.14 or newer is needed");
    expect_success(world, 0, "mv /usr/bin/real-restic /usr/bin/restic");

    // The repository may hold other snapshots, without tags.
    expect_success(world, 0, "restic --no-cache -r /srv/repository -p /srv/password backup /srv/password");
    expect_success(world, 0, &remove);
    assert_eq!(expect_success(world, 0, "ls /srv/repository/snapshots | wc -l"), "1\n");
}
