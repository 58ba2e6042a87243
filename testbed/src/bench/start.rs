//! Measures the startup time of one pod and of thirty pods.

use std::time::Duration;

use serde_json::{Value, json};

use super::{BenchError, Cluster, summarize, trace};
use crate::clock;

/// The collection of deployments in the namespace `default`.
pub const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// A Deployment whose containers sleep and have no termination grace period.
pub fn deployment(image: &str, name: &str, replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": image, "command": ["sleep", "100000"]}]},
            },
        },
    })
}

/// Watches until `count` pods of an application are running, and returns the milliseconds that this took.
pub fn wait_until_running(
    cluster: &Cluster,
    index: usize,
    app: &str,
    count: usize,
) -> Result<f64, BenchError> {
    let started_at = clock::now();
    let mut running_uids = std::collections::BTreeSet::new();
    let path =
        format!("/api/v1/namespaces/default/pods?watch=true&timeoutSeconds=60&labelSelector=app%3D{app}");
    for event in cluster.api(index).watch(&path)? {
        let pod = &event["object"];
        let uid = pod["metadata"]["uid"].as_str().unwrap_or("").to_string();
        if event["type"] != "DELETED"
            && pod["status"]["phase"] == "Running"
            && pod["metadata"]["deletionTimestamp"].is_null()
        {
            running_uids.insert(uid);
        } else {
            running_uids.remove(&uid);
        }

        if running_uids.len() == count {
            return Ok(started_at.elapsed().as_secs_f64() * 1000.0);
        }
    }

    Err(BenchError::Timeout {
        what: format!("{count} running pods"),
        timeout: Duration::from_secs(60),
        logs: cluster.directory.clone(),
    })
}

/// Measures the time from creating a one-replica Deployment until it is Running, with the image already present.
pub fn measure_startup(cluster: &Cluster) -> Result<(), BenchError> {
    let mut times = Vec::new();
    for round in 0..20 {
        let name = format!("one{round}");
        let started_at = clock::now();
        cluster.api(0).post(DEPLOYMENTS, &deployment(&cluster.image, &name, 1))?;
        wait_until_running(cluster, 0, &name, 1)?;
        times.push(started_at.elapsed().as_secs_f64() * 1000.0);
        cluster.delete_deployment(&name)?;
    }

    println!("deployment of one replica, apply to Running: {}", summarize(times.clone()));
    if let Some((round, slowest_ms)) = times.iter().enumerate().max_by(|a, b| a.1.total_cmp(b.1)) {
        trace::print(cluster, &format!("one{round}-"), *slowest_ms);
    }

    Ok(())
}

/// Measures scaling from one replica to thirty.
pub fn measure_scaling(cluster: &Cluster) -> Result<(), BenchError> {
    let mut times = Vec::new();
    for round in 0..3 {
        let name = format!("many{round}");
        cluster.api(0).post(DEPLOYMENTS, &deployment(&cluster.image, &name, 1))?;
        wait_until_running(cluster, 0, &name, 1)?;

        let started_at = clock::now();
        cluster.api(0).merge(&format!("{DEPLOYMENTS}/{name}"), &json!({"spec": {"replicas": 30}}))?;
        wait_until_running(cluster, 0, &name, 30)?;
        times.push(started_at.elapsed().as_secs_f64() * 1000.0);
        cluster.delete_deployment(&name)?;
    }

    println!("scale 1 to 30 over three hosts: {}", summarize(times.clone()));
    if let Some((round, slowest_ms)) = times.iter().enumerate().max_by(|a, b| a.1.total_cmp(b.1)) {
        trace::print(cluster, &format!("many{round}-"), *slowest_ms);
    }

    Ok(())
}
