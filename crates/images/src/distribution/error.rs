//! The errors of the distribution specification, with their codes and HTTP statuses.

use hyper::StatusCode;
use serde_json::{Value, json};

use crate::{Digest, InvalidDigest};

/// Why a registry request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DistributionError {
    #[error("authentication required: log in first; 'skein user add NAME' creates a user")]
    Unauthorized,
    #[error("{0}")]
    Denied(String),
    #[error("invalid repository name {0:?}: {1}")]
    InvalidName(String, String),
    #[error("repository {0} not found")]
    NoRepository(String),
    #[error("{reference} not found in repository {repository}")]
    NoManifest { repository: String, reference: String },
    #[error("invalid manifest: {0}")]
    InvalidManifest(String),
    #[error("the manifest references {0}, which is not in repository {1}: push it first")]
    MissingManifestBlob(Digest, String),
    #[error("the manifest is larger than {0} bytes")]
    ManifestTooLarge(u64),
    #[error("blob {0} not found in repository {1}")]
    NoBlob(Digest, String),
    #[error(transparent)]
    Digest(#[from] InvalidDigest),
    #[error("digest mismatch: the uploaded data has digest {got}, expected {expected}")]
    DigestMismatch { expected: Digest, got: Digest },
    #[error("the upload is unknown to this node or was cancelled: restart it")]
    NoUpload,
    #[error("the chunk must start at the upload's current offset, byte {0}")]
    WrongOffset(u64),
    #[error("the chunk's length does not match its header")]
    SizeMismatch,
    #[error("invalid range: the blob has only {0} bytes")]
    InvalidRange(u64),
    #[error("{0}")]
    InvalidParameter(String),
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Unavailable(String),
}

impl DistributionError {
    pub fn status(&self) -> StatusCode {
        match self {
            DistributionError::Unauthorized => StatusCode::UNAUTHORIZED,
            DistributionError::Denied(_) => StatusCode::FORBIDDEN,
            DistributionError::NoRepository(_)
            | DistributionError::NoManifest { .. }
            | DistributionError::NoBlob(..)
            | DistributionError::NoUpload => StatusCode::NOT_FOUND,
            DistributionError::WrongOffset(_) | DistributionError::InvalidRange(_) => {
                StatusCode::RANGE_NOT_SATISFIABLE
            }
            DistributionError::ManifestTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            DistributionError::Unsupported(_) => StatusCode::METHOD_NOT_ALLOWED,
            DistributionError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            DistributionError::InvalidName(..)
            | DistributionError::InvalidManifest(_)
            | DistributionError::MissingManifestBlob(..)
            | DistributionError::Digest(_)
            | DistributionError::DigestMismatch { .. }
            | DistributionError::InvalidParameter(_)
            | DistributionError::SizeMismatch => StatusCode::BAD_REQUEST,
        }
    }

    fn code(&self) -> &'static str {
        match self {
            DistributionError::Unauthorized => "UNAUTHORIZED",
            DistributionError::Denied(_) => "DENIED",
            DistributionError::InvalidName(..) => "NAME_INVALID",
            DistributionError::NoRepository(_) => "NAME_UNKNOWN",
            DistributionError::NoManifest { .. } => "MANIFEST_UNKNOWN",
            DistributionError::InvalidManifest(_) | DistributionError::ManifestTooLarge(_) => {
                "MANIFEST_INVALID"
            }
            DistributionError::MissingManifestBlob(..) => "MANIFEST_BLOB_UNKNOWN",
            DistributionError::NoBlob(..) => "BLOB_UNKNOWN",
            DistributionError::Digest(_) | DistributionError::DigestMismatch { .. } => "DIGEST_INVALID",
            DistributionError::NoUpload => "BLOB_UPLOAD_UNKNOWN",
            DistributionError::WrongOffset(_) | DistributionError::InvalidRange(_) => "BLOB_UPLOAD_INVALID",
            DistributionError::SizeMismatch => "SIZE_INVALID",
            DistributionError::InvalidParameter(_) | DistributionError::Unsupported(_) => "UNSUPPORTED",
            DistributionError::Unavailable(_) => "UNAVAILABLE",
        }
    }

    pub fn body(&self) -> Value {
        let detail = match self {
            DistributionError::MissingManifestBlob(digest, _) | DistributionError::NoBlob(digest, _) => {
                json!({"digest": digest})
            }
            _ => Value::Null,
        };
        json!({"errors": [{"code": self.code(), "message": self.to_string(), "detail": detail}]})
    }
}
