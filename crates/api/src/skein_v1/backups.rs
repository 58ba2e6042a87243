//! Bodies of the routes for backups to a restic repository (docs/operate/backups.md).

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// On a claim: how long a backup may pause its pods, or `off`. It overrides the cluster's setting.
pub const BACKUP_MAX_PAUSE_ANNOTATION: &str = "skein.dev/backup-max-pause";

/// Parses the limit of a pause. `None` stands for `off`.
pub fn parse_max_pause(text: &str) -> Result<Option<Duration>, String> {
    if text == "off" {
        return Ok(None);
    }

    let allowed = Duration::from_secs(1)..=Duration::from_mins(1);
    match crate::duration::parse(text).map(Duration::try_from) {
        Some(Ok(pause)) if allowed.contains(&pause) => Ok(Some(pause)),
        _ => Err(format!("\"{text:.40}\" is not a valid pause: use a duration from 1s to 1m, or \"off\"")),
    }
}

/// What to do about a claim whose copy is [`Consistency::Changed`].
pub fn changed_volume_remedy(namespace: &str, name: &str) -> String {
    format!(
        "Let backups pause its pods: 'skein annotate pvc {name} -n {namespace} {BACKUP_MAX_PAUSE_ANNOTATION}=10s', or \
         'skein backup configure --max-pause 10s' for all volumes. Or add a pre-backup hook, or accept such copies \
         with {BACKUP_MAX_PAUSE_ANNOTATION}=off"
    )
}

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
    #[serde(flatten)]
    pub policy: BackupPolicyChange,
}

/// Changes a [`BackupPolicy`]. An agent that reports none ignores these fields.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupPolicyChange {
    pub max_pause: Option<String>,
    pub keep_daily: Option<u32>,
    pub keep_weekly: Option<u32>,
    pub keep_monthly: Option<u32>,
    pub check_every: Option<String>,
    pub check_subsets: Option<u32>,
}

/// The settings that need cluster version 7.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupPolicy {
    /// `None` if only the pods of annotated claims are paused.
    pub max_pause_ms: Option<u64>,
    pub retention: BackupRetention,
    pub checks: CheckSchedule,
}

/// For how many days, weeks and months that have a backup the last one is kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupRetention {
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CheckSchedule {
    /// 0 if the repository is checked only on request.
    pub every_s: u64,
    /// The number of checks that together read all data.
    pub subsets: u32,
}

impl Default for CheckSchedule {
    fn default() -> CheckSchedule {
        CheckSchedule { every_s: 0, subsets: 12 }
    }
}

/// A part of a repository's data, as in restic's `--read-data-subset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSubset {
    /// From 1 to `of`.
    pub number: u32,
    pub of: u32,
}

impl DataSubset {
    pub const ALL: DataSubset = DataSubset { number: 1, of: 1 };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CheckResult {
    Passed,
    Damaged,
    /// The repository could not be checked.
    Failed,
}

impl CheckResult {
    pub fn as_str(self) -> &'static str {
        match self {
            CheckResult::Passed => "passed",
            CheckResult::Damaged => "damaged",
            CheckResult::Failed => "failed",
        }
    }
}

/// A check of the repository that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RepositoryCheck {
    pub id: String,
    pub ended: Timestamp,
    pub subset: DataSubset,
    pub result: CheckResult,
    /// Why it has not passed.
    pub problem: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CheckStatus {
    /// The ID of the check that is queued or running.
    pub pending: Option<String>,
    pub last: Option<RepositoryCheck>,
    /// The check that found damage, until one that reads the same data passes.
    pub damage: Option<RepositoryCheck>,
}

/// Request of `POST backup-checks`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CheckRequest {
    /// Read all data instead of the next subset.
    pub all: bool,
}

/// Request of `POST volume-backups`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeBackup {
    pub namespace: String,
    pub claims: Vec<String>,
}

/// Response of `POST backup-sets`, `POST volume-backups` and `POST backup-checks`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupQueued {
    pub id: String,
    /// The claims that are saved too, because they share a pod with a requested one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<String>,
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
    /// The last backup of the whole cluster.
    pub last: Option<BackupRun>,
    /// Like `queued` and `last`, for backups of selected volumes.
    pub queued_volume_backup: Option<String>,
    pub last_volume_backup: Option<BackupRun>,
    /// The claims whose latest copy is [`Consistency::Changed`], as `NAMESPACE/NAME`.
    pub changed: Vec<String>,
    /// `None` from an agent before 0.4.0.
    pub policy: Option<BackupPolicy>,
    pub check: CheckStatus,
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
    /// The repository is a directory that its node does not have, or that node has been removed.
    pub is_repository_missing: bool,
    /// The result of the repository's last check, or `Damaged` while earlier damage remains.
    pub check_result: Option<CheckResult>,
    pub last_passed_check: Option<Timestamp>,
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
    /// The claims whose copies are [`Consistency::Changed`], as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed: Vec<String>,
    /// The same for [`Consistency::Tolerated`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerated: Vec<String>,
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
    /// The claims in a backup of selected volumes. Empty for a backup of the whole cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purpose: Option<BackupPurpose>,
}

/// Why the update of a stack has made a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupPurpose {
    /// It is read while the pods run, and only makes the next one quick.
    Preliminary,
    BeforeUpdate,
    FailedUpdate,
    BeforeUndo,
}

impl BackupPurpose {
    pub fn as_str(self) -> &'static str {
        match self {
            BackupPurpose::Preliminary => "preliminary",
            BackupPurpose::BeforeUpdate => "before-update",
            BackupPurpose::FailedUpdate => "failed-update",
            BackupPurpose::BeforeUndo => "before-undo",
        }
    }

    pub fn parse(text: &str) -> Option<BackupPurpose> {
        use BackupPurpose::{BeforeUndo, BeforeUpdate, FailedUpdate, Preliminary};

        [Preliminary, BeforeUpdate, FailedUpdate, BeforeUndo]
            .into_iter()
            .find(|purpose| purpose.as_str() == text)
    }
}

/// Response of `GET backup-sets/ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupContents {
    pub id: String,
    pub cluster: String,
    /// When the cluster state was read.
    pub time: Timestamp,
    /// It holds selected volumes, and neither the cluster state nor images.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub volumes_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub purpose: Option<BackupPurpose>,
    pub images: Vec<String>,
    pub missing_images: Vec<String>,
    pub volumes: Vec<BackupVolume>,
    /// The volumes that are not backed up on purpose, each with the reason.
    pub left_out: Vec<String>,
    pub warnings: Vec<String>,
}

impl BackupContents {
    /// The claims whose copies have this consistency.
    pub fn claims_with(&self, consistency: Consistency) -> Vec<String> {
        let volumes = self
            .volumes
            .iter()
            .filter(|volume| volume.copy.as_ref().is_some_and(|copy| copy.consistency == Some(consistency)));
        volumes.map(|volume| volume.claim.clone()).collect()
    }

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
    /// `None` if an older agent made the copy, or the volume could not be checked for changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    /// How long its pods were paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_ms: Option<u64>,
}

/// Whether the files of a copy are from one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Consistency {
    /// The volume did not change while it was read.
    Unchanged,
    /// It was copied while its pods were paused.
    Instant,
    /// It changed while it was read.
    Changed,
    /// It changed while it was read, but a pre-backup hook ran, or its claim turns pauses off.
    Tolerated,
}

impl Consistency {
    pub fn as_str(self) -> &'static str {
        match self {
            Consistency::Unchanged => "unchanged",
            Consistency::Instant => "instant",
            Consistency::Changed => "changed",
            Consistency::Tolerated => "tolerated",
        }
    }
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
