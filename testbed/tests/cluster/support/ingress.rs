//! Ingresses, their certificates and a client for them.

use serde_json::{Value, json};

use crate::support::services::apply_service;
use crate::support::shell::sh;
use crate::support::world::{World, web_deployment};

/// Routes `NAME.test` to the Service of that name.
pub fn ingress(name: &str, annotations: Value, tls: Value) -> Value {
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}});
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name, "annotations": annotations},
        "spec": {"tls": tls, "rules": [{"host": format!("{name}.test"), "http": {"paths": [path]}}]},
    })
}

pub fn web_tls_spec() -> Value {
    json!([{"hosts": ["web.test"], "secretName": "web-tls"}])
}

pub fn deploy_web(world: &World, replicas: u32) {
    let mut web = web_deployment("web", replicas);
    web["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(2);
    web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});
    world.apply(0, &web);
    apply_service(world, "web", json!({}));
    sh(world, 0, "skein rollout status deployment/web");
}

/// Runs curl outside the cluster, with every name resolved to `address`. Returns both outputs.
pub fn curl_outside(world: &World, address: &str, flags: &str) -> String {
    world
        .testbed
        .outside()
        .run(["sh", "-c", &format!("curl -sS -m 20 --noproxy '*' --connect-to ::{address}: {flags} 2>&1")])
        .unwrap()
        .stdout
}

/// Writes /srv/NAME.crt and /srv/NAME.key.
pub fn write_certificate(world: &World, name: &str, alt_names: &str) {
    let key_options = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext basicConstraints=CA:FALSE";
    sh(
        world,
        0,
        &format!(
            "cd /srv && openssl req -x509 {key_options} -subj /CN={name} -addext subjectAltName={alt_names} -out {name}.crt -keyout {name}.key"
        ),
    );
}

pub fn until_event(world: &World, text: &str) {
    world.until(text, || sh(world, 0, "skein events").contains(text));
}
