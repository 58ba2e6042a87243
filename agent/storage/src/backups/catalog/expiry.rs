//! Decides which of a cluster's backups have expired. Full backups, backups of selected volumes and those of updates are counted apart.

use std::collections::{BTreeMap, BTreeSet};

use api::skein_v1::BackupPurpose;
use control::stack_updates::UNDO_PERIOD;
use jiff::SignedDuration;
use jiff::tz::Offset;

use super::{Keep, Scope, Snapshot};

/// Bounds the backups of selected volumes, which would otherwise pile up for claims that are long gone.
const MAX_VOLUME_BACKUPS: usize = 100;

/// `backups` are sorted from the newest to the oldest.
pub fn expired<'a>(backups: &[&'a Snapshot], keep: Keep) -> Vec<&'a Snapshot> {
    let with_scope = |scope| backups.iter().copied().filter(move |backup| backup.scope() == Some(scope));

    let mut expired = expired_full_backups(with_scope(Scope::Cluster), keep);
    expired.extend(expired_volume_backups(with_scope(Scope::Volumes), keep.last));
    expired.extend(with_scope(Scope::Update).filter(|backup| has_served_its_update(backup, backups[0])));
    expired
}

fn has_served_its_update(backup: &Snapshot, newest: &Snapshot) -> bool {
    if backup.purpose() == Some(BackupPurpose::Preliminary) {
        return backup.id != newest.id;
    }

    // The period of an undo begins only when the update has ended.
    newest.time.duration_since(backup.time) > UNDO_PERIOD + SignedDuration::from_hours(24)
}

/// The days, weeks or months whose last backup is kept.
struct Periods {
    limit: usize,
    taken: BTreeSet<(i16, i16)>,
}

impl Periods {
    fn new(limit: u32) -> Periods {
        Periods { limit: limit as usize, taken: BTreeSet::new() }
    }

    /// Whether the period is new, and within the limit.
    fn take(&mut self, year: i16, number: impl Into<i16>) -> bool {
        self.taken.len() < self.limit && self.taken.insert((year, number.into()))
    }
}

fn expired_full_backups<'a>(backups: impl Iterator<Item = &'a Snapshot>, keep: Keep) -> Vec<&'a Snapshot> {
    let mut days = Periods::new(keep.calendar.daily);
    let mut weeks = Periods::new(keep.calendar.weekly);
    let mut months = Periods::new(keep.calendar.monthly);
    let mut expired = Vec::new();

    for (index, backup) in backups.enumerate() {
        let date = Offset::UTC.to_datetime(backup.time).date();
        let week = date.iso_week_date();

        // As in restic, one backup counts for every rule that keeps it.
        let is_kept_by = [
            index < keep.last,
            days.take(date.year(), date.day_of_year()),
            weeks.take(week.year(), week.week()),
            months.take(date.year(), date.month()),
        ];
        if !is_kept_by.contains(&true) {
            expired.push(backup);
        }
    }

    expired
}

/// Keeps the newest `keep` of each claim.
fn expired_volume_backups<'a>(backups: impl Iterator<Item = &'a Snapshot>, keep: usize) -> Vec<&'a Snapshot> {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut kept_count = 0;
    let mut expired = Vec::new();

    for backup in backups {
        let mut is_needed = false;
        for claim in backup.tag_values("volume") {
            let count = counts.entry(claim).or_default();
            *count += 1;
            is_needed |= *count <= keep;
        }

        if is_needed && kept_count < MAX_VOLUME_BACKUPS.max(keep) {
            kept_count += 1;
        } else {
            expired.push(backup);
        }
    }

    expired
}

#[cfg(test)]
mod tests {
    use api::skein_v1::BackupRetention;
    use jiff::Timestamp;

    use super::*;

    /// Makes a backup at each of these hours of 2026, each followed by the retention. Returns those that remain.
    fn simulate(hours: impl Iterator<Item = i64>, keep: Keep, tags: impl Fn(i64) -> String) -> Vec<String> {
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let mut backups = Vec::new();

        for hour in hours {
            let time = start + SignedDuration::from_hours(hour);
            let tags = tags(hour).split(' ').map(String::from).collect();
            backups.insert(0, Snapshot { id: time.strftime("%m-%dT%H").to_string(), time, tags });

            let ids: Vec<_> =
                expired(&Vec::from_iter(&backups), keep).iter().map(|backup| backup.id.clone()).collect();
            backups.retain(|backup| !ids.contains(&backup.id));
            assert!(expired(&Vec::from_iter(&backups), keep).is_empty());
        }

        backups.into_iter().map(|backup| backup.id).collect()
    }

    fn keep(last: usize, daily: u32, weekly: u32, monthly: u32) -> Keep {
        Keep { last, calendar: BackupRetention { daily, weekly, monthly } }
    }

    fn full(_: i64) -> String {
        "kind=manifest".into()
    }

    #[test]
    fn a_year_of_backups_thins_out() {
        let year = || (0..365 * 24).step_by(6);
        assert_eq!(simulate(year(), keep(3, 0, 0, 0), full), ["12-31T18", "12-31T12", "12-31T06"]);
        assert_eq!(simulate(year(), keep(1, 0, 0, 24), full).len(), 12);

        // December 27 is a Sunday.
        assert_eq!(
            simulate(year(), keep(2, 3, 3, 4), full).join(" "),
            "12-31T18 12-31T12 12-30T18 12-29T18 12-27T18 12-20T18 11-30T18 10-31T18 09-30T18"
        );
    }

    #[test]
    fn days_without_a_backup_do_not_count() {
        let hours = [0, 24, 48, 364 * 24].into_iter();
        assert_eq!(simulate(hours, keep(1, 3, 0, 0), full), ["12-31T00", "01-03T00", "01-02T00"]);
    }

    #[test]
    fn volume_backups_displace_only_those_of_their_claim() {
        let tags = |hour| match hour {
            0 => full(hour),
            1 => "kind=volume-manifest volume=x/a".into(),
            _ => "kind=volume-manifest volume=x/b".into(),
        };
        assert_eq!(simulate(0..10, keep(1, 1, 0, 0), tags), ["01-01T09", "01-01T01", "01-01T00"]);
    }

    #[test]
    fn backups_of_updates_last_a_week_and_displace_no_other() {
        let tags = |hour| match hour {
            0 => "kind=volume-manifest volume=x/a".into(),
            1 => "kind=volume-manifest volume=x/a purpose=preliminary".into(),
            2 => "kind=volume-manifest volume=x/a purpose=before-update".into(),
            _ => full(hour),
        };
        let remaining = |days: i64| simulate([0, 1, 2, days * 24].into_iter(), keep(1, 0, 0, 0), tags);

        assert_eq!(remaining(8), ["01-09T00", "01-01T02", "01-01T00"]);
        assert_eq!(remaining(9), ["01-10T00", "01-01T00"]);
    }

    #[test]
    fn backups_of_ever_new_claims_are_bounded() {
        let tags = |hour| format!("kind=volume-manifest volume=x/{hour}");
        assert_eq!(simulate(0..150, keep(7, 0, 0, 0), tags).len(), MAX_VOLUME_BACKUPS);
    }
}
