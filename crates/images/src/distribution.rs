//! The server side of the OCI distribution specification, without networking: requests, errors, the catalog
//! and uploads. The agent handles authorization and replicates blobs.

mod document;
mod fault;
mod request;
mod shelf;
mod uploads;

pub use document::{Document, referrer};
pub use fault::Fault;
pub use request::{Call, ManifestName, Mount, Page, Verb, byte_range, follows};
pub use shelf::{Entry, Shelf};
pub use uploads::{Uploading, Uploads, no_room};
