//! The annotation with which `skein upgrade` marks the node that it is working on.
//!
//! Defines its format. What it means for failure detection is decided in [`crate::liveness`].

use std::time::Duration;

use api::Object;
pub use api::members::UNTIL_ANNOTATION;
use jiff::Timestamp;

/// How long a node that is being upgraded must be silent before it is declared dead.
pub const DEATH_SILENCE: Duration = Duration::from_secs(30);

/// When the node's mark expires. `None` if it is missing or invalid.
pub fn until(node: &Object) -> Option<Timestamp> {
    node.annotation(UNTIL_ANNOTATION)?.parse().ok()
}

/// `None` once the mark has expired.
pub fn millis_until(until: Timestamp, now: Timestamp) -> Option<u64> {
    u64::try_from(until.as_millisecond() - now.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_valid_time_in_the_future_marks_a_node() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let remaining = |text| {
            let node = Object(json!({"metadata": {"annotations": {UNTIL_ANNOTATION: text}}}));
            millis_until(until(&node)?, now)
        };
        assert_eq!(remaining("2026-01-01T00:00:05Z"), Some(5_000));
        assert_eq!(remaining("2025-12-31T23:59:59Z"), None);
        assert_eq!(remaining("tomorrow"), None);
        assert_eq!(until(&Object(json!({}))), None);
    }
}
