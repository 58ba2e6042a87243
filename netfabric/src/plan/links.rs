//! Plans interfaces, addresses, routes, neighbour entries and forwarding entries.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::Draft;
use super::pods::AcceptedPod;
use super::tunnels;
use crate::action::{Action, Subject};
use crate::desired::{ChecksumOffload, Desired, NodeName, Peer};
use crate::encryption;
use crate::net::{Ipv4Net, LinkName, Mac, VXLAN_OVERHEAD};
use crate::observed::{Link, LinkKind, Observed, PodEnd, Route};

/// The overlay's MTU while the underlay interface is unknown.
const FALLBACK_MTU: u32 = 1500 - VXLAN_OVERHEAD;
/// The driver of VMware's network card, which sends VXLAN packets with wrong checksums on some hosts.
const BROKEN_OFFLOAD_DRIVER: &str = "vmxnet3";

/// The desired objects, each with its subject.
#[derive(Default)]
pub struct DesiredLinks {
    overlays: BTreeMap<LinkName, (Subject, Overlay)>,
    tunnels: Vec<tunnels::DesiredTunnel>,
    pods: BTreeMap<LinkName, (Subject, PodEnd)>,
    addresses: BTreeMap<(LinkName, Ipv4Addr), Subject>,
    routes: BTreeMap<Ipv4Net, (Subject, Route)>,
    neighbours: BTreeMap<(LinkName, Ipv4Addr), (Subject, Mac)>,
    forwarding: BTreeMap<(LinkName, Mac), (Subject, Ipv4Addr)>,
    mtu: u32,
    /// `None` leaves the setting of the overlay devices as it is.
    offload: Option<bool>,
}

struct Overlay {
    vni: u32,
    port: u16,
    local: IpAddr,
    mac: Mac,
}

/// A peer with an underlay address that we can use.
pub struct AcceptedPeer<'a> {
    pub peer: &'a Peer,
    pub underlay: Ipv4Addr,
}

/// The host's own subnets and their interfaces.
fn host_subnets(observed: &Observed) -> impl Iterator<Item = (Ipv4Net, &LinkName)> {
    observed.underlays.iter().filter_map(|(address, underlay)| match address {
        IpAddr::V4(address) => Some((Ipv4Net::new(*address, underlay.prefix_length).ok()?, &underlay.link)),
        IpAddr::V6(_) => None,
    })
}

/// Omits new networks that would make one of the host's own subnets unreachable.
pub fn without_overlapping_networks<'a>(desired: &'a Desired, draft: &mut Draft) -> Cow<'a, Desired> {
    let mut accepted = Cow::Borrowed(desired);
    // The first network is the default one, which is never omitted.
    for network in desired.networks.iter().skip(1) {
        let is_new = !draft.after.links.contains_key(&LinkName::of_overlay(network.id.0));
        let Some((subnet, link)) =
            host_subnets(&draft.after).find(|(subnet, _)| is_new && subnet.overlaps(&network.cidr))
        else {
            continue;
        };

        let name = &network.name;
        let cidr = network.cidr;
        let reason = format!(
            "network {name} ({cidr}) overlaps {subnet} on {link}: remove it, and create it with another --subnet"
        );
        draft.refuse(Subject::Network(network.id), reason);
        accepted.to_mut().networks.retain(|other| other.id != network.id);
    }

    accepted
}

/// The peers sorted by name, without those that conflict with another.
pub fn accepted_peers<'a>(desired: &'a Desired, draft: &mut Draft) -> Vec<AcceptedPeer<'a>> {
    let mut sorted_peers: Vec<&Peer> = desired.peers.iter().collect();
    sorted_peers.sort_by(|a, b| a.name.cmp(&b.name));

    let mut accepted: Vec<AcceptedPeer<'a>> = Vec::new();
    let mut blocks: Blocks<'a> =
        desired.networks.iter().map(|network| (network.block, &desired.node.name)).collect();
    for peer in sorted_peers {
        match check_peer(desired, peer, &blocks) {
            Ok(underlay) => {
                blocks.extend(peer.networks.iter().map(|peer_network| (peer_network.block, &peer.name)));
                accepted.push(AcceptedPeer { peer, underlay });
            }
            Err(reason) => draft.refuse(Subject::Peer(peer.name.clone()), reason),
        }
    }

    accepted
}

/// Non-overlapping blocks and their owners.
type Blocks<'a> = BTreeMap<Ipv4Net, &'a NodeName>;

fn check_peer(desired: &Desired, peer: &Peer, blocks: &Blocks<'_>) -> Result<Ipv4Addr, String> {
    let IpAddr::V4(underlay) = peer.underlay else {
        return Err(format!("underlay address {} is IPv6, which the overlay cannot use yet", peer.underlay));
    };
    if peer.name == desired.node.name {
        return Err("has the same name as this node".to_owned());
    }

    for peer_network in &peer.networks {
        let nearest = blocks.range(..=Ipv4Net::host(peer_network.block.last())).next_back();
        if let Some((block, node)) = nearest.filter(|(block, _)| block.overlaps(&peer_network.block)) {
            return Err(format!("block {} overlaps {block} of {node}", peer_network.block));
        }
    }

    Ok(underlay)
}

impl DesiredLinks {
    pub fn build(
        desired: &Desired,
        peers: &[AcceptedPeer<'_>],
        pods: &[AcceptedPod<'_>],
        observed: &Observed,
        draft: &mut Draft,
    ) -> Self {
        let offload = match desired.checksum_offload {
            ChecksumOffload::Auto => {
                observed.underlay_drivers.contains(BROKEN_OFFLOAD_DRIVER).then_some(false)
            }
            ChecksumOffload::On => Some(true),
            ChecksumOffload::Off => Some(false),
        };

        let mut links = Self { mtu: overlay_mtu(desired, observed, draft), offload, ..Self::default() };
        links.add_networks(desired, draft);
        links.add_tunnels(desired, peers, draft);

        for peer in peers {
            links.add_peer(desired, peer);
        }

        for pod in pods {
            links.add_pod(pod);
        }

        if let Some(dns) = desired.dns {
            links.addresses.insert((LinkName::loopback(), dns.local), Subject::Node);
        }

        links.add_held_addresses(desired, observed, draft);
        links
    }

    /// Adds each held load balancer address to the interface of its subnet, or else to the underlay
    /// interface.
    fn add_held_addresses(&mut self, desired: &Desired, observed: &Observed, draft: &mut Draft) {
        for (service, balancer) in
            desired.load_balancers().filter(|(_, balancer)| balancer.held && !balancer.by_agent)
        {
            let subject = Subject::Service(service.id.clone());
            let address = balancer.address;
            let narrowest_subnet = host_subnets(observed)
                .filter(|(subnet, _)| subnet.contains(address))
                .max_by_key(|(subnet, _)| subnet.length());
            let underlay_link = observed.underlays.get(&desired.node.underlay).map(|underlay| &underlay.link);

            if observed.underlays.contains_key(&address.into()) {
                draft.refuse(
                    subject,
                    format!("{address} is this node's own address: remove it from its address pool"),
                );
            } else if let Some(link) = narrowest_subnet.map(|(_, link)| link).or(underlay_link) {
                self.addresses.insert((link.clone(), address), subject);
            }
        }
    }

    fn add_networks(&mut self, desired: &Desired, draft: &mut Draft) {
        for (index, network) in desired.networks.iter().enumerate() {
            let subject = Subject::Network(network.id);
            let link = LinkName::of_overlay(network.id.0);
            if draft.after.taken_names.contains(&link) {
                let reason = format!(
                    "interface {link} already exists and is not managed by skein; remove it (ip link del {link})"
                );
                draft.refuse(subject, reason);
                continue;
            }

            let mac = Mac::of_overlay(&desired.node.name.0, network.id.0);
            let overlay =
                Overlay { vni: network.vni, port: desired.vxlan_port, local: desired.node.underlay, mac };
            self.overlays.insert(link.clone(), (subject.clone(), overlay));

            for address in [network.overlay].into_iter().chain(network.options.gateway) {
                self.addresses.insert((link.clone(), address), subject.clone());
            }

            self.routes.insert(network.cidr, (subject.clone(), Route::Unreachable));
            // The node reaches Services from its address in the default network.
            if index == 0 {
                let route = Route::Source { link, source: network.overlay };
                self.routes.insert(desired.service_cidr, (subject, route));
            }
        }
    }

    fn add_tunnels(&mut self, desired: &Desired, peers: &[AcceptedPeer<'_>], draft: &mut Draft) {
        if !desired.encryption.tunnels.is_empty() {
            self.routes.insert(encryption::TUNNEL_RANGE, (Subject::Node, Route::Unreachable));
        }

        self.tunnels = tunnels::desired_tunnels(desired, peers, draft);
        for tunnels::DesiredTunnel { subject, link, address, tunnel, .. } in &self.tunnels {
            self.addresses.insert((link.clone(), *address), subject.clone());
            let route = Route::Source { link: link.clone(), source: *address };
            self.routes.insert(tunnel.slot.range(), (subject.clone(), route));
        }
    }

    fn add_peer(&mut self, desired: &Desired, peer: &AcceptedPeer<'_>) {
        let subject = Subject::Peer(peer.peer.name.clone());
        for peer_network in &peer.peer.networks {
            let Some(network) = desired.networks.iter().find(|network| network.id == peer_network.id) else {
                continue;
            };

            let link = LinkName::of_overlay(network.id.0);
            if !self.overlays.contains_key(&link) {
                continue;
            }

            let mac = Mac::of_overlay(&peer.peer.name.0, network.id.0);
            let route =
                Route::Overlay { link: link.clone(), via: peer_network.overlay, source: network.overlay };
            let fixed_addresses = network.options.fixed.iter().filter(|(_, node)| **node == peer.peer.name);
            for to in fixed_addresses.map(|(address, _)| Ipv4Net::host(*address)).chain([peer_network.block])
            {
                self.routes.insert(to, (subject.clone(), route.clone()));
            }

            self.neighbours.insert((link.clone(), peer_network.overlay), (subject.clone(), mac));
            if let Some(to) = desired.encryption.destination(&peer.peer.name, peer.underlay) {
                self.forwarding.insert((link, mac), (subject.clone(), to));
            }
        }
    }

    fn add_pod(&mut self, pod: &AcceptedPod<'_>) {
        let subject = Subject::Pod(pod.pod.uid.clone());
        let link = pod.link.clone();
        let address = pod.pod.address;
        let route = Route::Pod { link: link.clone(), source: pod.network.overlay };
        self.routes.insert(Ipv4Net::host(address), (subject.clone(), route));

        let end = PodEnd::for_pod(pod.pod, pod.network, self.mtu);
        self.neighbours.insert((link.clone(), address), (subject.clone(), end.mac));
        self.pods.insert(link, (subject, end));
    }

    /// Removes the interfaces that are obsolete or cannot be repaired in place.
    pub fn remove_links(&self, draft: &mut Draft) {
        let links: Vec<(LinkName, Link)> =
            draft.after.links.iter().map(|(name, link)| (name.clone(), link.clone())).collect();
        for (name, link) in links {
            if !self.can_keep(&name, &link, draft) {
                draft.push(self.subject_of(&name), Action::DeleteLink { link: name });
            }
        }
    }

    fn subject_of(&self, link: &LinkName) -> Subject {
        let overlay = self.overlays.get(link).map(|(subject, _)| subject);
        overlay.or(self.pods.get(link).map(|(subject, _)| subject)).unwrap_or(&Subject::Node).clone()
    }

    fn can_keep(&self, name: &LinkName, link: &Link, draft: &Draft) -> bool {
        if let Some((_, overlay)) = self.overlays.get(name) {
            let kind = LinkKind::Vxlan {
                vni: overlay.vni,
                local: Some(overlay.local),
                port: overlay.port,
                learning: false,
            };
            return link.kind == kind;
        }

        if self.tunnels.iter().any(|tunnel| tunnel.link == *name) {
            return link.kind == LinkKind::Wireguard;
        }

        let Some((_, end)) = self.pods.get(name) else { return false };
        let matches = |current: &PodEnd| PodEnd { mtu: end.mtu, ..current.clone() } == *end;
        link.kind == LinkKind::Veth && draft.after.pods.get(name).is_some_and(matches)
    }

    /// Plans everything else, in dependency order.
    pub fn reconcile(&self, draft: &mut Draft) {
        // Before any forwarding entry names a tunnel address, which would otherwise take the default route.
        self.put_routes(self.routes.get_key_value(&encryption::TUNNEL_RANGE), draft);

        for tunnel in &self.tunnels {
            tunnel.reconcile(self.mtu + VXLAN_OVERHEAD, draft);
        }

        self.reconcile_overlays(draft);

        // Before the addresses: the kernel replies to other nodes' probes at once, and would use the default route.
        let unreachable_routes = self.routes.iter().filter(|(_, (_, route))| *route == Route::Unreachable);
        self.put_routes(unreachable_routes, draft);

        self.reconcile_addresses(draft);
        self.attach_pods(draft);
        self.reconcile_neighbours(draft);
        self.reconcile_forwarding(draft);
        self.reconcile_routes(draft);
        self.reconcile_offload(draft);
    }

    fn reconcile_overlays(&self, draft: &mut Draft) {
        for (link, (subject, Overlay { vni, port, local, mac })) in &self.overlays {
            let mac = *mac;
            let mtu = self.mtu;
            let action = match draft.after.links.get(link) {
                None => Action::CreateOverlay {
                    link: link.clone(),
                    vni: *vni,
                    local: *local,
                    port: *port,
                    mac,
                    mtu,
                },
                Some(current) => match repair_action(link, current, mac, mtu) {
                    Some(action) => action,
                    None => continue,
                },
            };

            draft.push(subject.clone(), action);
        }
    }

    fn reconcile_offload(&self, draft: &mut Draft) {
        let Some(on) = self.offload else { return };
        for (link, (subject, _)) in &self.overlays {
            // Act if offload is off and should be on, or the reverse.
            if draft.after.without_offload.contains(link) == on {
                draft.push(subject.clone(), Action::SetChecksumOffload { link: link.clone(), on });
            }
        }
    }

    fn reconcile_addresses(&self, draft: &mut Draft) {
        let surplus: Vec<_> =
            draft.after.addresses.iter().filter(|key| !self.addresses.contains_key(key)).cloned().collect();
        for (link, address) in surplus {
            draft.push(self.subject_of(&link), Action::DeleteAddress { link, address });
        }

        for ((link, address), subject) in &self.addresses {
            if !draft.after.addresses.contains(&(link.clone(), *address)) {
                draft.push(subject.clone(), Action::AddAddress { link: link.clone(), address: *address });
            }
        }
    }

    fn attach_pods(&self, draft: &mut Draft) {
        for (link, (subject, end)) in &self.pods {
            if draft.after.pods.get(link).is_some_and(|current| current.mtu != end.mtu) {
                draft.push(subject.clone(), Action::ResizePod { link: link.clone(), end: end.clone() });
            }

            let action = match draft.after.links.get(link) {
                None => Some(Action::AttachPod { link: link.clone(), end: end.clone() }),
                Some(current) => repair_action(link, current, Mac::GATEWAY, self.mtu),
            };
            if let Some(action) = action {
                draft.push(subject.clone(), action);
            }
        }
    }

    fn reconcile_neighbours(&self, draft: &mut Draft) {
        let surplus: Vec<_> =
            draft.after.neighbours.keys().filter(|key| !self.neighbours.contains_key(key)).cloned().collect();
        for (link, address) in surplus {
            draft.push(self.subject_of(&link), Action::DeleteNeighbour { link, address });
        }

        for (key, (subject, mac)) in &self.neighbours {
            if draft.after.neighbours.get(key) != Some(mac) {
                let (link, address) = key.clone();
                draft.push(subject.clone(), Action::PutNeighbour { link, address, mac: *mac });
            }
        }
    }

    fn reconcile_forwarding(&self, draft: &mut Draft) {
        let surplus: Vec<_> = draft
            .after
            .forwarding
            .iter()
            .filter(|(key, _)| !self.forwarding.contains_key(key))
            .map(|((link, mac), to)| Action::DeleteForwarding { link: link.clone(), mac: *mac, to: *to })
            .collect();
        for action in surplus {
            draft.push(Subject::Node, action);
        }

        for (key, (subject, to)) in &self.forwarding {
            if draft.after.forwarding.get(key) != Some(to) {
                let (link, mac) = key.clone();
                draft.push(subject.clone(), Action::PutForwarding { link, mac, to: *to });
            }
        }
    }

    fn reconcile_routes(&self, draft: &mut Draft) {
        let surplus: Vec<_> = draft
            .after
            .routes
            .iter()
            .filter(|(to, _)| !self.routes.contains_key(to))
            .map(|(to, route)| Action::DeleteRoute { to: *to, route: route.clone() })
            .collect();
        for action in surplus {
            draft.push(Subject::Node, action);
        }

        self.put_routes(&self.routes, draft);
    }

    fn put_routes<'a>(
        &self,
        routes: impl IntoIterator<Item = (&'a Ipv4Net, &'a (Subject, Route))>,
        draft: &mut Draft,
    ) {
        for (to, (subject, route)) in routes {
            let current_route = draft.after.routes.get(to);
            if current_route != Some(route) {
                let replace = current_route.is_some();
                draft.push(subject.clone(), Action::PutRoute { to: *to, route: route.clone(), replace });
            }
        }
    }
}

fn repair_action(link: &LinkName, current: &Link, mac: Mac, mtu: u32) -> Option<Action> {
    let new_mac = (current.mac != mac).then_some(mac);
    let new_mtu = (current.mtu != mtu).then_some(mtu);
    let needs_repair = new_mac.is_some() || new_mtu.is_some() || !current.up;
    needs_repair.then(|| Action::RepairLink { link: link.clone(), mac: new_mac, mtu: new_mtu })
}

fn overlay_mtu(desired: &Desired, observed: &Observed, draft: &mut Draft) -> u32 {
    if let Some(underlay) = observed.underlays.get(&desired.node.underlay) {
        return underlay.mtu.saturating_sub(VXLAN_OVERHEAD + desired.encryption.overhead());
    }

    draft.refuse(
        Subject::Node,
        format!(
            "no interface has this node's address {}, so the overlay cannot reach its peers; restore the address, or choose \
             another with 'skein node set-address'",
            desired.node.underlay
        ),
    );

    let existing = observed.links.iter().find(|(name, _)| name.is_overlay());
    existing.map_or(FALLBACK_MTU - desired.encryption.overhead(), |(_, link)| link.mtu)
}
