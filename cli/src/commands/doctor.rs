//! `skein doctor`: whether machines have what a cluster needs.
//!
//! Decides who looks: in a cluster every member's agent, before that this process.

use std::process::ExitCode;

use agent::doctor::{self, Finding};
use clap::Args;

use super::CommandError;
use crate::client::{Client, ClientError};
use crate::output;

#[derive(Debug, Args)]
pub struct Doctor {
    /// Before joining: a member to try the way to, as IP or IP:PORT.
    address: Option<String>,
}

impl Doctor {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(CommandError::Usage("only root may look at all this: type it with 'sudo'".into()));
        }
        let wrong = || CommandError::Usage("write a member's address as IP or IP:PORT".into());
        let member =
            self.address.map(|text| agent::start::parse_address(&text).ok_or_else(wrong)).transpose()?;
        let machines = match of_members(client, false).await {
            Ok(machines) => machines,
            Err(error) => {
                let (config, is_outside) = (agent::Config::default(), error.code() == Some(503));
                let mut found = doctor::machine::examine(&config).await;
                found.extend((error.code() != Some(404)).then(|| doctor::machine::own_ports(&config)));
                found.push(Finding::of("agent", match error.code() {
                    Some(404) => Err("it is older than this command, which looks at this machine only: 'skein upgrade FILE'".into()),
                    _ if is_outside => Ok("waits for 'skein init' or 'skein join'".into()),
                    _ => Err(error.to_string().replace("\n ", ";")),
                }));
                if let Some(mesh) = member {
                    found.extend(
                        doctor::Peer {
                            name: mesh.ip().to_string(),
                            mesh,
                            api_port: config.api_port,
                            overlay: None,
                        }
                        .examine()
                        .await,
                    );
                }
                vec![("this machine".into(), found)]
            }
        };
        for (name, findings) in &machines {
            println!("{name}");
            for Finding { topic, is_fault, text } in findings {
                println!("  {:<5} {topic:<9} {text}", if *is_fault { "FAULT" } else { "ok" });
            }
        }
        let has_faults = machines.iter().flat_map(|(_, findings)| findings).any(|finding| finding.is_fault);
        Ok(u8::from(has_faults).into())
    }
}

/// Warns of what is wrong between a new member and the others.
pub async fn after_joining(client: &Client) {
    for (name, findings) in of_members(client, true).await.unwrap_or_default() {
        findings
            .iter()
            .filter(|finding| finding.is_fault)
            .for_each(|finding| output::warn(&format!("seen from {name}: {}", finding.text)));
    }
}

async fn of_members(client: &Client, is_new: bool) -> Result<Vec<(String, Vec<Finding>)>, ClientError> {
    let answer = client.get(&format!("/skein/v1/doctor?joined={is_new}")).await?;
    serde_json::from_value(answer).map_err(|error| ClientError::Nonsense(error.to_string()))
}
