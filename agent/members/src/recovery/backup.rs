//! Backups of the cluster state, on demand and on a schedule to each voter's disk, and the pruning of old
//! ones.
//!
//! A backup contains only what the store holds. The keyring stays sealed (`agent_cluster::keyring`), and a restore
//! creates a new CA.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::stores::free_bytes;
use agent_cluster::{clock, identity, store};
use api::keys;
pub use api::skein_v1::recovery::Schedule;
use api::typed::Namespace;
use raft_store::View;
use raft_store::rescue::Backup;
use tracing::{debug, info, warn};

/// The key of the backup schedule.
pub const SCHEDULE_KEY: &str = "s/backups";
/// Interval between checks of whether a backup is due under the current schedule.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a failed backup.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const SUFFIX: &str = ".skein-backup";

/// The stored schedule, or the default.
pub fn stored_schedule(view: &View) -> Schedule {
    store::get_json(view, SCHEDULE_KEY).unwrap_or_default()
}

/// Creates a backup of `view` on a blocking thread, because a large state takes a while. The store keeps running.
pub async fn create_backup(cluster: &Cluster, view: View) -> Result<Backup, tokio::task::JoinError> {
    let id = cluster.identity.cluster_id();
    clock::blocking(move || Backup::new(&view, id)).await
}

/// Creates this node's scheduled backups while it is a voter.
pub async fn run(cluster: Arc<Cluster>) {
    let backups = BackupDirectory::of(&cluster);
    backups.remove_partial();

    loop {
        let view = cluster.store.view();
        let schedule = stored_schedule(&view);
        let now = clock::agreed().as_second();
        let initialized = is_initialized(&view);
        let is_responsible = initialized && view.members().is_voter(cluster.me());
        drop(view);

        // A linearizable read, so that a node that was off for days does not save stale state under today's
        // date. Without a quorum, nothing has changed.
        let linearizable_view = cluster.store.linearizable_view();
        let has_failed = is_responsible
            && !backups.create_if_due(schedule, cluster.identity.cluster_id(), linearizable_view, now).await;
        let pause = match (initialized, has_failed) {
            (false, _) => Duration::from_secs(1),
            (true, false) => CHECK_INTERVAL,
            (true, true) => RETRY_DELAY,
        };

        tokio::time::sleep(pause).await;
    }
}

/// Whether the cluster has its initial objects, so that the first backup is not empty.
fn is_initialized(view: &View) -> bool {
    view.get(keys::object(Namespace::KIND, "", "default").as_bytes()).is_some()
}

/// This node's backups of one cluster. Those of its earlier clusters are in the same directory.
#[derive(Clone)]
struct BackupDirectory {
    directory: PathBuf,
    /// `.CLUSTER.skein-backup`, with the first eight digits of the cluster's ID.
    suffix: String,
}

impl BackupDirectory {
    fn of(cluster: &Cluster) -> BackupDirectory {
        let id = &cluster.identity.cluster;
        let suffix = format!(".{}{SUFFIX}", id.get(..8).unwrap_or(id));
        BackupDirectory { directory: cluster.config.data.join("backups"), suffix }
    }

    fn path(&self, at: i64) -> PathBuf {
        self.directory.join(format!("{at}{}", self.suffix))
    }

    /// The creation times, oldest first.
    fn creation_times(&self) -> Vec<i64> {
        let names = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let time = |name: std::ffi::OsString| name.to_str()?.strip_suffix(&self.suffix)?.parse().ok();
        let mut times: Vec<i64> = names.filter_map(|entry| time(entry.file_name())).collect();
        times.sort_unstable();
        times
    }

    /// Creates a backup if one is due, then prunes the oldest. Returns false if the backup failed.
    async fn create_if_due(
        &self,
        schedule: Schedule,
        id: raft_store::ClusterId,
        linearizable_view: impl Future<Output = Option<View>>,
        now: i64,
    ) -> bool {
        if schedule.every_s == 0 || !is_due(&self.creation_times(), schedule, now) {
            return true;
        }

        let Some(view) = linearizable_view.await else {
            warn!(
                "the scheduled snapshot is postponed: this node's state may be outdated, because there is no quorum or it is still catching up"
            );
            return false;
        };

        let result = self.write_backup(id, view, now).await;
        match &result {
            Ok(path) => info!(path = %path.display(), "snapshot saved"),
            Err(error) => warn!(%error, "cannot save the scheduled snapshot"),
        }

        for created_at in backups_to_prune(self.creation_times(), schedule.keep, now) {
            if let Err(error) = std::fs::remove_file(self.path(created_at)) {
                debug!(%error, "cannot remove an old snapshot");
            }
        }

        result.is_ok()
    }

    /// Removes the partial files left by a crash.
    fn remove_partial(&self) {
        for entry in std::fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == identity::TEMPORARY_EXTENSION) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }

    /// Encodes, checks the free space, writes and syncs, all on a blocking thread.
    async fn write_backup(&self, id: raft_store::ClusterId, view: View, now: i64) -> Result<PathBuf, String> {
        let backups = self.clone();
        let work = move || {
            identity::create_private_directory(&backups.directory).map_err(|error| error.to_string())?;

            // Skips the encoding if the disk lacks space even for a backup the size of the last one.
            let last =
                backups.creation_times().last().and_then(|at| std::fs::metadata(backups.path(*at)).ok());
            check_space(&backups.directory, last.map_or(0, |last| last.len()))?;

            let backup = Backup::new(&view, id);
            check_space(&backups.directory, backup.length())?;

            let path = backups.path(now);
            identity::write_chunks_durably(&path, backup).map_err(|error| error.to_string())?;
            Ok(path)
        };

        clock::blocking(work).await.map_err(|error| error.to_string())?
    }
}

/// Checks that a backup of this size leaves as much space free, because the store's log is on the same disk
/// and has priority.
fn check_space(directory: &Path, bytes: u64) -> Result<(), String> {
    let needed = 2 * bytes;
    let free = free_bytes(directory).map_err(|error| error.to_string())?;
    if free >= needed {
        return Ok(());
    }

    Err(format!(
        "{} has {free} bytes free, but a snapshot needs {needed} (twice its size): free up space, or keep fewer snapshots ('skein snapshot schedule --keep')",
        directory.display()
    ))
}

/// Backups dated in the future, from a clock that was once ahead, are ignored so that they do not suppress new ones.
fn is_due(created: &[i64], schedule: Schedule, now: i64) -> bool {
    created.iter().rfind(|at| **at <= now).is_none_or(|last| now - last >= schedule.every_s as i64)
}

/// The oldest backups beyond `keep`. Those dated in the future are kept in addition, until their time has passed.
fn backups_to_prune(mut created: Vec<i64>, keep: usize, now: i64) -> Vec<i64> {
    created.retain(|at| *at <= now);
    created.truncate(created.len().saturating_sub(keep));
    created
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_store::rescue;
    use serde_json::json;

    #[test]
    fn a_backup_is_due_when_the_last_is_old_and_the_oldest_are_pruned() {
        let schedule = Schedule { every_s: 100, keep: 2 };
        assert!(is_due(&[], schedule, 1_000));
        assert!(!is_due(&[800, 950], schedule, 1_000));
        assert!(is_due(&[800, 900], schedule, 1_000));
        assert_eq!(backups_to_prune(vec![1, 2, 3, 4], 2, 10), [1, 2]);
        assert_eq!(backups_to_prune(vec![1], 2, 10), Vec::<i64>::new());
    }

    #[tokio::test]
    async fn pruning_removes_only_the_oldest_backups_of_this_cluster() {
        let directory = std::env::temp_dir().join(format!("skein-backups-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&directory);
        let backups = BackupDirectory { directory: directory.clone(), suffix: format!(".01010101{SUFFIX}") };

        let id = raft_store::ClusterId([1; 16]);
        let view = agent_cluster::testing::view(&[("k".into(), vec![1])]);
        let schedule = Schedule { every_s: 100, keep: 2 };
        assert!(
            backups
                .create_if_due(Schedule { every_s: 0, ..schedule }, id, async { Some(view.clone()) }, 1_000)
                .await
        );

        assert!(!backups.create_if_due(schedule, id, async { None }, 1_000).await);
        assert!(!directory.exists(), "backups are disabled, or the current state is unknown");

        let others = [format!("7.02020202{SUFFIX}"), "notes.txt".into()];
        for (now, kept) in [
            (1_000, vec![1_000]),
            (1_050, vec![1_000]),
            (1_100, vec![1_000, 1_100]),
            (1_200, vec![1_100, 1_200]),
            (1_450, vec![1_200, 1_450]),
        ] {
            assert!(backups.create_if_due(schedule, id, async { Some(view.clone()) }, now).await);
            assert_eq!(backups.creation_times(), kept, "at {now}");
            for name in others.iter() {
                std::fs::write(directory.join(name), "x").unwrap();
            }
        }

        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 4, "two backups and two unrelated files");
        let bytes = std::fs::read(backups.path(1_450)).unwrap();
        assert!(rescue::Rescued::from_backup(&bytes).is_ok(), "they are backups");

        std::fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn backups_dated_in_the_future_are_ignored() {
        let schedule = Schedule { every_s: 100, keep: 2 };
        assert!(is_due(&[800, 5_000], schedule, 1_000), "due according to the other backups");
        assert!(!is_due(&[950, 5_000], schedule, 1_000), "not due according to the other backups");
        assert_eq!(backups_to_prune(vec![700, 800, 950, 5_000], 2, 1_000), [700]);
    }

    #[test]
    fn a_schedule_is_parsed_from_human_readable_values() {
        let before = Schedule { every_s: 60, keep: 30 };
        let changed = |body| before.with_change(&serde_json::from_value(body).unwrap());
        let read = |every: &str| changed(json!({"every": every, "keep": 3}));
        assert_eq!(changed(json!({"every": "1h"})), Ok(Schedule { every_s: 3_600, keep: 30 }));
        assert_eq!(changed(json!({"keep": 2})), Ok(Schedule { every_s: 60, keep: 2 }));
        assert_eq!(read("6h"), Ok(Schedule { every_s: 21_600, keep: 3 }));
        for (every, every_s) in [("1m", 60), ("90m", 5_400), ("1h30m", 5_400), ("7d", 604_800)] {
            assert_eq!(read(every), Ok(Schedule { every_s, keep: 3 }));
        }
        assert_eq!(read("off"), Ok(Schedule { every_s: 0, keep: 3 }));

        for wrong in ["", "6", "h", "6 h", "-1h", "0m", "30s", "99999999999999999999d", "6é"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }

        assert!(changed(json!({"every": "1h", "keep": 0})).is_err());
    }
}
