//! Reports the ready nodes with which this one cannot exchange pod traffic.

use agent_cluster::cluster::Cluster;
use agent_members::members::address::mismatch;
use agent_members::members::encryption::overlay_port;
use agent_network::network::paths::tracker::{self, BrokenPaths};
use api::Object;
use control::health::UNREACHABLE_PEERS;

use super::{PEERS_UNREACHABLE, has_condition, set_condition};

pub fn report(node: &mut Object, cluster: &Cluster, broken: &BrokenPaths) {
    if !broken.is_empty() {
        let (reason, message) = describe(cluster, broken);
        set_condition(node, PEERS_UNREACHABLE, "True", reason, &message);

        let names: Vec<&str> = broken.keys().map(String::as_str).collect();
        node.set_annotation(UNREACHABLE_PEERS, &names.join(","));
    } else if has_condition(node, PEERS_UNREACHABLE) {
        set_condition(
            node,
            PEERS_UNREACHABLE,
            "False",
            "PeersReachable",
            "this node reaches every ready node",
        );
        node.edit_meta().annotations().key(UNREACHABLE_PEERS).remove();
    }
}

/// The condition's reason and message. Another network is a likelier cause than a closed port.
fn describe(cluster: &Cluster, broken: &BrokenPaths) -> (&'static str, String) {
    let port = overlay_port(&cluster.store.view(), cluster.network());
    let (reason, message) = tracker::describe(broken, port);

    match mismatch::check(&cluster.identity, &cluster.roster.all()) {
        Some(mismatch) if mismatch.peers.iter().any(|peer| broken.contains_key(peer)) => {
            (reason, format!("{}. If the networks are meant to differ: {message}", mismatch.message))
        }
        _ => (reason, message),
    }
}
