//! `skein cordon`, `uncordon` and `drain`: emptying a node before maintenance.

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::commands::{CommandError, words};

/// `skein cordon`, `uncordon` and `drain`, with kubectl's words.
#[derive(Debug, Args)]
pub struct Machines {
    /// Their names; node/NAME does as well.
    #[arg(required = true)]
    names: Vec<String>,
}

impl Machines {
    fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| name.strip_prefix("node/").unwrap_or(name))
    }

    pub async fn cordon(self, client: &Client) -> Result<(), CommandError> {
        for name in self.names() {
            let patch = json!({"spec": {"unschedulable": true}}).to_string().into_bytes();
            let path = words::path(words::kind("node")?, "", name);
            client.ask(Method::PATCH, &path, "application/merge-patch+json", patch).await?;
            println!("node/{name} cordoned");
        }
        Ok(())
    }

    pub async fn uncordon(self, client: &Client) -> Result<(), CommandError> {
        for name in self.names() {
            mark(client, name, false).await?;
            println!("node/{name} uncordoned");
        }
        Ok(())
    }
}

#[derive(Debug, Args)]
pub struct Drain {
    #[command(flatten)]
    machines: Machines,
    /// Also pods that nothing replaces: they are gone.
    #[arg(long)]
    force: bool,
    /// So it is always; taken for kubectl's users.
    #[arg(long, hide = true)]
    ignore_daemonsets: bool,
    /// The same.
    #[arg(long, hide = true, alias = "delete-local-data")]
    delete_emptydir_data: bool,
}

impl Drain {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        for name in self.machines.names() {
            drain(client, name, self.force).await?;
        }
        Ok(())
    }
}

/// Marks a node as being drained, or no longer.
pub(super) async fn mark(client: &Client, name: &str, drained: bool) -> Result<(), CommandError> {
    let patch = json!({
        "metadata": {"annotations": {"skein.dev/drain": if drained { json!("true") } else { Value::Null }}},
        "spec": {"unschedulable": if drained { json!(true) } else { Value::Null }},
    });
    let path = format!("/api/v1/nodes/{name}");
    client.ask(Method::PATCH, &path, "application/merge-patch+json", patch.to_string().into_bytes()).await?;
    Ok(())
}

/// The pods of a node, without those of DaemonSets: these belong to their machine, and would come back.
pub(super) async fn pods_of(client: &Client, name: &str) -> Result<Vec<Value>, CommandError> {
    let list = client.get(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{name}")).await?;
    let mut pods = list["items"].as_array().cloned().unwrap_or_default();
    let belongs = |owner: &Value| owner["controller"] == true && owner["kind"] == "DaemonSet";
    pods.retain(|pod| !pod["metadata"]["ownerReferences"].as_array().into_iter().flatten().any(belongs));
    Ok(pods)
}

/// Between two looks at pods that are ending.
const LOOK: std::time::Duration = std::time::Duration::from_millis(300);
/// Seconds after its grace period in which a pod's end is written down.
const PATIENCE: i64 = 15;
/// Before a pod is asked again whose disruption budget keeps it.
const BUDGET_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

pub(super) async fn drain(client: &Client, name: &str, force: bool) -> Result<(), CommandError> {
    let pods = pods_of(client, name).await?;
    let text = |pod: &Value, field: &str| pod["metadata"][field].as_str().unwrap_or("").to_string();
    let ended = |pod: &Value| matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    let owned =
        |pod: &Value| pod["metadata"]["ownerReferences"].as_array().is_some_and(|list| !list.is_empty());
    let alone: Vec<String> = pods
        .iter()
        .filter(|pod| !owned(pod) && !ended(pod))
        .map(|pod| format!("{}/{}", text(pod, "namespace"), text(pod, "name")))
        .collect();
    if !alone.is_empty() && !force {
        return Err(CommandError::Usage(format!(
            "nothing would replace these pods: {}; delete them, or add --force",
            alone.join(", ")
        )));
    }
    mark(client, name, true).await?;
    // What was bound to it until then is in the list that is read after the mark.
    let mut moved = 0;
    let mut waits = false;
    for pod in pods_of(client, name).await?.iter().filter(|pod| !ended(pod)) {
        let path = format!("/api/v1/namespaces/{}/pods/{}", text(pod, "namespace"), text(pod, "name"));
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction"}).to_string().into_bytes();
        let place = format!("{path}/eviction");
        let evict = || client.ask(Method::POST, &place, "application/json", eviction.clone());
        let mut answer = evict().await;
        while let Err(error) = &answer
            && error.code() == Some(429)
        {
            if !std::mem::replace(&mut waits, true) {
                println!("Waiting for disruption budgets ('skein get poddisruptionbudgets -A'): {error}");
            }
            tokio::time::sleep(BUDGET_PAUSE).await;
            answer = evict().await;
        }
        // Also of an agent that is older than this command and knows no evictions.
        if answer.as_ref().is_err_and(|error| error.code() == Some(404)) {
            answer = client.ask(Method::DELETE, &path, "application/json", Vec::new()).await;
        }
        match answer {
            Ok(_) => moved += 1,
            // Somebody else was faster: it is gone.
            Err(error) if error.code() == Some(404) => {}
            Err(error) => return Err(error.into()),
        }
    }
    wait_until_left(client, name).await?;
    println!(
        "\"{name}\" is drained: {moved} pods have left it. 'skein node undrain {name}' lets it take part again."
    );
    Ok(())
}

/// Waits for pods to end, each for its own time, and a little longer.
async fn wait_until_left(client: &Client, name: &str) -> Result<(), CommandError> {
    let mut told = false;
    loop {
        let mut left = pods_of(client, name).await?;
        left.retain(|pod| pod["metadata"]["deletionTimestamp"].is_string());
        let ends = left.iter().filter_map(|pod| pod["metadata"]["deletionTimestamp"].as_str()?.parse().ok());
        let Some(last) = ends.max().map(|last: jiff::Timestamp| last.as_second()) else { return Ok(()) };
        if ::agent::clock::wall().as_second() > last + PATIENCE {
            let names: Vec<&str> = left.iter().filter_map(|pod| pod["metadata"]["name"].as_str()).collect();
            return Err(CommandError::Usage(format!(
                "{} should have ended on {name} and did not: 'skein node ls' shows whether its agent answers",
                names.join(", ")
            )));
        }
        if !std::mem::replace(&mut told, true) {
            println!("Waiting for {} pods to end...", left.len());
        }
        tokio::time::sleep(LOOK).await;
    }
}
