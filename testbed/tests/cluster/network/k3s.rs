//! What manifests for k3s rely on: Traefik's class, CoreDNS's names, and cert-manager's self-signed and CA issuers.

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::ingress::{curl_outside, deploy_web, ingress, until_event, web_tls_spec};
use crate::support::shell::sh;
use crate::support::world::{World, pod};

const ANNOTATE_SETTINGS: &str = "skein annotate --overwrite namespace kube-system";

/// The output of `skein apply`, with its warnings and errors.
fn apply(world: &World, document: &Value) -> String {
    let line = "skein apply -f - 2>&1";
    world.host(0).command(["sh", "-c", line]).stdin(document.to_string()).run().unwrap().stdout
}

fn cert_manager(kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    let mut object =
        json!({"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    if !namespace.is_empty() {
        object["metadata"]["namespace"] = json!(namespace);
    }
    object
}

fn certificate(namespace: &str, name: &str, issuer: Value, mut spec: Value) -> Value {
    spec["secretName"] = json!(name);
    spec["issuerRef"] = issuer;
    cert_manager("Certificate", namespace, name, spec)
}

/// Writes a key of a Secret to /srv, and returns it.
fn save_secret_key(world: &World, host: usize, secret: &str, key: &str, file: &str) -> String {
    let path = key.replace('.', "\\.");
    sh(
        world,
        host,
        &format!("skein get secret {secret} -o 'jsonpath={{.data.{path}}}' | base64 -d | tee /srv/{file}"),
    )
}

/// Starts a pod, and returns a function that runs `dig` in its network.
fn start_resolver<'a>(world: &'a World, name: &str, host: usize) -> impl Fn(&str) -> String + use<'a> {
    let mut client = pod(name, "sleep 1000", "Always");
    client["spec"]["nodeName"] = json!(world.host(host).name());
    world.apply(0, &client);
    world.until("the client runs", || world.pod_phase(0, name) == "Running");

    let uid = world.get(0, "pod", name)["metadata"]["uid"].as_str().unwrap().to_string();
    move |query| {
        sh(
            world,
            host,
            &format!("nsenter --net=/run/skein/netns/{uid} dig +short +time=2 @10.43.0.10 {query}; true"),
        )
    }
}

/// The response to a merge patch by a user who is not an administrator, but may patch this resource.
fn patch_as(world: &World, user: &str, resource: &str, path: &str, patch: &Value) -> String {
    let base = "/apis/rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": user});

    let rule = json!({"verbs": ["patch"], "apiGroups": ["*"], "resources": [resource]});
    let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": user}, "subjects": [{"kind": "User", "name": user}]});
    world
        .api(0)
        .post(&format!("{base}/clusterroles"), &json!({"metadata": metadata, "rules": [rule]}))
        .unwrap();
    world.api(0).post(&format!("{base}/clusterrolebindings"), &binding).unwrap();

    let line = format!(
        "curl -s --unix-socket /run/skein/agent.sock -X PATCH -H 'Impersonate-User: {user}' \
         -H 'Content-Type: application/merge-patch+json' -d @- http://localhost{path}"
    );

    world.host(0).command(["sh", "-c", &line]).stdin(patch.to_string()).run_ok().unwrap()
}

pub fn dns_has_nodes_records_and_forwarders(world: &World) {
    let dig = start_resolver(world, "resolving", 1);
    assert_eq!(dig("host3"), "10.77.0.13\n");
    assert_eq!(dig("kube-dns.kube-system.svc.cluster.local"), "10.43.0.10\n");
    assert_eq!(
        sh(world, 0, "skein get -n kube-system service kube-dns -o jsonpath={.spec.clusterIP}").trim(),
        "10.43.0.10"
    );

    let server = "dnsmasq -k -C /dev/null -x /srv/corp.pid -u root -g root -p 5300 -R -h -T 300 -A /corp.test/192.0.2.9";
    let _server = world.host(2).spawn(server.split(' ')).unwrap();

    let records = "nas.home.test=192.0.2.5,*.apps.test=192.0.2.6,own.corp.test=192.0.2.7,api.test=kubernetes.default.svc.cluster.local";
    sh(
        world,
        0,
        &format!(
            "{ANNOTATE_SETTINGS} 'skein.dev/dns-records={records}' skein.dev/dns-forwarders=corp.test=10.77.0.13:5300"
        ),
    );

    world.until("the domain is forwarded", || {
        dig("a.b.corp.test") == "192.0.2.9\n" && dig("own.corp.test") == "192.0.2.7\n"
    });

    for (query, expected) in [
        ("NAS.home.test", "192.0.2.5\n"),
        ("+tcp shop.apps.test", "192.0.2.6\n"),
        ("-x 192.0.2.5", "nas.home.test.\n"),
        ("api.test", "kubernetes.default.svc.cluster.local.\n10.43.0.1\n"),
        ("AAAA nas.home.test", ""),
    ] {
        assert_eq!(dig(query), expected, "{query}");
    }

    for query in ["example.com.apps.test", "notcorp.test"] {
        assert!(!dig(query).contains("192.0.2."), "{query}");
    }

    let removal = json!({"metadata": {"annotations": {"skein.dev/dns-records": null}}});
    let output = patch_as(world, "dns-user", "namespaces", "/api/v1/namespaces/kube-system", &removal);
    assert!(output.contains("only an administrator"), "{output}");

    for (arguments, expected) in [
        ("skein.dev/dns-records=nas.home.test", "NAME=ADDRESS"),
        ("skein.dev/dns-forwarders=corp.test=10.43.0.10", "would loop"),
    ] {
        let error = world.fails(0, &["sh", "-c", &format!("{ANNOTATE_SETTINGS} {arguments}")]);
        assert!(error.contains(expected), "{error}");
    }

    let output = sh(world, 0, "skein create configmap -n kube-system coredns-custom --dry-run=server 2>&1");
    assert!(output.contains("skein.dev/dns-records"), "{output}");

    sh(world, 0, &format!("{ANNOTATE_SETTINGS} skein.dev/dns-records- skein.dev/dns-forwarders-"));
    world.until("the names are gone, also from the cache", || {
        !dig("nas.home.test a.b.corp.test").contains("192.0.2.")
    });
    sh(world, 0, "skein delete pod/resolving clusterrole/dns-user clusterrolebinding/dns-user --wait=false");
}

pub fn ca_issuer_signs_with_an_existing_key(world: &World) {
    sh(world, 0, "skein create namespace signing");
    let issuer = json!({"name": "own"});
    let until = |text: &str| {
        world.until(text, || sh(world, 0, "skein get -n signing certificates -o wide").contains(text))
    };
    let spec = json!({"dnsNames": ["db.test"], "ipAddresses": ["192.0.2.1"], "usages": ["digital signature", "client auth"],
        "subject": {"organizations": ["shop"]}, "secretTemplate": {"labels": {"a": "b"}}, "privateKey": {"algorithm": "RSA"}});
    assert!(
        apply(world, &certificate("signing", "db", issuer.clone(), spec)).contains("ECDSA P-256 key instead")
    );

    until("Issuer own not found");
    world.apply(0, &cert_manager("Issuer", "signing", "own", json!({"ca": {"secretName": "own"}})));
    until("Secret own is not in namespace signing");

    // cert-manager writes keys in this format by default.
    let create = "cd /srv && openssl genrsa -traditional -out own.key 2048 && openssl req -x509 -key own.key -subj /O=own/CN=own -out own.crt";
    sh(world, 0, &format!("{create} && skein create secret tls -n signing own --cert own.crt --key own.key"));
    sh(world, 0, "skein wait -n signing --for=condition=Ready issuer/own certificate/db");
    assert_eq!(
        save_secret_key(world, 0, "-n signing db", "ca.crt", "db-ca.crt"),
        sh(world, 0, "cat /srv/own.crt")
    );

    save_secret_key(world, 0, "-n signing db", "tls.crt", "db.crt");
    sh(
        world,
        0,
        "openssl verify -CAfile /srv/own.crt -purpose sslclient -verify_hostname db.test -verify_ip 192.0.2.1 /srv/db.crt",
    );

    sh(world, 0, "skein delete -n signing secret db");
    world.until("it is issued again", || sh(world, 0, "skein get -n signing secrets -l a=b").contains("db"));

    world
        .apply(0, &certificate("signing", "own", issuer.clone(), json!({"isCA": true, "commonName": "own"})));
    until("circular");
    assert_eq!(
        save_secret_key(world, 0, "-n signing own", "tls.crt", "kept.crt"),
        sh(world, 0, "cat /srv/own.crt")
    );

    let mut second = certificate("signing", "db", issuer, json!({"commonName": "second"}));
    second["metadata"]["name"] = json!("second");
    world.apply(0, &second);
    until("belongs to Certificate db");
    sh(world, 0, "skein delete namespace signing --wait=false");
}

#[test]
fn traefik_class_ca_and_dns_survive_failover() {
    let world = &World::cluster(3, "k3s");
    deploy_web(world, 3);

    let survivor = world.follower();
    let address = format!("10.77.0.1{}", survivor + 1);
    let dig = start_resolver(world, "client", survivor);
    let cluster_issuer = |name: &str| json!({"kind": "ClusterIssuer", "name": name});
    let root = json!({"isCA": true, "commonName": "root", "privateKey": {"algorithm": "ECDSA", "size": 384}});
    let brief_spec = json!({"dnsNames": ["brief.test"], "duration": "1h", "renewBefore": "59m50s"});

    let traefik_ingress = |name: &str, annotations: Value, tls: Value| {
        let mut object = ingress(name, annotations, tls);
        object["spec"]["ingressClassName"] = json!("traefik");
        object["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"] = json!("web");
        object
    };

    let site = traefik_ingress("web", json!({"cert-manager.io/cluster-issuer": "private"}), web_tls_spec());
    let mut guarded = traefik_ingress(
        "guarded",
        json!({"traefik.ingress.kubernetes.io/router.middlewares": "default-login@kubernetescrd"}),
        json!([]),
    );

    guarded["spec"]["rules"][0]["host"] = json!("web.test");
    guarded["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!("/index");

    let mut classless = traefik_ingress("classless", json!({}), json!([]));
    classless["spec"]["ingressClassName"].take();

    let peer = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": "traefik"}},
    });
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "from-traefik"},
        "spec": {"podSelector": {}, "ingress": [{"from": [peer]}]},
    });

    let items = json!([
        policy,
        site,
        guarded,
        classless,
        certificate("default", "brief", cluster_issuer("private"), brief_spec),
        cert_manager("ClusterIssuer", "", "private", json!({"ca": {"secretName": "root"}})),
        certificate("kube-system", "root", cluster_issuer("bootstrap"), root),
        cert_manager("ClusterIssuer", "", "bootstrap", json!({"selfSigned": {}})),
    ]);

    world.apply(0, &json!({"apiVersion": "v1", "kind": "List", "items": items}));
    sh(world, 0, &format!("{ANNOTATE_SETTINGS} skein.dev/dns-records=nas.test=192.0.2.5"));
    sh(
        world,
        0,
        "skein wait --for=condition=Ready clusterissuer/private certificate/brief && skein net check",
    );

    let root_certificate = save_secret_key(world, survivor, "brief", "ca.crt", "ca.crt");
    let flags = format!("--cacert {}/ca.crt https://web.test", world.host(survivor).srv_path().display());
    world.until("the site has a trusted certificate", || curl_outside(world, &address, &flags) == "hello\n");
    assert!(curl_outside(world, &address, &format!("{flags}/index.html")).starts_with("503 "));

    let forged_patch = json!({"spec": {"tls": [{"hosts": ["bank.test"], "secretName": "bank"}]}});
    let output = patch_as(
        world,
        "tenant",
        "ingresses",
        "/apis/networking.k8s.io/v1/namespaces/default/ingresses/web",
        &forged_patch,
    );
    assert!(output.contains("cannot use ClusterIssuer"), "{output}");

    // Traefik's chart brings a default class.
    let metadata =
        json!({"name": "edge", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}});
    let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": metadata, "spec": {"controller": "traefik.io/ingress-controller"}});
    let output = apply(world, &class);
    assert!(output.contains("takes 3 Ingress(es) away"), "{output}");

    world.until("the Ingress without a class has an event", || {
        sh(world, 0, "skein describe ingress classless")
            .contains("IngressClass edge gives it to the controller")
    });
    classless["spec"]["ingressClassName"] = json!("skein");
    classless["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/proxy-connect-timeout": "1"});
    world.apply(0, &classless);
    world.until("the policy admits only Traefik", || {
        curl_outside(world, &address, "classless.test").starts_with("504 ")
    });

    world.apply(0, &traefik_ingress("internal", json!({}), json!([])));
    sh(world, 0, "skein delete ingressclass edge");
    world.until("skein replaces Traefik again", || curl_outside(world, &address, &flags) == "hello\n");
    until_event(world, "skein.dev/replaces-traefik=true");
    assert!(
        curl_outside(world, &address, "internal.test").starts_with("404 "),
        "it was written for the real Traefik"
    );

    sh(world, 0, "skein annotate ingress internal skein.dev/replaces-traefik=true");
    world.until("it is served on request", || curl_outside(world, &address, "internal.test") == "hello\n");

    // After a failover, renewal continues with the same CA.
    let leader = world.status(0).unwrap()["leader"].as_str().unwrap().to_string();
    let victim = (0..3).find(|host| world.host(*host).name() == leader && *host != survivor).unwrap();
    let site_certificate = save_secret_key(world, survivor, "web-tls", "tls.crt", "web.crt");
    world.host(victim).kill(KillMode::Silent).unwrap();
    assert_eq!(dig("nas.test"), "192.0.2.5\n");

    world.until("a new leader", || {
        world
            .status(survivor)
            .is_some_and(|status| status["leader"].as_str().is_some_and(|new| new != leader))
    });

    let old_certificate = save_secret_key(world, survivor, "brief", "tls.crt", "brief.crt");
    world.until("the new leader renews", || {
        save_secret_key(world, survivor, "brief", "tls.crt", "brief.crt") != old_certificate
    });
    sh(world, survivor, "openssl verify -CAfile /srv/ca.crt -verify_hostname brief.test /srv/brief.crt");
    assert_eq!(
        save_secret_key(world, survivor, "-n kube-system root", "tls.crt", "root.crt"),
        root_certificate
    );
    assert_eq!(save_secret_key(world, survivor, "web-tls", "tls.crt", "web.crt"), site_certificate);

    world.until("the site answers", || curl_outside(world, &address, &flags) == "hello\n");
}
