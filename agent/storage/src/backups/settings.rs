//! The backup settings and the record of past runs in the store, and the decisions that follow from them: when a
//! backup is due, and what needs attention.

use std::collections::BTreeSet;

use agent_cluster::keyring::Secrets;
use agent_cluster::store;
use agent_members::recovery::backup::Schedule;
use api::skein_v1::{
    BackupContents, BackupCredentials, BackupHealth, BackupPolicy, BackupPolicyChange, BackupRepository,
    BackupResult, BackupRetention, BackupRun, CheckSchedule, Consistency, ScheduleChange, parse_max_pause,
};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use raft_store::View;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{BackupError, from_json};
pub use agent_cluster::keyring::data_keys::BACKUP_SETTINGS_KEY as SETTINGS;

/// The key of [`History`]. Like [`REQUEST_KEY`], it is not restored with the cluster state.
pub const HISTORY_KEY: &str = "c/backup/history";
/// The key of the ID of a backup that an operator has asked for.
pub const REQUEST_KEY: &str = "c/backup/request";
pub const DEFAULT_SCHEDULE: Schedule = Schedule { every_s: 86_400, keep: 7 };
/// A scheduled backup is retried this long after a failure.
const RETRY_S: i64 = 600;
/// A backup may be late by half its interval, or by this much, before it is overdue.
const GRACE_S: i64 = 600;
/// How long a restic is presumed to write after contact with its node was lost. restic allows the same for a lock.
const ABANDONED_S: i64 = 1_800;
/// How many volumes a list in the store names.
pub const MAX_STORED_VOLUMES: usize = 200;
const MAX_KEPT_PERIODS: u32 = 1_000;
/// restic's limit.
const MAX_CHECK_SUBSETS: u32 = 256;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    pub location: String,
    /// The node that has the directory. `None` for S3.
    pub node: Option<String>,
    pub schedule: Schedule,
    /// No scheduled backup starts, or is missed, before this Unix time.
    pub not_before: i64,
    /// Base64 of the credentials, encrypted like a Secret.
    pub sealed: String,
    /// How long a backup may pause the pods of a claim that has no annotation. `None` for not at all.
    #[serde(default)]
    pub max_pause_ms: Option<u64>,
    #[serde(default)]
    pub retention: BackupRetention,
    #[serde(default)]
    pub checks: CheckSchedule,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            location: String::new(),
            node: None,
            schedule: DEFAULT_SCHEDULE,
            not_before: 0,
            sealed: String::new(),
            max_pause_ms: None,
            retention: BackupRetention::default(),
            checks: CheckSchedule::default(),
        }
    }
}

/// What a backup holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Scope {
    #[default]
    Cluster,
    /// Selected volumes, and nothing else.
    Volumes,
    /// The volumes of a stack that is being updated.
    Update,
}

/// The running and the last backup.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct History {
    pub running: Option<(String, Timestamp)>,
    pub running_scope: Scope,
    pub last_volume_backup: Option<BackupRun>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_update_backup: Option<BackupRun>,
    /// The PersistentVolumes whose latest copy is [`Consistency::Changed`].
    pub changed: BTreeSet<String>,
    /// The last backup of the whole cluster.
    pub last: Option<BackupRun>,
    pub last_success: Option<Timestamp>,
    /// When a node or the leader was last lost during a backup.
    pub abandoned: Option<Timestamp>,
    /// The last backup was partial, and the one before it was not.
    pub needs_retry: bool,
}

pub fn is_directory(location: &str) -> bool {
    location.starts_with('/')
}

/// Checks a repository's location and credentials.
pub fn check(BackupRepository { location, credentials }: &BackupRepository) -> Result<(), BackupError> {
    let BackupCredentials { password, access_key_id, secret_access_key, region, ca_certificate } =
        credentials;
    let s3_fields = [access_key_id, secret_access_key, region, ca_certificate];
    let why = match location.strip_prefix("s3:") {
        _ if location.len() > 1024 || location.contains(char::is_control) => {
            "the repository's location is invalid"
        }
        _ if password.is_empty() => "the repository's password is empty",
        _ if s3_fields.iter().chain([&password]).any(|text| text.contains('\0') || text.len() > 64 << 10) => {
            "the password and the credentials must be text of at most 64 KiB"
        }
        None if !is_directory(location) => {
            "the repository must be an absolute path, such as /mnt/backup, or a bucket, such as s3:https://HOST/BUCKET"
        }
        None if s3_fields.iter().any(|text| !text.is_empty()) => {
            "a directory needs no S3 credentials and no CA"
        }
        Some(url) if url.contains('@') => "the repository's URL must not contain credentials",
        Some(_) if access_key_id.is_empty() || secret_access_key.is_empty() => {
            "S3 needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use --s3-credentials FILE"
        }
        _ => return Ok(()),
    };

    Err(BackupError::Invalid(why.into()))
}

/// The value of [`Settings::sealed`]. `nonce` must be random.
pub fn seal(credentials: &BackupCredentials, keys: &Secrets, nonce: [u8; 12]) -> String {
    let plaintext = Zeroizing::new(serde_json::to_vec(credentials).unwrap_or_default());
    STANDARD.encode(keys.seal_secret(nonce, SETTINGS.as_bytes(), &plaintext).unwrap_or_default())
}

impl Settings {
    pub fn from_view(view: &View) -> Result<Settings, BackupError> {
        store::get_json(view, SETTINGS).ok_or(BackupError::NotConfigured)
    }

    pub fn decrypt_repository(&self, keys: &Secrets) -> Result<BackupRepository, BackupError> {
        let sealed = STANDARD.decode(&self.sealed).unwrap_or_default();
        let plaintext =
            keys.open_secret(SETTINGS.as_bytes(), &sealed).map_err(|_| BackupError::LostCredentials)?;
        Ok(BackupRepository { location: self.location.clone(), credentials: from_json(&plaintext)? })
    }

    pub fn policy(&self) -> BackupPolicy {
        BackupPolicy { max_pause_ms: self.max_pause_ms, retention: self.retention, checks: self.checks }
    }

    pub fn with_policy(mut self, change: &BackupPolicyChange) -> Result<Settings, String> {
        if let Some(text) = &change.max_pause {
            self.max_pause_ms = parse_max_pause(text)?.map(|pause| pause.as_millis() as u64);
        }

        let BackupRetention { daily, weekly, monthly } = &mut self.retention;
        for (name, count, requested) in [
            ("daily", daily, change.keep_daily),
            ("weekly", weekly, change.keep_weekly),
            ("monthly", monthly, change.keep_monthly),
        ] {
            *count = requested.unwrap_or(*count);
            if *count > MAX_KEPT_PERIODS {
                return Err(format!(
                    "cannot keep {count} {name} backups: use a number from 0 to {MAX_KEPT_PERIODS}"
                ));
            }
        }

        if change.check_every.is_some() {
            let interval = ScheduleChange { every: change.check_every.clone(), keep: None };
            self.checks.every_s = DEFAULT_SCHEDULE.with_change(&interval)?.every_s;
        }

        self.checks.subsets = change.check_subsets.unwrap_or(self.checks.subsets);
        if !(1..=MAX_CHECK_SUBSETS).contains(&self.checks.subsets) {
            return Err(format!("--check-subsets must be a number from 1 to {MAX_CHECK_SUBSETS}"));
        }

        Ok(self)
    }

    fn every_s(&self) -> Option<i64> {
        Some(self.schedule.every_s.min(u32::MAX.into()) as i64).filter(|seconds| *seconds > 0)
    }

    /// It is at most one interval ahead, unless a wrong clock has written it.
    pub(super) fn not_before(&self, now: i64) -> i64 {
        let latest = now + self.every_s().unwrap_or(0) + GRACE_S;
        if self.not_before > latest { 0 } else { self.not_before }
    }

    /// Whether a scheduled backup should start. A run that is dated in the future does not hold it back.
    pub fn is_due(&self, history: &History, now: i64) -> bool {
        let Some(every_s) = self.every_s() else { return false };
        if now < self.not_before(now) {
            return false;
        }

        let has_passed = |since: Timestamp, seconds| !(0..seconds).contains(&(now - since.as_second()));
        let last = history.last.as_ref();
        let is_scheduled = history.last_success.is_none_or(|started| has_passed(started, every_s));
        // Only once, so that a dead node does not make retention replace all older backups.
        let retries_partial = history.needs_retry && last.is_some_and(|last| has_passed(last.ended, RETRY_S));
        let has_just_failed = last.is_some_and(|last| {
            last.result == BackupResult::Failed && !has_passed(last.ended, every_s.min(RETRY_S))
        });

        (is_scheduled || retries_partial) && !has_just_failed
    }

    pub fn health(&self, history: &History, now: i64) -> BackupHealth {
        let overdue = self.every_s().is_some_and(|every_s| {
            let next = history.last_success.map_or(0, |started| started.as_second() + every_s);
            now > next.max(self.not_before(now)) + GRACE_S.max(every_s / 2)
        });

        let mut notes = Vec::new();
        if let Some(BackupRun { id, result, warnings, .. }) = &history.last {
            let what = match result {
                BackupResult::Failed => Some("failed"),
                BackupResult::Partial => Some("lacks the current data of some volumes or images"),
                BackupResult::Complete => (!warnings.is_empty()).then_some("ended with warnings"),
            };

            if let Some(what) = what {
                notes.push(format!("the last backup, {id}, {what}: see 'skein backup status'"));
            }
        }

        if overdue {
            let since = history.last_success.map_or("yet".into(), |started| format!("since {started:.0}"));
            notes.push(format!("a backup is overdue; none has succeeded {since}: see 'skein backup status'"));
        }

        let last_result = history.last.as_ref().map(|last| last.result);
        BackupHealth {
            last_success: history.last_success,
            last_result,
            overdue,
            notes,
            ..BackupHealth::default()
        }
    }
}

impl History {
    pub fn from_view(view: &View) -> History {
        store::get_json(view, HISTORY_KEY).unwrap_or_default()
    }

    /// A restic that was abandoned may still be writing without its lock. Pruning would delete the data that
    /// it is about to index, and later backups would refer to that data.
    pub fn may_prune(&self, now: i64) -> bool {
        self.abandoned.is_none_or(|at| (now - at.as_second()).abs() >= ABANDONED_S)
    }

    /// Updates `changed` from a backup that was saved.
    pub fn note_consistency(&mut self, contents: &BackupContents) {
        if contents.purpose.is_some() {
            return;
        }
        if !contents.volumes_only {
            self.changed.retain(|name| contents.volumes.iter().any(|volume| volume.name == *name));
        }

        for volume in contents.volumes.iter().filter(|volume| volume.problem.is_none()) {
            let Some(consistency) = volume.copy.as_ref().and_then(|copy| copy.consistency) else { continue };

            if consistency == Consistency::Changed && self.changed.len() < MAX_STORED_VOLUMES {
                self.changed.insert(volume.name.clone());
            }
            // A restore of the cluster uses the copy in its full backup.
            if consistency != Consistency::Changed && !contents.volumes_only {
                self.changed.remove(&volume.name);
            }
        }
    }

    /// The history after the running backup has ended.
    pub fn after_run(&self, run: BackupRun, has_abandoned: bool) -> History {
        let abandoned = has_abandoned.then_some(run.ended).or(self.abandoned);
        let idle = History { running: None, running_scope: Scope::default(), abandoned, ..self.clone() };
        match self.running_scope {
            Scope::Volumes => return History { last_volume_backup: Some(run), ..idle },
            Scope::Update => return History { last_update_backup: Some(run), ..idle },
            Scope::Cluster => {}
        }

        let success = (run.result != BackupResult::Failed).then_some(run.started);
        let is_partial = |run: &BackupRun| run.result == BackupResult::Partial;
        let needs_retry = is_partial(&run) && !self.last.as_ref().is_some_and(is_partial);
        History { last_success: success.or(self.last_success), last: Some(run), needs_retry, ..idle }
    }
}

#[cfg(test)]
mod tests {
    use api::skein_v1::{BackupVolume, VolumeCopy};

    use super::*;

    fn settings(every_s: u64) -> Settings {
        let schedule = Schedule { every_s, keep: 1 };
        Settings { location: "/b".into(), schedule, not_before: 1_000, ..Settings::default() }
    }

    fn run(history: &History, started: i64, result: BackupResult) -> History {
        let [started, ended] = [started, started + 50].map(|at| Timestamp::from_second(at).unwrap());
        history.after_run(
            BackupRun {
                id: "x".into(),
                started,
                ended,
                result,
                problems: vec![],
                warnings: vec![],
                changed: vec![],
                tolerated: vec![],
            },
            result == BackupResult::Partial,
        )
    }

    #[test]
    fn schedule_set_by_a_fast_clock_starts_now() {
        let settings = Settings { not_before: 400 * 86_400, ..settings(3_600) };
        assert!(settings.is_due(&History::default(), 1_000));
    }

    #[test]
    fn a_backup_is_due_after_its_interval_and_sooner_after_a_failure() {
        let hourly = settings(3_600);
        let none = History::default();
        assert!(
            !hourly.is_due(&none, 999) && hourly.is_due(&none, 1_000) && !settings(0).is_due(&none, 1_000)
        );

        let first = run(&none, 950, BackupResult::Partial);
        assert!(!hourly.is_due(&first, 1_599) && hourly.is_due(&first, 1_600));

        let partial = run(&first, 1_000, BackupResult::Partial);
        assert!(!hourly.is_due(&partial, 4_599) && hourly.is_due(&partial, 4_600));

        let failed = run(&partial, 4_600, BackupResult::Failed);
        assert!(!hourly.is_due(&failed, 5_249) && hourly.is_due(&failed, 5_250));
        assert!(hourly.is_due(&run(&none, 900_000, BackupResult::Complete), 2_000), "the clock was ahead");
    }

    #[test]
    fn failed_partial_and_overdue_backups_need_attention() {
        let hourly = settings(3_600);
        let none = History::default();
        assert!(!hourly.health(&none, 2_800).overdue && hourly.health(&none, 2_801).overdue);
        assert!(!settings(0).health(&none, 900_000).overdue);

        let good = run(&none, 1_000, BackupResult::Complete);
        assert!(hourly.health(&good, 6_400).notes.is_empty());
        assert!(hourly.health(&run(&good, 4_600, BackupResult::Partial), 6_401).notes[0].contains("lacks"));

        let health = hourly.health(&run(&good, 4_600, BackupResult::Failed), 6_401);
        assert!(health.notes[0].contains("failed") && health.notes[1].contains("overdue"), "{health:?}");
    }

    #[test]
    fn pruning_waits_after_a_node_was_lost() {
        let lost = run(&History::default(), 1_000, BackupResult::Partial);
        let later = run(&lost, 1_100, BackupResult::Complete);
        assert!(History::default().may_prune(1_000) && !later.may_prune(2_849) && later.may_prune(2_850));
    }

    #[test]
    fn credentials_are_stored_encrypted_and_keep_their_data_key() {
        let keys = Secrets::new(String::new(), [1; 32]);
        let credentials = BackupCredentials { password: "hunter2".into(), ..Default::default() };
        let settings = Settings { sealed: seal(&credentials, &keys, [2; 12]), ..settings(0) };
        assert_eq!(settings.decrypt_repository(&keys).unwrap().credentials.password, "hunter2");
        assert!(matches!(
            settings.decrypt_repository(&Secrets::new(String::new(), [3; 32])),
            Err(BackupError::LostCredentials)
        ));

        let view = agent_cluster::testing::view(&[(SETTINGS.into(), serde_json::to_vec(&settings).unwrap())]);
        assert_eq!(agent_cluster::keyring::data_keys::generations_in_use(&view), [1].into());
    }

    #[test]
    fn only_directories_and_buckets_with_credentials_are_accepted() {
        let is_valid = |location: &str, password: &str, key: &str| {
            let [password, access_key_id, secret_access_key] = [password, key, key].map(String::from);
            let credentials =
                BackupCredentials { password, access_key_id, secret_access_key, ..Default::default() };
            check(&BackupRepository { location: location.into(), credentials }).is_ok()
        };
        assert!(is_valid("/mnt/backup", "p", "") && is_valid("s3:https://host/bucket", "p", "k"));
        assert!(!is_valid("/mnt/backup", "", "") && !is_valid("/b", "p\0", "") && !is_valid("/b", "p", "k"));
        assert!(!is_valid("s3:https://host/bucket", "p", "") && !is_valid("s3:https://a:b@host/c", "p", "k"));
        assert!(
            !is_valid("backup", "p", "") && !is_valid("sftp:host:/b", "p", "") && !is_valid("/a\nb", "p", "")
        );
    }

    #[test]
    fn volume_backup_does_not_affect_the_schedule() {
        let hourly = settings(3_600);
        let failed = run(&History::default(), 1_000, BackupResult::Failed);
        let later =
            run(&History { running_scope: Scope::Volumes, ..failed.clone() }, 5_000, BackupResult::Complete);

        assert_eq!(hourly.health(&later, 5_100), hourly.health(&failed, 5_100));
        assert!(hourly.is_due(&later, 5_100) && later.last_volume_backup.is_some());
    }

    #[test]
    fn changed_volume_is_listed_until_it_is_consistent_or_gone() {
        let mut history = History::default();
        let mut back_up = |volumes_only, name: &str, consistency| {
            let copy = Some(VolumeCopy { consistency, ..VolumeCopy::default() });
            let volumes = vec![BackupVolume { name: name.into(), copy, ..BackupVolume::default() }];
            history.note_consistency(&BackupContents { volumes_only, volumes, ..BackupContents::default() });
            String::from_iter(history.changed.clone())
        };

        assert_eq!(back_up(false, "a", Some(Consistency::Changed)), "a");
        assert_eq!(back_up(true, "b", Some(Consistency::Changed)), "ab");
        assert_eq!(back_up(false, "a", None), "a");
        assert_eq!(back_up(true, "a", Some(Consistency::Instant)), "a");
        assert_eq!(back_up(false, "a", Some(Consistency::Instant)), "");
    }

    #[test]
    fn settings_of_earlier_releases_turn_nothing_on() {
        let stored =
            serde_json::json!({"location": "/b", "schedule": DEFAULT_SCHEDULE, "notBefore": 1, "sealed": ""});
        let policy = serde_json::from_value::<Settings>(stored).unwrap().policy();

        assert_eq!((policy.max_pause_ms, policy.checks.every_s), (None, 0));
        assert_eq!(policy.retention, BackupRetention { daily: 0, weekly: 0, monthly: 0 });
    }
}
