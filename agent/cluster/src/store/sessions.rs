//! The leader periodically closes the sessions of removed nodes, which will not boot again to close them.
//!
//! A session's ID identifies its node (`crate::store`).

use agent_cores::timing;

use crate::identity::roster::{Member, read_members};
use crate::store::Store;

/// Runs while this node is the leader.
pub async fn run(store: &Store) {
    loop {
        tokio::time::sleep(timing::SESSION_CLEANUP_INTERVAL).await;
        let view = store.view();
        let members: Vec<_> = read_members(&view).iter().map(Member::node_id).collect();
        let ended = store.close_sessions_of_non_members(&view, &members).await;
        if ended > 0 {
            tracing::info!(ended, "closed the store sessions of removed nodes");
        }
    }
}
