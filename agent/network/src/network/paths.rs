//! Probes the overlay path to every other node, so that endpoints behind a broken path get no connections.
//!
//! Gossip cannot see such a fault: it uses another port, and accepts an answer relayed by a third node. These
//! probes are answered by the peer's kernel, whatever the version or state of its agent.

pub mod echo;
mod setup;
pub mod tracker;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};

use agent_cluster::clock::spawn;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::store::object_cache::ObjectCache;
use agent_cores::timing;
use agent_members::members::address::local_addresses;
use agent_members::members::probe::{Pings, kernel_responds};
use api::network::node_address;
use api::typed::Node;
use api::{Object, keys};
use control::health::{self, Health};
use futures_util::future::join_all;
use raft_store::NodeId;
use tokio::sync::watch;
use tracing::warn;

use super::FabricHandle;
use echo::Echo;
use setup::Confirmations;
use tracker::{BrokenPaths, Cause, PeerState, Probe, Tracker};

/// What this node knows about its paths to the others.
#[derive(Clone)]
pub struct Paths {
    /// The nodes whose endpoints are used only if no others are left: suspected, or behind a broken path.
    pub avoided_nodes: watch::Receiver<BTreeSet<NodeId>>,
    /// The healthy nodes to which the path has been broken for a while.
    pub broken_paths: watch::Receiver<BrokenPaths>,
    fabric: Arc<OnceLock<FabricHandle>>,
}

impl Paths {
    /// Supplies the network driver, which starts later because it needs `avoided_nodes`. Without it, a path that has
    /// never worked is not reported as blocked.
    pub fn set_fabric(&self, fabric: &FabricHandle) {
        self.fabric.get_or_init(|| fabric.clone());
    }
}

struct Prober {
    cluster: Arc<Cluster>,
    pings: Arc<Pings>,
    fabric: Arc<OnceLock<FabricHandle>>,
}

/// Starts probing, for as long as the process runs.
pub fn start(cluster: &Arc<Cluster>, pings: &Arc<Pings>) -> Paths {
    let unreachable = watch::Sender::default();
    let avoided = watch::Sender::default();
    let broken = watch::Sender::default();
    let prober = Prober { cluster: cluster.clone(), pings: pings.clone(), fabric: Arc::default() };
    let paths = Paths {
        avoided_nodes: avoided.subscribe(),
        broken_paths: broken.subscribe(),
        fabric: prober.fabric.clone(),
    };

    spawn(publish_union([cluster.suspects.clone(), unreachable.subscribe()], avoided));
    spawn(prober.run(unreachable, broken));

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
        let mut confirmations = Confirmations::default();
        let mut states = ObjectCache::of(Node::KIND, |node| Some(peer_state(node)));
        loop {
            let peers = cluster.roster.all().into_iter().filter(|member| member.node_id() != cluster.me());
            let with_overlay_address =
                |member: Member| Some((node_address(pod_network.block(member.block)?), member));
            let peers: Vec<(Ipv4Addr, Member)> = peers.filter_map(with_overlay_address).collect();
            let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
            let round_duration = timing::PATH_ROUND.get().max(timing::PATH_PROBE_SPACING * count);
            let echo = Echo::send(peers.iter().map(|(with_overlay_address, _)| *with_overlay_address));
            tokio::time::sleep(round_duration).await;

            // A confirmation counts only for probes that are sent after it.
            let confirmed_peers = confirmations.completed();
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
            states.advance_to(&cluster.store.view(), |_, _, _| {});

            let suspects = cluster.suspects();
            let state_of = |name: &str| states.get(&keys::object(Node::KIND, "", name).into_bytes()).copied();
            let probes = peers.into_iter().zip(faults).map(|((_, member), fault)| Probe {
                node: member.node_id(),
                state: state_of(&member.name).unwrap_or(PeerState::OutOfService),
                has_confirmed_setup: confirmed_peers.contains(&member.node_id()),
                is_suspected: suspects.contains(&member.node_id()),
                address: member.address.ip(),
                name: member.name,
                fault,
            });

            tracker.record_round(probes);
            publish(&unreachable, tracker.unreachable());
            self.pings.set_lost_overlays(tracker.lost());
            if let Some(fabric) = self.fabric.get() {
                confirmations.request(cluster, fabric, &tracker.unconfirmed());
            }

            let broken_now = tracker.broken();
            // A missing address has a warning of its own.
            let has_address = || local_addresses().contains(&cluster.identity.local_ip());
            if !broken_now.is_empty() && broken_now != *broken.borrow() && has_address() {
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

fn peer_state(node: &Object) -> PeerState {
    match Health::of(node) {
        Health::Healthy if health::is_in_service(node) => PeerState::InService,
        Health::Healthy => PeerState::OutOfService,
        Health::Stale | Health::AgentDown | Health::Dead => PeerState::Unhealthy,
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
