//! A login server in another namespace borrows a path of an application's host. BusyBox's httpd stands in for it.

use serde_json::{Value, json};

use crate::network::acme::{certificate, issuer};
use crate::support::faults::isolate;
use crate::support::ingress::{curl_outside, deploy_web, ingress, web_tls_spec, write_certificate};
use crate::support::shell::{expect_exit, kubectl, sh, until_prints};
use crate::support::world::{World, web_deployment};

const PATH: &str = "/outpost.goauthentik.io";

fn deploy_outpost(world: &World) {
    let script = format!(
        "cd /tmp; busybox mkdir .{PATH}; echo sign-in >.{PATH}/start; echo >auth; echo /auth:ann:secret >users
        exec httpd -f -p 8080 -c /tmp/users"
    );
    let mut outpost = web_deployment("outpost", 3);
    outpost["metadata"]["namespace"] = json!("login");
    outpost["spec"]["template"]["spec"]["containers"][0]["command"] = json!(["sh", "-c", script]);

    sh(world, 0, "skein create namespace login");
    world.apply(0, &outpost);
    sh(world, 0, "skein expose -n login deployment/outpost --port=80 --target-port=8080");
    sh(world, 0, "skein rollout status -n login deployment/outpost");
    sh(
        world,
        0,
        "skein create rolebinding -n login outpost --clusterrole=edit --serviceaccount=login:default",
    );
}

fn deploy_application(world: &World) {
    deploy_web(world, 3);
    write_certificate(world, "web", "DNS:web.test");
    sh(world, 0, "skein create secret tls web-tls --cert /srv/web.crt --key /srv/web.key");

    let annotations = json!({
        "nginx.ingress.kubernetes.io/auth-url": "http://outpost.login.svc/auth",
        "nginx.ingress.kubernetes.io/auth-signin": format!("https://$host{PATH}/start"),
    });
    world.apply(0, &ingress("web", annotations, web_tls_spec()));
}

/// It also asks for a certificate, as the controllers of login servers do.
fn outpost_ingress(path: &str) -> Value {
    let mut outpost = ingress("outpost", json!({"cert-manager.io/cluster-issuer": "own"}), web_tls_spec());
    outpost["spec"]["rules"][0]["host"] = json!("web.test");
    outpost["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!(path);
    outpost
}

#[track_caller]
fn write_as_borrower(world: &World, verb: &str, object: &Value, code: i32, text: &str) {
    let words = ["--as=system:serviceaccount:login:default", "-n", "login", verb, "-f", "-"];
    let (actual_code, output) = kubectl(world, &words, &object.to_string());
    assert!(actual_code == code && output.contains(text), "{text}: {output}");
}

/// Follows redirects, and trusts only the owner's certificate.
fn until_visit_prints(world: &World, host: usize, flags: &str, text: &str) {
    let address = world.host(host).address().to_string();
    let root = world.host(0).srv_path().join("web.crt");
    let flags = format!("-m 3 -L --max-redirs 3 --cacert {} {flags} https://web.test", root.display());

    world.until(text, || curl_outside(world, &address, &flags).contains(text));
}

#[test]
fn lent_path_is_routed_until_it_is_withdrawn() {
    let world = &World::cluster(3, "lent-paths");
    world.write_kubeconfig();
    deploy_outpost(world);
    deploy_application(world);
    let own = json!({
        "apiVersion": "cert-manager.io/v1", "kind": "ClusterIssuer", "metadata": {"name": "own"}, "spec": {"selfSigned": {}},
    });
    world.apply(0, &own);

    write_as_borrower(world, "create", &outpost_ingress(PATH), 1, "skein.dev/lend-paths=login=/PATH");
    until_visit_prints(world, 0, "", "redirects followed");
    until_prints(world, "skein why ingress/web", "needs a login itself");

    expect_exit(world, 0, "skein annotate ingress web skein.dev/lend-paths=login=/", 1, "below /");
    sh(world, 0, &format!("skein annotate ingress web skein.dev/lend-paths=login={PATH}"));
    write_as_borrower(world, "create", &outpost_ingress(PATH), 0, "spec.tls has no effect");
    for host in 0..3 {
        until_visit_prints(world, host, "", "sign-in");
        until_visit_prints(world, host, "-u ann:secret", "hello");
    }
    until_prints(world, "skein why ingress/web", ": healthy");
    until_prints(world, "skein why -n login ingress/outpost", ": healthy");

    borrower_gets_nothing_else(world);

    // A node that is cut off learns of the withdrawal when it returns.
    isolate(world, 2);
    until_prints(world, "skein annotate ingress web skein.dev/lend-paths-", "annotated");
    until_visit_prints(world, 1, "", "redirects followed");
    world.testbed.heal().unwrap();
    until_visit_prints(world, 2, "", "redirects followed");

    // Without its mark, the Ingress still only borrows.
    write_as_borrower(world, "replace", &outpost_ingress(PATH), 0, "replaced");
    until_prints(world, "skein why -n login -o json", "PathNotLent");
    until_prints(world, "skein events -n login", "PathNotLent");
}

fn borrower_gets_nothing_else(world: &World) {
    write_as_borrower(world, "replace", &outpost_ingress("/admin"), 1, "web.test/admin is not lent");

    let mut for_other_controller = outpost_ingress(PATH);
    for_other_controller["spec"]["ingressClassName"] = json!("other");
    write_as_borrower(world, "replace", &for_other_controller, 1, "only skein's proxy");

    // No CA runs: the request is refused before one is needed.
    write_certificate(world, "pebble", "IP:10.77.0.11");
    world.apply(0, &issuer(world, "https://10.77.0.11:14000/dir"));
    world.apply(0, &certificate("login", "direct", &["web.test"]));
    until_prints(world, "skein events -n login", "host web.test is used in another namespace");
    expect_exit(world, 0, "skein get secret -n login web-tls", 1, "not found");
}
