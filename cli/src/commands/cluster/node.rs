//! `skein node`: listing, removing, draining and resetting nodes.

use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

use super::drain::{drain, mark, pods_of};
use super::{members, post};
use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::output;

/// The taint with which Kubernetes marks a node that is known to be powered off.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Attempts to update a Node that the leader updates too.
const ATTEMPTS: usize = 5;

#[derive(Debug, Subcommand)]
pub enum Node {
    /// List the members with their state and role.
    Ls,
    /// Take a machine that will not come back off the member list; its key is refused from then on.
    Rm {
        /// The member's name.
        name: String,
        /// Also a machine that is alive.
        #[arg(long)]
        force: bool,
    },
    /// Empty a machine before work on it: nothing new is placed there, its pods are replaced elsewhere, its vote moves if
    /// another machine can take it.
    Drain {
        /// The member's name.
        name: String,
        /// Also pods that nothing replaces: they are gone.
        #[arg(long)]
        force: bool,
    },
    /// Let a drained machine take part again.
    Undrain {
        /// The member's name.
        name: String,
    },
    /// Confirm that an unreachable node is powered off, so that its pods are replaced now
    ConfirmDead {
        /// The node's name. Without it, end the pause on replacing pods that follows many node failures at once.
        name: Option<String>,
    },
    /// Remove every trace of skein from this machine, except its backups and the data of PersistentVolumes; its agent must be stopped.
    Reset {
        /// Where the agent kept everything.
        #[arg(long, default_value = "/var/lib/skein")]
        data: std::path::PathBuf,
        /// Where it kept what a boot forgets.
        #[arg(long, default_value = "/run/skein")]
        run: std::path::PathBuf,
        /// Parent of all containers' cgroups.
        #[arg(long, default_value = "/skein")]
        cgroup_parent: String,
        /// Really do it.
        #[arg(long)]
        yes: bool,
    },
}

impl Node {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Node::Ls => output::print(&members(&client.get("/skein/v1/cluster").await?)),
            Node::Rm { name, force } => remove(client, &name, force).await?,
            Node::Drain { name, force } => drain(client, &name, force).await?,
            Node::Undrain { name } => {
                mark(client, &name, false).await?;
                println!("\"{name}\" takes part again.");
            }
            Node::ConfirmDead { name: Some(name) } => confirm_dead(client, &name).await?,
            Node::ConfirmDead { name: None } => {
                let answer = post(client, "/skein/v1/nodes/confirm-dead", &Value::Null).await?;
                let was_on = answer["brakeWasOn"] == true;
                println!(
                    "{}",
                    if was_on { "Replacing goes on." } else { "Nothing was held back: the brake is not on." }
                );
            }
            Node::Reset { yes: false, .. } => {
                return Err(CommandError::Usage("this removes all containers, images and emptyDir volumes from this machine, its membership, and its copies of the cluster's state, older ones among them. Where no other machine votes, that is all there is: 'skein cluster backup FILE' first. Then add --yes".into()));
            }
            Node::Reset { data, run, cgroup_parent, .. } => {
                ::agent::start::reset::reset(&::agent::Config {
                    data,
                    run,
                    cgroup_parent,
                    ..::agent::Config::default()
                })
                .await
                .map_err(|error| CommandError::Usage(error.to_string()))?;
                println!("This machine is a stranger again.");
            }
        }
        Ok(())
    }
}

async fn remove(client: &Client, name: &str, force: bool) -> Result<(), CommandError> {
    // Read first: the pods may be deleted as soon as the node is.
    let pods = pods_of(client, name).await.unwrap_or_default();
    let path = format!("/skein/v1/nodes/{name}?force={force}");
    client.ask(Method::DELETE, &path, "application/json", Vec::new()).await?;
    println!(
        "\"{name}\" is no longer a member. Join tokens that were printed before do not work any more: 'skein token create' prints another."
    );
    if pods.iter().any(runs_at_most_once) {
        println!(
            "Note: \"{name}\" still has pods of StatefulSets or Jobs. Pods that must run at most once are replaced only after their lease has expired (about 13 s)."
        );
    }
    Ok(())
}

/// Whether this is an unfinished pod of a StatefulSet or a Job.
fn runs_at_most_once(pod: &Value) -> bool {
    let mut owners = pod["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        && owners.any(|owner| matches!(owner["kind"].as_str(), Some("StatefulSet" | "Job")))
}

async fn confirm_dead(client: &Client, name: &str) -> Result<(), CommandError> {
    let path = format!("/api/v1/nodes/{}", escape(name));
    for _ in 0..ATTEMPTS {
        let node = client.get(&path).await?;
        let Some(taints) = out_of_service_taints(&node) else {
            return Err(CommandError::Usage(format!(
                "node \"{name}\" is not unreachable (its Ready condition is not Unknown), so it cannot be confirmed dead: power it off and wait until 'skein node ls' shows it as dead, or move its pods with 'skein node drain {name}'"
            )));
        };
        // With the resource version, the patch fails if the node has returned in the meantime.
        let version = &node["metadata"]["resourceVersion"];
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}}).to_string();
        match client.ask(Method::PATCH, &path, "application/merge-patch+json", patch.into_bytes()).await {
            Err(error) if error.code() == Some(409) => continue,
            written => written?,
        };
        println!("\"{name}\" is confirmed dead: its pods are replaced now.");
        return Ok(());
    }
    Err(CommandError::Usage(format!("node \"{name}\" keeps changing: try again")))
}

/// The node's taints including the out-of-service taint, or `None` if the node is not unreachable.
fn out_of_service_taints(node: &Value) -> Option<Vec<Value>> {
    let conditions = node["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")?;
    let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    if !taints.iter().any(|taint| taint["key"] == OUT_OF_SERVICE && taint["effect"] == "NoExecute") {
        taints.push(json!({"key": OUT_OF_SERVICE, "value": "confirmed-dead", "effect": "NoExecute"}));
    }
    Some(taints)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreachable_node_is_tainted_and_only_once() {
        let node = |ready: &str, taints: &[Value]| json!({"spec": {"taints": taints}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        assert_eq!(out_of_service_taints(&node("True", &[])), None);
        assert_eq!(out_of_service_taints(&node("False", &[])), None);
        let other = json!({"key": "other", "effect": "NoSchedule"});
        let taints = out_of_service_taints(&node("Unknown", std::slice::from_ref(&other))).unwrap();
        assert_eq!(
            taints,
            [other, json!({"key": OUT_OF_SERVICE, "value": "confirmed-dead", "effect": "NoExecute"})]
        );
        assert_eq!(out_of_service_taints(&node("Unknown", &taints)), Some(taints));
    }
}
