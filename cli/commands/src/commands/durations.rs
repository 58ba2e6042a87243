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

/// The same as [`seconds`], for a field of 32 bits.
pub fn short_seconds(text: &str) -> Result<u32, String> {
    u32::try_from(seconds(text)?).map_err(|_| "the duration is too long".into())
}

/// The same as [`seconds`], or a negative number, with which Docker's flags mean no limit.
pub fn signed_seconds(text: &str) -> Result<i64, String> {
    text.parse().or_else(|_| i64::try_from(seconds(text)?).map_err(|_| "the duration is too long".into()))
}

/// The same as [`seconds`], with longer examples in its error.
pub fn lifetime(text: &str) -> Result<u64, String> {
    seconds(text).map_err(|_| "expected a duration such as 90m, 8h or 30d".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrower_types_keep_their_ranges() {
        assert_eq!(["-1", "10", "2m"].map(signed_seconds), [Ok(-1), Ok(10), Ok(120)]);
        assert_eq!(["4294967295", "2m"].map(short_seconds), [Ok(u32::MAX), Ok(120)]);
        assert!(short_seconds("4294967296").is_err() && signed_seconds("9223372036854775808").is_err());
    }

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
