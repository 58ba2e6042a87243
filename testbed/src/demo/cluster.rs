//! Queries the demo's cluster with the `skein` command.

use std::ops::Deref;
use std::time::Duration;

use serde_json::Value;

use super::DemoError;
use super::transcript::Transcript;
use crate::images::{Flavor, Images};
use crate::scenario::session::{COMMAND_LIMIT, OnNodes, Session, json_items};

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Cluster<'t> {
    pub session: Session,
    pub transcript: &'t Transcript,
    pub flavor: Flavor,
}

impl Deref for Cluster<'_> {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

/// A pod as `skein get pods` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub node: String,
    pub address: String,
    pub ready: bool,
    /// Id, start time and restarts of its first container.
    pub container: (String, String, u64),
}

impl Cluster<'_> {
    /// Verifies that the cluster has formed, and loads the images on the first node.
    pub fn prepare(&self, images: &Images) -> Result<(), DemoError> {
        self.transcript.step("three nodes, three voters", || Ok((self.wait_for_three_voters()?, ())))?;
        self.transcript.step("skein image load, on host1 only", || Ok((self.load_images(images)?, ())))
    }

    pub fn node_names(&self) -> Vec<String> {
        self.cluster.nodes().into_iter().map(|node| node.name).collect()
    }

    pub fn apply(&self, host: &str, manifest: String) -> Result<String, DemoError> {
        Ok(self
            .cluster
            .run(host, &["skein", "apply", "-f", "-"], manifest.as_bytes(), COMMAND_LIMIT)?
            .ok()?)
    }

    /// An application's pods, except those that are being deleted.
    pub fn pods(&self, from: &str, app: &str) -> Result<Vec<Pod>, DemoError> {
        let list = self.json(from, &["get", "pods", "-l", &format!("app={app}")])?;
        let items = list["items"].as_array().into_iter().flatten();
        Ok(items.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).map(Pod::from_json).collect())
    }

    /// The leader, according to the node `from`.
    pub fn leader(&self, from: &str) -> Result<Option<String>, DemoError> {
        let status = self.json(from, &["cluster", "status"])?;
        Ok(status["leader"].as_str().filter(|name| !name.is_empty()).map(str::to_owned))
    }

    fn wait_for_three_voters(&self) -> Result<String, DemoError> {
        let hosts = self.node_names();
        let leaders = hosts.iter().map(|host| {
            self.wait(&format!("three nodes alive and three voters, seen by {host}"), JOIN_TIMEOUT, || {
                let status = self.json(host, &["cluster", "status"])?;
                let voter_count = status["voters"].as_array().map_or(0, Vec::len);
                let members = json_items(&status["members"]);
                let alive_count = members.filter(|member| member["state"] == "alive").count();
                let leader = status["leader"].as_str().unwrap_or("").to_owned();
                let is_formed =
                    voter_count == hosts.len() && alive_count == hosts.len() && !leader.is_empty();

                Ok(if is_formed {
                    Ok(leader)
                } else {
                    Err(format!("{alive_count} alive, {voter_count} voters, leader {leader:?}"))
                })
            })
        });

        let leaders: Vec<String> = leaders.collect::<Result<_, _>>()?;
        Ok(format!("{} is the leader", leaders.first().map_or("nobody", String::as_str)))
    }

    fn load_images(&self, images: &Images) -> Result<String, DemoError> {
        let mut holders = String::new();
        for archive in [&images.web, &images.store] {
            let bytes = std::fs::read(archive)?;
            let output =
                self.cluster.run("host1", &["skein", "image", "load"], &bytes, COMMAND_LIMIT)?.ok()?;
            holders = output.trim().rsplit_once(" on ").map_or(output.clone(), |(_, on)| on.to_owned());
        }

        Ok(format!("synced on {holders}"))
    }
}

impl Pod {
    fn from_json(pod: &Value) -> Pod {
        let text = |pointer: &str| pod.pointer(pointer).and_then(Value::as_str).unwrap_or("").to_owned();
        let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        let mut ready_conditions = conditions.filter(|condition| condition["type"] == "Ready");
        let status = "/status/containerStatuses/0";
        let restarts = pod.pointer(&format!("{status}/restartCount")).and_then(Value::as_u64);
        let started_at = text(&format!("{status}/state/running/startedAt"));

        Pod {
            name: text("/metadata/name"),
            node: text("/spec/nodeName"),
            address: text("/status/podIP"),
            ready: ready_conditions.any(|condition| condition["status"] == "True"),
            container: (text(&format!("{status}/containerID")), started_at, restarts.unwrap_or(0)),
        }
    }
}
