//! CronJob schedules: five cron fields, or a name such as `@hourly`.
//!
//! Schedules use the local time of a zone. As in Kubernetes, a time that daylight saving skips never occurs,
//! and a repeated time occurs twice. The time zone database is compiled in, so all nodes agree.

use jiff::civil::{Date, DateTime};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};

/// The annotation that records when a CronJob's schedule last changed. Earlier times do not count as missed
/// runs.
pub const SINCE: &str = "skein.dev/schedule-since";

/// A schedule with no occurrence within this time is treated as never due.
const HORIZON_SECONDS: i64 = 5 * 366 * 86_400;

/// The values that one field may have.
struct Field {
    name: &'static str,
    low: u32,
    high: u32,
    /// Names of the values, starting at the lowest.
    value_names: &'static [&'static str],
}

const FIELDS: [Field; 5] = [
    Field { name: "minute", low: 0, high: 59, value_names: &[] },
    Field { name: "hour", low: 0, high: 23, value_names: &[] },
    Field { name: "day of month", low: 1, high: 31, value_names: &[] },
    Field {
        name: "month",
        low: 1,
        high: 12,
        value_names: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
    },
    Field {
        name: "day of week",
        low: 0,
        high: 6,
        value_names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
    },
];

const NAMED_SCHEDULES: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

/// Why a schedule is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseScheduleError {
    #[error(
        "expected 5 fields (minute, hour, day of month, month, day of week) or a name such as @hourly, found {0}"
    )]
    Count(usize),
    #[error("unknown schedule {0}: use @hourly, @daily, @weekly, @monthly, @yearly or @every 1h30m")]
    Name(String),
    #[error("{field}: \"{text}\" is neither a value from {low} to {high} nor a range, step or list of them")]
    Value { field: &'static str, text: String, low: u32, high: u32 },
}

/// A recurring schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Schedule {
    Calendar(Calendar),
    /// An interval in seconds. At least one minute, because Jobs are named by the minute.
    Every(i64),
}

/// The allowed values of each field, as bit sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Calendar {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Neither day field is `*`, so a match in either is sufficient.
    either_day: bool,
}

/// Looks up a time zone by name.
pub fn zone(name: &str) -> Option<TimeZone> {
    TimeZoneDatabase::bundled().get(name).ok()
}

impl Schedule {
    pub fn parse(text: &str) -> Result<Schedule, ParseScheduleError> {
        let text = text.trim();
        if let Some(interval) = text.strip_prefix("@every ") {
            let interval = interval.trim().parse::<SignedDuration>().ok().filter(SignedDuration::is_positive);
            let interval = interval.ok_or_else(|| ParseScheduleError::Name(text.into()))?;
            return Ok(Schedule::Every(interval.as_secs().max(60)));
        }

        let named_schedule = NAMED_SCHEDULES.iter().find(|(name, _)| *name == text);
        match named_schedule {
            Some((_, fields)) => Calendar::parse(fields),
            None if text.starts_with('@') => Err(ParseScheduleError::Name(text.into())),
            None => Calendar::parse(text),
        }
        .map(Schedule::Calendar)
    }

    /// The first scheduled time after `after`.
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        match self {
            Schedule::Every(interval) => {
                Timestamp::from_second(after.as_second().checked_add(*interval)?).ok()
            }
            Schedule::Calendar(calendar) => calendar.next(after, zone),
        }
    }

    /// The last scheduled time after `from` and no later than `now`.
    pub fn last(&self, from: Timestamp, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        if let Schedule::Every(interval) = self {
            let elapsed = (now.as_second() - from.as_second()) / interval * interval;
            return Timestamp::from_second(from.as_second() + elapsed).ok().filter(|_| elapsed > 0);
        }

        // Doubles the search window each time, to avoid iterating over every occurrence since `from`.
        let mut span = 60;
        loop {
            let start = Timestamp::from_second(now.as_second() - span).unwrap_or(from).max(from);
            let due = std::iter::successors(self.next(start, zone), |due| self.next(*due, zone));
            if let Some(last) = due.take_while(|due| *due <= now).last() {
                return Some(last);
            }
            if start == from {
                return None;
            }

            span *= 2;
        }
    }
}

impl Calendar {
    fn parse(text: &str) -> Result<Calendar, ParseScheduleError> {
        let texts: Vec<&str> = text.split_whitespace().collect();
        let texts: [&str; 5] =
            texts.try_into().map_err(|texts: Vec<&str>| ParseScheduleError::Count(texts.len()))?;

        let mut sets = [0; 5];
        for ((set, field), text) in sets.iter_mut().zip(&FIELDS).zip(texts) {
            *set = field.parse(text).ok_or_else(|| ParseScheduleError::Value {
                field: field.name,
                text: text.into(),
                low: field.low,
                high: field.high,
            })?;
        }

        let [minutes, hours, days, months, weekdays] = sets;
        let is_wildcard = |text: &str| text.split(',').any(|part| matches!(part, "*" | "?" | "*/1" | "?/1"));
        // The fields at 2 and 4 are the day of the month and the day of the week.
        let either_day = !is_wildcard(texts[2]) && !is_wildcard(texts[4]);

        Ok(Calendar { minutes, hours, days, months, weekdays, either_day })
    }

    fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let mut second = (after.as_second().div_euclid(60) + 1) * 60;
        let end = second + HORIZON_SECONDS;
        while second < end {
            let at = Timestamp::from_second(second).ok()?;
            let local = zone.to_datetime(at);
            let minute = i64::from(local.minute());
            // Skip to the next day, hour or minute, whichever is the first that does not match.
            second = if !self.has_day(local.date()) {
                midnight_after(local, zone)?.max(second + 60)
            } else if !contains_bit(self.hours, local.hour()) {
                second + (60 - minute) * 60
            } else if !contains_bit(self.minutes, local.minute()) {
                second + 60
            } else {
                return Some(at);
            };
        }

        None
    }

    fn has_day(&self, date: Date) -> bool {
        let day = contains_bit(self.days, date.day());
        let weekday = contains_bit(self.weekdays, date.weekday().to_sunday_zero_offset());
        contains_bit(self.months, date.month())
            && if self.either_day { day || weekday } else { day && weekday }
    }
}

fn midnight_after(local: DateTime, zone: &TimeZone) -> Option<i64> {
    let midnight = local.date().tomorrow().ok()?.at(0, 0, 0, 0);
    Some(zone.to_timestamp(midnight).ok()?.as_second())
}

fn contains_bit(set: u64, value: i8) -> bool {
    set & (1 << value) != 0
}

impl Field {
    /// Parses a list of values, ranges and steps.
    fn parse(&self, text: &str) -> Option<u64> {
        let mut set = 0;
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (range, step) =
                part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
            let step = step.map_or(Some(1), |step| number(step).filter(|step| *step > 0))?;

            let (low, high) = match range.split_once('-') {
                _ if matches!(range, "*" | "?") => (self.low, self.high),
                Some((low, high)) => (self.value(low)?, self.value(high)?),
                // A single value with a step extends to the field's maximum.
                None if part.contains('/') => (self.value(range)?, self.high),
                None => (self.value(range)?, self.value(range)?),
            };

            if low < self.low || high > self.high || low > high {
                return None;
            }

            set |= (low..=high).step_by(step as usize).fold(0, |set, value| set | 1 << value);
        }

        (set != 0).then_some(set)
    }

    fn value(&self, text: &str) -> Option<u32> {
        let word = self.value_names.iter().zip(self.low..).find(|(word, _)| word.eq_ignore_ascii_case(text));
        word.map(|(_, value)| value).or_else(|| number(text))
    }
}

/// Accepts only digits, without a sign.
fn number(text: &str) -> Option<u32> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    /// The next times in a time zone, as local times.
    fn next_times(schedule: &str, name: &str, after: &str, count: usize) -> Vec<String> {
        let schedule = Schedule::parse(schedule).unwrap();
        let zone = zone(name).unwrap();
        let first = schedule.next(time(after), &zone);
        let times = std::iter::successors(first, |due| schedule.next(*due, &zone)).take(count);
        times
            .map(|due| due.to_zoned_datetime(zone.clone()).strftime("%a %m-%d %H:%M %z").to_string())
            .collect()
    }

    #[test]
    fn fields_accept_values_names_ranges_steps_and_lists() {
        let after = "2027-01-01T00:00:00Z";
        for (schedule, expected) in [
            ("*/20 * * * *", ["Fri 01-01 00:20", "Fri 01-01 00:40"]),
            ("50/5 * * * ?", ["Fri 01-01 00:50", "Fri 01-01 00:55"]),
            ("5,1-2 6 * * *", ["Fri 01-01 06:01", "Fri 01-01 06:02"]),
            ("0 0 * * MON-fri", ["Mon 01-04 00:00", "Tue 01-05 00:00"]),
            ("0 0 31 */2 *", ["Sun 01-31 00:00", "Wed 03-31 00:00"]),
            ("0 0 29 feb *", ["Tue 02-29 00:00", ""]),
            ("@hourly", ["Fri 01-01 01:00", "Fri 01-01 02:00"]),
            ("@weekly", ["Sun 01-03 00:00", "Sun 01-10 00:00"]),
            ("@every 90m", ["Fri 01-01 01:30", "Fri 01-01 03:00"]),
            ("0 0 31 feb *", ["", ""]),
        ] {
            let times = next_times(schedule, "UTC", after, 2);
            for (times, expected) in times.iter().zip(expected).filter(|(_, expected)| !expected.is_empty()) {
                assert_eq!(*times, format!("{expected} +0000"), "{schedule}");
            }
            assert_eq!(times.is_empty(), expected[0].is_empty(), "{schedule}");
        }
    }

    #[test]
    fn either_day_field_matches_unless_one_is_a_wildcard() {
        let after = "2027-01-01T00:00:00Z";
        assert_eq!(
            next_times("0 0 13 * 5", "UTC", after, 2),
            ["Fri 01-08 00:00 +0000", "Wed 01-13 00:00 +0000"]
        );
        assert_eq!(next_times("0 0 * * 5", "UTC", after, 1), ["Fri 01-08 00:00 +0000"]);
        assert_eq!(next_times("0 0 13 * *", "UTC", after, 1), ["Wed 01-13 00:00 +0000"]);
    }

    #[test]
    fn daylight_saving_skips_an_hour_and_repeats_one() {
        let before = ["2027-03-27T12:00:00Z", "2027-10-30T12:00:00Z"];
        let [spring, autumn] = before.map(|after| next_times("30 2 * * *", "Europe/Berlin", after, 2));
        assert_eq!(spring, ["Mon 03-29 02:30 +0200", "Tue 03-30 02:30 +0200"]);
        assert_eq!(autumn, ["Sun 10-31 02:30 +0200", "Sun 10-31 02:30 +0100"]);

        // Midnight itself is skipped.
        let cairo = next_times("0 1 * * *", "Africa/Cairo", "2027-04-29T12:00:00Z", 1);
        assert_eq!(cairo, ["Fri 04-30 01:00 +0300"]);
    }

    #[test]
    fn the_last_occurrence_is_found_in_the_distant_past() {
        let from = time("2020-01-01T00:00:30Z");
        let now = time("2027-01-01T00:00:30Z");
        for (schedule, expected) in [
            ("* * * * *", Some("2027-01-01T00:00:00Z")),
            ("0 12 1 6 *", Some("2026-06-01T12:00:00Z")),
            ("@every 1h", Some("2027-01-01T00:00:30Z")),
            ("0 0 31 2 *", None),
        ] {
            let schedule = Schedule::parse(schedule).unwrap();
            assert_eq!(schedule.last(from, now, &TimeZone::UTC), expected.map(time), "{schedule:?}");
            assert_eq!(schedule.last(now, now, &TimeZone::UTC), None);
        }
    }

    #[test]
    fn invalid_schedules_are_named_in_the_error() {
        for (text, field) in [
            ("", "expected 5 fields"),
            ("* * * *", "found 4"),
            ("60 * * * *", "minute: \"60\" is neither a value from 0 to 59"),
            ("* 5-3 * * *", "hour: \"5-3\""),
            ("* * 0 * *", "day of month"),
            ("* * * foo *", "month: \"foo\""),
            ("* * * * 7", "day of week: \"7\" is neither a value from 0 to 6"),
            ("*/0 * * * *", "minute"),
            ("+5 * * * *", "minute"),
            (", * * * *", "minute"),
            ("@reboot", "unknown schedule @reboot"),
            ("@every soon", "unknown schedule @every soon"),
        ] {
            let message = Schedule::parse(text).unwrap_err().to_string();
            assert!(message.contains(field), "{text}: {message}");
        }

        assert!(zone("Europe/Atlantis").is_none() && zone("").is_none() && zone("Local").is_none());
    }
}
