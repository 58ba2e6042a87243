//! How much data a volume holds. Its node measures that, and publishes it in the PersistentVolume.

use serde::{Deserialize, Serialize};

use crate::Object;

pub const ANNOTATION: &str = "skein.dev/usage";
/// From this percentage on, the usage is a problem.
pub const NEARLY_FULL_PERCENT: u8 = 90;
/// Smaller changes are not published.
const MIN_CHANGE_BYTES: u64 = 64 << 10;
const MIN_CHANGE_PERCENT: u8 = 2;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUsage {
    pub bytes: u64,
    /// Of its space or its inodes, whichever is higher. Only a volume with an enforced size has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
    /// It is a directory on a separate disk, which the node's `DiskPressure` does not cover, and that disk is nearly full.
    #[serde(default, rename = "diskNearlyFull", skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_nearly_full: bool,
    /// Its directory should exist, but does not.
    #[serde(default, rename = "missing", skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
}

impl VolumeUsage {
    /// `None` until the volume has been measured.
    pub fn of(volume: &Object) -> Option<VolumeUsage> {
        serde_json::from_str(volume.annotation(ANNOTATION)?).ok()
    }

    pub fn is_full(self) -> bool {
        self.percent >= Some(100)
    }

    pub fn is_nearly_full(self) -> bool {
        self.percent >= Some(NEARLY_FULL_PERCENT)
    }

    /// Whether the change since the published figures is worth a write.
    pub fn differs_from(self, published: VolumeUsage) -> bool {
        let percent_change = self.percent.unwrap_or(0).abs_diff(published.percent.unwrap_or(0));

        self.bytes.abs_diff(published.bytes) > MIN_CHANGE_BYTES.max(published.bytes / 20)
            || percent_change >= MIN_CHANGE_PERCENT
            || self.percent.is_some() != published.percent.is_some()
            || self.is_full() != published.is_full()
            || self.is_disk_nearly_full != published.is_disk_nearly_full
            || self.is_missing != published.is_missing
            || (self.is_nearly_full() && !published.is_nearly_full())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_change_is_published_only_at_a_threshold() {
        let usage = |percent| VolumeUsage {
            bytes: u64::from(percent) << 20,
            percent: Some(percent),
            ..VolumeUsage::default()
        };

        for (before, now, expected) in [
            (50, 51, false),
            (50, 52, true),
            (89, 90, true),
            (90, 89, false),
            (99, 100, true),
            (100, 99, true),
        ] {
            assert_eq!(usage(now).differs_from(usage(before)), expected, "from {before} to {now}");
        }
    }
}
