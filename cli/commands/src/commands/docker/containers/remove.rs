//! `skein rm`: removes containers. On a terminal, it asks before a list reaches beyond this node's own containers.

use std::io::{IsTerminal, stdin, stdout};

use api::Object;
use api::containers::lifecycle;
use clap::Args;
use docker_compat::lookup;
use serde_json::Value;

use super::{
    Action, MAX_CONCURRENT_STOPS, Named, OPTIONAL_RESPONSE_TIMEOUT, delete, for_each_container, is_up, names,
    report_failures, stop_and_wait,
};
use crate::client::Client;
use crate::commands::docker::run::{is_lost, select_node};
use crate::commands::kubernetes::resources;
use crate::commands::pods::is_container;
use crate::commands::{CommandError, if_allowed};
use crate::output;

/// The number of containers that the prompt lists.
const MAX_LISTED: usize = 20;

#[derive(Debug, Args)]
pub struct Rm {
    /// Remove the container even if it is running.
    #[arg(short, long)]
    force: bool,
    /// Also remove the container's anonymous volumes.
    #[arg(short, long)]
    volumes: bool,
    /// Do not ask before removing other nodes' containers or a workload's pods.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    named: Named,
}

impl Rm {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if !self.yes && stdin().is_terminal() && stdout().is_terminal() {
            self.confirm(client).await?;
        }

        let mut failures = for_each_container(client, &self.named, MAX_CONCURRENT_STOPS, async |pod| {
            self.remove(client, &pod).await
        })
        .await;
        failures.retain(|error| {
            !(self.force && matches!(error, CommandError::Client(error) if error.code() == Some(404)))
        });

        report_failures(failures)
    }

    async fn confirm(&self, client: &Client) -> Result<(), CommandError> {
        let list = if_allowed(client.get(&resources::kind("pods")?.path(Some(&self.named.namespace))).await)?;
        let pods = list.as_ref().and_then(|list| list["items"].as_array()).map_or(&[][..], Vec::as_slice);
        let foreign = foreign(pods, &self.named.containers, select_node(client, None).await?.as_deref());
        let mut lines: Vec<String> =
            foreign.iter().take(MAX_LISTED).map(|line| format!("\n  {line}")).collect();
        if foreign.len() > MAX_LISTED {
            lines.push(format!("\n  and {} more", foreign.len() - MAX_LISTED));
        }

        let question =
            format!("This will remove containers of other nodes or of workloads:{}", lines.concat());
        if foreign.is_empty() || output::is_confirmed(&question)? {
            return Ok(());
        }

        Err(CommandError::Failed(
            "nothing was removed: 'skein ps -aq --node' lists only this node's containers".into(),
        ))
    }

    async fn remove(&self, client: &Client, pod: &Value) -> Result<(), CommandError> {
        let name = names::display_name(pod);
        let node = pod["spec"]["nodeName"].as_str().unwrap_or("");

        if is_lost(pod) && !self.force {
            return Err(CommandError::Failed(format!(
                "container {name} is on node {node}, which is unreachable: wait for the node, or use 'skein rm -f {name}'"
            )));
        }

        if is_up(pod) && !self.force {
            let state = if lifecycle::is_paused(&Object(pod.clone())) { "paused" } else { "running" };
            return Err(CommandError::Failed(format!(
                "container {name} is {state}: stop it with 'skein stop {name}', or use 'skein rm -f {name}'"
            )));
        }

        if is_up(pod) && is_container(pod) {
            // Free the ports and volumes for the next container.
            let kill_result =
                tokio::time::timeout(OPTIONAL_RESPONSE_TIMEOUT, stop_and_wait(client, pod, Action::Kill))
                    .await;
            if kill_result.is_err() || is_lost(pod) {
                let effect = if is_lost(pod) {
                    "it may run until the node is reachable"
                } else {
                    "its ports and volumes may still be in use"
                };
                output::warn(&format!("node {node} has not confirmed that {name} has stopped: {effect}"));
            }
        }

        delete(client, pod, self.volumes).await
    }
}

/// Describes the named containers that belong to a workload or are not on `local_node`. One container that the user named
/// explicitly needs no confirmation.
fn foreign(pods: &[Value], words: &[String], local_node: Option<&str>) -> Vec<String> {
    let matches = words.iter().filter_map(|word| Some((word, lookup::find(pods.iter(), word).ok()??)));
    let candidates = matches.filter(|(word, pod)| words.len() > 1 || !lookup::is_named(pod, word));
    let descriptions = candidates.filter_map(|(_, pod)| {
        let name = names::display_name(pod);
        let owner = &pod["metadata"]["ownerReferences"][0];
        match (owner["kind"].as_str().zip(owner["name"].as_str()), pod["spec"]["nodeName"].as_str()) {
            (Some((kind, owner)), _) => Some(format!("{name} of {kind} {owner}")),
            (None, Some(node)) if local_node != Some(node) => Some(format!("{name} on {node}")),
            _ => None,
        }
    });

    descriptions.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_list_with_foreign_containers_needs_confirmation() {
        let pod = |name: &str, node: &str| json!({"metadata": {"name": name, "uid": format!("0{name}")}, "spec": {"nodeName": node}});
        let mut pods = [pod("a", "host1"), pod("b", "host2"), pod("c", "host1")];
        pods[2]["metadata"]["ownerReferences"] = json!([{"kind": "Job", "name": "fill"}]);

        let listed = |words: &[&str]| {
            foreign(&pods, &words.iter().map(ToString::to_string).collect::<Vec<_>>(), Some("host1"))
        };
        assert_eq!(listed(&["a", "b", "c", "none"]), ["b on host2", "c of Job fill"]);
        assert_eq!(listed(&["0b"]), ["b on host2"]);
        assert!(listed(&["b"]).is_empty() && listed(&["a", "0a"]).is_empty());
    }
}
