//! Debian's nginx under load, through rollouts, a liveness kill and drains. No request may fail.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use testbed::images::{self, Flavor};

use super::TestPod;
use crate::support::ingress::ingress;
use crate::support::services::apply_service;
use crate::support::shell::sh;
use crate::support::world::{World, web_deployment};

const NODE_PORT: u16 = 30080;
const TIMEOUT: Duration = Duration::from_secs(20);
/// This many responses in a row without a pod show that it gets no more requests.
const WINDOW: usize = 100;

const CONFIG: &str = "daemon off; error_log stderr warn; events {}
http { access_log off; server {
    listen 8080;
    location / { return 200 $hostname; }
    location /probe { return 302 /health; }
    location /health { if (-f /sick) { return 500; } return 200; }
} }";

#[test]
fn rollouts_kills_and_drains_drop_no_request() {
    let archive = images::ensure(&images::cache()).unwrap().web;
    let world = &World::cluster(3, "nginx");
    std::fs::copy(archive, world.host(0).srv_path().join("nginx.tar")).unwrap();
    let clients = world.host(0).command(["skein", "load", "/srv/nginx.tar"]);
    clients.timeout(Duration::from_secs(180)).run_ok().unwrap();

    world.apply(0, &deployment(3, Value::Null));
    let port = json!({"port": 80, "targetPort": 8080, "nodePort": NODE_PORT});
    apply_service(world, "web", json!({"type": "NodePort", "ports": [port]}));
    world.apply(0, &ingress("web", json!({}), json!([])));
    until_settled(world, 3);

    // The old pods have no preStop hook. That of the new ones stands for the usual sleep.
    let hook =
        json!({"preStop": {"exec": {"command": ["sh", "-c", "while test -e /hold; do sleep 0.1; done"]}}});
    under_load(world, "a rollout", |_| {
        world.apply(0, &deployment(3, hook.clone()));
        until_settled(world, 3);
    });

    under_load(world, "a liveness kill", |clients| {
        let name = &world.pod_names(0, "web")[0];
        let pod = TestPod { world, name };
        sh(world, 0, &format!("skein exec {name} -- touch /hold /sick"));

        pod.until("/status/containerStatuses/0/ready", false);
        release_when_unused(world, clients, name);
        pod.until("/status/containerStatuses/0/restartCount", 1);
        pod.until("/status/containerStatuses/0/ready", true);
    });

    under_load(world, "a drain", |_| {
        let node = &world.running_pod_nodes(0, "web")[0];
        sh(world, 0, &format!("skein node drain {node} && skein node undrain {node}"));
        until_settled(world, 3);
    });

    under_load(world, "scaling down", |_| {
        world.apply(0, &deployment(1, hook.clone()));
        until_settled(world, 1);
    });

    under_load(world, "a drain of the only replica", |clients| {
        let name = &world.pod_names(0, "web")[0];
        let node = &world.running_pod_nodes(0, "web")[0];
        sh(world, 0, &format!("skein exec {name} -- touch /hold"));

        // kubectl evicts the pod before a replacement exists.
        world.write_kubeconfig();
        let drain = world.host(0).spawn(["kubectl", "--kubeconfig=/srv/kubeconfig", "drain", node]).unwrap();
        release_when_unused(world, clients, name);
        drain.wait(Duration::from_secs(60)).unwrap().ok().unwrap();
    });
}

fn deployment(replicas: u32, lifecycle: Value) -> Value {
    let probe = |failures: u32| {
        let action = json!({"path": "/probe", "port": 8080});
        json!({"httpGet": action, "periodSeconds": 1, "timeoutSeconds": 20, "failureThreshold": failures})
    };

    let mut container = json!({
        "name": "nginx", "image": Flavor::Debian.web_image(),
        "command": ["sh", "-c", "echo \"$0\" >/etc/nginx/nginx.conf; exec nginx", CONFIG],
        // The stop begins before the readiness probe has failed often enough.
        "startupProbe": probe(60), "livenessProbe": probe(1), "readinessProbe": probe(3),
    });
    if !lifecycle.is_null() {
        container["lifecycle"] = lifecycle;
    }

    let mut web = web_deployment("web", replicas);
    web["spec"]["template"]["spec"] =
        json!({"terminationGracePeriodSeconds": 600, "containers": [container]});
    web
}

fn until_settled(world: &World, replicas: usize) {
    sh(world, 0, "skein rollout status deployment/web");
    world.until("the old pods are gone", || world.pod_names(0, "web").len() == replicas);
}

/// Ends a pod's `preStop` hook once the other pods serve every client.
fn release_when_unused(world: &World, clients: &[Client], pod: &str) {
    world.until("the pod gets no more requests", || clients.iter().all(|client| client.avoids(pod)));

    // The container may exit before this command does.
    world.host(0).run(["skein", "exec", pod, "--", "rm", "/hold"]).unwrap();
}

/// Runs `change` while clients send requests to the NodePort and the Ingress of every node.
fn under_load(world: &World, what: &str, change: impl FnOnce(&[Client]) + Send) {
    let outside = world.testbed.outside();
    let mut clients = Vec::new();
    for host in world.testbed.hosts() {
        for port in [NODE_PORT, 80] {
            let address = SocketAddr::from((host.address(), port));
            world.until("nginx responds", || outside.within(|| request(address)).unwrap().is_ok());
            clients.push(Client { address, responses: Mutex::default() });
        }
    }

    testbed::clock::threads(|scope| {
        let changing = scope.spawn(|| change(&clients));

        testbed::clock::threads(|scope| {
            for client in &clients {
                scope.spawn(|| outside.within(|| client.run(|| changing.is_finished())).unwrap());
            }
        });
    });

    let mut total = 0;
    for Client { address, responses } in clients {
        let responses = responses.into_inner();
        let failures: Vec<_> = responses.iter().filter_map(|response| response.as_ref().err()).collect();

        assert!(!responses.is_empty(), "{what}: no request to {address}");
        assert!(
            failures.is_empty(),
            "{what}: {} requests to {address} failed: {}",
            failures.len(),
            failures[0]
        );
        total += responses.len();
    }

    println!("{what}: all {total} requests succeeded");
}

struct Client {
    address: SocketAddr,
    /// The name of the pod that sent each.
    responses: Mutex<Vec<io::Result<String>>>,
}

impl Client {
    fn run(&self, is_done: impl Fn() -> bool) {
        while !is_done() {
            let response = request(self.address);
            self.responses.lock().push(response);

            // Limits the rate, so that the nodes' connection tracking tables do not fill up.
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn avoids(&self, pod: &str) -> bool {
        let responses = self.responses.lock();
        let Some(latest) = responses.last_chunk::<WINDOW>() else { return false };

        latest.iter().flatten().all(|name| name != pod)
    }
}

/// A POST on a new connection, so that the Ingress proxy cannot hide a lost response by repeating the request.
fn request(address: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream
        .write_all(b"POST / HTTP/1.1\r\nhost: web.test\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;

    match response.split_once("\r\n\r\n") {
        Some((head, pod)) if head.starts_with("HTTP/1.1 200") && pod.starts_with("web-") => Ok(pod.into()),
        _ => Err(io::Error::other(format!("unexpected response {response:?}"))),
    }
}
