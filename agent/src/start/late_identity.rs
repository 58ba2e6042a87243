//! Notices a member's identity that appears after the agent has started, because its disk was mounted late.

use std::path::Path;
use std::time::Duration;

use agent_cluster::identity::{self, Identity};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An identity that is incomplete or unreadable does not count: restarting for it could go on forever.
pub(super) fn exists(data: &Path) -> bool {
    matches!(Identity::load(data), Ok(Some(saved_identity)) if !identity::is_half_created(data, &saved_identity))
}

pub(super) async fn wait(data: &Path) {
    while !exists(data) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
