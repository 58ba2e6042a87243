//! A witness: a node that votes, but gets no workloads, addresses or copies (docs/operate/witness.md).
//!
//! It stands for election, because it may be the only voter with the newest entries. It then leads fully until
//! [`agent_cores::voters::witness`] finds a successor.

use std::collections::BTreeSet;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::read_members;
use agent_cluster::keyring::Ring;
use agent_cluster::store;
use agent_cores::voters::{planner, witness};
use api::Object;
use api::members::WITNESS;
use api::typed::{ConditionStatus, Node};
use control::health::CLOCK_SUSPECT;
use raft_store::{Input, NodeId, View};
use serde_json::json;
use tracing::info;

use super::{reach, voters};

/// Gives a Node the label and the taint of a witness, or removes them.
pub fn mark(node: &mut Object, is_witness: bool) {
    let is_tainted = Node::of(node).spec().taints().any(|taint| taint.key() == WITNESS);

    if is_witness {
        node.set_label(WITNESS, "true");
    } else if node.label(WITNESS).is_some() {
        node.edit_meta().labels().key(WITNESS).remove();
    }

    if is_witness && !is_tainted {
        Node::edit(node).spec().taints().push(json!({"key": WITNESS, "effect": "NoSchedule"}));
    } else if !is_witness && is_tainted {
        Node::edit(node).spec().taints().retain(|taint| taint.key() != WITNESS).omit_if_empty();
    }
}

pub fn is_marked(view: &View, name: &str) -> bool {
    store::get_shared(view, Node::KIND, "", name).is_some_and(|node| api::members::is_witness(&node))
}

/// Runs while this node is the leader.
pub async fn step_aside(cluster: &Cluster) {
    if !cluster.identity.member.witness {
        return;
    }

    loop {
        tokio::time::sleep(4 * planner::INTERVAL).await;

        // One that misses a node would return the leadership at once.
        for successor in successors(cluster).await {
            if reach::reaches_every_node(cluster, successor).await {
                info!(to = %cluster.mesh.name_of(successor), "transferring leadership: this node is a witness");
                cluster.store.send_input(Input::TransferLeadership { to: successor });
                break;
            }
        }
    }
}

async fn successors(cluster: &Cluster) -> Vec<NodeId> {
    let Some(status) = cluster.store.status().await else { return Vec::new() };
    let view = cluster.store.view();

    let mut unsuitable: BTreeSet<NodeId> = cluster.store.full_disks();
    for member in read_members(&view) {
        if member.witness || has_suspect_clock(&view, &member.name) {
            unsuitable.insert(member.node_id());
        }
    }

    let holders = Ring::from_view(&view).map(|ring| ring.holders()).unwrap_or_default();
    witness::successors(&status, &voters::candidates(&view), &holders, &unsuitable)
}

fn has_suspect_clock(view: &View, name: &str) -> bool {
    let Some(node) = store::get_shared(view, Node::KIND, "", name) else { return false };
    let mut conditions = Node::of(&node).status().conditions();

    conditions
        .any(|condition| condition.type_() == CLOCK_SUSPECT && condition.status() == ConditionStatus::True)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_is_idempotent_and_reversible() {
        let plain = Object(json!({"metadata": {"labels": {"a": "b"}}, "spec": {"podCIDR": "10.42.0.0/24"}}));

        let mut node = plain.clone();
        mark(&mut node, true);
        mark(&mut node, true);
        assert!(api::members::is_witness(&node));
        assert_eq!(Node::of(&node).spec().taints().count(), 1);

        mark(&mut node, false);
        assert_eq!(node, plain);
    }
}
