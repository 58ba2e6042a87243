//! The errors of a pod task's actions.

use agent_network::network::FabricError;

use crate::pods::rejection::Rejection;
use crate::pods::status::Reason;

/// An action failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ActionError {
    #[error("{0}")]
    Failed(String),
    /// The sandbox cannot be created. This is reported as an event.
    #[error("{0}")]
    Sandbox(String),
    /// Like `Sandbox`, but the network rejected the pod.
    #[error(transparent)]
    Network(FabricError),
    /// Like `Sandbox`, but no retry will succeed.
    #[error(transparent)]
    Rejected(Rejection),
    /// Not a failure: the image is still being pulled.
    #[error("waiting for the pod's image")]
    ImagePending,
    #[error("{message}")]
    Container { name: String, reason: Reason, message: String },
}

pub(super) fn failed(error: impl std::fmt::Display) -> ActionError {
    ActionError::Failed(error.to_string())
}
