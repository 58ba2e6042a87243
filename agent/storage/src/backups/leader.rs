//! The leader's loop: runs one backup or check at a time, and records how it has ended.
//!
//! A backup ends with its leader's term. The next leader records it as failed, and removes its leftovers with the next
//! one. A check is started again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, TransactionBuilder};
use agent_cores::timing;
use api::skein_v1::{BackupResult, CheckResult, RepositoryCheck};
use control::stack_updates::RUN_KEY;
use raft_store::{Epoch, View};
use serde_json::json;
use tracing::{Instrument, debug, debug_span, info, warn};

use super::checks::{CHECKS_KEY, Checks, PendingCheck};
use super::for_updates::{self, UPDATE_REQUEST_KEY, UpdateRequest};
use super::requests::{VOLUME_REQUEST_KEY, VolumeRequest};
use super::restic::check::Verdict;
use super::runs::{self, Contents, Outcome};
use super::settings::{HISTORY_KEY, History, REQUEST_KEY, SETTINGS, Scope, Settings};
use super::{BackupError, Backups, new_backup_id};

/// How often the schedules are compared with the clock.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A check that has run this long gives way to a backup.
const CHECK_GRACE: Duration = Duration::from_mins(1);
/// A check fails once it has given way this many times.
const MAX_INTERRUPTIONS: u32 = 3;
const KEYS: [&str; 6] =
    [SETTINGS, HISTORY_KEY, REQUEST_KEY, VOLUME_REQUEST_KEY, UPDATE_REQUEST_KEY, CHECKS_KEY];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    FullBackup,
    VolumeBackup,
    UpdateBackup,
    Check,
}

/// The tasks that are requested or due, in order.
fn waiting_tasks(view: &View, now: i64) -> Vec<Task> {
    let Ok(settings) = Settings::from_view(view) else { return Vec::new() };
    if UpdateRequest::from_view(view).is_some() {
        return vec![Task::UpdateBackup];
    }
    if for_updates::postpones_others(view, now) {
        return Vec::new();
    }

    let checks = Checks::from_view(view);
    let mut tasks = Vec::new();

    if view.get(REQUEST_KEY.as_bytes()).is_some() || settings.is_due(&History::from_view(view), now) {
        tasks.push(Task::FullBackup);
    }
    if VolumeRequest::from_view(view).is_some() {
        tasks.push(Task::VolumeBackup);
    }
    if checks.pending.is_some() || checks.is_due(&settings, now) {
        tasks.push(Task::Check);
    }

    tasks
}

/// Tasks take turns, so that none starves.
fn next_task(waiting: &[Task], previous: Task) -> Option<Task> {
    waiting.iter().find(|task| **task > previous).or(waiting.first()).copied()
}

/// Runs while this node leads.
pub async fn lead(backups: &Backups, epoch: Epoch) {
    let mut changes = KEYS
        .into_iter()
        .fold(backups.cluster.store.subscribe().key(RUN_KEY), |changes, key| changes.key(key));
    let mut leader = Leader { backups, epoch, interruptions: 0 };
    let mut previous = Task::Check;

    loop {
        let view = changes.view();
        if Settings::from_view(&view).is_err() {
            drop(view);
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }

        let history = History::from_view(&view);
        if let Some((id, started)) = history.running.clone() {
            let outcome =
                Outcome::new(id, started, Err("it was interrupted, because the leader changed".into()));
            leader.write(&view, put_history(&history.after_run(outcome.run, true))).await;
            continue;
        }

        let Some(task) = next_task(&waiting_tasks(&view, clock::agreed().as_second()), previous) else {
            drop(view);
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
            continue;
        };

        previous = task;
        match task {
            Task::FullBackup => {
                let id = store::get_json(&view, REQUEST_KEY).unwrap_or_else(new_backup_id);
                leader.back_up(id, Contents::Cluster, view).await;
            }
            Task::VolumeBackup => {
                let Some(VolumeRequest { id, claims }) = VolumeRequest::from_view(&view) else { continue };
                leader.back_up(id, Contents::Claims(claims, None), view).await;
            }
            Task::UpdateBackup => {
                let Some(UpdateRequest { id, claims, purpose }) = UpdateRequest::from_view(&view) else {
                    continue;
                };
                leader.back_up(id, Contents::Claims(claims, Some(purpose)), view).await;
            }
            Task::Check => leader.check(view).await,
        }
    }
}

fn put_history(history: &History) -> TransactionBuilder {
    TransactionBuilder::new().put(HISTORY_KEY, json!(history).to_string())
}

fn put_checks(checks: &Checks) -> TransactionBuilder {
    TransactionBuilder::new().put(CHECKS_KEY, json!(checks).to_string())
}

struct Leader<'a> {
    backups: &'a Backups,
    epoch: Epoch,
    /// How often the pending check has given way to a backup.
    interruptions: u32,
}

impl Leader<'_> {
    /// Fails if a record has changed since `view`.
    async fn write(&self, view: &View, mut plan: TransactionBuilder) -> bool {
        for key in KEYS {
            plan = plan.expect_unchanged(key, view.get(key.as_bytes()));
        }

        let store = &self.backups.cluster.store;
        if let Ok(revision) = store.transact(plan.build(), Some(self.epoch)).await {
            return store.view_at_least(revision).await.is_some();
        }

        tokio::time::sleep(timing::RETRY_PAUSE).await;
        false
    }

    async fn back_up(&self, id: String, contents: Contents, view: View) {
        let started = clock::agreed();
        let (running_scope, request_key) = match contents {
            Contents::Cluster => (Scope::Cluster, REQUEST_KEY),
            Contents::Claims(_, None) => (Scope::Volumes, VOLUME_REQUEST_KEY),
            Contents::Claims(_, Some(_)) => (Scope::Update, UPDATE_REQUEST_KEY),
        };

        let history =
            History { running: Some((id.clone(), started)), running_scope, ..History::from_view(&view) };
        if !self.write(&view, put_history(&history).delete(request_key)).await {
            return;
        }
        drop(view);

        let mut changes = self.backups.cluster.store.subscribe().key(HISTORY_KEY);
        let is_over = |view: &View| History::from_view(view).running.is_none_or(|(running, _)| running != id);
        let backup =
            runs::run_backup(self.backups, &id, started, &contents).instrument(debug_span!("backup", %id));
        tokio::select! {
            outcome = backup => self.record_backup(outcome).await,
            _ = changes.wait_for(is_over) => {}
        }
    }

    async fn record_backup(&self, Outcome { run, contents }: Outcome) {
        match run.result {
            BackupResult::Complete => info!(id = run.id, warnings = ?run.warnings, "backup complete"),
            result => warn!(id = run.id, problems = ?run.problems, "backup {}", result.as_str()),
        }

        let has_abandoned = self.backups.has_abandoned.swap(false, Ordering::Relaxed);
        loop {
            let view = self.backups.cluster.store.view();
            let mut history = History::from_view(&view);
            if let Some(contents) = &contents {
                history.note_consistency(contents);
            }

            if history.running.is_none()
                || self.write(&view, put_history(&history.after_run(run.clone(), has_abandoned))).await
            {
                return;
            }
        }
    }

    /// Runs the pending check, or queues the one that is due.
    async fn check(&mut self, view: View) {
        let mut checks = Checks::from_view(&view);
        let Some(pending) = checks.pending.clone() else {
            let subset = checks.next_subset(&Settings::from_view(&view).unwrap_or_default());
            checks.pending = Some(PendingCheck { id: new_backup_id(), subset });
            self.write(&view, put_checks(&checks)).await;
            return;
        };
        drop(view);

        let (result, problem) = match self.run_check(&pending).await {
            Ok(None) => return,
            Ok(Some(Verdict::Intact)) => (CheckResult::Passed, None),
            Ok(Some(Verdict::Damaged(why))) => (CheckResult::Damaged, Some(why)),
            Err(error) => (CheckResult::Failed, Some(error.to_string())),
        };
        match &problem {
            None => info!(id = pending.id, "the backup repository passed its check"),
            Some(problem) => warn!(id = pending.id, problem, "the backup repository did not pass its check"),
        }

        self.interruptions = 0;
        let check = RepositoryCheck {
            id: pending.id.clone(),
            ended: clock::agreed(),
            subset: pending.subset,
            result,
            problem,
        };
        loop {
            let view = self.backups.cluster.store.view();
            let checks = Checks::from_view(&view);
            if checks.pending.as_ref() != Some(&pending)
                || self.write(&view, put_checks(&checks.after(check.clone()))).await
            {
                return;
            }
        }
    }

    /// `None` if the check was withdrawn, or is to be started again.
    async fn run_check(&mut self, pending: &PendingCheck) -> Result<Option<Verdict>, BackupError> {
        let backups = self.backups;
        let restic = backups.open_repository(&backups.linearizable_view().await?).await?;

        let mut changes = backups.cluster.store.subscribe().key(CHECKS_KEY);
        let is_withdrawn = |view: &View| Checks::from_view(view).pending.as_ref() != Some(pending);
        let verdict = tokio::select! {
            verdict = restic.check(pending.subset) => verdict.map(Some),
            _ = changes.wait_for(is_withdrawn) => Ok(None),
            result = self.give_way() => result.map(|()| None),
        };

        if let Err(error) = restic.clean_up_check().await {
            debug!(%error, "cannot clean up after a check of the backup repository");
        }
        verdict
    }

    /// Returns when the running check has to stop for a backup.
    async fn give_way(&mut self) -> Result<(), BackupError> {
        tokio::time::sleep(CHECK_GRACE).await;

        let store = &self.backups.cluster.store;
        while waiting_tasks(&store.view(), clock::agreed().as_second())
            .iter()
            .all(|task| *task == Task::Check)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        self.interruptions += 1;
        if self.interruptions < MAX_INTERRUPTIONS { Ok(()) } else { Err(BackupError::CheckTooLong) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_always_wait_take_turns() {
        let all = [Task::FullBackup, Task::VolumeBackup, Task::Check];
        let following = all.map(|previous| next_task(&all, previous).unwrap());

        assert_eq!(following, [Task::VolumeBackup, Task::Check, Task::FullBackup]);
        assert_eq!(next_task(&[Task::Check], Task::Check), Some(Task::Check));
        assert_eq!(next_task(&[], Task::Check), None);
    }
}
