//! The response of `GET disk-usage/NAMESPACE`: what holds the space of images, and what is kept for whom.

use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DiskUsage {
    /// One for each purpose. A layer counts once, for the first purpose that it serves.
    pub shares: Vec<Share>,
    /// The images of the cluster and the volumes of the namespace that no pod uses, but that something needs.
    pub kept: Vec<Kept>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Share {
    pub purpose: Purpose,
    /// Of images, or of the build cache's layers.
    pub count: usize,
    /// Of one copy, without unpacked layers.
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Purpose {
    Workloads,
    Revisions,
    Unused,
    BuildCache,
}

impl Purpose {
    pub const ALL: [Purpose; 4] =
        [Purpose::Workloads, Purpose::Revisions, Purpose::Unused, Purpose::BuildCache];

    pub fn title(self) -> &'static str {
        match self {
            Purpose::Workloads => "images of workloads",
            Purpose::Revisions => "images of earlier revisions",
            Purpose::Unused => "unused images",
            Purpose::BuildCache => "build cache",
        }
    }

    /// The command that frees this space. That of revisions may only make their images unused.
    pub fn remedy(self) -> Option<&'static str> {
        match self {
            Purpose::Workloads => None,
            Purpose::Revisions => Some("skein rollout prune -A"),
            Purpose::Unused => Some("skein image prune -a"),
            Purpose::BuildCache => Some("skein builder prune"),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Kept {
    /// Such as `image web:1` or `volume data`.
    pub title: String,
    /// `None` for a volume.
    pub bytes: Option<u64>,
    /// A phrase.
    pub users: String,
}
