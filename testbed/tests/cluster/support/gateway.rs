//! Gateways, their routes, and backends that show what they receive.

use serde_json::{Value, json};
use testbed::gateway::{GROUP, definitions};

use crate::support::shell::sh;
use crate::support::world::{World, pod};

/// Names a file with the Gateway API's standard definitions, to be used instead of the testbed's schemaless ones.
const DEFINITIONS_VARIABLE: &str = "SKEIN_TEST_GATEWAY_DEFINITIONS";

/// Responds with its name and the head of the request. For the path `/auth`, it admits the cookie `user=ann`.
const MIRROR_SERVER: &str = r#"busybox cat > /tmp/respond <<'END'
head=
while read -r line && [ ${#line} -gt 1 ]; do head="$head${line%?}
"; done
case $head in "GET /auth "*user=ann*) status=200;; "GET /auth "*) status=401;; *) status=200;; esac
body="$NAME
$head"
printf 'HTTP/1.1 %s X\r\nConnection: close\r\nX-User: ann\r\nContent-Length: %s\r\n\r\n%s' $status ${#body} "$body"
END
exec busybox nc -ll -p 8080 -e sh /tmp/respond"#;

pub fn install_definitions(world: &World, host: usize) {
    let manifest = match std::env::var_os(DEFINITIONS_VARIABLE) {
        Some(path) => std::fs::read_to_string(path).unwrap(),
        None => json!({"apiVersion": "v1", "kind": "List", "items": definitions()}).to_string(),
    };

    world
        .host(host)
        .command(["skein", "apply", "--server-side", "-f", "-"])
        .stdin(manifest)
        .run_ok()
        .unwrap();
    world.until("the class is accepted", || {
        conditions(&world.get(host, "gatewayclass", "skein")["status"]) == "Accepted=True/Accepted"
    });
}

/// `name` may be `NAMESPACE/NAME`.
pub fn object(kind: &str, name: &str, spec: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    let metadata = json!({"namespace": namespace, "name": name});
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": metadata, "spec": spec})
}

/// With every default, which the schemaless definitions do not supply.
pub fn backend(name: &str, weight: u32) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    json!({"group": "", "kind": "Service", "namespace": namespace, "name": name, "port": 80, "weight": weight})
}

pub fn path_prefix(path: &str) -> Value {
    json!({"path": {"type": "PathPrefix", "value": path}})
}

/// Each condition as `TYPE=STATUS/REASON`.
pub fn conditions(status: &Value) -> String {
    let conditions = status["conditions"].as_array().into_iter().flatten();
    let described =
        conditions.map(|entry| format!("{}={}/{}", entry["type"], entry["status"], entry["reason"]));
    described.collect::<Vec<_>>().join(" ").replace('"', "")
}

/// Starts a [`MIRROR_SERVER`] behind a Service for each `NAMESPACE/NAME`.
pub fn start_mirrors(world: &World, node: usize, names: &[&str]) {
    let names: Vec<(&str, &str)> = names.iter().filter_map(|name| name.split_once('/')).collect();

    for (namespace, name) in &names {
        let metadata = json!({"namespace": namespace, "name": name, "labels": {"app": name}});
        let mut server = pod(name, &format!("export NAME={name}; {MIRROR_SERVER}"), "Always");
        server["metadata"] = metadata.clone();
        server["spec"]["nodeName"] = json!(world.host(node).name());
        world.apply(node, &server);

        let spec = json!({"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]});
        world
            .apply(node, &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}));
    }

    for (namespace, name) in names {
        sh(world, node, &format!("skein wait -n {namespace} --for=condition=Ready pod/{name} --timeout=90s"));
    }
}
