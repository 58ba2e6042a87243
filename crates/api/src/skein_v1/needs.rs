//! The response of the routes that say who needs an object or an image.

use serde::{Deserialize, Serialize};

use crate::needs::Strength;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NeededBy {
    /// The strongest first. A workload stands for its revisions and pods.
    pub users: Vec<Dependent>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Dependent {
    /// Such as `deployment shop/web`. It names nothing if the caller may not list that kind.
    pub title: String,
    pub uid: String,
    pub strength: Strength,
    /// The revision that its next rollback would restore is among those that need it.
    pub is_rollback_target: bool,
}

impl Dependent {
    pub fn describe(&self) -> String {
        match self.strength {
            Strength::Rollback => format!("an earlier revision of {}", self.title),
            _ => self.title.clone(),
        }
    }
}

/// A phrase with the first few.
pub fn describe_dependents(users: &[Dependent]) -> String {
    const MAX_NAMED: usize = 5;

    let names: Vec<String> = users.iter().take(MAX_NAMED).map(Dependent::describe).collect();
    match users.len().saturating_sub(MAX_NAMED) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
