//! A kopf operator, Traefik and k9s work with custom resources, also after the leader's node is killed.

use serde_json::{Value, json};
use testbed::KillMode;

use super::{copy_program, curl, load_python};
use crate::api::custom_resources::definition;
use crate::support::shell::sh;
use crate::support::world::{World, pod, web_deployment};

/// Traefik waits until it can list each of these.
const TRAEFIK_KINDS: &str = "IngressRoute IngressRouteTCP IngressRouteUDP Middleware MiddlewareTCP ServersTransport \
    ServersTransportTCP TLSOption TLSStore TraefikService";

fn start(world: &World, node: usize, name: &str, line: &str) {
    let mut pod = pod(name, line, "Always");
    let spec = &mut pod["spec"];
    spec["nodeName"] = json!(world.host(node).name());
    spec["serviceAccountName"] = json!("operator");
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["image"] = json!("postgres-python:15");
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);

    if name == "traefik" {
        spec["containers"][0]["ports"] = json!([{"containerPort": 8000, "hostPort": 8000}]);
    }

    world.apply(node, &pod);
}

/// Runs k9s in a terminal until its screen has shown all these words.
fn k9s_shows(world: &World, node: usize, view: &str, words: &[&str]) {
    let line = format!(
        "stty cols 200 rows 50; exec /srv/k9s --kubeconfig /srv/kubeconfig --splashless --readonly -c {view}"
    );
    let script = format!("tail -f /dev/null | HOME=/srv TERM=xterm script -qfec '{line}' /dev/null");
    let k9s = world.host(node).spawn(["sh", "-c", &script]).unwrap();
    world.until(&format!("k9s shows {words:?}"), || words.iter().all(|word| k9s.stdout().contains(word)));
}

#[test]
fn operators_follow_resources_across_failover() {
    let world = &World::cluster(3, "operators");
    let node = world.follower();
    let srv = world.host(node).srv_path();

    for name in ["programs/bin/traefik", "programs/kopf", "k9s/bin/k9s"] {
        copy_program(world, name, node);
    }

    std::fs::write(srv.join("greetings.py"), include_str!("../../../programs/greetings.py")).unwrap();
    std::fs::create_dir_all(srv.join(".config/k9s")).unwrap();
    std::fs::write(srv.join(".config/k9s/config.yaml"), "k9s: {skipLatestRevCheck: true}").unwrap();
    load_python(world, node);

    let setup = "skein kubeconfig > /srv/kubeconfig && skein create serviceaccount operator &&
        skein create clusterrolebinding operator --clusterrole=cluster-admin --serviceaccount=default:operator";
    sh(world, node, setup);

    let mut greetings = definition("example.test", "v1", "Greeting", "greetings");
    greetings["spec"]["versions"][0]["additionalPrinterColumns"] =
        json!([{"name": "Text", "type": "string", "jsonPath": ".spec.text"}]);
    world.apply(node, &greetings);

    for kind in TRAEFIK_KINDS.split_whitespace() {
        world.apply(node, &definition("traefik.io", "v1alpha1", kind, &format!("{}s", kind.to_lowercase())));
    }

    start(
        world,
        node,
        "kopf",
        "PYTHONPATH=/srv/kopf exec python3 -m kopf run --standalone -n default /srv/greetings.py",
    );

    start(
        world,
        node,
        "traefik",
        "exec /srv/traefik --providers.kubernetescrd --entrypoints.web.address=:8000 --global.checknewversion=false",
    );

    let mut web = web_deployment("web", 1);
    web["spec"]["template"]["spec"]["nodeName"] = json!(world.host(node).name());
    world.apply(node, &web);
    sh(world, node, "skein expose deployment/web --port=8080");

    let until = |what: &str, condition: &dyn Fn() -> bool| {
        let limit = std::time::Duration::from_secs(180);
        let interval = std::time::Duration::from_millis(200);
        let logs = "for p in kopf traefik; do skein logs --tail 30 $p 2>&1; done; true";
        let outcome = testbed::clock::poll(limit, interval, || condition().then_some(()));
        assert!(outcome.is_some(), "{what}: {}", sh(world, node, logs));
    };

    let both_follow = |name: &str| {
        let greeting = json!({"apiVersion": "example.test/v1", "kind": "Greeting", "metadata": {"name": name}, "spec": {"text": "bonjour"}});
        let rule = json!({"kind": "Rule", "match": format!("Host(`{name}`)"), "services": [{"name": "web", "port": 8080}]});
        world.apply(node, &greeting);
        world.apply(node, &json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute", "metadata": {"name": name}, "spec": {"routes": [rule]}}));
        until("the operator reports in the status", &|| {
            world.get(node, "greeting", name)["status"]["created"]["configMap"] == name
        });
        assert_eq!(world.get(node, "configmap", name)["data"]["text"], "bonjour");

        let host = format!("host: {name}");
        let address = format!("{}:8000", world.host(node).address());
        until("Traefik serves the route", &|| curl(world, &["-H", &host, &address]) == "hello\n");
    };

    both_follow("before");
    assert_eq!(
        world.get(node, "greeting", "before")["metadata"]["finalizers"].as_array().map(Vec::len),
        Some(1)
    );

    let leader = world.status(node).unwrap()["leader"].clone();
    world.testbed.host(leader.as_str().unwrap()).unwrap().kill(KillMode::Silent).unwrap();
    world.until("another node leads", || {
        world.status(node).is_some_and(|status| status["leader"].is_string() && status["leader"] != leader)
    });

    sh(world, node, "skein delete greeting before --wait=false");
    until("the finalizer has run", &|| world.get(node, "configmap", "goodbye-before").is_object());
    until("the object and its dependent are gone", &|| {
        ["greeting", "configmap"].iter().all(|kind| world.get(node, kind, "before") == Value::Null)
    });
    both_follow("after");

    k9s_shows(world, node, "greetings", &["TEXT", "bonjour"]);
    k9s_shows(world, node, "events", &["REASON", "pod/kopf"]);
}
