//! Responses of the routes below `prune`.

use serde::{Deserialize, Serialize};

use super::RemovedImage;
use crate::errors::ApiError;

/// What a prune has removed, also if it failed part of the way.
#[derive(Default, Serialize, Deserialize)]
pub struct Pruned<T> {
    pub removed: Vec<T>,
    pub failure: Option<PruneFailure>,
}

/// The error that ended a prune.
#[derive(Serialize, Deserialize)]
pub struct PruneFailure {
    /// An HTTP status code.
    pub code: u16,
    pub message: String,
}

impl<T> Pruned<T> {
    /// Adds the result of one removal, and returns whether the prune continues.
    pub fn record(&mut self, result: Result<T, ApiError>) -> bool {
        match result {
            Ok(item) => self.removed.push(item),
            Err(error) if is_gone_or_needed(&error) => {}
            Err(error) => {
                self.failure =
                    Some(PruneFailure { code: error.code_and_reason().0, message: error.to_string() });
            }
        }

        self.failure.is_none()
    }
}

/// Whether a removal failed because its object was deleted, recreated or taken into use.
pub fn is_gone_or_needed(error: &ApiError) -> bool {
    matches!(error, ApiError::NotFound { .. } | ApiError::Conflict { .. } | ApiError::FieldConflict { .. })
}

/// The result of pruning volumes.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PrunedVolumes {
    pub volumes: Pruned<String>,
    /// The number of unused volumes that were kept because they have a name.
    pub kept_named: usize,
    /// The volumes that no pod mounts, but that something else needs.
    #[serde(default)]
    pub kept_needed: Vec<KeptVolume>,
}

#[derive(Serialize, Deserialize)]
pub struct KeptVolume {
    pub name: String,
    /// A phrase.
    pub users: String,
}

/// The result of pruning images.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PrunedImages {
    pub images: Pruned<RemovedImage>,
    /// The size of the blobs that no remaining image has.
    pub reclaimed_bytes: i64,
}
