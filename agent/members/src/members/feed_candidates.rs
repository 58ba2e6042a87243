//! Lists the nodes that the store can replicate from, and marks those that this node suspects.
//!
//! Suspected nodes are included because a suspicion can be wrong. `raft_store` chooses among them, and
//! detects unresponsive ones itself.

use std::collections::BTreeSet;

use agent_cluster::identity::roster::{MEMBER_PREFIX, Member, Roster, read_members};
use agent_cluster::store::Store;
use raft_store::{Input, NodeId};
use tokio::sync::watch;

/// Passes the list to the store whenever it changes. Runs until the store stops.
pub async fn run(store: Store, roster: Roster, me: NodeId, mut suspects: watch::Receiver<BTreeSet<NodeId>>) {
    let mut changes = store.subscribe().prefix(MEMBER_PREFIX);
    // A node that has just joined has no state yet, only the member list from its join response.
    let mut members: BTreeSet<NodeId> = roster.all().iter().map(Member::node_id).collect();
    let mut last_sent = None;
    loop {
        let stored_members = read_members(&changes.view());
        if !stored_members.is_empty() {
            members = stored_members.iter().map(Member::node_id).collect();
        }

        let current_suspects = suspects.borrow_and_update().clone();
        let peers = members.iter().copied().filter(|id| *id != me);
        let (suspected, answering): (Vec<_>, Vec<_>) = peers.partition(|id| current_suspects.contains(id));
        if last_sent.as_ref() != Some(&(answering.clone(), suspected.clone())) {
            store.send_input(Input::Peers { answering: answering.clone(), suspected: suspected.clone() });
            last_sent = Some((answering, suspected));
        }

        tokio::select! {
            changed = suspects.changed() => if changed.is_err() { return },
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}
