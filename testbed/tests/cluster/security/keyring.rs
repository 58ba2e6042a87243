//! The keyring: only voters can decrypt it, its keys are never on disk in plain text, and any leader can sign certificates.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use agent_cluster::keyring::pki;
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::keyring::{Ring, Secrets, public_key_from_hex, recovery_key};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use raft_store::rescue::Rescued;
use raft_store::{ClusterId, Config, FileDisk, Key, NodeId, Op, Transaction};
use serde_json::{Value, json};
use testbed::KillMode;
use testbed::bench::store::skein;
use testbed::bench::store::stream::Client;

use crate::security::service_accounts::{request_token, status_with};
use crate::support::world::World;

fn names(value: &Value) -> BTreeSet<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(String::from).collect()
}

/// The voters and the keyring's holders, from one state of the store.
fn voters_and_holders(world: &World, index: usize) -> Option<(BTreeSet<String>, BTreeSet<String>)> {
    let status = world.status(index)?;
    Some((names(&status["voters"]), names(&status["keyring"]["holders"])))
}

pub fn generation(world: &World, index: usize) -> u64 {
    world.status(index).and_then(|status| status["keyring"]["generation"].as_u64()).unwrap_or(0)
}

fn index_of(world: &World, name: &str) -> usize {
    (0..world.testbed.hosts().len()).find(|index| world.host(*index).name() == name).unwrap()
}

/// A host's own sealing key, and its raft id.
pub fn seal_key(world: &World, index: usize) -> (SealKey, NodeId) {
    let member = world.host(index).data_path().join("member");
    let text = std::fs::read_to_string(member.join("seal.key")).unwrap();
    let identity: Value =
        serde_json::from_slice(&std::fs::read(member.join("identity.json")).unwrap()).unwrap();

    (
        SealKey::from_bytes(public_key_from_hex(text.trim()).unwrap()),
        NodeId(identity["member"]["id"].as_u64().unwrap()),
    )
}

/// Takes a backup. Returns its bytes, the keyring that is in it, and the cluster's ID.
pub fn take_backup(world: &World, index: usize) -> (Vec<u8>, Ring, String) {
    world.run(index, &["skein", "cluster", "backup", "/srv/state"]);
    let bytes = std::fs::read(world.host(index).srv_path().join("state")).unwrap();
    let (rescued, cluster) = Rescued::from_backup(&bytes).unwrap();
    (bytes, Ring::from_view(&rescued.view()).unwrap(), cluster.to_string())
}

/// The secrets in every encoding in which they might leak, each with a description.
fn secret_encodings(secrets: &Secrets) -> Vec<(String, Vec<u8>)> {
    let lines: Vec<&str> = secrets.ca_key.lines().filter(|line| !line.starts_with("-----")).collect();
    let der = STANDARD.decode(lines.concat()).unwrap();
    let mut forms: Vec<(String, Vec<u8>)> =
        lines.iter().map(|line| ("a PEM line of the CA's key".into(), line.as_bytes().to_vec())).collect();

    // In SEC 1's ECPrivateKey, the private scalar is the octet string of 32 bytes after version 1.
    let at = der.windows(5).position(|window| window == [2, 1, 1, 4, 32]).unwrap() + 5;
    forms.push(("the CA's private number".into(), der[at..at + 32].to_vec()));
    forms.push(("the CA's key, DER".into(), der));

    for generation in 1..=secrets.generation() {
        let key = secrets.data_key(generation).unwrap();
        forms.push((format!("data key {generation}"), key.to_vec()));
        forms.push((format!("data key {generation}, hex"), hex::encode(key).into_bytes()));
        forms.push((format!("data key {generation}, base64"), STANDARD.encode(key).into_bytes()));
        forms.push((format!("data key {generation}, JSON"), serde_json::to_vec(key).unwrap()));
    }

    forms
}

fn collect_files(directory: &Path, paths: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => collect_files(&entry.path(), paths),
            Ok(kind) if kind.is_file() => paths.push(entry.path()),
            _ => {}
        }
    }
}

/// A file without the blocks that repeat one byte: the unused end of a log, and this test's large values.
fn read_without_padding(path: &Path) -> Option<Vec<u8>> {
    // Sockets and deleted files are skipped.
    let bytes = std::fs::read(path).ok()?;
    let blocks: Vec<&[u8]> =
        bytes.chunks(4096).filter(|block| block[1..] != block[..block.len() - 1]).collect();
    Some(blocks.concat())
}

fn contains_bytes(mut bytes: &[u8], needle: &[u8]) -> bool {
    assert!(needle.len() > 1);

    // Unlike an iterator, this search is optimized even in a debug build.
    while bytes.skip_until(needle[0]).unwrap() > 0 {
        if bytes.starts_with(&needle[1..]) {
            return true;
        }
    }

    false
}

#[test]
fn no_file_holds_a_secret_in_plain_text() {
    let world = World::cluster(4, "canary");
    world.until("exactly the voters hold the keyring", || {
        voters_and_holders(&world, 0).is_some_and(|(voters, holders)| voters.len() == 3 && voters == holders)
    });

    let (_, holders) = voters_and_holders(&world, 0).unwrap();
    let old_generation = generation(&world, 0);

    // A node that cannot open the keyring also accepts and serves Secrets.
    let observer = (0..4).find(|index| !holders.contains(world.host(*index).name())).unwrap();
    let text = "canary-in-a-coal-mine";
    let encoded = STANDARD.encode("canary-in-a-coal-mine");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "canary"}, "stringData": {"bird": text}});
    world.apply(observer, &secret);
    world.run(0, &["skein", "kubeconfig"]);

    let recovery = world.run(0, &["skein", "cluster", "recovery-key"]);
    // A demotion creates a new data key. The old one must not leak either.
    let drained_name = holders.iter().find(|name| *name != "host1").unwrap().clone();
    world.run(0, &["skein", "node", "drain", &drained_name]);
    world.until("a new data key", || {
        let is_settled = voters_and_holders(&world, 0).is_some_and(|(voters, holders)| voters == holders);
        is_settled && generation(&world, 0) > old_generation
    });

    // Open the keyring as one of its holders, to learn what to search for.
    let (bytes, ring, cluster) = take_backup(&world, 0);
    let holder = ring.holders().into_keys().next().unwrap();
    let holder = (0..4).map(|index| seal_key(&world, index)).find(|(_, id)| *id == holder).unwrap();
    let secrets = ring.open(&cluster, holder.1, &holder.0).unwrap();
    assert!(secrets.generation() > 1);

    let (key, id) = seal_key(&world, index_of(&world, &drained_name));
    assert!(ring.open(&cluster, id, &key).is_err(), "a former voter cannot open the keyring");

    // After a restart, the log and the snapshots have been read and written again.
    for index in 0..4 {
        let old_generation = world.host(index).agent_pid().unwrap();
        world.host(index).kill_agent(Signal::SIGKILL).unwrap();
        world.host(index).wait_for_new_agent(old_generation, std::time::Duration::from_secs(10)).unwrap();
    }

    world.until("a leader", || world.status(0).is_some_and(|status| status["leader"].is_string()));
    let sealed_keyring =
        serde_json::to_value(&ring).unwrap()["wraps"][0]["sealed"].as_str().unwrap().to_string();
    let mut forms = secret_encodings(&secrets);
    let recovery = recovery.split_whitespace().max_by_key(|word| word.len()).unwrap();
    assert!(recovery.len() > 40, "{recovery}");

    forms.push(("the recovery key".into(), recovery.as_bytes().to_vec()));
    forms.push(("a Secret's text".into(), text.as_bytes().to_vec()));
    forms.push(("a Secret's data".into(), encoded.as_bytes().to_vec()));

    for index in 0..4 {
        assert_eq!(world.get(index, "secret", "canary")["data"]["bird"], encoded, "it outlives its data key");
    }

    assert!(
        !contains_bytes(&bytes, text.as_bytes()) && !contains_bytes(&bytes, encoded.as_bytes()),
        "in the backup"
    );

    // Finding the sealed keyring proves that the search covers the files in which a secret would be.
    let has_sealed_keyring = |kind: &str, index: usize| {
        let mut paths = Vec::new();
        collect_files(&world.host(index).data_path().join("store"), &mut paths);
        paths.iter().any(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(kind)
                && read_without_padding(path)
                    .is_some_and(|bytes| contains_bytes(&bytes, sealed_keyring.as_bytes()))
        })
    };

    let search_all_files = || {
        let mut file_count = 0;
        for index in 0..4 {
            let host = world.host(index);
            let run = PathBuf::from(format!("/proc/{}/root/run/skein", host.init_pid().unwrap()));
            let mut paths = vec![host.log_path()];
            for directory in [host.data_path(), host.srv_path(), run] {
                collect_files(&directory, &mut paths);
            }

            for path in paths {
                let Some(bytes) = read_without_padding(&path) else { continue };
                file_count += 1;
                for (what, form) in &forms {
                    assert!(!contains_bytes(&bytes, form), "{what} is in {}", path.display());
                }
            }

            assert!(!host.data_path().join("member/ca.key").exists());
        }

        file_count
    };

    assert!((0..4).all(|index| has_sealed_keyring("log-", index) || has_sealed_keyring("snap-", index)));
    assert!((0..4).any(|index| has_sealed_keyring("log-", index)));
    let file_count = search_all_files();

    // A snapshot is made after 32 MiB of log.
    let access = skein::access(&world.api(0)).unwrap();
    let address = SocketAddr::new(world.host(0).address().into(), access.port);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let write = || {
        let client = runtime.block_on(Client::connect(&access, address)).unwrap();
        let value = vec![b'x'; 900 << 10];
        for _ in 0..40 {
            world.until("a write succeeds", || runtime.block_on(client.put(b"stream/m", &value)).is_ok());
        }
    };

    world.testbed.outside().within(write).unwrap();
    world.until("snapshots have it", || (0..4).all(|index| has_sealed_keyring("snap-", index)));
    search_all_files();
    assert!(contains_bytes(&bytes, sealed_keyring.as_bytes()) && file_count > 40, "{file_count} files");
}

#[test]
fn only_voters_hold_the_keyring() {
    let world = World::unjoined(4, "wraps");
    world.run(0, &["skein", "init"]);

    // Both sets come from one status, because they may change between two.
    let three_hold_without = |name: &str| {
        let Some((voters, holders)) = voters_and_holders(&world, 0) else { return false };
        assert!(voters.is_subset(&holders), "voters {voters:?}, holders {holders:?}");
        voters.len() == 3 && voters == holders && !voters.contains(name)
    };

    for index in 1..4 {
        world.join(0, index);
    }

    world.until("three vote and hold", || three_hold_without(""));
    let old_generation = generation(&world, 0);
    let (voters, _) = voters_and_holders(&world, 0).unwrap();
    let drained_name = voters.iter().find(|name| *name != "host1").unwrap().clone();
    world.run(0, &["skein", "node", "drain", &drained_name]);
    world.until("another one votes and holds", || three_hold_without(&drained_name));
    assert!(generation(&world, 0) > old_generation);
    assert!(world.status(0).unwrap()["keyring"]["note"].is_null());
}

#[test]
fn any_leader_signs_certificates() {
    let world = World::unjoined(4, "signs");
    world.run(0, &["skein", "init"]);

    for index in 1..3 {
        world.join(0, index);
    }

    // During the joint configuration, the first node, which was the only voter, is still needed.
    world.until("three nodes vote, and the joint configuration has ended", || {
        let voters = voters_and_holders(&world, 1).map_or(0, |(voters, _)| voters.len());
        voters == 3 && {
            world.run(1, &["skein", "cluster", "backup", "/srv/state"]);
            let bytes = std::fs::read(world.host(1).srv_path().join("state")).unwrap();
            !Rescued::from_backup(&bytes).unwrap().0.view().members().is_joint()
        }
    });

    world.host(0).kill(KillMode::Silent).unwrap();
    world.until("another leads", || {
        world.status(1).is_some_and(|status| status["leader"].is_string() && status["leader"] != "host1")
    });

    let leader = index_of(&world, world.status(1).unwrap()["leader"].as_str().unwrap());
    // Joins through the follower.
    world.join(if leader == 1 { 2 } else { 1 }, 3);
    assert!(world.run(3, &["skein", "kubeconfig"]).contains("client-key-data"));

    // A remote administrator is not root on a node, and gets no further certificate.
    let kubeconfig = world.run(3, &["skein", "kubeconfig"]);
    std::fs::write(world.host(3).srv_path().join("k"), kubeconfig).unwrap();
    let words = ["kubectl", "--kubeconfig", "/srv/k", "get", "--raw", "/skein/v1/kubeconfig"];
    assert!(world.fails(3, &words).contains("only for root on the agent's socket"));
}

/// When the certificate on a host's disk expires, in Unix seconds.
fn certificate_expiry(world: &World, index: usize) -> i64 {
    let path = world.host(index).data_path().join("member/node.crt");
    let der = pki::certificate_der(&std::fs::read_to_string(path).unwrap()).unwrap();
    pki::validity(&der).unwrap().1
}

#[test]
fn certificates_renew_live_and_after_expiry() {
    let world = World::without_agents(2, "renewal");
    for index in 0..2 {
        let flags = ["--certificate-lifetime-s", "9"];
        world.host(index).start_agent_with(&flags, true).unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    world.join(0, 1);

    let pids = [0, 1].map(|index| world.host(index).agent_pid().unwrap());
    let first_expiries = [0, 1].map(|index| certificate_expiry(&world, index));
    let now = || agent_cluster::clock::wall().as_second();

    for (index, end) in first_expiries.into_iter().enumerate() {
        world.until("its first certificate has expired and it has another", || {
            now() > end && certificate_expiry(&world, index) > now()
        });
        let address = format!("https://10.77.0.1{}:6443/healthz", index + 1);
        let words = ["curl", "-sS", "--cacert", "/var/lib/skein/member/ca.crt", &address];
        assert_eq!(world.run(index, &words), "ok", "the running server presents the new certificate");
    }

    assert_eq!(pids, [0, 1].map(|index| world.host(index).agent_pid().unwrap()));

    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    let last_expiry = certificate_expiry(&world, 1);
    world.until("its certificate has expired", || now() > last_expiry + 1);
    world.host(1).start_agent_with(&["--certificate-lifetime-s", "9"], true).unwrap();
    world.until("it has a new one", || certificate_expiry(&world, 1) > now());
    world.until("it takes part", || world.status(1).is_some_and(|status| status["leader"] == "host1"));
}

#[test]
fn cluster_recovers_after_all_certificates_expired() {
    const FLAGS: [&str; 2] = ["--certificate-lifetime-s", "9"];

    let world = World::without_agents(3, "long-off");
    for index in 0..3 {
        world.host(index).start_agent_with(&FLAGS, true).unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    for index in 1..3 {
        world.join(0, index);
    }

    world.until("three vote", || {
        voters_and_holders(&world, 0).is_some_and(|(voters, holders)| voters.len() == 3 && voters == holders)
    });

    let map = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    world.apply(0, &map("before"));

    for index in 0..3 {
        world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    }

    let now = || agent_cluster::clock::wall().as_second();
    let last_expiry = (0..3).map(|index| certificate_expiry(&world, index)).max().unwrap();
    world.until("all certificates have expired", || now() > last_expiry + 1);

    for index in 0..3 {
        world.host(index).start_agent_with(&FLAGS, true).unwrap();
    }

    for index in 0..3 {
        world.until("there is a leader", || {
            world.status(index).is_some_and(|status| status["leader"].is_string())
        });
        assert_eq!(world.get(index, "configmap", "before")["metadata"]["name"], "before");

        world.apply(index, &map(&format!("after-{index}")));
        world.until("it has a valid certificate", || certificate_expiry(&world, index) > now());

        let address = format!("https://10.77.0.1{}:6443/healthz", index + 1);
        let words = ["curl", "-sS", "--cacert", "/var/lib/skein/member/ca.crt", &address];
        world.until("its API presents it", || {
            world.host(index).run(words).is_ok_and(|output| output.stdout == "ok")
        });
    }
}

#[test]
fn recovery_key_unlocks_a_surviving_observer() {
    let world = World::unjoined(5, "unlock");
    let text = world.run(0, &["skein", "init"]);
    let key = text.lines().map(str::trim).find(|line| recovery_key(line).is_some()).unwrap().to_string();

    for index in 1..4 {
        world.join(0, index);
    }

    world.until("three of four vote", || {
        voters_and_holders(&world, 0).is_some_and(|(voters, _)| voters.len() == 3)
    });

    let (voters, _) = voters_and_holders(&world, 0).unwrap();
    let survivor = (0..4).find(|index| !voters.contains(world.host(*index).name())).unwrap();
    world.until("the survivor is up to date", || {
        voters_and_holders(&world, survivor).is_some_and(|(seen_voters, _)| seen_voters == voters)
    });

    for name in &voters {
        world.host(index_of(&world, name)).kill(KillMode::Silent).unwrap();
    }

    let mut words = vec!["skein", "cluster", "recover", "--yes"];
    for name in &voters {
        words.extend(["--lost", name]);
    }

    world.until("it recovers alone", || world.host(survivor).run(words.iter().copied()).unwrap().success());
    let status_text = || world.run(survivor, &["skein", "cluster", "status"]);
    world.until("it says that it cannot open the keyring", || {
        world.status(survivor).is_some_and(|status| status["epoch"] == 1 && status["leader"].is_string())
            && status_text().contains("cannot open the keyring")
    });

    let join = world.join_command(survivor);
    let join: Vec<&str> = join.iter().map(String::as_str).collect();
    assert!(world.fails(4, &join).contains("CA key cannot be opened"));

    let unlock = ["skein", "cluster", "unlock", "--recovery-key", "-"];
    let wrong_key = format!("skein-recovery1.{}", "ab".repeat(32));
    assert!(!world.host(survivor).command(unlock).stdin(wrong_key).run().unwrap().success());

    world.host(survivor).command(unlock).stdin(key).run_ok().unwrap();
    world.run(4, &join);
    world.until("the status no longer mentions the keyring", || !status_text().contains("keyring"));
}

#[test]
fn restore_keeps_data_keys_with_the_recovery_key() {
    let world = World::unjoined(2, "restored");
    world.run(0, &["skein", "init"]);

    let text = world.run(0, &["skein", "cluster", "recovery-key"]);
    let key = text.lines().map(str::trim).find(|line| recovery_key(line).is_some()).unwrap().to_string();
    let token = request_token(&world, 0);
    let (bytes, old_ring, old_cluster) = take_backup(&world, 0);
    std::fs::write(world.host(1).srv_path().join("state"), &bytes).unwrap();

    let words = ["skein", "cluster", "restore", "/srv/state", "--recovery-key", "-"];
    let wrong_key = format!("skein-recovery1.{}", "ab".repeat(32));
    let output = world.host(1).command(words).stdin(wrong_key).run().unwrap();
    assert!(output.stderr.contains("this key does not open the keyring"), "{}", output.stderr);
    assert!(output.stderr.contains("current when the snapshot was saved"), "{}", output.stderr);

    world.host(1).command(words).stdin(key.clone()).run_ok().unwrap();
    let (_, ring, cluster) = take_backup(&world, 1);
    let (node_key, id) = seal_key(&world, 1);
    let secrets = ring.open(&cluster, id, &node_key).unwrap();

    let old_secrets = old_ring.open_by_recovery(&old_cluster, &recovery_key(&key).unwrap()).unwrap();
    assert_ne!(secrets.ca_key, old_secrets.ca_key, "the CA is the new cluster's own");
    assert_eq!(secrets.data_key(1), old_secrets.data_key(1));
    assert_eq!(secrets.generation(), 2);
    assert_eq!(status_with(&world, 1, &token), 401, "a restore replaces a signing key that may have leaked");
    assert_eq!(status_with(&world, 1, &request_token(&world, 1)), 200);
}

#[test]
fn legacy_ca_key_file_moves_into_the_keyring() {
    let world = World::unjoined(2, "old-ca-key");
    world.run(0, &["skein", "init"]);

    let (bytes, ring, cluster) = take_backup(&world, 0);
    let (key, id) = seal_key(&world, 0);
    let secrets = ring.open(&cluster, id, &key).unwrap();
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();

    // Recreates the store of an older agent: there is no keyring, and the key is in a file.
    let log = world.host(0).data_path().join("store/log");
    std::fs::remove_dir_all(&log).unwrap();

    let (rescued, _) = Rescued::from_backup(&bytes).unwrap();
    let cluster_id = hex::decode(&cluster).unwrap();
    let config = Config::new(id, ClusterId(cluster_id.try_into().unwrap()), 1);
    let ops = vec![Op::Delete { key: Key::from(agent_cluster::keyring::KEYRING_KEY) }];
    let changes = Transaction { compares: Vec::new(), ops };
    drop(rescued.bootstrap_new_epoch(FileDisk::open(&log).unwrap(), config, &changes).unwrap());

    let file = world.host(0).data_path().join("member/ca.key");
    std::fs::write(&file, &secrets.ca_key).unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the keyring is held", || {
        voters_and_holders(&world, 0)
            .is_some_and(|(voters, holders)| voters == holders && !holders.is_empty())
    });
    world.until("the file is gone", || !file.exists());

    let (_, ring, _) = take_backup(&world, 0);
    assert_eq!(ring.open(&cluster, id, &key).unwrap().ca_key, secrets.ca_key);

    world.join(0, 1);
    world.until("the CA signs as before", || {
        world.status(1).is_some_and(|status| status["leader"] == "host1")
    });
    assert_eq!(status_with(&world, 0, &request_token(&world, 0)), 200, "the leader adds a token key");
}
