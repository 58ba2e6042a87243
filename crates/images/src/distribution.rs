//! The server side of the OCI distribution specification, without networking: requests, errors, the catalog
//! and uploads. The agent handles authorization and replicates blobs.

mod document;
mod error;
mod index;
mod request;
mod uploads;

pub use document::{Document, referrer};
pub use error::DistributionError;
pub use index::{Entry, RepositoryIndex};
pub use request::{ManifestName, Mount, Operation, Page, Verb, byte_range, check_chunk_range};
pub use uploads::{ActiveUpload, Uploads, disk_error_message};
