//! Parses and caps a registry's `Retry-After` header (RFC 9110, 10.2.3). A date is taken relative to the
//! response's own date, so clock skew does not matter.

use std::time::Duration;

use hyper::header::{DATE, HeaderMap, RETRY_AFTER};

/// A pull waits out a `Retry-After` up to this long, at most `MAX_WAITS` times per request. Otherwise it fails.
pub const MAX_WAIT: Duration = Duration::from_secs(10);
pub const MAX_WAITS: usize = 3;
const MAX_DELAY: Duration = Duration::from_secs(3600);

pub fn from_headers(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    let seconds = text(RETRY_AFTER)?.parse().ok().map(Duration::from_secs);
    let delay = seconds.or_else(|| date(RETRY_AFTER)?.duration_since(date(DATE)?).ok())?;
    (!delay.is_zero()).then_some(delay.min(MAX_DELAY))
}

/// Formats the delay as a suffix for an error message.
pub fn retry_after_suffix(delay: &Option<Duration>) -> String {
    delay.map(|delay| format!(" (retry after {} s)", delay.as_secs())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_up_to_an_hour() {
        let seconds = |text: &str| {
            let headers = [(RETRY_AFTER, text), (DATE, "Thu, 01 Jan 2026 10:00:00 GMT")];
            let headers = headers.into_iter().map(|(name, text)| (name, text.parse().unwrap())).collect();
            from_headers(&headers).map(|delay| delay.as_secs())
        };
        assert_eq!(
            ["7", "Thu, 01 Jan 2026 10:02:00 GMT", "99999999999"].map(seconds),
            [7, 120, 3600].map(Some)
        );
        assert_eq!(["0", "-1", "soon", "Thu, 01 Jan 2026 09:00:00 GMT"].map(seconds), [None; 4]);
    }
}
