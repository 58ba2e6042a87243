//! Probes the overlay path to every other node, so that endpoints behind a broken path get no connections.
//!
//! Gossip cannot see such a fault: it uses another port, and accepts an answer relayed by a third node. These
//! probes are answered by the peer's kernel, whatever the version or state of its agent.

pub mod echo;
mod peers;
mod rotation;
mod setup;
mod sizes;
pub mod tracker;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_cluster::clock::{self, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cores::timing;
use agent_members::members::address::local_addresses;
use agent_members::members::probe::{Pings, kernel_responds};
use api::network::node_address;
use futures_util::future::join_all;
use raft_store::NodeId;
use tokio::sync::watch;
use tracing::warn;

use super::FabricHandle;
use echo::Echo;
use peers::Peers;
use rotation::{Class, Rotation};
use setup::Confirmations;
use sizes::Sizes;
use tracker::{BrokenPaths, Cause, PeerState, Probe, Tracker};

/// What this node knows about its paths to the others.
#[derive(Clone)]
pub struct Paths {
    /// The nodes whose endpoints are used only if no others are left: suspected, or behind a broken path.
    pub avoided_nodes: watch::Receiver<BTreeSet<NodeId>>,
    /// The healthy nodes to which the path has been broken for a while.
    pub broken_paths: watch::Receiver<BrokenPaths>,
    /// The names of the nodes to which the path carries only small packets.
    pub narrow_paths: watch::Receiver<BTreeSet<String>>,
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
    narrow: watch::Sender<BTreeSet<String>>,
    fabric: Arc<OnceLock<FabricHandle>>,
}

/// Starts probing, for as long as the process runs.
pub fn start(cluster: &Arc<Cluster>, pings: &Arc<Pings>) -> Paths {
    let unreachable = watch::Sender::default();
    let avoided = watch::Sender::default();
    let broken = watch::Sender::default();
    let prober = Prober {
        cluster: cluster.clone(),
        pings: pings.clone(),
        narrow: watch::Sender::default(),
        fabric: Arc::default(),
    };
    let paths = Paths {
        avoided_nodes: avoided.subscribe(),
        broken_paths: broken.subscribe(),
        narrow_paths: prober.narrow.subscribe(),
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
        cluster.store.startup_view().await;
        super::encryption::wait_for_routes(cluster).await;

        let mut tracker = Tracker::default();
        let mut confirmations = Confirmations::default();
        let mut rotation = Rotation::default();
        let mut sizes = Sizes::default();
        let mut peers = Peers::new(cluster.name().into());
        loop {
            let mut ids = cluster.roster.ids();
            let is_quiet = timing::is_quiet(cluster.store.view().version(), ids.len());
            ids.retain(|id| *id != cluster.me());

            let suspects = cluster.suspects();
            let selected = if is_quiet {
                rotation.next_round(cluster.me(), &ids, |id| classify(id, &peers, &tracker, &suspects))
            } else {
                ids.iter().copied().collect()
            };

            let targets: Vec<Target> = selected.into_iter().filter_map(|id| self.target(id)).collect();
            let echo = Echo::send(targets.iter().map(|target| target.overlay));
            let large_probe = LargeProbe::send(&mut sizes, &targets);
            wait_for_replies(targets.len()).await;

            // A confirmation counts only for probes that are sent after it.
            let confirmed_peers = confirmations.completed();
            let responders = echo.map(Echo::responders).unwrap_or_default();
            if let Some(probe) = large_probe {
                probe.record(&mut sizes, &responders);
            }

            let faults = join_all(targets.iter().map(|target| target.diagnose(&responders))).await;
            peers.follow(&cluster.store.view(), &cluster.roster, is_quiet);

            let suspects = cluster.suspects();
            let probes = targets.into_iter().zip(faults).map(|(Target { member, .. }, fault)| Probe {
                node: member.node_id(),
                state: peers.get(member.node_id()).state,
                has_confirmed_setup: confirmed_peers.contains(&member.node_id()),
                is_suspected: suspects.contains(&member.node_id()),
                address: member.address.ip(),
                name: member.name,
                fault,
            });

            let probes: Vec<Probe> = probes.collect();
            if probes.iter().any(|probe| tracker.is_new_blockage(probe)) {
                rotation.doubt_all();
            }

            tracker.record_round(&ids, probes.into_iter());
            let unreachable_now = tracker.unreachable();

            sizes.retain(|node| ids.binary_search(node).is_ok() && !unreachable_now.contains(node));
            publish(
                &self.narrow,
                sizes.narrow().filter_map(|node| Some(cluster.roster.get(node)?.name)).collect(),
            );
            publish(&unreachable, unreachable_now);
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

    fn target(&self, id: NodeId) -> Option<Target> {
        let member = self.cluster.roster.get(id)?;
        let block = self.cluster.network().default_network().block(member.block)?;

        Some(Target { overlay: node_address(block), member })
    }
}

fn classify(id: NodeId, peers: &Peers, tracker: &Tracker, suspects: &BTreeSet<NodeId>) -> Class {
    let peer = peers.get(id);

    if peer.reports_fault || tracker.is_doubtful(id, peer.state, suspects.contains(&id)) {
        Class::Doubtful
    } else if peer.has_endpoints && peer.state == PeerState::InService {
        Class::InUse
    } else {
        Class::Other
    }
}

/// Sleeps for one round. It ends on the agent's shared tick, or else a little early to approach that.
async fn wait_for_replies(probes: usize) {
    const MAX_SHIFT: Duration = Duration::from_millis(100);

    let spacing = timing::PATH_PROBE_SPACING * u32::try_from(probes).unwrap_or(u32::MAX);
    let duration = timing::PATH_ROUND.get().max(spacing);
    let earliest_end = clock::monotonic() + duration.saturating_sub(MAX_SHIFT);

    tokio::time::sleep_until(clock::next_tick(duration).max(earliest_end.into())).await;
}

/// The packets of full size of one round.
struct LargeProbe {
    echo: Echo,
    targets: Vec<(NodeId, Ipv4Addr)>,
}

impl LargeProbe {
    /// `None` if none is due.
    fn send(sizes: &mut Sizes, all_targets: &[Target]) -> Option<LargeProbe> {
        let selected = sizes.select(all_targets.iter().map(|target| target.member.node_id()));
        if selected.is_empty() {
            return None;
        }

        let targets = all_targets.iter().map(|target| (target.member.node_id(), target.overlay));
        let targets: Vec<_> = targets.filter(|(node, _)| selected.contains(node)).collect();
        let echo = Echo::send_large(targets.iter().map(|(_, address)| *address))?;

        Some(LargeProbe { echo, targets })
    }

    fn record(self, sizes: &mut Sizes, small_responders: &BTreeSet<Ipv4Addr>) {
        let responders = self.echo.responders();
        for (node, address) in
            self.targets.into_iter().filter(|(_, address)| small_responders.contains(address))
        {
            sizes.record(node, responders.contains(&address));
        }
    }
}

struct Target {
    member: Member,
    overlay: Ipv4Addr,
}

impl Target {
    /// What is wrong with the path. A firewall may drop ICMP and nothing else, so silence is confirmed with TCP.
    async fn diagnose(&self, responders: &BTreeSet<Ipv4Addr>) -> Option<Cause> {
        let responds = |ip| kernel_responds(SocketAddr::new(ip, self.member.api_port));
        if responders.contains(&self.overlay) || responds(self.overlay.into()).await {
            return None;
        }

        Some(if responds(self.member.address.ip()).await { Cause::Overlay } else { Cause::Network })
    }
}
