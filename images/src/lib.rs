//! What an image is and where its bytes lie.
//!
//! Must not give meaning to anything an image says about itself (labels, annotations, history): only digests, sizes, the process
//! configuration and the layers are read. Knows nothing of containers.

mod config;
mod digest;
pub mod distribution;
pub mod files;
#[doc(hidden)]
pub mod fuzzing;
mod inroot;
mod layer;
mod manifest;
pub mod registry;
mod store;

pub use config::ImageConfig;
pub use digest::{Digest, InvalidDigest};
pub use inroot::{make_dirs_in_root, open_in_root, read_in_root, real_directory};
pub use layer::fill::fill_volume;
pub use manifest::{Manifest, ManifestError};
pub use store::{
    ArchiveError, Collected, ImageStore, Ingest, Loaded, PutError, Saved, Saving, StoreError, UnpackError,
    Upload,
};
