//! Web servers, and the Services that lead to them.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::workloads::condition;
use crate::support::world::{World, pod};

/// A web server that responds with its host name and its client's address.
pub const ECHO_SERVER: &str = r#"cd /tmp; busybox mkdir cgi-bin; f=cgi-bin/index.cgi
printf '#!/bin/sh\necho; echo `hostname` $REMOTE_ADDR' > $f; busybox chmod +x $f; exec httpd -f -p 0.0.0.0:8080"#;

/// A pod that runs [`ECHO_SERVER`] on a node.
pub fn echo_pod(name: &str, app: &str, node: &str) -> Value {
    let mut pod = pod(name, ECHO_SERVER, "Always");
    pod["metadata"]["labels"] = json!({"app": app});
    pod["spec"]["nodeName"] = json!(node);
    pod
}

/// Applies a Service with port 80, which by default selects the application of its name. Returns its ClusterIP.
pub fn apply_service(world: &World, name: &str, overrides: Value) -> String {
    let mut spec = json!({"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]});
    spec.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
    world.apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}));
    world.get(0, "service", name)["spec"]["clusterIP"].as_str().unwrap_or("").into()
}

/// Starts a web server on a node, as an endpoint of the application's Service.
pub fn start_server(world: &World, name: &str, app: &str, node: usize) {
    let mut server = pod(name, "exec httpd -f -p 8080 -h /www", "Always");
    server["metadata"]["labels"] = json!({"app": app});
    server["spec"]["nodeName"] = json!(world.host(node).name());
    server["spec"]["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});
    world.apply(0, &server);
    world.until("the server is ready", || condition(&world.get(0, "pod", name), "Ready")["status"] == "True");
}

/// Applies a Service of type `kind` for an application, with port 80. Returns its ClusterIP.
pub fn expose(world: &World, app: &str, kind: &str) -> String {
    let spec = json!({"type": kind, "selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080}]});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": app}, "spec": spec}));
    world.get(0, "service", app)["spec"]["clusterIP"].as_str().unwrap().into()
}

/// Whether `count` new connections in a row succeed from a node.
pub fn connects(world: &World, from: usize, address: &str, count: usize) -> bool {
    let address = address.parse().unwrap();
    (0..count).all(|_| world.host(from).connect(address, Duration::from_millis(900)).unwrap().is_ok())
}
