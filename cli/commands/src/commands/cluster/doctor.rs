//! `skein doctor`: checks that nodes meet the cluster's requirements.
//!
//! The agents run the checks, because they know their own flags. If no agent is running, this process runs them.

mod bundle;
mod redact;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use api::skein_v1::Endpoint;
use api::skein_v1::doctor::Finding;
use clap::Args;
use serde_json::json;

use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::listing::ListOutput;
use crate::{output, platform};

#[derive(Debug, Args)]
pub struct Doctor {
    /// Before joining: also test connectivity to this node, given as for 'skein join'.
    address: Option<String>,
    /// Write the results and other diagnostics, without secrets, to a new .tar.gz file.
    #[arg(long, value_name = "FILE", conflicts_with = "output")]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    output: ListOutput,
}

impl Doctor {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        if client.is_remote() && self.address.is_some() {
            return Err(CommandError::Failed(if platform::current().can_be_node() {
                "an address is checked from this machine: run the command as root, without --kubeconfig and --context".into()
            } else {
                platform::needs_node("checking an address")
            }));
        }

        if !client.is_remote() && !nix::unistd::geteuid().is_root() {
            return Err(CommandError::Failed(
                "these checks require root: run the command with 'sudo', or check a cluster with --kubeconfig".into(),
            ));
        }

        let member = self.address.as_deref().map(super::resolve_mesh_address).transpose()?;
        if let Some(path) = &self.bundle {
            let checks =
                async { Ok(report(&Self::check(client, member).await.map_err(|error| error.to_string())?)) };
            bundle::write(client, path, checks).await?;
            return Ok(ExitCode::SUCCESS);
        }

        let nodes = Self::check(client, member).await?;
        let sections: Vec<_> =
            nodes.iter().map(|(name, findings)| json!({"name": name, "findings": findings})).collect();
        self.output.print(&sections, || report(&nodes));

        let has_faults = nodes.iter().flat_map(|(_, findings)| findings).any(|finding| finding.is_fault);
        Ok(u8::from(has_faults).into())
    }

    async fn check(
        client: &Client,
        member: Option<SocketAddr>,
    ) -> Result<Vec<(String, Vec<Finding>)>, CommandError> {
        let mut nodes = match check_members(client, false).await {
            Ok(nodes) => nodes,
            Err(error) if client.is_remote() => return Err(error.into()),
            Err(error) if error.code() == Some(404) => {
                let old_agent_message = "the agent is older than this command, so only this node is checked: run 'skein upgrade FILE'";
                let mut nodes = platform::current().check_machine(old_agent_message.into()).await?;
                // The running agent holds the ports.
                nodes[0].1.retain(|finding| finding.topic != "ports");
                nodes
            }
            Err(error) => platform::current().check_machine(error.to_string().replace("\n ", ";")).await?,
        };

        nodes.sort_by(|a, b| a.0.cmp(&b.0));

        if let Some(mesh) = member {
            nodes.push((
                format!("this machine to {}", mesh.ip()),
                platform::current().check_peer(mesh).await?,
            ));
        }

        Ok(nodes)
    }
}

fn report(nodes: &[(String, Vec<Finding>)]) -> String {
    let mut report = String::new();
    for (name, findings) in nodes {
        report += &format!("{name}\n");

        for Finding { topic, is_fault, is_note, text } in findings {
            let verdict = match (is_fault, is_note) {
                (true, _) => "FAULT",
                (false, true) => "note",
                (false, false) => "ok",
            };
            report += &format!("  {verdict:<5} {topic:<9} {}\n", break_before_command(text));
        }
    }

    report
}

/// Warns about problems between a newly joined node and the others.
pub async fn warn_after_joining(client: &Client) {
    for (name, findings) in check_members(client, true).await.unwrap_or_default() {
        let is_urgent =
            |finding: &&Finding| finding.is_fault || (finding.is_note && finding.topic == "latency");
        for finding in findings.iter().filter(is_urgent) {
            output::warn(&format!("seen from {name}: {}", break_before_command(&finding.text)))
        }
    }
}

/// Puts a long command on its own line, so that it can be copied.
fn break_before_command(text: &str) -> String {
    text.replacen(" with: ", " with:\n        ", 1)
}

async fn check_members(
    client: &Client,
    has_just_joined: bool,
) -> Result<Vec<(String, Vec<Finding>)>, ClientError> {
    client.fetch(&Endpoint::Doctor.with_query(&format!("joined={has_just_joined}"))).await
}
