//! APIServices: discovery, forwarding with the front proxy's identity, and the `Available` condition.

use serde_json::{Value, json};

use super::assert_fails;
use super::server::{AUTHENTICATION_MAP, Server};
use crate::support::api_client::ApiClient;
use crate::support::waits::until_caught_up;
use crate::support::world::World;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const THINGS: &str = "/apis/things.test/v1/namespaces/default/things";

fn register(world: &World, group: &str, version: &str, service: &str, mut spec: Value) {
    spec["group"] = json!(group);
    spec["version"] = json!(version);
    spec["groupPriorityMinimum"] = json!(100);
    spec["versionPriority"] = json!(100);
    spec["service"] = json!({"namespace": "default", "name": service});

    world
        .api(0)
        .post(API_SERVICES, &json!({"metadata": {"name": format!("{version}.{group}")}, "spec": spec}))
        .unwrap();
}

fn until_reason(world: &World, host: usize, name: &str, reason: &str) {
    world.until(&format!("{name} is {reason}"), || {
        world
            .api(host)
            .get(&format!("{API_SERVICES}/{name}"))
            .is_ok_and(|api_service| api_service["status"]["conditions"][0]["reason"] == reason)
    });
}

fn kubectl(world: &World, line: &str) -> String {
    let script =
        format!("rm -rf /tmp/kube; kubectl --kubeconfig /srv/kubeconfig --cache-dir /tmp/kube {line}");
    world.run(0, &["sh", "-c", &script])
}

pub fn forwards_authorized_requests(world: &World, server: &Server) {
    world.write_kubeconfig();
    register(world, "things.test", "v1", "hook", json!({"caBundle": server.ca_bundle}));
    until_reason(world, 0, "v1.things.test", "Passed");
    assert!(kubectl(world, "api-resources --api-group=things.test").contains("Thing"));
    assert_eq!(world.api(1).get("/apis/things.test").unwrap()["preferredVersion"]["version"], "v1");

    let first_event = world.api(1).watch(&format!("{THINGS}?watch=true")).unwrap().next().unwrap();
    assert_eq!(first_event["type"], "ADDED");

    let token = world.run(0, &["skein", "create", "token", "default"]);
    let mut client = ApiClient::new(world, 2, Some(token.trim()));
    client.headers += "X-Remote-User: someone\r\nX-Remote-Group: others\r\n";
    assert_eq!(client.status("GET", THINGS), 403);

    let rules = json!([{"apiGroups": ["things.test"], "resources": ["things"], "verbs": ["list"]}]);
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    world.api(0).post(roles, &json!({"metadata": {"name": "things"}, "rules": rules})).unwrap();
    world.run(
        0,
        &["skein", "create", "rolebinding", "things", "--role=things", "--serviceaccount=default:default"],
    );
    assert_eq!(client.status("GET", &format!("{THINGS}?watch=true")), 403);

    let (status, echo) = client.send("GET", THINGS, &Value::Null);
    let headers = echo["headers"].to_string();
    assert!(
        status == 200 && headers.contains("x-remote-user: system:serviceaccount:default:default"),
        "{echo}"
    );
    assert!(["someone", "others", "authorization"].iter().all(|text| !headers.contains(text)), "{headers}");

    let names = world.api(0).get(AUTHENTICATION_MAP).unwrap()["data"]["requestheader-allowed-names"].take();
    assert_eq!(echo["client"], "system:node:host3");
    assert_eq!(
        names,
        json!(["host1", "host2", "host3"].map(|name| format!("system:node:{name}"))).to_string()
    );
}

/// The APIService of metrics-server's chart, whose pods need not run.
pub fn leaves_the_metrics_api_alone(world: &World) {
    register(world, "metrics.k8s.io", "v1beta1", "metrics-server", json!({"insecureSkipTLSVerify": true}));
    until_reason(world, 0, "v1beta1.metrics.k8s.io", "Local");
    world.until("the nodes have metrics", || {
        world.api(0).get("/apis/metrics.k8s.io/v1beta1/nodes").unwrap()["items"][2].is_object()
    });
    assert!(kubectl(world, "top nodes").contains("host2"));

    kubectl(world, "delete apiservice v1beta1.metrics.k8s.io");
    assert!(kubectl(world, "top nodes").contains("host2"));
}

/// After a change of leader.
pub fn reports_a_lost_server(world: &World, host: usize) {
    // A node forwards by its own copy of the store.
    let delete_and_catch_up = |path: &str| {
        world.api(host).delete(path).unwrap();
        until_caught_up(world, host);
        assert_fails(world.api(host).get(path), "404");
    };

    world.api(host).get(THINGS).unwrap();
    delete_and_catch_up("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/hook-outside");
    assert_fails(world.api(host).get(THINGS), "503: the server of APIService v1.things.test is unavailable");

    until_reason(world, host, "v1.things.test", "MissingEndpoints");
    delete_and_catch_up(&format!("{API_SERVICES}/v1.things.test"));
    assert_fails(world.api(host).get(THINGS), "404");
}
