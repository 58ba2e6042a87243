//! `skein cluster check-failover`: prints what would happen if each node died now.

use std::collections::BTreeMap;
use std::process::ExitCode;

use api::skein_v1::{
    Endpoint, FailoverCheck, NodeForecast, PodForecast, QuorumForecast, WorkloadForecast, risk,
};
use clap::Args;

use crate::client::{Client, decode, escape};
use crate::commands::{CommandError, Output};
use crate::output::{self, Format};

/// The exit code if a node has one of the selected risks.
const EXIT_AT_RISK: u8 = 3;

#[derive(Debug, Args)]
pub struct CheckFailover {
    /// Nodes to check, each by itself [default: all].
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Risks that make the exit code 3, separated by commas.
    #[arg(long, value_name = "RISKS", value_delimiter = ',', value_parser = risk::ALL, default_value = "quorum,outage,capacity,data")]
    fail_on: Vec<String>,
    #[command(flatten)]
    output: Output,
}

impl CheckFailover {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        let query: Vec<String> = self.nodes.iter().map(|node| format!("node={}", escape(node))).collect();
        let response = client.get(&Endpoint::Failover.with_query(&query.join("&"))).await?;

        let check: FailoverCheck = decode(response.clone())?;
        if !check.is_current {
            output::warn("the cluster has no quorum now, so this node's state may be outdated");
        }

        match self.output.format {
            Some(Format::Json) => output::raw(&output::json(&response)),
            Some(Format::Yaml) => output::raw(&output::yaml(&response)),
            _ => output::print(&(report(&check.nodes) + &notes(&check))),
        }

        let is_at_risk =
            check.nodes.iter().flat_map(|node| &node.risks).any(|risk| self.fail_on.contains(risk));
        Ok(if is_at_risk { EXIT_AT_RISK.into() } else { ExitCode::SUCCESS })
    }
}

fn report(nodes: &[NodeForecast]) -> String {
    let row = |node: &NodeForecast| {
        let QuorumForecast { holds, voters, remaining } = node.quorum;
        let quorum = format!("{} ({remaining} of {voters})", if holds { "holds" } else { "lost" });
        let risks = if node.risks.is_empty() { "none".into() } else { node.risks.join(", ") };
        if node.is_down {
            vec![node.node.clone(), "-".into(), "-".into(), "already down".into()]
        } else {
            vec![node.node.clone(), node.pods.to_string(), quorum, risks]
        }
    };

    let headers = ["NODE", "PODS", "QUORUM", "RISKS"].map(String::from);
    let mut text = output::layout(&headers, &nodes.iter().map(row).collect::<Vec<_>>());
    for node in nodes {
        let lines = details(node);
        if !lines.is_empty() {
            text += &format!("\nIf {} dies:\n  {}\n", node.node, lines.join("\n  "));
        }
    }

    text
}

fn notes(check: &FailoverCheck) -> String {
    let mut text = String::new();
    for (node, failure) in &check.start_failures {
        text += &format!(
            "\n{node} cannot start pods, so it takes no replacements: {}\n",
            output::one_line(failure)
        );
    }

    text
}

fn details(node: &NodeForecast) -> Vec<String> {
    let mut lines = Vec::new();
    if !node.quorum.holds && !node.is_down {
        lines.push("The quorum is lost: nothing can be changed or replaced until a voter returns".into());
    }
    lines.extend(node.broken_links.clone());

    lines.extend(node.workloads.iter().map(workload));

    // The scheduler's reason is on the line of the workload, if it has one.
    let is_explained =
        |pod: &&PodForecast| node.workloads.iter().any(|workload| workload.reason == pod.reason);
    let mut waiting_counts = BTreeMap::<_, usize>::new();
    for pod in &node.unschedulable {
        let reason = if is_explained(&pod) { String::new() } else { format!(": {}", pod.reason) };
        *waiting_counts.entry((owner(pod), reason)).or_default() += 1;
    }

    for ((owner, reason), count) in waiting_counts {
        let pods = if count == 1 {
            format!("1 pod of {owner} fits")
        } else {
            format!("{count} pods of {owner} fit")
        };
        lines.push(format!("{pods} on no other node{reason}"));
    }

    let displaced_pods = node.displaced.iter();
    lines.extend(
        displaced_pods.map(|pod| format!("Pod {}/{} is stopped: {}", pod.namespace, pod.name, pod.reason)),
    );
    lines.extend(node.volumes.iter().map(|volume| format!("Volume {volume} has no other copy")));
    lines.extend(node.images.iter().map(|image| format!("Image {image} has no other copy")));
    lines.extend(
        node.backup_repository.iter().map(|path| format!("The backup repository {path} is on this node")),
    );

    let has_memory_risk = node.risks.iter().any(|found| found == risk::MEMORY);
    if has_memory_risk && let Some(memory) = node.memory {
        lines.push(format!(
            "Its pods use {} MiB of memory, and would overload the other nodes, which have {} MiB left together",
            memory.needed_bytes >> 20,
            memory.free_bytes >> 20
        ));
    }

    lines
}

fn owner(pod: &PodForecast) -> String {
    pod.workload.replacen('/', &format!(" {}/", pod.namespace), 1)
}

fn workload(workload: &WorkloadForecast) -> String {
    let WorkloadForecast { kind, namespace, name, ready, surviving, recovered, reason, .. } = workload;
    let effect = match (surviving, workload.replaced_after_seconds) {
        (0, None) => "stops and does not return".into(),
        (0, Some(0)) => "stops and is restarted at once".into(),
        (0, Some(seconds)) => format!("stops and is restarted after about {seconds} s"),
        _ => "keeps running".to_string(),
    };

    let count = if (1..*ready).contains(recovered) {
        format!(" with {recovered} of {ready} replicas")
    } else {
        String::new()
    };

    let separator = if reason.is_empty() { "" } else { ": " };
    format!("{kind} {namespace}/{name} {effect}{count}{}{separator}{reason}", hold(workload))
}

fn hold(workload: &WorkloadForecast) -> String {
    match (workload.surviving, workload.replaced_after_seconds, workload.hold_seconds) {
        (0, Some(delay), Some(limit)) if delay < limit => format!("; its clients wait, for up to {limit} s"),
        (0, Some(_), Some(limit)) => format!("; its clients wait only {limit} s, and then fail"),
        _ => String::new(),
    }
}
