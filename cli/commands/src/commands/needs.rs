//! Asks the cluster who needs something, before a command deletes it.

use std::io::{IsTerminal, stdin, stdout};

use api::Kind;
use api::needs::NEEDED_KINDS;
use api::skein_v1::{Dependent, Endpoint, NeededBy, describe_dependents};

use super::CommandError;
use crate::client::{Client, ClientError, escape};
use crate::output;

/// Empty for a kind that nothing needs, and for a missing object.
pub async fn users_of(
    client: &Client,
    kind: &Kind,
    namespace: &str,
    name: &str,
) -> Result<Vec<Dependent>, ClientError> {
    if !NEEDED_KINDS.contains(&kind) {
        return Ok(Vec::new());
    }

    let namespace = if kind.namespaced { namespace } else { "default" };
    fetch(client, &Endpoint::NeededBy(namespace, kind.plural, name).path()).await
}

pub async fn users_of_image(client: &Client, name: &str) -> Result<Vec<Dependent>, ClientError> {
    fetch(client, &Endpoint::ImageNeededBy.with_query(&format!("name={}", escape(name)))).await
}

/// An older agent, or a user who may only delete, learns of no users. Such a deletion proceeds as it always has.
async fn fetch(client: &Client, path: &str) -> Result<Vec<Dependent>, ClientError> {
    match client.fetch(path).await {
        Ok(NeededBy { users }) => Ok(users),
        Err(error) if matches!(error.code(), Some(403 | 404)) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The things that a command is about to delete although something needs them.
#[derive(Default)]
pub struct Needed(Vec<String>);

impl Needed {
    pub fn add(&mut self, title: &str, users: &[Dependent]) {
        if !users.is_empty() {
            self.0.push(format!("{title} is needed by {}", describe_dependents(users)));
        }
    }

    /// Asks at a terminal, unless `is_confirmed`. Otherwise it warns, so that scripts keep working.
    pub fn confirm(&self, is_confirmed: bool) -> Result<(), CommandError> {
        if self.0.is_empty() || is_confirmed || !stdin().is_terminal() || !stdout().is_terminal() {
            for line in &self.0 {
                output::warn(line);
            }
            return Ok(());
        }

        let lines: Vec<String> =
            self.0.iter().map(|line| format!("\n  {}", output::one_line(line))).collect();
        if output::is_confirmed(&format!("This will delete what is still needed:{}", lines.concat()))? {
            Ok(())
        } else {
            Err(CommandError::Failed("cancelled: nothing was deleted".into()))
        }
    }
}
