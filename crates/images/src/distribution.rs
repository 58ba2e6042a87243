//! The server side of the OCI distribution specification, without networking: requests, errors, the catalog
//! and uploads. The agent handles authorization and replicates blobs.

mod document;
mod error;
mod index;
mod request;
mod uploads;

pub use document::{Document, referrer};
pub use error::Fault;
pub use index::{Entry, Shelf};
pub use request::{Call, ManifestName, Mount, Page, Verb, byte_range, follows};
pub use uploads::{Uploading, Uploads, no_room};
