//! OCI images: local storage, registries and builds.
//!
//! Only digests, sizes, layers and the process configuration are interpreted. Labels, annotations and history
//! must never affect behaviour.

pub mod build;
mod config;
mod digest;
pub mod distribution;
mod dockerfile;
pub mod durable;
pub mod files;
#[doc(hidden)]
pub mod fuzzing;
mod in_root;
mod layer;
mod manifest;
mod platform;
pub mod registry;
mod store;

pub use config::ImageConfig;
pub use digest::{Digest, InvalidDigest};
pub use in_root::{ensure_real_directory, make_dirs_in_root, open_in_root, read_in_root};
pub use layer::changes::Changes;
pub use layer::export::export;
pub use layer::extract::{Confinement, extract};
pub use layer::fill::fill_volume;
pub use manifest::{Manifest, ManifestError};
pub use store::{
    ArchiveError, CollectError, Collected, ImageStore, ImageToSave, Ingest, Layer, Loaded, PlannedArchive,
    PutError, StoreError, TestImage, UnpackError, Upload,
};
