//! Runs `restic check`, and tells damage from a repository that cannot be read. restic ends both with the same exit code
//! and the same last line.

use std::ops::ControlFlow;

use api::skein_v1::DataSubset;
use images::files;

use super::{Accept, ErrorOutput, Restic, STALL_TIMEOUT, read_all};
use crate::backups::{BackupError, on_disk};

/// A check has a cache of its own, which stays behind if restic is killed.
const SCRATCH_DIRECTORY: &str = "check";
const DAMAGE_TEXTS: [&str; 7] = [
    "ID does not match",
    "unexpected pack id",
    "ciphertext verification failed",
    "invalid data returned",
    ": does not exist",
    "unexpected file size",
    "not found in index",
];
/// How the report of a failed request to the repository starts.
const REQUEST_PREFIXES: [&str; 3] = ["Load(", "List(", "Stat("];

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Intact,
    /// With the first error.
    Damaged(String),
}

#[derive(Default)]
pub(super) struct Findings {
    first_line: Option<String>,
    failed_request: Option<String>,
    damage: Option<String>,
}

impl Findings {
    /// Breaks at the first damage, because restic would retry each missing file for a long time.
    pub(super) fn add(&mut self, line: &str) -> ControlFlow<()> {
        let shortened = format!("{line:.400}");
        let first_line = self.first_line.get_or_insert_with(|| shortened.clone());

        if REQUEST_PREFIXES.iter().any(|prefix| line.starts_with(prefix)) {
            self.failed_request = Some(shortened);
        } else if DAMAGE_TEXTS.iter().any(|text| line.contains(text)) {
            self.damage = Some(shortened);
        } else if line.ends_with("repository contains errors") && self.failed_request.is_none() {
            self.damage = Some(first_line.clone());
        }

        if self.damage.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl Restic {
    /// Checks the repository's structure, and reads a subset of its data. Call [`Restic::clean_up_check`] afterwards.
    pub async fn check(&self, subset: DataSubset) -> Result<Verdict, BackupError> {
        // restic's lock is exclusive, and would make the backups of other clusters fail.
        if self.check_once(subset, &["--no-lock"]).await? == Verdict::Intact {
            return Ok(Verdict::Intact);
        }

        // What another cluster has pruned meanwhile looks like damage.
        self.unlock().await?;
        self.check_once(subset, &[]).await
    }

    /// Removes what a killed check has left.
    pub async fn clean_up_check(&self) -> Result<(), BackupError> {
        let removed = on_disk(&self.directory.join(SCRATCH_DIRECTORY), files::remove_tree).await;
        self.unlock().await.and(removed)
    }

    async fn check_once(&self, subset: DataSubset, options: &[&str]) -> Result<Verdict, BackupError> {
        let scratch = self.directory.join(SCRATCH_DIRECTORY);
        on_disk(&scratch, files::remove_tree).await?;
        on_disk(&scratch, files::create_private_dir).await?;

        let mut command =
            self.command(&["check", &format!("--read-data-subset={}/{}", subset.number, subset.of)]);
        command.args(options).env("RESTIC_CACHE_DIR", &scratch).env("TMPDIR", &scratch);

        let mut errors = ErrorOutput { findings: Some(Findings::default()), ..ErrorOutput::default() };
        let exchange = |_, output| read_all(output);
        let result =
            self.run_observed(command, &mut errors, STALL_TIMEOUT, Accept::OnlyComplete, exchange).await;

        let Findings { damage, failed_request, .. } = errors.findings.unwrap_or_default();
        match (damage, result) {
            (Some(why), _) => Ok(Verdict::Damaged(why)),
            (None, Ok(_)) => Ok(Verdict::Intact),
            // restic's last lines would call the repository damaged.
            (None, Err(error)) => Err(failed_request.map_or(error, |why| self.failure(why))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST_LINE: &str = "Fatal: repository contains errors";
    const RETRY: &str = "Load(<data/1713>, 10, 0) returned error, retrying after 552ms: connection refused";

    fn damage_in(lines: &[&str]) -> Option<String> {
        let mut findings = Findings::default();
        let _ = lines.iter().try_for_each(|line| findings.add(line));
        findings.damage
    }

    #[test]
    fn wrong_and_missing_files_are_damage() {
        for line in [
            "Pack ID does not match, want 1713, got 52d6",
            "pack 1713: does not exist",
            "error: load <snapshot/ef05>: invalid data returned",
        ] {
            assert_eq!(damage_in(&[RETRY, line, LAST_LINE]).as_deref(), Some(line));
        }
        assert_eq!(damage_in(&["an unknown error", LAST_LINE]).as_deref(), Some("an unknown error"));
    }

    #[test]
    fn failed_downloads_and_locks_are_no_damage() {
        assert_eq!(damage_in(&[RETRY, "download error: connection refused", LAST_LINE]), None);
        assert_eq!(damage_in(&["unable to create lock in backend: repository is already locked"]), None);
    }
}
