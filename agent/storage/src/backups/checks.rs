//! The record of the repository's checks, and the decisions that follow from it: when one is due, and what it reads.

use agent_cluster::store;
use api::skein_v1::{BackupHealth, CheckResult, CheckStatus, DataSubset, RepositoryCheck};
use jiff::Timestamp;
use raft_store::View;
use serde::{Deserialize, Serialize};

use super::settings::Settings;

/// The key of [`Checks`].
pub const CHECKS_KEY: &str = "c/backup/checks";
/// The interval in a new configuration. Older ones have no checks, because a provider may charge for downloads.
pub const DEFAULT_INTERVAL_S: u64 = 7 * 86_400;
/// A scheduled check is retried this long after a failure.
const RETRY_S: i64 = 6 * 3_600;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCheck {
    pub id: String,
    pub subset: DataSubset,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Checks {
    /// It stays until the check has ended, so that a new leader starts it again.
    pub pending: Option<PendingCheck>,
    last: Option<RepositoryCheck>,
    damage: Option<RepositoryCheck>,
    last_passed: Option<Timestamp>,
    /// The number of the last subset that has passed.
    position: u32,
}

impl Checks {
    pub fn from_view(view: &View) -> Checks {
        store::get_json(view, CHECKS_KEY).unwrap_or_default()
    }

    /// A check that is dated in the future does not hold the next one back.
    pub fn is_due(&self, settings: &Settings, now: i64) -> bool {
        let every_s = settings.checks.every_s.min(u32::MAX.into()) as i64;
        if every_s == 0 {
            return false;
        }

        let Some(last) = &self.last else { return now >= settings.not_before(now) + every_s };
        let interval_s = if last.result == CheckResult::Failed { every_s.min(RETRY_S) } else { every_s };
        !(0..interval_s).contains(&(now - last.ended.as_second()))
    }

    /// Damaged data is read again until it passes.
    pub fn next_subset(&self, settings: &Settings) -> DataSubset {
        let of = settings.checks.subsets.max(1);
        self.damage.as_ref().map_or(DataSubset { number: self.position % of + 1, of }, |damage| damage.subset)
    }

    pub fn after(mut self, check: RepositoryCheck) -> Checks {
        match check.result {
            CheckResult::Passed => {
                self.damage.take_if(|damage| [damage.subset, DataSubset::ALL].contains(&check.subset));
                self.last_passed = Some(check.ended);
                self.position = check.subset.number;
            }
            CheckResult::Damaged => self.damage = Some(check.clone()),
            CheckResult::Failed => {}
        }

        Checks { pending: None, last: Some(check), ..self }
    }

    pub fn add_to(&self, health: &mut BackupHealth) {
        health.check_result = self.damage.as_ref().or(self.last.as_ref()).map(|check| check.result);
        health.last_passed_check = self.last_passed;

        let what = match health.check_result {
            Some(CheckResult::Damaged) => "is damaged",
            Some(CheckResult::Failed) => "could not be checked",
            Some(CheckResult::Passed) | None => return,
        };
        health.notes.push(format!("the backup repository {what}: see 'skein backup status'"));
    }

    pub fn into_status(self) -> CheckStatus {
        CheckStatus { pending: self.pending.map(|pending| pending.id), last: self.last, damage: self.damage }
    }
}

#[cfg(test)]
mod tests {
    use api::skein_v1::CheckResult::{Damaged, Failed, Passed};
    use api::skein_v1::CheckSchedule;

    use super::*;

    const ENDED: i64 = 100_000;

    fn daily() -> Settings {
        Settings { checks: CheckSchedule { every_s: 86_400, subsets: 3 }, ..Settings::default() }
    }

    fn check(number: u32, of: u32, result: CheckResult) -> RepositoryCheck {
        let ended = Timestamp::from_second(ENDED).unwrap();
        RepositoryCheck { id: "x".into(), ended, subset: DataSubset { number, of }, result, problem: None }
    }

    #[test]
    fn rotation_advances_only_past_subsets_that_pass() {
        let mut checks = Checks::default();
        for (number, result) in
            [(1, Passed), (2, Failed), (2, Damaged), (2, Passed), (3, Passed), (1, Passed)]
        {
            assert_eq!(checks.next_subset(&daily()), DataSubset { number, of: 3 });
            checks = checks.after(check(number, 3, result));
        }
    }

    #[test]
    fn damage_stays_until_the_same_data_passes() {
        let result_after = |later| {
            let mut health = BackupHealth::default();
            Checks::default().after(check(2, 3, Damaged)).after(later).add_to(&mut health);
            health.check_result.unwrap()
        };

        assert_eq!(
            [check(1, 3, Passed), check(2, 4, Passed), check(2, 3, Failed)].map(result_after),
            [Damaged; 3]
        );
        assert_eq!([check(2, 3, Passed), check(1, 1, Passed)].map(result_after), [Passed; 2]);
    }

    #[test]
    fn check_is_due_after_its_interval_and_sooner_after_a_failure() {
        let after = |result| Checks::default().after(check(1, 3, result));
        for (checks, due) in
            [(Checks::default(), 86_400), (after(Passed), ENDED + 86_400), (after(Failed), ENDED + RETRY_S)]
        {
            assert!(!checks.is_due(&daily(), due - 1) && checks.is_due(&daily(), due));
            assert!(!checks.is_due(&Settings::default(), due));
        }
        assert!(after(Passed).is_due(&daily(), 5), "the clock was ahead");
    }
}
