//! Runs `skein stack rm` for the pages, so that they remove exactly what the command does.

use clap::Parser;

use crate::client::Client;
use crate::commands::docker::stack::Stack;
use crate::output::capture::Transcript;

#[derive(Parser)]
struct CommandLine {
    #[command(subcommand)]
    stack: Stack,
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
