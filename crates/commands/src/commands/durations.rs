//! Parses durations such as `30s` and `1h30m` for flags that count seconds.

/// Parses a number of seconds, or a duration as [`api::duration::parse`] does. Fractions of a second are rounded up.
pub fn seconds(text: &str) -> Result<u64, String> {
    if let Ok(number) = text.parse() {
        return Ok(number);
    }

    let invalid_duration = || "expected a duration such as 30s, 5m or 1h30m".to_string();
    let span = api::duration::parse(text).ok_or_else(invalid_duration)?;
    let whole_seconds = u64::try_from(span.as_secs()).map_err(|_| invalid_duration())?;

    Ok(whole_seconds + u64::from(span.subsec_nanos() > 0))
}

/// The same as [`seconds`], with longer examples in its error.
pub fn lifetime(text: &str) -> Result<u64, String> {
    seconds(text).map_err(|_| "expected a duration such as 90m, 8h or 30d".into())
}

#[cfg(test)]
mod tests {
    use super::{lifetime, seconds};

    #[test]
    fn timeouts_and_lifetimes_share_one_grammar() {
        for (text, expected) in [
            ("0", 0),
            ("90", 90),
            ("90m", 5_400),
            ("1h30m", 5_400),
            ("30d", 2_592_000),
            ("4294967295d", 371_085_174_288_000),
        ] {
            assert_eq!(seconds(text), Ok(expected), "{text}");
            assert_eq!(lifetime(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn durations_are_seconds_or_in_kubectls_format() {
        let typed = ["30", "30s", "5m", "1h", "1h30m", "200ms"].map(|text| seconds(text).unwrap());
        assert_eq!(typed, [30, 30, 300, 3_600, 5_400, 1]);
        assert!(["soon", "5x", "-5s", ""].iter().all(|text| seconds(text).is_err()));
    }
}
