//! The errors of commands.
//!
//! All variants are printed alike, and the command decides the exit code. A variant that holds only a message
//! names a class of failure: a case that a caller handles needs a variant of its own.

use std::path::PathBuf;

use crate::client::{ClientError, OLDER_AGENT};

const NODE_HINT: &str = "list the nodes with 'skein node ls', or use '--node any'";

/// A command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// A failure that no caller handles: the command prints the message and exits.
    #[error("{0}")]
    Failed(String),
    /// What the command names or selects does not exist.
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Timeout(String),
    /// A flag's value that the parser cannot check. The exit code is that of an invalid command line.
    #[error("{0}")]
    InvalidValue(String),
    /// The agent lacks an endpoint or a field.
    #[error("{OLDER_AGENT}")]
    OlderAgent,
    #[error("{name} is not ready: {NODE_HINT}")]
    NodeNotReady { name: String },
    #[error("{name} is not a node of this cluster: {NODE_HINT}")]
    UnknownNode { name: String },
    #[error("unknown kind \"{word}\"; supported kinds: {}", supported.join(", "))]
    UnknownKind { word: String, supported: Vec<String> },
    #[error(transparent)]
    Client(ClientError),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: std::io::Error },
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// No command can then mistake a missing endpoint for a missing object.
impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> CommandError {
        if error.is_unknown_endpoint() && error.code() == Some(404) {
            CommandError::OlderAgent
        } else {
            CommandError::Client(error)
        }
    }
}

/// `None` if the user lacks the permission, for a lookup that a command can do without.
pub fn if_allowed<T>(result: Result<T, impl Into<CommandError>>) -> Result<Option<T>, CommandError> {
    match result.map_err(Into::into) {
        Err(CommandError::Client(error)) if error.code() == Some(403) => Ok(None),
        other => other.map(Some),
    }
}
