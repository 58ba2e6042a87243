//! Parses durations such as `30s` and `1h30m`.

use jiff::SignedDuration;

/// Parses `30`, or `30s`, `5m` and `1h30m` as kubectl does. Fractions of a second are rounded up.
pub fn seconds(text: &str) -> Result<u64, String> {
    if let Ok(number) = text.parse() {
        return Ok(number);
    }

    let wrong = || "expected a duration such as 30s, 5m or 1h30m".to_string();
    let span: SignedDuration = text.parse().map_err(|_| wrong())?;
    let whole = u64::try_from(span.as_secs()).map_err(|_| wrong())?;

    Ok(whole + u64::from(span.subsec_nanos() > 0))
}

/// Like [`seconds`], and also accepts whole days, as in `30d`.
pub fn lifetime(text: &str) -> Result<u64, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    let parsed = days.map_or_else(|| seconds(text), |days| Ok(u64::from(days) * 86_400));
    parsed.map_err(|_| "expected a duration such as 90m, 8h or 30d".into())
}

#[cfg(test)]
mod tests {
    use super::seconds;

    #[test]
    fn durations_are_seconds_or_in_kubectls_format() {
        let typed = ["30", "30s", "5m", "1h", "1h30m", "200ms"].map(|text| seconds(text).unwrap());
        assert_eq!(typed, [30, 30, 300, 3_600, 5_400, 1]);
        assert!(["soon", "5x", "-5s", ""].iter().all(|text| seconds(text).is_err()));
    }
}
