//! Parses the durations that users type, and formats ages as kubectl does: `12s`, `3m5s`, `4h`, `2d`.

use jiff::{SignedDuration, Timestamp};

/// Parses `0`, or a duration with units such as `200ms`, `1h30m`, `30d` or `1d12h`. A day has 24 hours.
pub fn parse(text: &str) -> Option<SignedDuration> {
    if text == "0" {
        return Some(SignedDuration::ZERO);
    }
    if let Ok(duration) = text.parse() {
        return Some(duration);
    }

    // jiff takes no unit above hours without a date to count from.
    let (days, rest) = text.split_once('d')?;
    let seconds = days.parse::<u64>().ok()?.checked_mul(86_400)?;
    let days = SignedDuration::from_secs(seconds.try_into().ok()?);
    if rest.is_empty() {
        return Some(days);
    }

    let rest: SignedDuration = rest.parse().ok()?;
    if rest.is_negative() { None } else { days.checked_add(rest) }
}

/// Formats a duration in seconds for display (k8s.io/apimachinery `HumanDuration`).
pub fn human(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    let pair = |big: i64, unit: char, small: i64, small_unit: char| {
        if small == 0 { format!("{big}{unit}") } else { format!("{big}{unit}{small}{small_unit}") }
    };

    // The unit changes at 2 minutes, 10 minutes, 3 hours, 8 hours, 2 days, 8 days and 2 years.
    match seconds {
        i64::MIN..=-2 => "<invalid>".into(),
        -1..=0 => "0s".into(),
        1..120 => format!("{seconds}s"),
        120..600 => pair(minutes, 'm', seconds % 60, 's'),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => pair(hours, 'h', minutes % 60, 'm'),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => pair(days, 'd', hours % 24, 'h'),
        691_200..63_072_000 => format!("{days}d"),
        _ => pair(days / 365, 'y', days % 365, 'd'),
    }
}

/// The age of an RFC 3339 time at `now`; `<unknown>` if the time is missing or invalid.
pub fn age(since: Option<&str>, now: Timestamp) -> String {
    match since.and_then(|text| text.parse::<Timestamp>().ok()) {
        Some(time) => human(now.as_second() - time.as_second()),
        None => "<unknown>".into(),
    }
}

/// Formats a time as objects store it: RFC 3339, whole seconds, UTC.
pub fn rfc3339(now: Timestamp) -> String {
    Timestamp::from_second(now.as_second()).map(|time| time.to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_up_to_days() {
        for (text, millis) in [
            ("0", 0),
            ("200ms", 200),
            ("1.5s", 1_500),
            ("30 seconds", 30_000),
            ("+090m", 5_400_000),
            ("1h30m", 5_400_000),
            ("PT1H", 3_600_000),
            ("-5m", -300_000),
            ("30d", 2_592_000_000),
            ("1d12h", 129_600_000),
        ] {
            assert_eq!(parse(text), Some(SignedDuration::from_millis(millis)), "{text}");
        }

        for text in ["", "5", "d", "5x", "-1d", "1.5d", "1d5", "1d-1h", "1d1d", "999999999999999999d"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn ages_read_like_kubectl() {
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (125, "2m5s"),
            (600, "10m"),
            (11_000, "3h3m"),
            (90_000, "25h"),
            (180_000, "2d2h"),
            (864_000, "10d"),
        ] {
            assert_eq!(human(seconds), text);
        }
    }

    #[test]
    fn times_have_whole_seconds() {
        let time: Timestamp = "2026-11-23T20:00:01.25Z".parse().unwrap();
        assert_eq!(rfc3339(time), "2026-11-23T20:00:01Z");
    }
}
