//! Checks of this node's own address, and of the network that it shares with the other nodes.

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_members::members::address::mismatch;
use agent_members::members::address::policy::Decision;
use agent_members::members::{address, advertised};

use super::Finding;

/// A fault if this node lacks its address, or if other nodes see another than it advertises.
pub(super) async fn fault(cluster: &Cluster) -> Option<Finding> {
    let situation = address::observe(cluster);
    let current = situation.current;

    let text = match situation.decide(Duration::ZERO) {
        Decision::Wait(obstacle) => address::explain(current, obstacle),
        Decision::Move(new, _) if cluster.store.leader().is_none() => format!(
            "this node is listed with {current}, and cannot record {new} without a quorum. If other nodes have new addresses too, run 'skein node locate ADDRESS...' with those addresses"
        ),
        Decision::Move(new, _) => format!(
            "this node is listed with {current}, and is changing to {new}; if this lasts, 'journalctl -u skein' says why"
        ),
        Decision::Stay => {
            let nat_address = cluster.identity.local_address.map(|_| cluster.identity.member.address.ip());
            let listed = cluster.config.advertise_address.or(nat_address)?;
            let error = advertised::check_member(cluster, listed).await.err()?;
            format!("{error}. Correct the agent's flags, and restart it")
        }
    };

    Some(Finding::of("address", Err(text)))
}

/// A note while this node uses another address than its own.
pub(super) fn fallback(cluster: &Cluster) -> Option<Finding> {
    let own = cluster.address_choice.borrow().address;
    let current = cluster.identity.local_ip();
    let text = format!(
        "this node uses {current} until its own address {own} is back. To keep {current}, run 'skein node set-address auto' on it"
    );

    (own != current).then(|| Finding::note("address", text))
}

/// Reports peers in another network, in place of the faults that would blame their ports. `paths` has the
/// findings for each of `peers`. Such a set-up can be routed on purpose, so it is only a note while it works.
pub(super) fn explain_paths(
    cluster: &Cluster,
    peers: &[Member],
    paths: &mut [Vec<Finding>],
) -> Option<Finding> {
    let mismatch = mismatch::check(&cluster.identity, &cluster.roster.all())?;
    let suspects = cluster.suspects();
    let blames_port = |finding: &Finding| finding.is_fault && finding.topic == "ports";

    let mut is_broken = false;
    for (peer, findings) in peers.iter().zip(paths) {
        if mismatch.peers.contains(&peer.name) && !suspects.contains(&peer.node_id()) {
            is_broken |= findings.iter().any(blames_port);
            findings.retain(|finding| !blames_port(finding));
        }
    }

    if !is_broken {
        return Some(Finding::note("address", mismatch.message));
    }

    let text = format!(
        "{}. If the networks are meant to differ, check their routes and firewalls",
        mismatch.message
    );
    Some(Finding::of("address", Err(text)))
}
