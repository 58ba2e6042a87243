//! Custom resources across nodes: new definitions, deletion through a leader change, and cert-manager's definitions.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::ingress::{deploy_web, ingress, until_event, web_tls_spec};
use crate::support::shell::{run_with_input, sh, until_prints};
use crate::support::world::World;

pub const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// A namespaced kind that accepts any fields, and has the `status` subresource.
pub fn definition(group: &str, version: &str, kind: &str, plural: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({"name": version, "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]},
    })
}

fn owned_by(name: &str, owner: &Value) -> Value {
    let reference = json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"],
    });
    json!({"metadata": {"name": name, "ownerReferences": [reference]}, "spec": {"kept": name}})
}

#[test]
fn custom_objects_are_collected_after_failover() {
    let world = &World::cluster(3, "custom");
    let collection =
        |namespace: &str, plural: &str| format!("/apis/a.test/v1/namespaces/{namespace}/{plural}");
    let named = |name: &str| json!({"metadata": {"name": name}, "spec": {"replicas": 3, "type": "NodePort"}});
    let follower = world.follower();
    let maps = "/api/v1/namespaces/default/configmaps";

    // A node that has missed a definition does not deny that the kind exists.
    let names: Vec<&str> = world.testbed.hosts().iter().map(|host| host.name()).collect();
    let others: Vec<&str> = names.iter().copied().filter(|name| *name != names[follower]).collect();
    world.testbed.partition(&[&others, &[names[follower]]]).unwrap();
    world.api(0).post(DEFINITIONS, &definition("a.test", "v1", "Service", "services")).unwrap();
    let error = world.api(follower).get(&collection("default", "services")).unwrap_err().to_string();
    assert!(error.contains("no leader"), "{error}");

    world.testbed.heal().unwrap();
    world.until("the node is back", || world.api(follower).get(maps).is_ok());

    // Kinds that are named like built-in ones get none of their behavior.
    world.create_namespace("team");

    for (host, (kind, plural)) in
        [("Deployment", "deployments"), ("Secret", "secrets"), ("Pod", "pods")].into_iter().enumerate()
    {
        world.api(host).post(DEFINITIONS, &definition("a.test", "v1", kind, plural)).unwrap();
        let created = world.api((host + 1) % 3).post(&collection("team", plural), &named("a")).unwrap();
        assert_eq!((&created["spec"], &created["status"]), (&named("a")["spec"], &Value::Null));
        assert_eq!(
            world.api((host + 2) % 3).get(&format!("{}/a", collection("team", plural))).unwrap(),
            created
        );
    }

    let follower = world.follower();
    let api = world.api(follower);
    let services = collection("default", "services");
    let [owner, parent] = ["owner", "parent"].map(|name| api.post(&services, &named(name)).unwrap());
    assert_eq!(owner["spec"], named("")["spec"]);

    let child = api.post(&services, &owned_by("child", &owner)).unwrap();
    api.post(maps, &owned_by("grandchild", &child)).unwrap();
    api.post(&services, &owned_by("orphan", &parent)).unwrap();

    let held_object =
        api.post(&services, &json!({"metadata": {"name": "held", "finalizers": ["a.test/hold"]}})).unwrap();
    api.post(maps, &owned_by("of-held", &held_object)).unwrap();

    // The next leader loads the custom objects from the store.
    let leader = world.status(follower).unwrap()["leader"].clone();
    world.testbed.host(leader.as_str().unwrap()).unwrap().stop_agent(Signal::SIGKILL).unwrap();
    world.until("another node leads", || {
        world
            .status(follower)
            .is_some_and(|status| status["leader"].is_string() && status["leader"] != leader)
    });

    let is_gone = |path: &str| api.get(path).is_err_and(|error| error.to_string().contains("not found"));
    sh(
        world,
        follower,
        "skein delete services.a.test owner && skein delete services.a.test parent --cascade=orphan",
    );

    world.until("dependents follow their owner", || is_gone(&format!("{maps}/grandchild")));
    let orphan = api.get(&format!("{services}/orphan")).unwrap();
    assert_eq!(
        (&orphan["metadata"]["ownerReferences"], &orphan["spec"]["kept"]),
        (&Value::Null, &json!("orphan"))
    );
    assert!(orphan["metadata"]["managedFields"].is_array(), "{orphan}");

    sh(world, follower, "skein delete namespace team");
    world.until("the namespace is gone", || is_gone("/api/v1/namespaces/team"));
    assert_eq!(api.get("/apis/a.test/v1/pods").unwrap()["items"], json!([]));

    // A definition waits for finalizers, until its own is removed. Its objects do not return with a new one.
    let path = format!("{DEFINITIONS}/services.a.test");
    sh(world, follower, "skein delete crd services.a.test --wait=false");
    world.until("objects without finalizers are deleted", || is_gone(&format!("{services}/orphan")));
    assert!(api.post(&services, &named("late")).unwrap_err().to_string().contains("terminating"));
    assert!(api.get(&path).unwrap()["spec"]["versions"][0]["schema"].is_object());

    sh(
        world,
        follower,
        r#"skein patch crd services.a.test --type=merge -p '{"metadata":{"finalizers":null}}'"#,
    );

    world.until("the definition and the dependents are gone", || {
        is_gone(&path) && is_gone(&format!("{maps}/of-held"))
    });
    api.post(DEFINITIONS, &definition("a.test", "v1", "Service", "services")).unwrap();
    assert_eq!(api.get(&services).unwrap()["items"], json!([]));
}

#[test]
fn cert_manager_crd_takes_over_stored_issuers() {
    let world = &World::cluster(1, "takeover");
    deploy_web(world, 1);

    let api = world.api(0);
    let issuers = "/apis/cert-manager.io/v1/clusterissuers";
    let acme = json!({"server": "https://127.0.0.1:1/dir", "privateKeySecretRef": {"name": "account"}, "solvers": [{"http01": {}}]});
    api.post(issuers, &json!({"metadata": {"name": "old"}, "spec": {"acme": acme}})).unwrap();
    until_prints(world, "skein why clusterissuer/old", "It cannot issue certificates");

    let old_issuer = api.get(&format!("{issuers}/old")).unwrap();
    let vault = json!({"metadata": {"name": "new"}, "spec": {"vault": {}}});
    assert!(api.post(issuers, &vault).is_err());

    let mut upstream = definition("cert-manager.io", "v1", "ClusterIssuer", "clusterissuers");
    let scope_error = api.post(DEFINITIONS, &upstream).unwrap_err().to_string();
    assert!(scope_error.contains("built-in kind"), "{scope_error}");

    upstream["spec"]["scope"] = json!("Cluster");
    let output = world
        .host(0)
        .command(["sh", "-c", "skein apply -f - 2>&1"])
        .stdin(upstream.to_string())
        .run_ok()
        .unwrap();
    assert!(output.contains("cert-manager must now renew"), "{output}");
    assert_eq!(api.get(&format!("{issuers}/old")).unwrap(), old_issuer);
    assert_eq!(api.post(issuers, &vault).unwrap()["spec"], vault["spec"]);

    let resources = api.get("/apis/cert-manager.io/v1").unwrap();
    let names: Vec<&Value> =
        resources["resources"].as_array().unwrap().iter().map(|resource| &resource["name"]).collect();
    assert_eq!(
        json!(names),
        json!([
            "issuers",
            "issuers/status",
            "certificates",
            "certificates/status",
            "clusterissuers",
            "clusterissuers/status"
        ])
    );

    // The built-in client still serves Issuers, so its report on the later Ingress shows that it has seen both.
    world.apply(0, &ingress("web", json!({"cert-manager.io/cluster-issuer": "absent"}), web_tls_spec()));

    world.apply(
        0,
        &ingress(
            "later",
            json!({"cert-manager.io/issuer": "missing"}),
            json!([{"hosts": ["later.test"], "secretName": "b"}]),
        ),
    );

    until_event(world, "Issuer missing not found");

    // Certificates go the same way, and the built-in Issuers then sign only for Ingresses.
    definition_of_certificates_keeps_keys(world);

    let base = "/apis/cert-manager.io/v1/namespaces/default";
    let spec = json!({"secretName": "c", "commonName": "c", "issuerRef": {"name": "missing"}});
    api.post(&format!("{base}/certificates"), &json!({"metadata": {"name": "c"}, "spec": spec})).unwrap();
    api.post(
        &format!("{base}/issuers"),
        &json!({"metadata": {"name": "missing"}, "spec": {"selfSigned": {}}}),
    )
    .unwrap();

    until_event(world, "Secret b has a new certificate");
    assert!(api.get("/api/v1/namespaces/default/secrets/c").is_err());
    assert!(!sh(world, 0, "skein events").contains("ClusterIssuer absent"));
}

/// Checks the fields that cert-manager compares. It does not run here.
fn definition_of_certificates_keeps_keys(world: &World) {
    let object = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let certificate = |name: &str, field: &str, value: Value| {
        let spec =
            json!({"secretName": name, "commonName": name, "issuerRef": {"name": "own"}, field: value});
        object("Certificate", name, spec)
    };

    world.apply(0, &object("Issuer", "own", json!({"selfSigned": {}})));
    world.apply(0, &certificate("root", "isCA", json!(true)));
    world.apply(0, &certificate("rsa", "privateKey", json!({"algorithm": "RSA"})));
    sh(world, 0, "skein wait --for=condition=Ready certificate/root certificate/rsa");

    // An RSA key from another cluster is what cert-manager expects, except for its size.
    let request = "openssl req -x509 -newkey rsa:3072 -nodes -subj /CN=copied.test -addext subjectAltName=DNS:copied.test \
        -out copied.crt -keyout copied.key";
    sh(
        world,
        0,
        &format!("cd /srv && {request} && skein create secret tls copied --cert copied.crt --key copied.key"),
    );
    let tls = json!([{"hosts": ["copied.test"], "secretName": "copied"}]);
    world.apply(0, &ingress("copied", json!({"cert-manager.io/cluster-issuer": "old"}), tls));

    let sized =
        ingress("sized", json!({"cert-manager.io/private-key-size": "384"}), web_tls_spec()).to_string();
    let apply_sized = || run_with_input(world, &["skein", "apply", "--dry-run=server", "-f", "-"], &sized).1;
    assert!(apply_sized().contains("cert-manager.io/private-key-size has no effect"));

    let data = || ["root", "copied"].map(|name| world.get(0, "secret", name)["data"].take());
    let old_data = data();
    let upstream = definition("cert-manager.io", "v1", "Certificate", "certificates").to_string();
    let (code, output) = run_with_input(world, &["skein", "apply", "-f", "-"], &upstream);
    assert!(code == 0 && output.contains("Certificate default/rsa: it asks for RSA 2048"), "{output}");
    assert!(output.contains("2 object(s) get spec.privateKey"), "{output}");

    let output = apply_sized();
    assert!(output.contains("sized created") && !output.contains("has no effect"), "{output}");

    // The manifest that made the CA does not remove the fields.
    world.apply(0, &certificate("root", "isCA", json!(true)));
    let key = world.get(0, "certificate", "root")["spec"]["privateKey"].take();
    assert_eq!(key, json!({"algorithm": "ECDSA", "rotationPolicy": "Never"}));

    let annotation = |kind, name: &str| world.get(0, kind, "copied")["metadata"]["annotations"][name].take();
    assert_eq!(annotation("ingress", "cert-manager.io/private-key-size"), "3072");
    assert_eq!(annotation("secret", "cert-manager.io/issuer-kind"), "ClusterIssuer");
    assert_eq!(data(), old_data);
}
