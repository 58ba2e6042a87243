//! Translates the cluster's objects into the desired state of this node's network. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use agent_cluster::config::PublishAddresses;
use agent_cluster::identity::roster::{self, Member, Roster, read_members};
use agent_cluster::store::PrefixChanges;
use agent_cluster::store::object_cache::ObjectCache;
use api::network::node_address;
use api::typed::Node;
use control::health::Health;
use netfabric::{
    Desired, DnsAddresses, Ipv4Net, LocalNode, LocalPod, Network, NetworkOptions, Peer, PeerNetwork,
};
use raft_store::{NodeId, Revision, View};

use super::departures::Departures;
use super::held_connections::HeldConnections;
use super::seclusion::Seclusion;
use super::services::{Excluded, Services};
use super::stable_addresses::backends::Backends;
use super::unhealthy::UnhealthyNode;
use super::{Settings, dns, fixed, networks, platform, policies, replication};

/// The address of the host name on Debian and Ubuntu. No interface has it.
const HOST_NAME_LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// The network's state in the store, updated from view to view.
pub(super) struct NetworkState {
    pub settings: Settings,
    pub revision: Revision,
    key_changes: PrefixChanges,
    pub members: Vec<Member>,
    fixed_addresses: BTreeMap<Ipv4Addr, String>,
    unhealthy_nodes: ObjectCache<UnhealthyNode>,
    pub services: Services,
    backends: Backends,
    policies: policies::Policies,
    seclusion: Seclusion,
    replication_links: replication::Links,
    platform_pods: platform::PlatformPods,
    pub departures: Departures,
    pub held_connections: HeldConnections,
}

impl NetworkState {
    pub fn new(settings: Settings) -> NetworkState {
        NetworkState {
            revision: Revision(0),
            key_changes: PrefixChanges::watching([roster::MEMBER_PREFIX, fixed::CLAIMS_PREFIX]),
            fixed_addresses: BTreeMap::new(),
            members: Vec::new(),
            unhealthy_nodes: ObjectCache::of(Node::KIND, UnhealthyNode::of),
            services: Services::new(&settings.network),
            backends: Backends::new(),
            policies: Default::default(),
            seclusion: Seclusion::default(),
            replication_links: replication::Links::new(),
            platform_pods: platform::PlatformPods::new(),
            departures: Departures::new(),
            held_connections: HeldConnections::new(),
            settings,
        }
    }

    /// Advances to this view. Returns whether the network's state has changed.
    pub fn follow(&mut self, view: &View) -> bool {
        self.revision = view.revision();
        let mut has_changed = self.key_changes.poll_changed(view);
        if has_changed {
            self.members = read_members(view);
            self.fixed_addresses = fixed::claimed_addresses(view);
        }

        self.unhealthy_nodes.advance_to(view, |_, _, _| has_changed = true);
        self.departures
            .follow(view, |node| self.unhealthy_nodes.values().any(|unhealthy| unhealthy.name == node));
        has_changed |= self.backends.follow(view);
        has_changed |= self.policies.follow(view);
        has_changed |= self.seclusion.follow(view);
        has_changed |= self.replication_links.follow(view);
        has_changed |= self.platform_pods.follow(view);
        self.services.follow(view) || has_changed || self.members.is_empty()
    }

    pub fn desired(
        &mut self,
        me: &Member,
        roster: &Roster,
        suspects: &BTreeSet<NodeId>,
        pods: Vec<LocalPod>,
    ) -> Desired {
        let members = if self.members.is_empty() { roster.all() } else { self.members.clone() };
        let nodes_that_are = |wanted_health: Health| {
            let nodes = self.unhealthy_nodes.values().filter(move |node| node.health == wanted_health);
            nodes.map(|node| node.name.clone())
        };
        let suspected_members = members.iter().filter(|member| suspects.contains(&member.node_id()));

        let excluded = Excluded {
            suspected: suspected_members
                .map(|member| member.name.clone())
                .chain(nodes_that_are(Health::AgentDown))
                .chain(nodes_that_are(Health::Stale))
                .collect(),
            dead: nodes_that_are(Health::Dead).collect(),
        };

        if let (IpAddr::V4(listed_address), IpAddr::V4(own_address)) =
            (me.address.ip(), self.settings.local_address)
        {
            self.services.own_address = Some((listed_address, own_address));
        }

        self.services.set_excluded(excluded.clone());
        let mut services = self.services.desired(&me.name);

        let overlay_address = |name: &str| {
            let member = members.iter().find(|member| member.name == name)?;
            self.settings.network.default_network().block(member.block).map(node_address)
        };
        services.set_private_ports(self.replication_links.private_ports(&me.name, overlay_address));
        services.set_registry_port(self.settings.registry_port);
        services.set_dns_port(dns::LISTEN_PORT);
        services.set_platform_pods(self.platform_pods.addresses(&pods));
        services.set_stable_addresses(self.backends.desired(&self.services.networks, &excluded));

        let networks = &self.services.networks;
        let peer = |member: &Member| Peer {
            name: member.name.as_str().into(),
            underlay: member.address.ip(),
            networks: networks.all().filter_map(|network| peer_network(network, member)).collect(),
            serves_dns: !excluded.suspected.contains(&member.name) && !excluded.dead.contains(&member.name),
        };

        let local_networks = networks.all().filter_map(|network| {
            let PeerNetwork { id, block, overlay } = peer_network(network, me)?;
            let fixed_addresses = self.fixed_addresses.range(network.cidr.address()..=network.cidr.last());
            let fixed_addresses =
                fixed_addresses.map(|(address, node)| (*address, node.as_str().into())).collect();
            Some(Network {
                id,
                name: network.name.clone(),
                cidr: network.cidr,
                vni: network.vni,
                block,
                overlay,
                options: NetworkOptions {
                    is_internal: network.is_internal,
                    gateway: network.gateway,
                    fixed: fixed_addresses,
                },
            })
        });

        // A node that returns may read of its own death.
        let dead_members =
            members.iter().filter(|member| excluded.dead.contains(&member.name) && member.id != me.id);
        let Settings { network, local_address, publish_addresses, checksum_offload, .. } = &self.settings;
        let (node_port_addresses, node_port_ranges) = published(publish_addresses, *local_address);
        let [local_dns, fallback_dns] = network.dns_addresses();

        let mut filters = self.policies.filters(&pods, local_dns);
        services.set_secluded_pods(self.seclusion.restrict(&mut filters, &pods));

        let mut desired = Desired {
            node: LocalNode { name: me.name.as_str().into(), underlay: *local_address },
            networks: local_networks.collect(),
            peers: members.iter().filter(|member| member.id != me.id).map(peer).collect(),
            filters,
            pods,
            service_cidr: network.service_cidr,
            allowed_sources: networks.allowed_sources(),
            node_port_addresses,
            node_port_ranges,
            vxlan_port: network.vxlan_port,
            encryption: Default::default(),
            checksum_offload: *checksum_offload,
            dead_blocks: dead_members.flat_map(|member| self.dead_blocks(member)).collect(),
            dns: Some(DnsAddresses { local: local_dns, fallback: fallback_dns }),
            services,
        };

        desired.retain_dns_fallbacks();
        desired
    }

    fn dead_blocks(&self, member: &Member) -> Vec<Ipv4Net> {
        let node = self.unhealthy_nodes.values().find(|node| node.name == member.name);
        node.map_or(Vec::new(), |node| node.blocks(member, &self.services.networks))
    }

    /// The holds for the endpoints that [`NetworkState::desired`] has just returned.
    pub fn holds(&mut self, view: &View, now: Instant) -> netfabric::Holds {
        self.held_connections.observe(&mut self.services, &self.backends, now);
        self.held_connections.advance(view, now);

        self.held_connections.desired(&self.services, &self.backends)
    }
}

/// The fixed addresses and the ranges that serve NodePorts and host ports.
fn published(setting: &PublishAddresses, primary: IpAddr) -> (BTreeSet<Ipv4Addr>, Vec<Ipv4Net>) {
    let (address, ranges) = match (setting, primary) {
        (PublishAddresses::All, _) => (Some(HOST_NAME_LOOPBACK), vec![PublishAddresses::ANY]),
        (PublishAddresses::Primary, IpAddr::V4(primary)) => (Some(primary), Vec::new()),
        (PublishAddresses::Primary, IpAddr::V6(_)) => (None, Vec::new()),
        (PublishAddresses::Ranges(ranges), _) => (None, ranges.clone()),
    };

    (address.into_iter().chain([Ipv4Addr::LOCALHOST]).collect(), ranges)
}

/// A member's part of a network.
fn peer_network(network: &api::network::Network, member: &Member) -> Option<PeerNetwork> {
    let block = network.block(member.block)?;
    Some(PeerNetwork { id: networks::id(network), block, overlay: node_address(block) })
}
