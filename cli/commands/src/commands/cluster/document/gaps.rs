//! What an apply or a diff has left open: the machines that are down, were not checked, or lack programs.

use std::collections::BTreeMap;
use std::process::ExitCode;

use api::skein_v1::{Endpoint, MemberState};

use super::machines::{Plan, Step};
use super::survey::Survey;
use crate::client::Client;
use crate::commands::cluster::ClusterStatus;

/// The exit code with `--strict`.
const EXIT_INCOMPLETE: u8 = 3;

/// A phrase for each machine, by name.
#[derive(Debug, Default)]
pub struct Gaps(BTreeMap<String, String>);

impl Gaps {
    pub fn add_unchecked(&mut self, name: &str) {
        self.0.insert(name.into(), "was not checked".into());
    }

    pub fn add_skipped(&mut self, survey: &Survey<'_>, plan: &Plan) {
        for (index, step) in plan.steps.iter().enumerate() {
            if *step == Step::Skip {
                self.add_unchecked(&survey.machine(index).name.0);
            }
        }
    }

    pub fn add_lack(&mut self, name: &str, packages: &[&str]) {
        self.0.insert(name.into(), format!("lacks {}", packages.join(", ")));
    }

    /// Includes the nodes that the file does not list.
    pub async fn add_down_nodes(&mut self, client: &Client) {
        // A setting may have ended this client's access.
        let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await.unwrap_or_default();

        for member in status.members {
            let phrase = match member.state {
                MemberState::Alive => continue,
                MemberState::Dead => "is down",
                _ => "does not respond",
            };
            self.0.insert(member.name, phrase.into());
        }
    }

    /// The last line of the output.
    pub fn summary(&self) -> Option<String> {
        let phrases: Vec<String> = self.0.iter().map(|(name, phrase)| format!("{name} {phrase}")).collect();
        (!phrases.is_empty()).then(|| format!("Incomplete: {}.", phrases.join("; ")))
    }

    pub fn exit_code(&self, is_strict: bool, otherwise: ExitCode) -> ExitCode {
        if is_strict && !self.0.is_empty() { EXIT_INCOMPLETE.into() } else { otherwise }
    }
}
