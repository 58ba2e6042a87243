//! Bodies of the routes for backups to a restic repository (docs/operate/backups.md).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The credentials of a repository. It has no `Debug`, so that it cannot be logged.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupCredentials {
    pub password: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    pub region: String,
    /// PEM of the CA of the S3 server, if the nodes do not trust it.
    pub ca_certificate: String,
}

/// A repository and its credentials. Also the request of `POST backup-search`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupRepository {
    /// An absolute path, or `s3:` and a URL.
    pub location: String,
    pub credentials: BackupCredentials,
}

/// Request of `PUT backup-settings`. Omitted fields keep their value.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupChange {
    pub repository: Option<BackupRepository>,
    /// The node that has the repository's directory.
    pub node: Option<String>,
    pub every: Option<String>,
    pub keep: Option<u64>,
}

/// Response of `GET backup-status` and of changes to `backup-settings`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupStatus {
    /// `None` if backups are not configured.
    pub repository: Option<String>,
    pub node: Option<String>,
    /// 0 if there is no schedule.
    pub every_s: u64,
    pub keep: usize,
    /// The ID of the backup that was requested and has not started.
    pub queued: Option<String>,
    pub running: Option<String>,
    pub last: Option<BackupRun>,
    /// The claims that wait for their data, each with its node.
    pub restoring: Vec<(String, String)>,
    pub health: BackupHealth,
    /// Only in the response to a change.
    pub warnings: Vec<String>,
}

/// The part of the cluster's status that is about backups. It names no tenant's objects.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupHealth {
    /// The start of the last backup that was not a failure.
    pub last_success: Option<Timestamp>,
    pub last_result: Option<BackupResult>,
    pub overdue: bool,
    /// What needs attention, one sentence each.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackupResult {
    Complete,
    /// It can be restored, but lacks the current data of some volumes or images.
    Partial,
    Failed,
}

impl BackupResult {
    pub fn as_str(self) -> &'static str {
        match self {
            BackupResult::Complete => "complete",
            BackupResult::Partial => "partial",
            BackupResult::Failed => "failed",
        }
    }
}

/// An attempt that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupRun {
    pub id: String,
    pub started: Timestamp,
    pub ended: Timestamp,
    pub result: BackupResult,
    /// Why it is not complete.
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
}

/// An item of the response of `GET backup-sets` and `POST backup-search`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSummary {
    pub id: String,
    pub cluster: String,
    /// When it was finished.
    pub time: Timestamp,
    pub result: BackupResult,
    /// The size of its data, before deduplication and compression.
    pub bytes: u64,
}

/// Response of `GET backup-sets/ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupContents {
    pub id: String,
    pub cluster: String,
    /// When the cluster state was read.
    pub time: Timestamp,
    pub images: Vec<String>,
    pub missing_images: Vec<String>,
    pub volumes: Vec<BackupVolume>,
    /// The volumes that are not backed up on purpose, each with the reason.
    pub left_out: Vec<String>,
    pub warnings: Vec<String>,
}

impl BackupContents {
    /// What the backup lacks, one line each.
    pub fn problems(&self) -> Vec<String> {
        let volumes = self.volumes.iter().filter_map(|volume| {
            let fallback = match &volume.copy {
                Some(copy) => format!("the backup has its copy of {:.0}", copy.time),
                None => "the backup has no copy of it".into(),
            };
            Some(format!("volume {}: {}; {fallback}", volume.claim, volume.problem.as_ref()?))
        });

        let images = self.missing_images.iter().map(|name| format!("image {name}: no node could back it up"));
        volumes.chain(images).collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupVolume {
    /// The name of the PersistentVolume.
    pub name: String,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    pub node: String,
    /// With a `problem`, this is the last copy of an earlier backup.
    pub copy: Option<VolumeCopy>,
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeCopy {
    /// The ID of restic's snapshot, or its first digits.
    pub snapshot: String,
    pub time: Timestamp,
    pub bytes: u64,
}

/// Request of `POST backup-restore`, on a machine that is in no cluster.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterRestore {
    pub repository: BackupRepository,
    /// The newest if absent.
    pub backup: Option<String>,
    /// This node's name.
    pub name: Option<String>,
}

/// Request of `POST volume-restores`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeRestore {
    pub namespace: String,
    pub claims: Vec<String>,
    /// The claim whose data is restored, as `NAME` or `NAMESPACE/NAME`, if it is another one.
    pub from: Option<String>,
    pub backup: Option<String>,
    pub node: Option<String>,
    pub dry_run: bool,
}

/// Response of `POST volume-restores`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeRestoring {
    pub volumes: Vec<RestoringVolume>,
    /// The move that replaces the data of existing volumes.
    pub replacement: Option<super::VolumeMove>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoringVolume {
    pub claim: String,
    pub backup: String,
    pub copy: VolumeCopy,
    /// Whether the claim has a volume, whose data is replaced.
    pub replaces: bool,
}
