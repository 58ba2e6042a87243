//! The body of the routes for image retention, which is also the stored setting.

use serde::{Deserialize, Serialize};

const DEFAULT_PULLED_SECONDS: u64 = 7 * 86_400;

/// Which unused images the cluster removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageRetention {
    /// How long an unused image stays although it can be pulled again. `None` for ever, even under disk pressure.
    pub pulled_seconds: Option<u64>,
    /// Removes images of any origin, including those that cannot be restored.
    pub rule: Option<RetentionRule>,
}

impl Default for ImageRetention {
    fn default() -> ImageRetention {
        ImageRetention { pulled_seconds: Some(DEFAULT_PULLED_SECONDS), rule: None }
    }
}

/// An image is removed only if it exceeds both limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetentionRule {
    /// The number of unused images that stay in each repository.
    pub keep: u32,
    pub unused_seconds: u64,
}
