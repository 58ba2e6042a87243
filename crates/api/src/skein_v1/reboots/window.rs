//! The weekly window for reboots, written as in `Sat,Sun 02:00-05:00 Europe/Berlin`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use jiff::civil::{Date, Time};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::cron;

const DAYS: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
/// Longer than a step's timeout, so that a blocked run fails and is reported before the window closes.
const MIN_LENGTH: SignedDuration = SignedDuration::from_hours(1);

/// Body and response of `GET reboot-window` and `PUT reboot-window`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootWindowSetting {
    pub window: Option<RebootWindow>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RebootWindow {
    /// The days on which it opens, as indexes of [`DAYS`].
    days: BTreeSet<usize>,
    start: Time,
    /// On the next day, unless it is after the start.
    end: Time,
    zone: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRebootWindow {
    #[error(
        "a window has days, times and an optional time zone, as in \"Sat,Sun 02:00-05:00 Europe/Berlin\""
    )]
    Form,
    #[error("\"{0:.40}\" is not a day: use names such as Sat, Sat,Sun or Mon-Fri")]
    Day(String),
    #[error("\"{0:.40}\" is not a time: use 00:00 to 23:59")]
    Time(String),
    #[error("\"{0:.40}\" is not a time zone: use a name such as UTC or Europe/Berlin")]
    Zone(String),
    #[error("a window must last at least one hour")]
    TooShort,
}

impl RebootWindow {
    /// When it opened, if it is open at `now`.
    pub fn opening(&self, now: Timestamp) -> Option<Timestamp> {
        let zone = cron::zone(&self.zone)?;
        let today = zone.to_datetime(now).date();

        let opening_on = |date: Date| {
            let day = usize::try_from(date.weekday().to_monday_zero_offset()).ok()?;
            let last_date = if self.end > self.start { date } else { date.tomorrow().ok()? };
            let start = zone.to_timestamp(date.to_datetime(self.start)).ok()?;
            let end = zone.to_timestamp(last_date.to_datetime(self.end)).ok()?;

            (self.days.contains(&day) && (start..end).contains(&now)).then_some(start)
        };
        opening_on(today).or_else(|| opening_on(today.yesterday().ok()?))
    }
}

fn parse_day(text: &str) -> Result<usize, InvalidRebootWindow> {
    let text = text.trim();
    let is_named = |name: &&str| name.eq_ignore_ascii_case(text) || name[..3].eq_ignore_ascii_case(text);
    DAYS.iter().position(is_named).ok_or_else(|| InvalidRebootWindow::Day(text.into()))
}

fn parse_days(text: &str) -> Result<BTreeSet<usize>, InvalidRebootWindow> {
    let mut days = BTreeSet::new();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = parse_day(first)?;
        let further_days = (parse_day(last)? + DAYS.len() - first) % DAYS.len();

        days.extend((first..=first + further_days).map(|day| day % DAYS.len()));
    }

    Ok(days)
}

fn parse_time(text: &str) -> Result<Time, InvalidRebootWindow> {
    Time::strptime("%H:%M", text).map_err(|_| InvalidRebootWindow::Time(text.into()))
}

impl FromStr for RebootWindow {
    type Err = InvalidRebootWindow;

    fn from_str(text: &str) -> Result<RebootWindow, InvalidRebootWindow> {
        let first_digit = text.find(|c: char| c.is_ascii_digit()).filter(|index| *index > 0);
        let (days, rest) = text.split_at(first_digit.ok_or(InvalidRebootWindow::Form)?);
        let (start, rest) = rest.split_once('-').ok_or(InvalidRebootWindow::Form)?;
        let (end, zone_name) = match rest.split_whitespace().collect::<Vec<_>>()[..] {
            [end] => (end, "UTC"),
            [end, zone_name] => (end, zone_name),
            _ => return Err(InvalidRebootWindow::Form),
        };

        let start = parse_time(start.trim())?;
        let end = parse_time(end)?;
        let overnight = SignedDuration::from_hours(if end < start { 24 } else { 0 });
        if end.duration_since(start) + overnight < MIN_LENGTH {
            return Err(InvalidRebootWindow::TooShort);
        }

        let zone = cron::zone(zone_name).and_then(|zone| zone.iana_name().map(String::from));
        let zone = zone.ok_or_else(|| InvalidRebootWindow::Zone(zone_name.into()))?;
        Ok(RebootWindow { days: parse_days(days)?, start, end, zone })
    }
}

impl fmt::Display for RebootWindow {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        let days: Vec<&str> = self.days.iter().map(|day| &DAYS[*day][..3]).collect();
        let start = self.start.strftime("%H:%M");
        let end = self.end.strftime("%H:%M");

        write!(formatter, "{} {start}-{end} {}", days.join(","), self.zone)
    }
}

impl TryFrom<String> for RebootWindow {
    type Error = InvalidRebootWindow;

    fn try_from(text: String) -> Result<RebootWindow, InvalidRebootWindow> {
        text.parse()
    }
}

impl From<RebootWindow> for String {
    fn from(window: RebootWindow) -> String {
        window.to_string()
    }
}

impl FromStr for RebootWindowSetting {
    type Err = InvalidRebootWindow;

    fn from_str(text: &str) -> Result<RebootWindowSetting, InvalidRebootWindow> {
        let window = if text.trim().eq_ignore_ascii_case("off") { None } else { Some(text.parse()?) };
        Ok(RebootWindowSetting { window })
    }
}

impl fmt::Display for RebootWindowSetting {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match &self.window {
            Some(window) => write!(formatter, "{window}"),
            None => formatter.write_str("off"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_has_one_canonical_form() {
        for (text, canonical) in [
            ("off", "off"),
            ("Sat 02:00-05:00", "Sat 02:00-05:00 UTC"),
            (" sunday, SAT  2:00 - 5:30 europe/berlin\r\n", "Sat,Sun 02:00-05:30 Europe/Berlin"),
            ("Sat-Mon 23:30-00:30 Etc/GMT-9", "Mon,Sat,Sun 23:30-00:30 Etc/GMT-9"),
        ] {
            let setting: RebootWindowSetting = text.parse().unwrap();
            assert_eq!(setting.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(setting));
        }
    }

    #[test]
    fn an_invalid_window_names_its_mistake() {
        for (text, error) in [
            ("", InvalidRebootWindow::Form),
            ("02:00-05:00", InvalidRebootWindow::Form),
            ("Sat 02:00–05:00", InvalidRebootWindow::Form),
            ("Sat 02:00-05:00 UTC weekly", InvalidRebootWindow::Form),
            ("土曜 02:00-05:00", InvalidRebootWindow::Day("土曜".into())),
            ("Sat 2:00pm-5:00pm", InvalidRebootWindow::Time("2:00pm".into())),
            ("Sat 22:00-24:00", InvalidRebootWindow::Time("24:00".into())),
            ("Sat 02:00-05:00 Berlin", InvalidRebootWindow::Zone("Berlin".into())),
            ("Sat 02:00-02:00", InvalidRebootWindow::TooShort),
            ("Sat 23:45-00:15", InvalidRebootWindow::TooShort),
        ] {
            assert_eq!(text.parse::<RebootWindow>(), Err(error), "{text}");
        }
    }

    #[test]
    fn a_window_opens_once_across_midnight_and_daylight_saving_time() {
        let time = |text: &str| format!("2027-{text}:00Z").parse::<Timestamp>().unwrap();

        for (window, now, opening) in [
            ("Sat 23:00-01:00", "01-02T00:30", None),
            ("Sat 23:00-01:00", "01-02T23:00", Some("01-02T23:00")),
            ("Sat 23:00-01:00", "01-03T00:59", Some("01-02T23:00")),
            ("Sat 23:00-01:00", "01-03T01:00", None),
            ("Sun 02:00-05:00 Asia/Tokyo", "01-02T18:00", Some("01-02T17:00")),
            // 02:30 is skipped on the first of these days, and repeated on the second.
            ("Sun 02:30-05:00 Europe/Berlin", "03-28T02:00", Some("03-28T01:30")),
            ("Sun 02:30-05:00 Europe/Berlin", "10-31T01:45", Some("10-31T00:30")),
        ] {
            let window: RebootWindow = window.parse().unwrap();
            assert_eq!(window.opening(time(now)), opening.map(time), "{window} at {now}");
        }
    }
}
