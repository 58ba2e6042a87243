//! The built-in proxy beside real programs: Traefik on the same routes, etcd through a GRPCRoute, and oauth2-proxy.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use testbed::KillMode;
use testbed::gateway::GROUP;

use super::{copy_program, curl, load_python};
use crate::support::gateway::{backend, conditions, install_definitions, object, path_prefix, start_mirrors};
use crate::support::ingress::{curl_outside, ingress};
use crate::support::shell::sh;
use crate::support::world::{World, pod};

const TRAEFIK_PORT: u16 = 8000;

/// Each is `HOST/PATH`, followed by arguments of curl.
const REQUESTS: [&str; 31] = [
    "a.test/",
    "a.test/v1",
    "a.test/v1/",
    "a.test/v1/x?y=1",
    "a.test/v12",
    "a.test/V1/x",
    "a.test/u/7",
    "a.test/u/x",
    "a.test/ -H Version:2",
    "a.test/ -H Version:3",
    "a.test/?beta=1",
    "a.test/?beta=2",
    "a.test/ -X DELETE",
    "a.test/headers -H T-Set:client -H T-Add:client -H T-Remove:client",
    "a.test/old",
    "a.test/old/a/b?c=1",
    "a.test/strip/a",
    "a.test/full/a?c=1",
    "a.test/moved/a?c=1",
    "a.test/secure/a",
    "a.test/absent",
    "a.test/foreign",
    "a.test/granted",
    "a.test/weightless",
    "A.TEST/v1",
    "a.test:1234/v1",
    "x.wild.test/",
    "x.y.wild.test/",
    "wild.test/",
    "exact.wild.test/",
    "unknown.test/",
];

fn rule(matches: Value, service: &str) -> Value {
    json!({"matches": [matches], "backendRefs": [backend(service, 1)]})
}

fn filtered(path: &str, filter: Value) -> Value {
    let mut rule = json!({"matches": [path_prefix(path)], "filters": [filter]});
    if filter["type"] != "RequestRedirect" {
        rule["backendRefs"] = json!([backend("one", 1)]);
    }

    rule
}

fn with_root_path(mut matches: Value) -> Value {
    matches["path"] = path_prefix("/")["path"].take();
    matches
}

/// The rules of each route, with its host name.
fn routes() -> Vec<(&'static str, Vec<Value>)> {
    let exact = |name: &str, value: &str| json!([{"type": "Exact", "name": name, "value": value}]);
    let header = |name: &str| json!([{"name": name, "value": "route"}]);
    let rewrite = |path: Value| json!({"type": "URLRewrite", "urlRewrite": {"path": path}});
    let new_prefix = |prefix: &str| json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": prefix});
    let redirect = |fields: Value| json!({"type": "RequestRedirect", "requestRedirect": fields});

    let matching = vec![
        rule(path_prefix("/"), "one"),
        rule(path_prefix("/v1"), "two"),
        rule(json!({"path": {"type": "Exact", "value": "/v1"}}), "three"),
        rule(json!({"path": {"type": "RegularExpression", "value": "^/u/[0-9]+$"}}), "two"),
        rule(with_root_path(json!({"headers": exact("Version", "2")})), "two"),
        rule(with_root_path(json!({"queryParams": exact("beta", "1")})), "three"),
        rule(with_root_path(json!({"method": "DELETE"})), "three"),
    ];

    let changes = json!({"set": header("T-Set"), "add": header("T-Add"), "remove": ["T-Remove"]});
    let filters = vec![
        filtered("/headers", json!({"type": "RequestHeaderModifier", "requestHeaderModifier": changes})),
        filtered("/old", rewrite(new_prefix("/new"))),
        filtered("/strip", rewrite(new_prefix("/"))),
        filtered("/full", rewrite(json!({"type": "ReplaceFullPath", "replaceFullPath": "/whole"}))),
        filtered(
            "/moved",
            redirect(
                json!({"hostname": "b.test", "port": 81, "path": new_prefix("/here"), "statusCode": 301}),
            ),
        ),
        filtered("/secure", redirect(json!({"scheme": "https", "statusCode": 302}))),
    ];

    let backends = vec![
        rule(path_prefix("/absent"), "absent"),
        rule(path_prefix("/foreign"), "other/closed"),
        rule(path_prefix("/granted"), "other/three"),
        json!({"matches": [path_prefix("/weightless")], "backendRefs": [backend("one", 0), backend("two", 1)]}),
        json!({"matches": [path_prefix("/split")], "backendRefs": [backend("one", 3), backend("two", 1)]}),
    ];

    vec![
        ("a.test", matching),
        ("a.test", filters),
        ("a.test", backends),
        ("*.wild.test", vec![rule(path_prefix("/"), "two")]),
        // Traefik ranks host names by length, so it would choose at random if this were as long as the wildcard.
        ("exact.wild.test", vec![rule(path_prefix("/"), "three")]),
    ]
}

fn apply_gateway(world: &World, class: &str, port: u16) {
    let listener = json!({"name": "web", "protocol": "HTTP", "port": port, "allowedRoutes": {"namespaces": {"from": "Same"}}});
    world.apply(0, &object("Gateway", class, json!({"gatewayClassName": class, "listeners": [listener]})));
}

fn parent(name: &str) -> Value {
    json!({"group": GROUP, "kind": "Gateway", "name": name})
}

/// What a client sees: the status, the redirect, and the backend with the request line and test headers that it got.
fn observe(world: &World, port: u16, request: &str) -> Vec<String> {
    let mut words = request.split(' ');
    let (host, path) = words.next().unwrap().split_once('/').unwrap();
    let url = format!("10.77.0.11:{port}/{path}");
    let host = format!("Host: {host}");

    let mut arguments = vec!["-w", "\nstatus %{http_code} %{redirect_url}", "-H", &host, &url];
    arguments.extend(words);

    let is_compared = |line: &&str| {
        ["one", "two", "three"].contains(line)
            || line.ends_with(" HTTP/1.1")
            || line.starts_with("T-")
            || line.starts_with("status ")
    };
    let mut lines: Vec<String> =
        curl(world, &arguments).lines().filter(is_compared).map(String::from).collect();
    lines.sort();
    lines
}

fn conditions_without_reasons(status: &Value) -> BTreeSet<String> {
    conditions(status).split(' ').filter_map(|condition| Some(condition.split_once('/')?.0.into())).collect()
}

#[test]
fn routes_respond_as_in_traefik() {
    let world = &World::cluster(1, "gateway-peer");
    install_definitions(world, 0);
    world.create_namespace("other");
    start_mirrors(world, 0, &["default/one", "default/two", "default/three", "other/three", "other/closed"]);

    let class = json!({"controllerName": "traefik.io/gateway-controller"});
    world.apply(0, &json!({"apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass", "metadata": {"name": "traefik"}, "spec": class}));
    apply_gateway(world, "skein", 80);
    apply_gateway(world, "traefik", TRAEFIK_PORT);

    let from = json!([{"group": GROUP, "kind": "HTTPRoute", "namespace": "default"}]);
    let to = json!([{"group": "", "kind": "Service", "name": "three"}]);
    world.apply(0, &object("ReferenceGrant", "other/grant", json!({"from": from, "to": to})));

    let routes = routes();
    for (index, (hostname, rules)) in routes.iter().enumerate() {
        let spec = json!({"parentRefs": [parent("skein"), parent("traefik")], "hostnames": [hostname], "rules": rules});
        world.apply(0, &object("HTTPRoute", &format!("r{index}"), spec));
    }

    copy_program(world, "programs/bin/traefik", 0);
    sh(world, 0, "skein kubeconfig > /srv/kubeconfig");
    let command = format!(
        "env KUBECONFIG=/srv/kubeconfig /srv/traefik --providers.kubernetesgateway --entrypoints.web.address=:{TRAEFIK_PORT} \
         --global.checknewversion=false"
    );
    let traefik = world.host(0).spawn(command.split(' ')).unwrap();

    // Each controller keeps the other's entry, and both report the same.
    for index in 0..routes.len() {
        let parents = || world.get(0, "httproute", &format!("r{index}"))["status"]["parents"].take();
        let have_agreed = || {
            let entries = parents();
            let verdict_of = |name: &str| {
                // Traefik also writes an entry for the Gateway that is not its own.
                let is_own = |entry: &&Value| {
                    entry["parentRef"]["name"] == name && entry["controllerName"].to_string().contains(name)
                };
                entries.as_array()?.iter().find(is_own).map(conditions_without_reasons)
            };

            (verdict_of("skein")? == verdict_of("traefik")?).then_some(())
        };

        let outcome = testbed::clock::poll(Duration::from_secs(60), Duration::from_millis(200), have_agreed);
        assert!(outcome.is_some(), "route {index}: {}\n{}{}", parents(), traefik.stdout(), traefik.stderr());
    }

    for port in [80, TRAEFIK_PORT] {
        world.until(&format!("the last route is served on port {port}"), || {
            observe(world, port, "exact.wild.test/").contains(&"three".into())
        });
    }

    let mut differences = Vec::new();
    for request in REQUESTS {
        let [ours, theirs] = [80, TRAEFIK_PORT].map(|port| observe(world, port, request));
        if ours != theirs {
            differences.push(format!("{request}: {ours:?}, but Traefik {theirs:?}"));
        }
    }
    assert_eq!(differences, [""; 0]);

    for port in [80, TRAEFIK_PORT] {
        let count = (0..20).filter(|_| observe(world, port, "a.test/split").contains(&"two".into())).count();
        assert!((4..=6).contains(&count), "port {port}: {count}");
    }
}

/// Runs a program from the first node's /srv in a pod, behind a Service of its name.
fn start_in_pod(world: &World, name: &str, arguments: &str) {
    copy_program(world, &format!("proxied/bin/{name}"), 0);
    // It has the C library that the programs may need.
    load_python(world, 0);

    let mut server = pod(name, &format!("exec /srv/{name} {arguments}"), "Always");
    server["metadata"]["labels"] = json!({"app": name});
    server["spec"]["nodeName"] = json!(world.host(0).name());
    server["spec"]["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);

    let container = &mut server["spec"]["containers"][0];
    container["image"] = json!("postgres-python:15");
    container["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    container["readinessProbe"] = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});
    world.apply(0, &server);

    sh(world, 0, &format!("skein expose pod/{name} --port 80 --target-port 8080"));
    sh(world, 0, &format!("skein wait --for=condition=Ready pod/{name} --timeout=90s"));
}

#[test]
fn grpc_client_reaches_only_the_routed_methods() {
    let world = &World::cluster(1, "gateway-grpc");
    install_definitions(world, 0);
    apply_gateway(world, "skein", 80);
    start_in_pod(
        world,
        "etcd",
        "--data-dir /tmp/etcd --listen-client-urls http://0.0.0.0:8080 --advertise-client-urls http://etcd:80",
    );
    copy_program(world, "proxied/bin/etcdctl", 0);

    let call = |service: &str, method: &str| json!({"method": {"service": format!("etcdserverpb.{service}"), "method": method}});
    let matches =
        json!([call("KV", "Put"), call("KV", "Range"), {"method": {"service": "etcdserverpb.Watch"}}]);
    let rules = json!([{"matches": matches, "backendRefs": [backend("etcd", 1)]}]);
    world.apply(0, &object("GRPCRoute", "etcd", json!({"parentRefs": [parent("skein")], "rules": rules})));

    let etcdctl = "/srv/etcdctl --endpoints 10.77.0.11:80";
    let run = |arguments: &str| sh(world, 0, &format!("{etcdctl} {arguments} 2>&1 || true"));
    world.until("a call succeeds", || run("put key first") == "OK\n" || run("put key first") == "OK");

    let watch = world.host(0).spawn(format!("{etcdctl} watch key --rev 1").split(' ')).unwrap();
    world.until("the stream has started", || watch.stdout().contains("first"));
    run("put key second");
    world.until("the stream continues", || watch.stdout().contains("second"));

    let deletion = run("del key");
    assert!(deletion.contains("Unimplemented"), "{deletion}");
    assert!(run("get key").contains("second"));
}

#[test]
fn oauth2_proxy_signs_users_in() {
    let world = &World::cluster(3, "login");
    start_mirrors(world, 0, &["default/web"]);

    // Its password form needs no provider. The password is "open sesame".
    std::fs::write(world.host(0).srv_path().join("users"), "ann:{SHA}W8r/fyL/UzygmbNAjq2HbA67qac=\n")
        .unwrap();
    start_in_pod(
        world,
        "oauth2-proxy",
        "--http-address 0.0.0.0:8080 --htpasswd-file /srv/users --set-xauthrequest --reverse-proxy --email-domain '*' \
         --cookie-secret 0123456789abcdef --cookie-secure=false --client-id unused --client-secret unused \
         --provider oidc --skip-oidc-discovery --oidc-issuer-url http://127.0.0.1:1 --login-url http://127.0.0.1:1 \
         --redeem-url http://127.0.0.1:1 --oidc-jwks-url http://127.0.0.1:1",
    );

    let mut login = ingress("oauth2-proxy", json!({}), json!([]));
    login["spec"]["rules"][0]["host"] = json!("web.test");
    login["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!("/oauth2");
    world.apply(0, &login);

    let jar = world.host(0).srv_path().join("cookies");
    let through = |node: usize, flags: &str| {
        let address = world.host(node).address().to_string();
        curl_outside(world, &address, &format!("-b {0} -c {0} {flags}", jar.display()))
    };

    for url in ["http://$host/oauth2/auth", "http://oauth2-proxy.default.svc.cluster.local/oauth2/auth"] {
        let annotations = json!({
            "nginx.ingress.kubernetes.io/auth-url": url,
            "nginx.ingress.kubernetes.io/auth-signin": "http://$host/oauth2/sign_in?rd=$escaped_request_uri",
            "nginx.ingress.kubernetes.io/auth-response-headers": "X-Auth-Request-User",
        });
        sh(world, 0, "skein delete ingress web --ignore-not-found");
        world.until("it is not served", || through(1, "web.test").starts_with("404 "));
        world.apply(0, &ingress("web", annotations, json!([])));
        std::fs::write(&jar, "").unwrap();

        let forged = "-H 'X-Auth-Request-User: root' 'web.test/a?b=1'";
        world.until("the form is shown", || {
            through(1, &format!("-L {forged}")).contains(r#"name="rd" value="/a?b=1""#)
        });

        let sign_in = |password: &str| {
            through(1, &format!("-L -d 'username=ann&password={password}&rd=/a' web.test/oauth2/sign_in"))
        };
        assert!(!sign_in("wrong").starts_with("web\n"));
        assert!(sign_in("open+sesame").starts_with("web\nGET /a "));

        let response = through(1, forged);
        assert!(response.contains("X-Auth-Request-User: ann") && !response.contains("root"), "{response}");
    }

    // Without its server, a signed-in user is not admitted either. The application moves to another node first.
    sh(world, 0, "skein delete pod web");
    start_mirrors(world, 1, &["default/web"]);
    world.until("it has moved", || through(1, "web.test").starts_with("web\n"));

    world.host(0).kill(KillMode::Silent).unwrap();
    let response = through(1, "web.test");
    assert!(
        response.starts_with("500 ") && response.contains("authentication server is unavailable"),
        "{response}"
    );
}
