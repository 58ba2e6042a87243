//! Detects that this node's packet rules have been failing to apply for a while, and records an event.
//!
//! A single failure is normal when another program changes the rules at the same moment, and is retried.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::spawn;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::shared_object;
use api::keys;
use api::typed::Node;
use netfabric::Condition;
use tokio::sync::watch;

/// Keeps new pods off the node, where they would have no network.
pub const TAINT: &str = "node.kubernetes.io/network-unavailable";
/// The reason of the event and of the `NetworkUnavailable` condition.
pub const REASON: &str = "RulesNotApplied";

/// How long failures must last to be reported.
const GRACE: Duration = Duration::from_secs(2);

/// The message about a lasting failure, while there is one.
pub fn watch(
    cluster: Arc<Cluster>,
    mut conditions: watch::Receiver<Vec<Condition>>,
) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);
    spawn(async move {
        while conditions.wait_for(|current| failure_message(current).is_some()).await.is_ok() {
            if tokio::time::timeout(GRACE, wait_for_recovery(&mut conditions)).await.is_ok() {
                continue;
            }

            let Some(cause) = failure_message(&conditions.borrow()) else { continue };
            let message = format!("new pods and Service changes do not work on this node: {cause}");

            let key = keys::object(Node::KIND, "", cluster.name());
            if let Some(node) = cluster.store.view().get(key.as_bytes()).and_then(shared_object) {
                Report::warning(Node::KIND, &node, REASON, &message).send_in_background(&cluster);
            }

            sender.send_replace(Some(message));
            wait_for_recovery(&mut conditions).await;
            sender.send_replace(None);
        }
    });

    receiver
}

/// Waits until the rules are applied again.
async fn wait_for_recovery(conditions: &mut watch::Receiver<Vec<Condition>>) {
    if conditions.wait_for(|current| failure_message(current).is_none()).await.is_err() {
        std::future::pending().await
    }
}

fn failure_message(conditions: &[Condition]) -> Option<String> {
    let rules_failure = conditions.iter().find(|condition| matches!(condition, Condition::RulesFailed(_)));
    rules_failure.map(|condition| condition.message().into())
}
