//! Key rotation while nodes fail, restores of older backups, and a copy of a stolen node.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent_cluster::keyring::pki::Authority;
use nix::sys::signal::Signal;
use testbed::KillMode;
use testbed::bench::store::skein;
use testbed::bench::store::stream::Client;

use super::*;
use crate::support::faults::{destroy, isolate};
use crate::support::services::{connects, expose};
use crate::support::stop::StopOnDrop;

/// The host that is off during the rotation, which is the last one.
const OFF: usize = 4;
/// The hosts that the test keeps from confirming a phase.
const FIRST_HELD: usize = 1;
const SECOND_HELD: usize = 2;

/// The API, the kubelet's port and the registry, each with a path that needs a user.
const LISTENERS: [(u16, &str); 3] = [(API_PORT, "/api"), (10250, "/metrics"), (5000, "/v2/")];

fn rotation_status(world: &World) -> Value {
    world.api(0).get("/skein/v1/rotation").unwrap_or_default()
}

/// Keeps a node from saving its CAs, and so from confirming a phase that changes them.
fn hold(world: &World, index: usize) {
    std::fs::create_dir(world.host(index).data_path().join("member/ca.new")).unwrap();
}

fn release(world: &World, index: usize) {
    std::fs::remove_dir(world.host(index).data_path().join("member/ca.new")).unwrap();
}

fn until_running_nodes_are_ready(world: &World) {
    world.until("the running nodes have a leader and are alive", || {
        (0..OFF).all(|index| {
            world.leader(index).is_some() && world.member_state(0, world.host(index).name()) == "alive"
        })
    });
}

/// Kills the leader's agent in this phase, and starts it again once another node leads.
fn kill_leader_in(world: &World, phase: &str) {
    world.until(&format!("the phase is {phase}"), || rotation_status(world)["phase"] == phase);
    until_running_nodes_are_ready(world);

    let leader = world.leader(0).unwrap();
    assert_eq!(rotation_status(world)["phase"], phase);
    world.host(leader).stop_agent(Signal::SIGKILL).unwrap();

    let witness = (leader + 1) % OFF;
    world.until("another node leads", || world.leader(witness).is_some_and(|new| new != leader));
    world.host(leader).start_agent().unwrap();
    until_running_nodes_are_ready(world);
}

fn expect_access(world: &World, kubeconfig: &str, token: &str) {
    for index in 0..OFF {
        assert_eq!(
            [status_of_kubeconfig(world, index, kubeconfig), status_with(world, index, token)],
            [200; 2]
        );
        expect_secret(world, index, "password");
    }
    expect_clients_work(world, 0, kubeconfig);
}

fn rotate_with_failing_leaders(world: &World, old_token: &str) {
    hold(world, FIRST_HELD);
    hold(world, SECOND_HELD);
    expect_success(world, 0, "skein cluster rotate --timeout 0");
    expect_exit(world, 0, "skein cluster rotate --finish", 1, "not in use everywhere yet");
    expect_exit(world, 0, "skein cluster rotate --timeout 3s", 1, "timed out waiting for the nodes");
    kill_leader_in(world, "publish");
    expect_access(world, "old", old_token);

    // The next phase has the same CAs, so a node saves them again only if its file differs.
    release(world, SECOND_HELD);
    world.until("one node is pending", || {
        rotation_status(world)["pendingNodes"] == json!([world.host(FIRST_HELD).name()])
    });
    hold(world, SECOND_HELD);
    world.host(SECOND_HELD).stop_agent(Signal::SIGTERM).unwrap();
    expect_success(world, SECOND_HELD, "echo >>/var/lib/skein/member/ca.crt");
    world.host(SECOND_HELD).start_agent().unwrap();
    until_running_nodes_are_ready(world);

    release(world, FIRST_HELD);
    kill_leader_in(world, "renew");
    expect_access(world, "old", old_token);

    release(world, SECOND_HELD);
    kill_leader_in(world, "overlap");
    expect_exit(world, 0, "skein cluster rotate", 0, "host5 is down or cut off");
    expect_access(world, "old", old_token);

    issue_kubeconfig(world, 0, "new");
    let new_token = request_token(world, 0);
    hold(world, FIRST_HELD);
    expect_success(world, 0, "skein cluster rotate --finish --timeout 0");
    kill_leader_in(world, "retire");
    expect_access(world, "new", &new_token);

    release(world, FIRST_HELD);
    expect_exit(world, 0, "skein cluster rotate --finish", 0, "The rotation is complete");
}

#[test]
fn rotation_survives_the_leader_in_each_phase_with_a_node_off() {
    let world = World::cluster(OFF + 1, "rotation-faults");
    create_secret(&world, 0, "password");
    start_server(&world, "web", "web", 3);
    issue_kubeconfig(&world, 0, "old");

    let service = format!("{}:80", expose(&world, "web", "ClusterIP"));
    let old_token = pod_file(&world, 0, "token");
    let old_keys = keys_on_disk(&world, 0);
    world.until("the Service answers", || connects(&world, 0, &service, 3));
    world.host(OFF).kill(KillMode::Silent).unwrap();

    let is_stopped = AtomicBool::new(false);
    #[expect(clippy::disallowed_methods, reason = "the scope joins the client, which `StopOnDrop` ends")]
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                expect_exit(
                    &world,
                    0,
                    &format!("curl -sS --noproxy '*' -m 20 http://{service}/"),
                    0,
                    "hello",
                );
            }
        });

        rotate_with_failing_leaders(&world, &old_token);
    });

    world.host(OFF).boot().unwrap();
    world.host(OFF).start_agent().unwrap();
    world.until("the returned node has caught up", || {
        let status = rotation_status(&world);
        status["absentNodes"] == json!([]) && status["pendingNodes"] == json!([])
    });

    for index in 0..=OFF {
        assert_eq!(
            [status_of_certificate(&world, index, "old"), status_with(&world, index, &old_token)],
            [401; 2]
        );
        assert_eq!(status_of_kubeconfig(&world, index, "new"), 200);
        expect_secret(&world, index, "password");
    }

    until_pod_has_new_keys(&world, 0, &old_token, "new");
    assert_eq!(readable_with(&world, 0, &old_keys), BTreeSet::new());
}

fn copy_directory(from: std::path::PathBuf, to: std::path::PathBuf) {
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn backups_from_before_and_during_a_rotation_restore() {
    const REPOSITORY: &str = "--repository /srv/repository --password-file /srv/password";
    const CONFIGURE_NEW: &str =
        "skein backup configure --repository /srv/new --password-file /srv/new-password";

    let world = World::unjoined(4, "rotation-backups");
    let key = recovery_key_in(&world.run(0, &["skein", "init"]));
    write_everywhere(&world, "key", key.as_bytes());
    write_everywhere(&world, "password", b"p");

    create_secret(&world, 0, "password");
    expect_success(&world, 0, &format!("skein backup configure {REPOSITORY} --every off"));
    expect_exit(&world, 0, "skein backup create", 0, "is complete");

    let old_keys = keys_on_disk(&world, 0);
    assert!(readable_with(&world, 0, &old_keys).contains("s/backup-repository"));
    write_everywhere(&world, "before", &take_backup(&world, 0).0);

    expect_success(&world, 0, "skein cluster rotate");
    write_everywhere(&world, "during", &take_backup(&world, 0).0);
    expect_success(&world, 0, "skein cluster rotate --finish");
    expect_success(&world, 0, "skein cluster rotate --compromised --yes");
    assert_eq!(readable_with(&world, 0, &old_keys), BTreeSet::new());

    copy_directory(world.host(0).srv_path().join("repository"), world.host(3).srv_path());

    // Whoever has the old keys also has the repository's password.
    expect_exit(&world, 0, "skein backup create", 1, "a new repository and a new password");
    expect_exit(&world, 0, "skein cluster rotate --status", 0, "/srv/repository");

    let configure_old = format!("skein backup configure {REPOSITORY}");
    expect_exit(&world, 0, &configure_old, 1, "a new password");
    expect_success(&world, 0, "skein backup disable");
    expect_exit(&world, 0, &configure_old, 1, "a new password");

    write_everywhere(&world, "new-password", b"q");
    expect_success(&world, 0, CONFIGURE_NEW);
    expect_exit(&world, 0, "skein backup create", 0, "is complete");
    expect_exit(&world, 0, &configure_old, 1, "a new password");
    assert!(!expect_success(&world, 0, "skein cluster rotate --status").contains("backup repository"));

    // A second exposed password, which is replaced without being disabled, does not displace the first.
    expect_success(&world, 0, "skein cluster rotate --compromised --yes");
    write_everywhere(&world, "third-password", b"r");
    expect_success(
        &world,
        0,
        "skein backup configure --repository /srv/third --password-file /srv/third-password",
    );
    expect_exit(&world, 0, CONFIGURE_NEW, 1, "a new password");
    expect_exit(&world, 0, &configure_old, 1, "a new password");

    expect_success(&world, 1, "skein snapshot restore /srv/before --recovery-key /srv/key");
    expect_success(&world, 2, "skein snapshot restore /srv/during --recovery-key /srv/key");
    expect_success(&world, 3, &format!("skein backup restore {REPOSITORY}"));

    for index in 1..4 {
        expect_secret(&world, index, "password");
        expect_exit(&world, index, "skein cluster rotate --status", 0, "never been rotated");

        issue_kubeconfig(&world, index, "restored");
        assert_eq!(status_of_kubeconfig(&world, index, "restored"), 200);
    }
}

#[test]
fn nodes_join_during_and_after_a_rotation() {
    let world = World::unjoined(3, "rotation-joins");
    world.run(0, &["skein", "init"]);
    create_secret(&world, 0, "password");
    issue_kubeconfig(&world, 0, "old");

    let old_join = world.join_command(0).join(" ");
    expect_success(&world, 0, "skein cluster rotate");
    expect_success(&world, 1, &old_join);
    expect_secret(&world, 1, "password");
    assert_eq!(status_of_kubeconfig(&world, 1, "old"), 200);

    expect_success(&world, 1, "skein cluster rotate --finish");
    expect_exit(&world, 2, &old_join, 1, "token");
    world.join(1, 2);
    expect_secret(&world, 2, "password");

    issue_kubeconfig(&world, 2, "new");
    assert_eq!([status_of_certificate(&world, 2, "old"), status_of_kubeconfig(&world, 2, "new")], [401, 200]);
}

#[test]
fn replacing_keys_outlasts_a_partition_and_admits_no_node_meanwhile() {
    const ISOLATED: usize = 2;
    const NEWCOMER: usize = 3;

    let world = World::unjoined(4, "rotation-partition");
    world.run(0, &["skein", "init"]);
    world.join(0, 1);
    world.join(0, ISOLATED);
    world.wait_for_voters(3);

    create_secret(&world, 0, "password");
    issue_kubeconfig(&world, 0, "old");
    let old_token = request_token(&world, 0);

    isolate(&world, ISOLATED);
    world.until("the others have a leader", || world.leader(0).is_some_and(|leader| leader != ISOLATED));
    hold(&world, 1);
    expect_success(&world, 0, "skein cluster rotate --compromised --yes --timeout 0");
    expect_exit(&world, 0, "skein cluster rotate", 1, "still ending");

    // The old keys are rejected before the phase ends, and what is issued meanwhile does not last.
    world.until("the old certificate is rejected", || status_of_certificate(&world, 1, "old") == 401);
    assert_eq!(status_with(&world, 1, &old_token), 401);
    issue_kubeconfig(&world, 0, "meanwhile");

    let join = world.join_command(0).join(" ");
    world.until("the join is refused", || {
        try_sh(&world, NEWCOMER, &join).1.contains("replaces compromised keys")
    });

    release(&world, 1);
    expect_exit(&world, 0, "skein cluster rotate --finish", 0, "host3 is down or cut off");
    expect_exit(&world, NEWCOMER, &join, 1, "the join token is unknown");
    assert_eq!(status_of_kubeconfig(&world, 0, "meanwhile"), 401);

    issue_kubeconfig(&world, 0, "new");
    world.testbed.heal().unwrap();
    world
        .until("the isolated node has the new keys", || status_of_kubeconfig(&world, ISOLATED, "new") == 200);

    assert_eq!(
        [status_of_certificate(&world, ISOLATED, "old"), status_with(&world, ISOLATED, &old_token)],
        [401; 2]
    );
    expect_secret(&world, ISOLATED, "password");
}

#[test]
fn removing_an_observer_replaces_the_data_key() {
    let world = World::cluster(2, "rotation-observer");
    create_secret(&world, 1, "before");
    let old_keys = keys_on_disk(&world, 0);

    world.run(0, &["skein", "node", "rm", "--force", "host2"]);
    world.until("there is a new data key", || generation(&world, 0) > old_keys.generation());

    create_secret(&world, 0, "after");
    assert_eq!(Vec::from_iter(readable_with(&world, 0, &old_keys)), ["o/core/secrets/default/before"]);
    expect_secret(&world, 0, "before");
}

#[test]
fn a_copy_of_a_stolen_voter_opens_no_listener() {
    const STOLEN: usize = 2;
    const COPY: usize = 3;

    let world = World::unjoined(4, "rotation-stolen");
    let old_recovery_key = recovery_key(&recovery_key_in(&world.run(0, &["skein", "init"]))).unwrap();
    world.join(0, 1);
    world.join(0, STOLEN);
    world.wait_for_voters(3);

    let binding =
        "create clusterrolebinding robot --clusterrole=cluster-admin --serviceaccount=default:default";
    issue_kubeconfig(&world, STOLEN, "old");
    expect_success(&world, 0, &format!("kubectl --kubeconfig /srv/old --cache-dir /tmp/kube {binding}"));
    expect_success(&world, 0, "echo secret | skein user add jane --password-stdin");
    create_secret(&world, 0, "password");

    // What the node has, and a certificate that its copy of the CA key can sign.
    let keys = keys_on_disk(&world, STOLEN);
    let stolen_seal_key = seal_key(&world, STOLEN);
    let old_join = world.join_command(0).join(" ");
    let stream_access = skein::access(&world.api(STOLEN)).unwrap();
    let token = format!("-k -H 'Authorization: Bearer {}'", request_token(&world, STOLEN));

    let certificate = std::fs::read_to_string(world.host(0).srv_path().join("old.ca")).unwrap();
    let authority = Authority { certificate, key: keys.ca_key.clone() };
    let signed =
        authority.sign_client("skein-admin", &["system:masters"], agent_cluster::clock::wall()).unwrap();
    write_everywhere(&world, "signed.pem", (signed.certificate + &signed.key).as_bytes());

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let can_write_to_store = |index: usize| {
        let address = SocketAddr::new(world.host(index).address().into(), stream_access.port);
        let write = async {
            let Ok(client) = Client::connect(&stream_access, address).await else { return false };
            client.put(b"stream/k", b"v").await.is_ok()
        };
        world.host(COPY).within(|| runtime.block_on(write)).unwrap()
    };

    assert!(can_write_to_store(0));
    for listener in LISTENERS {
        assert_eq!(curl(&world, COPY, 0, listener, "-k --cert /srv/old.pem"), 200, "{listener:?}");
    }
    for listener in &LISTENERS[..2] {
        assert_eq!(curl(&world, COPY, 0, *listener, &token), 200, "{listener:?}");
    }

    let url = format!("https://{}:{API_PORT}/api/v1/secrets?watch=1", world.host(0).address());
    let watch =
        world.host(COPY).spawn(["sh", "-c", &format!("curl -sN --noproxy '*' {token} '{url}'")]).unwrap();
    world.until("the watch has started", || watch.stdout().contains("password"));

    // The theft.
    world.host(STOLEN).kill(KillMode::Silent).unwrap();
    world.until("there is a leader", || world.leader(0).is_some_and(|leader| leader != STOLEN));
    let output = expect_exit(&world, 0, "skein node rm --stolen host3 --yes", 0, "The rotation is complete");
    assert!(output.contains("default/password") && output.contains("jane"), "{output}");

    create_secret(&world, 0, "newer");
    let seen = watch.wait(Duration::from_secs(60)).unwrap().stdout;
    assert!(!seen.contains("newer"), "{seen}");

    // Joining.
    expect_exit(&world, COPY, &old_join, 1, "token");
    let new_join = world.join_command(0).join(" ");
    let (pinned_to_new_ca, _) = new_join.rsplit_once('.').unwrap();
    let (_, old_secret) = old_join.rsplit_once('.').unwrap();
    expect_exit(&world, COPY, &format!("{pinned_to_new_ca}.{old_secret}"), 1, "the join token is unknown");

    // The mesh.
    world.host(COPY).stop_agent(Signal::SIGKILL).unwrap();
    for name in ["member", "store"] {
        let _ = std::fs::remove_dir_all(world.host(COPY).data_path().join(name));
        copy_directory(world.host(STOLEN).data_path().join(name), world.host(COPY).data_path());
    }

    world.host(COPY).start_agent().unwrap();
    world.until("the copy finds its key refused", || {
        world
            .status(COPY)
            .is_some_and(|status| status["advice"].as_str().is_some_and(|text| text.contains("removed")))
    });

    let copy_status = world.status(COPY).unwrap();
    assert!(copy_status["leader"].is_null());
    assert_eq!(copy_status["keyring"]["generation"], keys.generation(), "it has received nothing");

    // The TLS listeners.
    let node_certificate = "-k --cert /var/lib/skein/member/node.crt --key /var/lib/skein/member/node.key";
    for index in 0..STOLEN {
        assert!(!can_write_to_store(index));

        for listener in LISTENERS {
            for flags in ["-k --cert /srv/old.pem", "-k --cert /srv/signed.pem", node_certificate, &token] {
                assert_eq!(curl(&world, COPY, index, listener, flags), 401, "{listener:?} {flags}");
            }
        }
    }

    // The cluster's data.
    let (_, ring, cluster) = take_backup(&world, 0);
    assert!(ring.open(&cluster, stolen_seal_key.1, &stolen_seal_key.0).is_err());
    assert!(ring.open_by_recovery(&cluster, &old_recovery_key).is_err());
    assert_eq!(readable_with(&world, 0, &keys), BTreeSet::new());

    // A replacement joins, and serves the Secrets.
    destroy(&world, STOLEN..COPY);
    world.join(0, STOLEN);
    expect_secret(&world, STOLEN, "password");
}
