//! Runs `skein drain` for the pages, so that they have the command's safeguards and messages.
//!
//! A drain outlives its page, and ends with the console.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use clap::Parser;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::commands::cluster::Drain;
use crate::output::capture::Transcript;

/// The flags that a page may set, as the words of its query.
const FLAGS: [&str; 4] = ["force", "move-volumes", "skip-images", "allow-degraded"];

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    drain: Drain,
}

enum Outcome {
    Drained,
    Stopped,
    Failed(String),
}

struct Run {
    transcript: Transcript,
    outcome: Arc<OnceLock<Outcome>>,
    task: JoinHandle<()>,
}

/// The last drain of each node.
#[derive(Default)]
pub struct Drains(BTreeMap<String, Run>);

impl Drains {
    pub fn start(&mut self, client: Client, node: &str, query: &str) -> Result<(), String> {
        let drain = parse(node, query)?;
        if self.0.get(node).is_some_and(|run| run.outcome.get().is_none()) {
            return Err(format!("{node} is already being drained"));
        }

        let transcript = Transcript::default();
        let outcome = Arc::new(OnceLock::new());
        let task = tokio::task::spawn_local({
            let transcript = transcript.clone();
            let outcome = Arc::clone(&outcome);
            async move {
                let _ = outcome.set(match transcript.record(drain.run(&client)).await {
                    Ok(()) => Outcome::Drained,
                    Err(error) => Outcome::Failed(error.to_string()),
                });
            }
        });

        self.0.insert(node.into(), Run { transcript, outcome, task });
        Ok(())
    }

    /// Stops a running drain, as Ctrl-C stops the command. Forgets one that has ended.
    pub fn stop(&mut self, node: &str) {
        let Some(run) = self.0.get(node) else { return };
        run.task.abort();

        let had_ended = run.outcome.set(Outcome::Stopped).is_err();
        if had_ended {
            self.0.remove(node);
        }
    }

    pub fn status(&self) -> Value {
        let runs = self.0.iter().map(|(node, run)| {
            let (state, error) = match run.outcome.get() {
                None => ("running", ""),
                Some(Outcome::Drained) => ("drained", ""),
                Some(Outcome::Stopped) => ("stopped", ""),
                Some(Outcome::Failed(error)) => ("failed", error.as_str()),
            };
            json!({"node": node, "state": state, "error": error, "lines": run.transcript.lines()})
        });

        runs.collect()
    }
}

fn parse(node: &str, query: &str) -> Result<Drain, String> {
    let mut words = vec!["drain".to_string(), node.to_string()];
    for flag in query.split('&').filter(|flag| !flag.is_empty()) {
        if !FLAGS.contains(&flag) {
            return Err(format!("unknown option \"{flag}\": a drain takes {}", FLAGS.join(", ")));
        }
        words.push(format!("--{flag}"));
    }

    CommandLine::try_parse_from(words).map(|line| line.drain).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_sets_only_the_listed_flags_of_one_node() {
        assert!(parse("host1", "").is_ok());
        assert!(parse("host1", &FLAGS.join("&")).is_ok());
        for query in ["timeout=1", "force=false", "force&host2", "help"] {
            assert!(parse("host1", query).unwrap_err().starts_with("unknown option"), "{query}");
        }
    }
}
