//! The steps of a timeline: their syntax, and their execution on a cluster.

use std::str::FromStr;
use std::time::Duration;

use clap::Subcommand;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::cluster::NodeState;
use crate::fault::{Fault, NodeNames};
use crate::report::{EventKind, timestamp};
use crate::session::{RunError, Session};

const STEP_LIMIT: Duration = Duration::from_secs(300);
const DRAIN_LIMIT: &str = "2m";

#[derive(Debug, Clone)]
pub enum Action {
    Fault(Fault),
    Drain(String),
    Undrain(String),
    /// Restarts a workload's pods, without waiting for them.
    Rollout(Vec<String>),
    Apply {
        name: String,
        text: String,
    },
    Skein(Vec<String>),
    /// Changes endpoints and a policy, which every Ready node must follow. The testbed executes it itself.
    CheckFreshness,
}

impl FromStr for Action {
    type Err = String;

    fn from_str(text: &str) -> Result<Action, String> {
        Action::parse(text, &NodeNames::Numbered)
    }
}

impl Action {
    pub fn parse(text: &str, nodes: &NodeNames) -> Result<Action, String> {
        let words = split_words(text)?;
        let (verb, rest) = words.split_first().ok_or("the step is empty")?;
        let is_target = |word: &str| nodes.contains(word) || word.starts_with(char::is_alphabetic);
        match (verb.as_str(), rest) {
            ("drain", [target]) if is_target(target) => Ok(Action::Drain(target.clone())),
            ("undrain", [node]) if nodes.contains(node) => Ok(Action::Undrain(node.clone())),
            ("rollout", [workload, ..]) if workload.contains('/') => Ok(Action::Rollout(rest.to_vec())),
            ("skein", [_, ..]) => Ok(Action::Skein(rest.to_vec())),
            ("check-freshness", []) => Ok(Action::CheckFreshness),
            ("check-freshness", _) => {
                Err(format!("invalid step '{text}': check-freshness takes no arguments"))
            }
            ("isolate", [target]) if !target.contains(',') => {
                let fault = Fault::parse(&format!("partition {target}"), nodes);
                fault.map(Action::Fault).map_err(|error| format!("invalid step '{text}': {error}"))
            }
            ("isolate" | "drain" | "undrain" | "rollout" | "skein" | "apply", _) => Err(format!(
                "invalid step '{text}': use isolate TARGET, drain TARGET, undrain NODE, rollout KIND/NAME, apply FILE or skein ARGUMENTS"
            )),
            _ => Fault::parse(text, nodes).map(Action::Fault).map_err(|error| {
                let is_fault = text.split_whitespace().next().is_some_and(Fault::has_subcommand);
                let other_verbs = if is_fault {
                    ""
                } else {
                    ", or isolate, drain, undrain, rollout, apply, skein or check-freshness"
                };
                format!("invalid step '{text}': {error}{other_verbs}")
            }),
        }
    }
}

/// Splits at white space outside single or double quotes.
fn split_words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    for character in text.chars() {
        match quote {
            Some(open) if character == open => quote = None,
            None if character.is_whitespace() => words.extend(word.take()),
            None if matches!(character, '\'' | '"') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ => word.get_or_insert_default().push(character),
        }
    }

    words.extend(word);
    quote.map_or(Ok(words), |open| Err(format!("the quote {open} is not closed")))
}

impl Action {
    /// Executes the step and records it. Returns the nodes that it affected.
    pub fn execute(&self, session: &Session, rng: &mut StdRng) -> Result<Vec<String>, RunError> {
        let at_ms = session.now_ms();
        let run_maintenance = |text: String, nodes: Vec<String>, args: &[&str]| {
            session.record(at_ms, EventKind::Maintenance, text, nodes.clone());
            Ok(session.cluster.skein(args, STEP_LIMIT).map(|_| nodes)?)
        };

        match self {
            Action::Fault(fault) => {
                let applied = session.cluster.inject(fault, rng)?;
                let words = fault.to_string();
                let verb = words.split(' ').next().unwrap_or_default();
                let kind = match verb {
                    "start" | "resume" | "heal" => EventKind::Repair,
                    "add" | "remove" => EventKind::Maintenance,
                    _ => EventKind::Fault,
                };

                // Healing repairs every node except those that remain stopped.
                let affected_nodes = if verb == "heal" {
                    session.nodes_in(&[NodeState::Running])
                } else {
                    applied.nodes.clone()
                };

                let is_late = kind == EventKind::Fault && session.cluster.injects_late();
                let at_ms = if is_late { session.now_ms() } else { at_ms };
                session.record(at_ms, kind, applied.description, affected_nodes);

                Ok(applied.nodes)
            }
            Action::Drain(target) => {
                let node = resolve_target(session, target, rng)?;
                let args = ["node", "drain", &node, "--timeout", DRAIN_LIMIT];
                run_maintenance(format!("drain {node}"), vec![node.clone()], &args)
            }
            Action::Undrain(node) => {
                run_maintenance(format!("undrain {node}"), vec![node.clone()], &["node", "undrain", node])
            }
            Action::Rollout(words) => {
                let args: Vec<&str> =
                    ["rollout", "restart"].into_iter().chain(words.iter().map(String::as_str)).collect();
                run_maintenance(format!("rollout {}", words.join(" ")), Vec::new(), &args)
            }
            Action::Skein(words) => {
                let args: Vec<&str> = words.iter().map(String::as_str).collect();
                // Only the verb is recorded: the arguments may hold secrets, and reports get shared.
                run_maintenance(format!("skein {}", args[..args.len().min(2)].join(" ")), Vec::new(), &args)
            }
            Action::CheckFreshness => {
                Err(RunError::expected("a test cluster for check-freshness", "there is none"))
            }
            Action::Apply { name, text } => {
                session.record(at_ms, EventKind::Maintenance, format!("apply {name}"), Vec::new());
                Ok(session.cluster.apply(text).map(|()| Vec::new())?)
            }
        }
    }
}

/// Records that a step failed, and returns the line for the report.
pub fn record_failure(session: &Session, error: &RunError) -> String {
    let message = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    session.note(format!("step failed: {message}"));
    format!("at {}: {message}", timestamp(session.now_ms()))
}

fn resolve_target(session: &Session, target: &str, rng: &mut StdRng) -> Result<String, RunError> {
    let mut nodes = session.nodes_in(&[NodeState::Running]);
    let leader = session.cluster.leader();
    match target {
        "leader" => nodes.retain(|node| Some(node) == leader.as_ref()),
        "follower" => nodes.retain(|node| Some(node) != leader.as_ref()),
        "random" => {}
        name => return Ok(name.to_owned()),
    }

    nodes
        .choose(rng)
        .cloned()
        .ok_or_else(|| RunError::expected(format!("a running {target} node"), "there is none"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn quotes_keep_words_together() {
        assert_eq!(super::split_words(r#"a  'b "c"' d="e f" ''"#).unwrap(), ["a", "b \"c\"", "d=e f", ""]);
        assert!(super::split_words("a 'b").is_err());
    }
}
