//! Why a request failed. Callers word the parts for their purpose.

use std::error::Error;

/// A request failed before its response was complete.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("cannot resolve {host}: {reason}")]
    Unresolved { host: String, reason: String },
    #[error("{server} is unreachable: {reason}")]
    Unreachable { server: String, reason: String, mismatch: Option<Mismatch> },
    #[error("invalid response from {server}: {reason}")]
    InvalidResponse { server: String, reason: String },
    #[error("{variable} in the agent's environment is not a supported proxy URL: use http://HOST:PORT")]
    Proxy { variable: &'static str },
}

impl HttpError {
    /// The message without the server's name, for a caller that names the server itself or must not show it.
    pub fn into_reason(self) -> String {
        match self {
            HttpError::Unresolved { reason, .. }
            | HttpError::Unreachable { reason, .. }
            | HttpError::InvalidResponse { reason, .. } => reason,
            HttpError::Proxy { .. } => self.to_string(),
        }
    }
}

/// The server speaks another protocol than the URL's scheme names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("the server does not use TLS")]
    NotTls,
    #[error("the server does not use plain HTTP")]
    NotPlainHttp,
}

impl Mismatch {
    pub(crate) fn of(root_cause: &str) -> Option<Mismatch> {
        // The connector and hyper keep the types of these errors to themselves.
        if root_cause.contains("InvalidContentType") {
            Some(Mismatch::NotTls)
        } else if root_cause.contains("invalid HTTP version") {
            Some(Mismatch::NotPlainHttp)
        } else {
            None
        }
    }
}

/// The message of the last error in a chain of sources.
pub(crate) fn root_cause(error: &dyn Error) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }

    deepest.to_string()
}
