//! What an image is, where its bytes lie, and how one is built.
//!
//! Must not give meaning to anything an image says about itself (labels, annotations, history): only digests, sizes, the process
//! configuration and the layers are read. Knows nothing of containers.

pub mod build;
mod config;
mod digest;
pub mod distribution;
mod dockerfile;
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
pub use layer::changes::Changes;
pub use layer::fill::fill_volume;
pub use manifest::{Manifest, ManifestError};
pub use store::{
    ArchiveError, Collected, ImageStore, Ingest, Layer, Loaded, PutError, Saved, Saving, StoreError,
    UnpackError, Upload,
};
