//! CertificateSigningRequests, made with openssl and approved with kubectl.

use std::collections::BTreeSet;

use agent_cluster::identity::pki;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Account, NODES, REJECTION_MESSAGE, grant, run_as_root};
use crate::support::world::World;

const GROUP: &str = "certificates.k8s.io";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const EC_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";

/// A request for a new key, which is saved as `/srv/NAME.key` on the first node.
fn new_request(world: &World, name: &str, openssl_flags: &str) -> Value {
    let pem =
        run_as_root(world, 0, &format!("openssl req -new -nodes -keyout /srv/{name}.key {openssl_flags}"));
    let spec = json!({
        "request": STANDARD.encode(pem), "signerName": CLIENT_SIGNER, "usages": ["client auth"], "expirationSeconds": 3600,
    });

    json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": name}, "spec": spec})
}

fn approve(world: &World, node: usize, name: &str) -> bool {
    let approval = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    world.api(node).merge(&format!("{REQUESTS}/{name}/approval"), &approval).is_ok()
}

/// Waits for a certificate or a second condition, and returns the status.
fn outcome(world: &World, node: usize, name: &str) -> Value {
    let mut status = Value::Null;
    world.until(&format!("the request {name} is processed"), || {
        status = world.api(node).get(&format!("{REQUESTS}/{name}")).unwrap_or_default()["status"].take();
        status["certificate"].is_string() || status["conditions"][1].is_object()
    });

    status
}

/// An account with the certificate and key of a request, and otherwise the settings of `template`.
fn account_of<'a>(template: &Account<'a>, name: &str) -> Account<'a> {
    let world = template.world;
    let key = run_as_root(world, 0, &format!("cat /srv/{name}.key"));

    let mut config = template.config.clone();
    config["users"][0]["user"] = json!({
        "client-certificate-data": outcome(world, 0, name)["certificate"], "client-key-data": STANDARD.encode(key),
    });

    Account::with_config(world, config)
}

fn credentials_of(world: &World, node: usize, user: &str) -> Vec<Value> {
    let list = world.api(node).get("/skein/v1/credentials").unwrap();
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|credential| credential["user"] == user)
        .cloned()
        .collect()
}

pub fn approved_request_becomes_a_revocable_credential(ann: &Account<'_>) {
    let world = ann.world;
    grant(world, "ann", "*", GROUP, "certificatesigningrequests", &[]);
    grant(world, "ann", "update", GROUP, "certificatesigningrequests/approval", &[]);
    run_as_root(world, 0, "skein create rolebinding testers -n shop --clusterrole view --group testers");

    let mut request = new_request(world, "cy", "-newkey rsa:2048 -subj /CN=cy/O=testers/O=staff");
    request["spec"]["username"] = json!("someone-else");
    ann.command("kubectl create -f -").stdin(request.to_string()).run_ok().unwrap();
    ann.prints("kubectl get csr cy --no-headers | xargs", "ann 60m Pending");
    ann.prints("skein describe csr cy | xargs", "Subject: User (CN): cy Groups (O): testers staff");

    ann.fails("kubectl certificate approve cy", "needs the verb approve");
    grant(world, "ann", "approve", GROUP, "signers", &["kubernetes.io/*"]);
    ann.prints("kubectl certificate approve cy", "approved");

    let cy = account_of(ann, "cy");
    cy.prints("kubectl auth whoami", "testers staff system:authenticated");
    cy.prints("kubectl get deployments", "web");
    cy.fails("kubectl get secrets", "forbidden");

    let credential = &credentials_of(world, 2, "cy")[0];
    assert_eq!(credential["id"], cy.id());
    assert_eq!(credential["issuedBy"], "csr/cy");
    assert_eq!(credential["expires"].as_i64(), credential["created"].as_i64().map(|created| created + 3600));

    // The credential outlives its request.
    ann.prints("kubectl delete csr cy", "deleted");
    cy.prints("skein auth whoami", "cy");
    run_as_root(world, 2, &format!("skein credential revoke {}", cy.id()));
    cy.fails("skein auth whoami", REJECTION_MESSAGE);

    // A user that is added later takes over the credentials with its name.
    world.apply(0, &new_request(world, "dee", &format!("{EC_KEY} -subj /CN=dee")));
    assert!(approve(world, 1, "dee"));
    let dee = account_of(ann, "dee");
    run_as_root(world, 0, "skein user add dee --no-password");
    world.until("the credential has the user's UID", || {
        dee.command("kubectl auth whoami").run_ok().unwrap().contains("UID")
    });
    run_as_root(world, 0, "skein user rm dee");
    dee.fails("skein auth whoami", REJECTION_MESSAGE);
}

pub fn reserved_identities_fail_and_other_signers_wait(ann: &Account<'_>) {
    let world = ann.world;
    let mut foreign_request = new_request(world, "foreign", &format!("{EC_KEY} -subj /CN=eve"));
    foreign_request["spec"]["signerName"] = json!("example.com/other");
    world.apply(0, &foreign_request);
    assert!(approve(world, 0, "foreign"));

    world.apply(0, &new_request(world, "denied", &format!("{EC_KEY} -subj /CN=eve")));
    ann.prints("kubectl certificate deny denied", "denied");

    for (name, flags, reason) in [
        ("masters", "-subj /CN=eve/O=staff/O=system:masters", "\"system:masters\" is reserved"),
        ("node", "-subj /CN=system:node:host1", "\"system:node:host1\" is reserved"),
        ("server", "-subj /CN=eve -addext subjectAltName=DNS:skein", "for a server"),
        ("weak", "-subj /CN=eve -pkeyopt ec_paramgen_curve:P-224", "not supported"),
    ] {
        let request = new_request(world, name, &format!("{EC_KEY} {flags}"));
        let creation = ann.command("kubectl create -f - 2>&1").stdin(request.to_string()).run_ok().unwrap();
        assert!(creation.contains("Warning: skein will not sign"), "{creation}");
        assert!(approve(world, 0, name));

        let status = outcome(world, 0, name);
        let condition = &status["conditions"][1];
        assert!(status["certificate"].is_null() && condition["type"] == "Failed", "{status}");
        assert!(condition["message"].as_str().unwrap().contains(reason), "{status}");
    }

    // The signer has passed these two several times by now.
    ann.prints("kubectl get csr foreign --no-headers", " Approved\n");
    ann.prints("kubectl get csr denied --no-headers", " Denied\n");
    assert_eq!(credentials_of(world, 0, "eve"), Vec::<Value>::new());
}

pub fn every_certificate_is_listed_after_the_leader_is_killed(world: &World) {
    let leader = world.leader(0).unwrap();
    let follower = (leader + 1) % NODES;
    let names: Vec<String> = (0..24).map(|number| format!("burst-{number}")).collect();

    let mut request = new_request(world, "burst", &format!("{EC_KEY} -subj /CN=burst"));
    for name in &names {
        request["metadata"]["name"] = json!(name);
        world.api(follower).post(REQUESTS, &request).unwrap();
    }

    // Approvals commit together and are signed one by one, so the kill finds some of them in between.
    testbed::clock::threads(|scope| {
        let approvals: Vec<_> =
            names.iter().map(|name| scope.spawn(move || approve(world, follower, name))).collect();
        assert!(approvals.into_iter().any(|approval| approval.join().unwrap()));
        world.host(leader).stop_agent(Signal::SIGKILL).unwrap();
    });

    let mut issued_ids = BTreeSet::new();
    for name in &names {
        world.until("the approval is stored", || approve(world, follower, name));

        let pem = STANDARD.decode(outcome(world, follower, name)["certificate"].as_str().unwrap()).unwrap();
        let der = pki::certificate_der(&String::from_utf8(pem).unwrap()).unwrap();
        issued_ids.insert(pki::fingerprint(&der)[..16].to_string());
    }

    let credentials = credentials_of(world, follower, "burst");
    let listed_ids: BTreeSet<String> =
        credentials.iter().map(|credential| credential["id"].as_str().unwrap().into()).collect();
    assert_eq!(listed_ids.len(), names.len());
    assert_eq!(listed_ids, issued_ids);

    world.host(leader).start_agent().unwrap();
    world.until("the node is back", || world.api(leader).get(REQUESTS).is_ok());
}
