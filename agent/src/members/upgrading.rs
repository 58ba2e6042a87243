//! The annotation with which `skein upgrade` marks the node that it is working on.
//!
//! Defines its format. What it means for failure detection is decided in [`crate::members::liveness`].

use std::time::Duration;

use api::Object;
use jiff::Timestamp;

/// On a Node: the time (RFC 3339) until which it is being upgraded. Leaders of older releases ignore it.
pub const UNTIL_ANNOTATION: &str = "skein.dev/upgrading-until";
/// How long a node that is being upgraded must be silent before it is declared dead.
pub const DEATH_SILENCE: Duration = Duration::from_secs(30);

/// Milliseconds until the node's mark expires. `None` if it is missing, invalid or expired.
pub(crate) fn remaining_ms(node: &Object, now: Timestamp) -> Option<u64> {
    let until: Timestamp = node.annotation(UNTIL_ANNOTATION)?.parse().ok()?;
    u64::try_from(until.as_millisecond() - now.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_valid_time_in_the_future_marks_a_node() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let remaining =
            |text| remaining_ms(&Object(json!({"metadata": {"annotations": {UNTIL_ANNOTATION: text}}})), now);
        assert_eq!(remaining("2026-01-01T00:00:05Z"), Some(5_000));
        assert_eq!(remaining("2025-12-31T23:59:59Z"), None);
        assert_eq!(remaining("tomorrow"), None);
        assert_eq!(remaining_ms(&Object(json!({})), now), None);
    }
}
