//! skein's side of the comparison: a Deployment on the first three hosts.

use serde_json::{Value, json};

use super::{JOB_PARALLELISM, JOB_PODS, NODES, Orchestrator, Replica, UPDATE_BATCH};
use crate::Host;
use crate::bench::{BenchError, Cluster, fifty, pod_cost, start};

const APP: &str = "web";

pub struct Skein<'a> {
    pub cluster: &'a Cluster,
}

impl Orchestrator for Skein<'_> {
    fn name(&self) -> &'static str {
        "skein"
    }

    fn hosts(&self) -> &[Host] {
        &self.cluster.testbed.hosts()[..NODES]
    }

    fn leader(&self) -> Result<usize, BenchError> {
        self.cluster.leader_index()
    }

    fn create(&self, replicas: usize) -> Result<(), BenchError> {
        let mut deployment = start::deployment(&self.cluster.image, APP, replicas as u32);
        deployment["spec"]["strategy"] =
            json!({"rollingUpdate": {"maxSurge": UPDATE_BATCH, "maxUnavailable": 0}});
        deployment["spec"]["template"]["metadata"]["labels"]["version"] = json!("0");

        self.cluster.api(0).post(start::DEPLOYMENTS, &deployment)?;
        Ok(())
    }

    fn change(&self, replicas: usize, version: u32) -> Result<(), BenchError> {
        let template = json!({"metadata": {"labels": {"version": version.to_string()}}});
        let patch = json!({"spec": {"replicas": replicas, "template": template}});

        self.cluster.api(0).merge(&format!("{}/{APP}", start::DEPLOYMENTS), &patch)?;
        Ok(())
    }

    fn remove(&self) -> Result<(), BenchError> {
        self.cluster.delete_deployment(APP)
    }

    fn replicas(&self, queried_node: usize) -> Result<Vec<Replica>, BenchError> {
        let path = format!("/api/v1/namespaces/default/pods?resourceVersion=0&labelSelector=app%3D{APP}");
        let list = self.cluster.api(queried_node).get(&path)?;

        let is_running = |pod: &&Value| {
            pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null()
        };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
        let pods = list["items"].as_array().into_iter().flatten().filter(is_running);

        let replicas = pods.map(|pod| Replica {
            id: text(&pod["metadata"]["uid"]),
            host: text(&pod["spec"]["nodeName"]),
            version: text(&pod["metadata"]["labels"]["version"]).parse().unwrap_or(0),
        });
        Ok(replicas.collect())
    }

    fn complete_job(&self) -> Result<(), BenchError> {
        pod_cost::complete(
            self.cluster,
            &pod_cost::job(&self.cluster.image, "job", JOB_PODS, JOB_PARALLELISM),
        )
    }

    fn rejoin(&self, node: usize) -> Result<(), BenchError> {
        let host = self.cluster.host(node);
        host.start_agent()?;

        self.cluster.wait_until("the node to be ready again", || {
            let status = self.cluster.status(node)?;
            let mut members = status["members"].as_array().into_iter().flatten();

            Ok(status["leader"].is_string()
                && members.all(|member| member["state"] == "alive")
                && fifty::ready_status(self.cluster, (node + 1) % NODES, host.name())? == "True")
        })
    }
}
