//! Runs `skein stack deploy` and `skein stack rm` for the pages, so that they do exactly what the commands do.

use clap::Parser;
use docker_compat::stack::check_name;
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::docker::stack::Stack;
use crate::commands::docker::stack::deploy::{ConsoleInput, Deploy};
use crate::output::capture::Transcript;

#[derive(Parser)]
struct CommandLine {
    #[command(subcommand)]
    stack: Stack,
}

#[derive(Parser)]
struct DeployCommandLine {
    #[command(flatten)]
    deploy: Deploy,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeployRequest {
    name: String,
    text: String,
    /// Lines of `NAME=VALUE`.
    variables: String,
    is_dry_run: bool,
    /// The services that the user has agreed to delete.
    confirmed_deletions: Option<Vec<String>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DeployReport {
    /// What the command has printed. After an error, they show what it had already changed.
    lines: Vec<String>,
    error: Option<String>,
    /// Those that the file no longer has.
    deleted_services: Vec<String>,
}

pub async fn deploy(client: &Client, namespace: &str, request: &DeployRequest) -> DeployReport {
    let work = async {
        let command = parse_deploy(namespace, request).map_err(CommandError::InvalidValue)?;
        let input = ConsoleInput {
            text: &request.text,
            variables: &request.variables,
            confirmed_deletions: request.confirmed_deletions.as_deref(),
        };
        command.run_upload(client, input).await
    };

    let transcript = Transcript::default();
    let result = transcript.record(work).await;

    let error = result.as_ref().err().map(ToString::to_string);
    DeployReport { lines: transcript.lines(), error, deleted_services: result.unwrap_or_default() }
}

fn parse_deploy(namespace: &str, request: &DeployRequest) -> Result<Deploy, String> {
    let name = check_name(&request.name).map_err(|advice| format!("invalid stack name: {advice}"))?;

    let mut words = vec!["deploy", "--namespace", namespace, &name];
    if request.is_dry_run {
        words.push("--dry-run");
    }

    DeployCommandLine::try_parse_from(words).map(|line| line.deploy).map_err(|error| error.to_string())
}

/// Returns the lines that the command has printed.
pub async fn remove(client: &Client, namespace: &str, name: &str) -> Result<Vec<String>, String> {
    let command = parse_removal(namespace, name)?;
    let transcript = Transcript::default();
    transcript.record(command.run(client)).await.map_err(|error| error.to_string())?;

    Ok(transcript.lines())
}

fn parse_removal(namespace: &str, name: &str) -> Result<Stack, String> {
    let words = ["stack", "rm", "--namespace", namespace, "--", name];
    CommandLine::try_parse_from(words).map(|line| line.stack).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_removes_one_stack() {
        assert!(matches!(parse_removal("shop", "web"), Ok(Stack::Rm { stacks, .. }) if stacks == ["web"]));
    }
}
