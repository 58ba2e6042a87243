//! Key rotation, and the removal of a stolen node. The scenarios with faults are in [`long`].

mod long;
mod missing_nodes;

use std::collections::BTreeSet;

use agent_cluster::keyring::{Secrets, recovery_key};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_store::rescue::Rescued;
use serde_json::{Value, json};

use crate::security::keyring::{generation, seal_key, take_backup};
use crate::security::service_accounts::{request_token, status_with};
use crate::support::services::start_server;
use crate::support::shell::{expect_exit, expect_success, try_sh};
use crate::support::world::World;

const TOKEN_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const API_PORT: u16 = 6443;

/// Saves a new kubeconfig on every running host as `/srv/NAME`, with its parts in `/srv/NAME.ca` and `/srv/NAME.pem`.
fn issue_kubeconfig(world: &World, issuer: usize, name: &str) {
    let config = world.api(issuer).get("/skein/v1/kubeconfig").unwrap();
    let decode = |value: &Value| STANDARD.decode(value.as_str().unwrap()).unwrap();
    let user = &config["users"][0]["user"];

    let authority = decode(&config["clusters"][0]["cluster"]["certificate-authority-data"]);
    let client = [decode(&user["client-certificate-data"]), decode(&user["client-key-data"])].concat();
    write_everywhere(world, name, config.to_string().as_bytes());
    write_everywhere(world, &format!("{name}.ca"), &authority);
    write_everywhere(world, &format!("{name}.pem"), &client);
}

fn write_everywhere(world: &World, name: &str, bytes: &[u8]) {
    for host in world.testbed.hosts() {
        std::fs::write(host.srv_path().join(name), bytes).unwrap();
    }
}

/// The status code of a GET from one host to another, or 0 if there is no response.
fn curl(world: &World, from: usize, to: usize, (port, path): (u16, &str), flags: &str) -> u16 {
    let url = format!("https://{}:{port}{path}", world.host(to).address());
    let line = format!("curl -s --noproxy '*' -m 20 -o /dev/null -w '%{{http_code}}' {flags} {url}");
    try_sh(world, from, &line).1.parse().unwrap()
}

/// The API's status code for a kubeconfig's certificate, or 0 if the kubeconfig's CA does not verify the node.
fn status_of_kubeconfig(world: &World, index: usize, name: &str) -> u16 {
    curl(world, index, index, (API_PORT, "/api"), &format!("--cacert /srv/{name}.ca --cert /srv/{name}.pem"))
}

/// Like [`status_of_kubeconfig`], for a client that does not verify the node.
fn status_of_certificate(world: &World, index: usize, name: &str) -> u16 {
    curl(world, index, index, (API_PORT, "/api"), &format!("-k --cert /srv/{name}.pem"))
}

/// kubectl and skein each have their own verifier of certificate chains.
fn expect_clients_work(world: &World, index: usize, name: &str) {
    for client in ["kubectl --cache-dir /tmp/kube", "skein"] {
        expect_exit(world, index, &format!("{client} --kubeconfig /srv/{name} get secrets"), 0, "password");
    }
}

fn create_secret(world: &World, index: usize, name: &str) {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {"text": "hunter2"}});
    world.apply(index, &secret);
}

fn expect_secret(world: &World, index: usize, name: &str) {
    assert_eq!(world.get(index, "secret", name)["data"]["text"], STANDARD.encode("hunter2"));
}

/// The keyring's contents, as a voter's disk reveals them.
fn keys_on_disk(world: &World, voter: usize) -> Secrets {
    let (_, ring, cluster) = take_backup(world, voter);
    let (key, id) = seal_key(world, voter);
    ring.open(&cluster, id, &key).unwrap()
}

/// The stored Secrets and backup settings that these keys decrypt.
fn readable_with(world: &World, index: usize, keys: &Secrets) -> BTreeSet<String> {
    let (bytes, ..) = take_backup(world, index);
    let view = Rescued::from_backup(&bytes).unwrap().0.view();
    let entries = view.prefix(b"o/core/secrets/", None).chain(view.get(b"s/backup-repository"));

    let readable = entries.filter(|entry| {
        let value: Value = serde_json::from_slice(entry.value()).unwrap();
        let sealed = STANDARD.decode(value["sealed"].as_str().unwrap()).unwrap();
        keys.open_secret(entry.key(), &sealed).is_ok()
    });
    readable.map(|entry| String::from_utf8_lossy(entry.key()).into_owned()).collect()
}

fn recovery_key_in(output: &str) -> String {
    output.lines().map(str::trim).find(|line| recovery_key(line).is_some()).unwrap().into()
}

/// A file of the pod `web`'s service account.
fn pod_file(world: &World, index: usize, name: &str) -> String {
    world.run(index, &["skein", "exec", "web", "--", "cat", &format!("{TOKEN_DIRECTORY}/{name}")])
}

/// Waits until the pod `web` has a valid token other than `old_token`, and only the CA of this kubeconfig.
fn until_pod_has_new_keys(world: &World, index: usize, old_token: &str, kubeconfig: &str) {
    let authority =
        std::fs::read_to_string(world.host(index).srv_path().join(format!("{kubeconfig}.ca"))).unwrap();
    world.until("the pod has only the new CA", || pod_file(world, index, "ca.crt") == authority);
    world.until("the pod has a new token", || pod_file(world, index, "token") != old_token);

    assert_eq!(status_with(world, index, &pod_file(world, index, "token")), 200);
    assert_eq!(world.get(index, "pod", "web")["status"]["containerStatuses"][0]["restartCount"], 0);
}

/// The token of the Secret `robot`, once it has one.
fn stored_token(world: &World, index: usize) -> String {
    let read = || world.get(index, "secret", "robot")["data"]["token"].as_str().map(String::from);
    world.until("the Secret has a token", || read().is_some());
    String::from_utf8(STANDARD.decode(read().unwrap()).unwrap()).unwrap()
}

/// The action of each logged request to the rotation's route that was not refused as forbidden.
fn audited_actions(world: &World, index: usize) -> Vec<Value> {
    let log = std::fs::read_to_string(world.host(index).data_path().join("audit/audit.log")).unwrap();
    let mut events: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    events.retain(|event| {
        event["requestURI"] == "/skein/v1/rotation" && event["responseStatus"]["code"] != 403
    });

    events.iter().map(|event| event["annotations"]["skein.dev/rotation"].clone()).collect()
}

#[test]
fn keys_rotate_and_a_stolen_leader_is_locked_out() {
    let world = World::cluster(3, "rotation");
    let stolen = world.leader(0).unwrap();
    let here = (stolen + 1) % 3;

    let metadata = json!({"name": "robot", "annotations": {"kubernetes.io/service-account.name": "default"}});
    let kind = "kubernetes.io/service-account-token";
    world.apply(here, &json!({"apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": metadata}));
    create_secret(&world, here, "password");
    start_server(&world, "web", "web", here);
    issue_kubeconfig(&world, here, "old");

    let old_tokens =
        [pod_file(&world, here, "token"), request_token(&world, here), stored_token(&world, here)];
    let old_keys = keys_on_disk(&world, stolen);
    assert_eq!(readable_with(&world, here, &old_keys).len(), 2);

    expect_exit(&world, here, "skein cluster rotate --finish", 1, "no rotation to finish");
    expect_exit(&world, here, "skein --kubeconfig /srv/old cluster rotate", 1, "node");

    // During the overlap, everything old and new works.
    let output = expect_success(&world, here, "skein cluster rotate");
    for dependent in ["skein-admin", "default/web", "default/robot"] {
        assert!(output.contains(dependent), "{output}");
    }

    expect_exit(&world, here, "skein cluster status", 0, "a key rotation is unfinished");
    issue_kubeconfig(&world, here, "new");
    assert_eq!(readable_with(&world, here, &old_keys), BTreeSet::new());
    assert_eq!(world.api(here).get("/openid/v1/jwks").unwrap()["keys"].as_array().unwrap().len(), 2);

    for index in 0..3 {
        assert_eq!(["old", "new"].map(|name| status_of_kubeconfig(&world, index, name)), [200; 2]);
        assert_eq!(old_tokens.each_ref().map(|token| status_with(&world, index, token)), [200; 3]);
    }
    expect_clients_work(&world, here, "old");

    // Afterwards, only the new.
    expect_exit(&world, here, "skein cluster rotate --finish", 0, "The rotation is complete");
    for index in 0..3 {
        assert_eq!(["old", "new"].map(|name| status_of_kubeconfig(&world, index, name)), [0, 200]);
        assert_eq!(status_of_certificate(&world, index, "old"), 401);
        assert_eq!(old_tokens.each_ref().map(|token| status_with(&world, index, token)), [401; 3]);
    }

    expect_exit(
        &world,
        here,
        "skein --kubeconfig /srv/old get pods",
        1,
        "the cluster's CA is not the one in",
    );
    expect_exit(&world, here, "skein kubeconfig --oidc", 1, "no provider is configured");
    world.until("the audit log names the last action", || audited_actions(&world, here).len() >= 3);
    assert_eq!(audited_actions(&world, here), ["finish", "start", "finish"]);

    expect_clients_work(&world, here, "new");
    expect_secret(&world, here, "password");
    until_pod_has_new_keys(&world, here, &old_tokens[0], "new");
    world.until("the Secret has a valid token", || {
        status_with(&world, here, &stored_token(&world, here)) == 200
    });
    assert_eq!(world.api(here).get("/skein/v1/credentials").unwrap()["items"].as_array().unwrap().len(), 1);

    // The node is still running, and is normally still the leader.
    let remove = format!("skein node rm --stolen {}", world.host(stolen).name());
    let pod_token = pod_file(&world, here, "token");
    let old_generation = generation(&world, here);
    expect_exit(&world, stolen, &format!("{remove} --yes"), 1, "run the command on another node");
    expect_exit(&world, here, "skein node rm --stolen unknown --yes", 1, "not found");
    expect_exit(&world, here, &remove, 1, "nothing was changed");
    assert_eq!(status_of_kubeconfig(&world, here, "new"), 200);

    let receiver = format!("http://{}:9", world.host(here).address());
    expect_exit(&world, here, &format!("skein notifications add pager {receiver}/hidden"), 0, "");
    expect_exit(&world, here, &format!("skein notifications heartbeat {receiver}/hidden"), 0, "");

    let output = expect_exit(&world, here, &format!("{remove} --yes"), 0, "default/password");
    assert!(output.contains("pager") && output.contains(&receiver) && !output.contains("hidden"), "{output}");

    let (_, ring, cluster) = take_backup(&world, here);
    let (key, id) = seal_key(&world, stolen);
    assert!(ring.open(&cluster, id, &key).is_err() && ring.generation > old_generation);
    assert!(ring.open_by_recovery(&cluster, &recovery_key(&recovery_key_in(&output)).unwrap()).is_ok());

    issue_kubeconfig(&world, here, "newest");
    for index in (0..3).filter(|index| *index != stolen) {
        assert_eq!(
            [status_of_certificate(&world, index, "new"), status_with(&world, index, &pod_token)],
            [401; 2]
        );
        assert_eq!(status_of_kubeconfig(&world, index, "newest"), 200);
    }
    until_pod_has_new_keys(&world, here, &pod_token, "newest");
}
