//! The errors of the distribution specification, with their codes and HTTP statuses.

use hyper::StatusCode;
use serde_json::{Value, json};

use crate::{Digest, InvalidDigest};

/// Why a registry request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("authentication required: log in first; 'skein user add NAME' creates a user")]
    Unauthorized,
    #[error("{0}")]
    Denied(String),
    #[error("invalid repository name {0:?}: {1}")]
    Name(String, String),
    #[error("repository {0} not found")]
    NoRepository(String),
    #[error("{reference} not found in repository {repository}")]
    NoManifest { repository: String, reference: String },
    #[error("invalid manifest: {0}")]
    Manifest(String),
    #[error("the manifest references {0}, which is not in repository {1}: push it first")]
    ManifestBlob(Digest, String),
    #[error("the manifest is larger than {0} bytes")]
    TooLong(u64),
    #[error("blob {0} not found in repository {1}")]
    NoBlob(Digest, String),
    #[error(transparent)]
    Digest(#[from] InvalidDigest),
    #[error("digest mismatch: the uploaded data has digest {got}, expected {said}")]
    OtherDigest { said: Digest, got: Digest },
    #[error("the upload is unknown to this node or was cancelled: restart it")]
    NoUpload,
    #[error("the chunk must start at the upload's current offset, byte {0}")]
    Gap(u64),
    #[error("the chunk's length does not match its header")]
    Size,
    #[error("invalid range: the blob has only {0} bytes")]
    Range(u64),
    #[error("{0}")]
    InvalidParameter(String),
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Unavailable(String),
}

impl Fault {
    pub fn status(&self) -> StatusCode {
        match self {
            Fault::Unauthorized => StatusCode::UNAUTHORIZED,
            Fault::Denied(_) => StatusCode::FORBIDDEN,
            Fault::NoRepository(_) | Fault::NoManifest { .. } | Fault::NoBlob(..) | Fault::NoUpload => {
                StatusCode::NOT_FOUND
            }
            Fault::Gap(_) | Fault::Range(_) => StatusCode::RANGE_NOT_SATISFIABLE,
            Fault::TooLong(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Fault::Unsupported(_) => StatusCode::METHOD_NOT_ALLOWED,
            Fault::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Fault::Name(..)
            | Fault::Manifest(_)
            | Fault::ManifestBlob(..)
            | Fault::Digest(_)
            | Fault::OtherDigest { .. }
            | Fault::InvalidParameter(_)
            | Fault::Size => StatusCode::BAD_REQUEST,
        }
    }

    fn code(&self) -> &'static str {
        match self {
            Fault::Unauthorized => "UNAUTHORIZED",
            Fault::Denied(_) => "DENIED",
            Fault::Name(..) => "NAME_INVALID",
            Fault::NoRepository(_) => "NAME_UNKNOWN",
            Fault::NoManifest { .. } => "MANIFEST_UNKNOWN",
            Fault::Manifest(_) | Fault::TooLong(_) => "MANIFEST_INVALID",
            Fault::ManifestBlob(..) => "MANIFEST_BLOB_UNKNOWN",
            Fault::NoBlob(..) => "BLOB_UNKNOWN",
            Fault::Digest(_) | Fault::OtherDigest { .. } => "DIGEST_INVALID",
            Fault::NoUpload => "BLOB_UPLOAD_UNKNOWN",
            Fault::Gap(_) | Fault::Range(_) => "BLOB_UPLOAD_INVALID",
            Fault::Size => "SIZE_INVALID",
            Fault::InvalidParameter(_) | Fault::Unsupported(_) => "UNSUPPORTED",
            Fault::Unavailable(_) => "UNAVAILABLE",
        }
    }

    pub fn body(&self) -> Value {
        let detail = match self {
            Fault::ManifestBlob(digest, _) | Fault::NoBlob(digest, _) => json!({"digest": digest}),
            _ => Value::Null,
        };
        json!({"errors": [{"code": self.code(), "message": self.to_string(), "detail": detail}]})
    }
}
