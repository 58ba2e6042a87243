//! Probes the overlay path to every other node, so that endpoints behind a broken path get no connections.
//!
//! Gossip cannot see such a fault: it uses another port, and accepts an answer relayed by a third node. These
//! probes are answered by the peer's kernel, whatever the version or state of its agent.

pub mod echo;
pub mod tracker;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use agent_cluster::clock::spawn;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::store::object_cache::ObjectCache;
use agent_cores::timing;
use agent_members::members::probe::{Pings, kernel_responds};
use api::network::node_address;
use api::typed::Node;
use control::health::Health;
use futures_util::future::join_all;
use raft_store::NodeId;
use tokio::sync::watch;
use tracing::warn;

use echo::Echo;
use tracker::{BrokenPaths, Cause, Probe, Tracker};

/// What this node knows about its paths to the others.
#[derive(Clone)]
pub struct Paths {
    /// The nodes whose endpoints are used only if no others are left: suspected, or behind a broken path.
    pub avoided_nodes: watch::Receiver<BTreeSet<NodeId>>,
    /// The healthy nodes to which the path has been broken for a while.
    pub broken_paths: watch::Receiver<BrokenPaths>,
}

struct Prober {
    cluster: Arc<Cluster>,
    pings: Arc<Pings>,
}

/// Starts probing, for as long as the process runs.
pub fn start(cluster: &Arc<Cluster>, pings: &Arc<Pings>) -> Paths {
    let unreachable = watch::Sender::default();
    let avoided = watch::Sender::default();
    let broken = watch::Sender::default();
    let paths = Paths { avoided_nodes: avoided.subscribe(), broken_paths: broken.subscribe() };
    spawn(publish_union([cluster.suspects.clone(), unreachable.subscribe()], avoided));
    spawn(Prober { cluster: cluster.clone(), pings: pings.clone() }.run(unreachable, broken));

    paths
}

async fn publish_union(sets: [watch::Receiver<BTreeSet<NodeId>>; 2], union: watch::Sender<BTreeSet<NodeId>>) {
    let [mut first, mut second] = sets;
    loop {
        publish(&union, &*first.borrow_and_update() | &*second.borrow_and_update());
        let changed = tokio::select! {
            changed = first.changed() => changed,
            changed = second.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

fn publish<T: PartialEq + Clone>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|old| std::mem::replace(old, new.clone()) != new);
}

impl Prober {
    async fn run(self, unreachable: watch::Sender<BTreeSet<NodeId>>, broken: watch::Sender<BrokenPaths>) {
        let cluster = &self.cluster;
        let pod_network = cluster.network().default_network();
        cluster.store.startup_view().await;
        super::encryption::wait_for_routes(cluster).await;

        let mut tracker = Tracker::default();
        let mut unhealthy_nodes = ObjectCache::of(Node::KIND, |node| {
            (Health::of(node) != Health::Healthy).then(|| node.name().to_owned())
        });
        loop {
            let peers = cluster.roster.all().into_iter().filter(|member| member.node_id() != cluster.me());
            let with_overlay_address =
                |member: Member| Some((node_address(pod_network.block(member.block)?), member));
            let peers: Vec<(Ipv4Addr, Member)> = peers.filter_map(with_overlay_address).collect();
            let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
            let round_duration = timing::PATH_ROUND.get().max(timing::PATH_PROBE_SPACING * count);
            let echo = Echo::send(peers.iter().map(|(with_overlay_address, _)| *with_overlay_address));
            tokio::time::sleep(round_duration).await;

            let responders = echo.map(Echo::responders).unwrap_or_default();
            // A firewall may drop ICMP and nothing else, so silence is confirmed with TCP.
            let faults = join_all(peers.iter().map(async |(with_overlay_address, member)| {
                if responders.contains(with_overlay_address) {
                    None
                } else {
                    diagnose_with_tcp(*with_overlay_address, member).await
                }
            }))
            .await;
            unhealthy_nodes.advance_to(&cluster.store.view(), |_, _, _| {});

            let suspects = cluster.suspects();
            let probes = peers.into_iter().zip(faults).map(|((_, member), fault)| Probe {
                node: member.node_id(),
                is_healthy: unhealthy_nodes.values().all(|name| *name != member.name),
                is_suspected: suspects.contains(&member.node_id()),
                name: member.name,
                fault,
            });

            tracker.record_round(probes);
            publish(&unreachable, tracker.unreachable());
            self.pings.set_lost_overlays(tracker.lost());

            let broken_now = tracker.broken();
            if !broken_now.is_empty() && broken_now != *broken.borrow() {
                let port = agent_members::members::encryption::overlay_port(
                    &cluster.store.view(),
                    cluster.network(),
                );
                warn!("{}", tracker::describe(&broken_now, port).1);
            }

            publish(&broken, broken_now);
        }
    }
}

/// What is wrong with the path, if the API port does not answer through the overlay either.
async fn diagnose_with_tcp(overlay: Ipv4Addr, member: &Member) -> Option<Cause> {
    let responds = |ip| kernel_responds(SocketAddr::new(ip, member.api_port));
    if responds(overlay.into()).await {
        return None;
    }
    Some(if responds(member.address.ip()).await { Cause::Overlay } else { Cause::Network })
}
