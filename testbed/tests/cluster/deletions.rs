//! Nothing that is still needed is deleted, what cannot restart is a problem, and a full disk has a way out.

mod disks;
mod latent;
mod needs;

use serde_json::{Value, json};

use crate::support::shell::expect_success;
use crate::support::world::{World, web_deployment};

/// Builds an image that runs like `small:1`, and has a layer of its own.
fn build(world: &World, name: &str, line: &str) {
    let dockerfile = format!("FROM small:1\\nRUN {line}\\n");
    expect_success(
        world,
        0,
        &format!("mkdir -p /srv/empty; printf '{dockerfile}' | skein build -t {name} -f - /srv/empty"),
    );
}

/// A Deployment with one replica, whose pod has these fields, and its container those.
fn deployment_with(name: &str, pod_fields: Value, container_fields: Value) -> Value {
    let mut deployment = web_deployment(name, 1);
    let spec = &mut deployment["spec"]["template"]["spec"];

    for (key, value) in pod_fields.as_object().unwrap() {
        spec[key] = value.clone();
    }
    for (key, value) in container_fields.as_object().unwrap() {
        spec["containers"][0][key] = value.clone();
    }

    deployment
}

fn deployment_of(name: &str, image: &str) -> Value {
    deployment_with(name, json!({}), json!({"image": image}))
}

fn roll_out(world: &World, deployment: &Value) {
    world.apply(0, deployment);
    wait_for_rollout(world, deployment["metadata"]["name"].as_str().unwrap());
}

fn wait_for_rollout(world: &World, name: &str) {
    expect_success(world, 0, &format!("skein rollout status deployment/{name} --timeout 5m"));
}
