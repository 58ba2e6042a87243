//! Plans the nftables table: the required chains and elements, and the two transactions that produce them.
//!
//! Slots above a reduced endpoint count, and chains that elements referred to, are deleted only in the second
//! transaction. A packet that selected a slot before the first transaction may still look it up afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::links::AcceptedPeer;
use super::pods::AcceptedPod;
use super::scope::{History, Scope};
use super::services::{Frontends, Target, assign_slots, refuses_external_clients};
use crate::action::Transaction;
use crate::desired::{Desired, Endpoint, Service};
use crate::observed::{Flow, Frontend, HostTraits, Observed};
use crate::table::layout::services;
use crate::table::{Chain, Element, VERSION, draw_chain_name, layout, slot_chain_name};

/// The desired contents of the table within a scope.
pub struct DesiredTable<'a> {
    scope: &'a Scope<'a>,
    observed: &'a Observed,
    /// The elements that the table has within the scope.
    present_elements: BTreeSet<Element>,
    chains: Vec<Chain>,
    /// The names of other required chains, which are known to be installed already.
    installed_chains: BTreeSet<String>,
    elements: BTreeSet<Element>,
}

/// The transactions that produce the desired table.
pub struct Changes {
    /// All changes that affect packets.
    pub update: Transaction,
    /// Deletes what is no longer referenced after the first transaction.
    pub cleanup: Transaction,
}

impl<'a> DesiredTable<'a> {
    pub fn new(scope: &'a Scope<'a>, observed: &'a Observed) -> Self {
        let present = observed.table.as_ref().map(|table| scope.elements(table)).unwrap_or_default();
        Self {
            scope,
            observed,
            present_elements: present,
            chains: Vec::new(),
            installed_chains: BTreeSet::new(),
            elements: BTreeSet::new(),
        }
    }

    pub fn add_node(&mut self, desired: &Desired, peers: &[AcceptedPeer<'_>], pods: &[AcceptedPod<'_>]) {
        let elements = &mut self.elements;
        let observed = self.observed;
        elements.extend(peers.iter().map(|peer| Element::Peer(peer.underlay)));

        if let IpAddr::V4(own_address) = desired.node.underlay {
            elements.remove(&Element::Peer(own_address));
        }

        elements.extend(observed.node_port_addresses(desired).into_iter().map(Element::NodeAddress));
        for pod in pods {
            elements.insert(Element::PodSource(pod.link.clone(), pod.pod.address));
            elements.insert(Element::Hairpin(pod.pod.address, pod.network.overlay));
        }

        elements
            .extend(desired.load_balancers().map(|(_, balancer)| Element::LoadBalancer(balancer.address)));
        elements.extend(private_port_elements(desired));
    }

    /// Also updates `counts`, the number of frontends with each number of endpoints.
    pub fn add_services(
        &mut self,
        desired: &Desired,
        frontends: &Frontends<'_>,
        counts: &mut BTreeMap<u16, usize>,
    ) {
        let mut current_slots: BTreeMap<Frontend, BTreeMap<u16, Endpoint>> = BTreeMap::new();
        for element in &self.present_elements {
            match element {
                Element::Slot(frontend, slot, endpoint) => {
                    current_slots.entry(*frontend).or_default().insert(*slot, *endpoint);
                }
                // In a full pass `counts` starts empty, so there is nothing to decrement.
                Element::EndpointCount(_, count) => {
                    counts.entry(*count).and_modify(|frontend_count| *frontend_count -= 1);
                }
                _ => {}
            }
        }

        for (frontend, Target { endpoints, service }) in frontends {
            let slots = assign_slots(current_slots.get(frontend), endpoints);
            *counts.entry(slots.len() as u16).or_default() += 1;
            self.elements.extend(frontend_elements(*frontend, &slots));

            if service.is_some_and(|service| refuses_external_clients(service, *frontend)) {
                self.elements.insert(Element::Empty(*frontend));
            }

            if let Some((vip, seconds)) =
                service.and_then(|service| Some((service.vip, service.traffic.affinity_seconds?)))
            {
                self.elements.insert(Element::Sticky(*frontend));
                self.chains.push(services::affinity_chain(*frontend, vip, endpoints, seconds));
            }
        }

        counts.retain(|count, frontend_count| *count > 0 && *frontend_count > 0);
        self.elements.extend(service_networks(desired, &self.scope.vip_owners));
    }

    /// Adds the chains that belong to no single frontend. Those that an earlier pass has installed are not rendered.
    pub fn add_chains(&mut self, desired: &Desired, history: &mut History) {
        let max_endpoints = history.frontend_counts.keys().next_back().copied().unwrap_or(0);
        for slot in 0..max_endpoints {
            self.add_once(slot_chain_name(slot), || layout::slot_translation_chain(slot));
        }

        for count in history.frontend_counts.keys() {
            self.add_once(draw_chain_name(*count), || layout::random_slot_chain(*count));
        }

        if self.scope.has_same_policies {
            self.installed_chains.extend(history.policy_chains.iter().cloned());
        } else {
            let chains = layout::policy::chains(desired);
            history.policy_chains = chains.iter().map(|chain| chain.name.clone()).collect();
            self.chains.extend(chains);
        }

        self.chains.extend(common_chains(desired, self.observed.host));
    }

    /// Adds a chain whose name determines its rules.
    fn add_once(&mut self, name: String, render: impl FnOnce() -> Chain) {
        let table = self.observed.table.as_ref();
        if !self.scope.is_full && table.is_some_and(|table| table.chains.contains_key(&name)) {
            self.installed_chains.insert(name);
        } else {
            self.chains.push(render());
        }
    }

    /// The translations that tracked connections may carry before the change.
    pub fn flows(&self) -> BTreeSet<Flow> {
        let slots = self.present_elements.iter().filter_map(|element| match element {
            Element::Slot(frontend, _, endpoint) => Some(Flow { frontend: *frontend, endpoint: *endpoint }),
            _ => None,
        });
        slots.chain(self.scope.flows(&self.observed.flows)).collect()
    }

    /// Computes the two transactions. Both are empty if the table is up to date.
    pub fn changes(&self) -> Changes {
        let Some(table) = self.observed.table.as_ref().filter(|table| table.version == VERSION) else {
            return self.rebuild_all();
        };

        let is_installed = |chain: &Chain| table.chains.get(&chain.name) == Some(&chain.rule_ids());
        let put_chains: Vec<Chain> =
            self.chains.iter().filter(|chain| !is_installed(chain)).cloned().collect();
        let names: BTreeSet<&String> =
            self.chains.iter().map(|chain| &chain.name).chain(&self.installed_chains).collect();
        let delete_chains =
            self.scope.chains(table).into_iter().filter(|name| !names.contains(name)).collect();
        let delete_maps = table.retired_maps.keys().cloned().collect();

        let add: Vec<Element> = self.elements.difference(&self.present_elements).cloned().collect();
        let slots: BTreeSet<(Frontend, u16)> = self.elements.iter().filter_map(slot_key).collect();
        let obsolete = self.present_elements.difference(&self.elements).cloned();

        // The first slot is the fallback, so it would keep receiving connections until the second transaction.
        let is_surplus = |(frontend, slot)| slot > 0 && !slots.contains(&(frontend, slot));
        let (surplus, remove): (Vec<Element>, Vec<Element>) =
            obsolete.partition(|element| slot_key(element).is_some_and(is_surplus));

        Changes {
            update: Transaction { put_chains, remove, add, ..Transaction::default() },
            cleanup: Transaction { remove: surplus, delete_chains, delete_maps, ..Transaction::default() },
        }
    }

    fn rebuild_all(&self) -> Changes {
        let first = Transaction {
            recreate: true,
            put_chains: self.chains.clone(),
            add: self.elements.iter().cloned().collect(),
            ..Transaction::default()
        };

        Changes { update: first, cleanup: Transaction::default() }
    }
}

fn private_port_elements(desired: &Desired) -> Vec<Element> {
    // Without a network there is no overlay address, and the sets are not declared.
    if desired.networks.is_empty() {
        return Vec::new();
    }

    let mut elements = Vec::new();
    for (&port, peer) in desired.services.private_ports() {
        elements.push(Element::PrivatePort(port));
        elements.extend(peer.map(|address| Element::PrivatePeer(address, port)));
    }

    elements
}

/// Maps Service addresses to their networks. Most belong to the first network and need no entry.
fn service_networks(desired: &Desired, services: &[&Service]) -> Vec<Element> {
    let [default_network, _, ..] = desired.networks.as_slice() else { return Vec::new() };
    let dns = desired.dns.into_iter().flat_map(|dns| [(dns.local, None), (dns.fallback, None)]);
    let vip_networks = services.iter().map(|service| (service.vip, service.traffic.network)).chain(dns);
    vip_networks
        .filter(|(_, network_id)| *network_id != Some(default_network.id))
        .map(|(vip, network_id)| Element::ServiceNetwork(vip, network_id))
        .collect()
}

/// The chains that depend neither on endpoints nor on policies.
pub fn common_chains(desired: &Desired, host: HostTraits) -> Vec<Chain> {
    [services::dns_fallback_chain(desired), services::source_ranges_chain(desired)]
        .into_iter()
        .chain(layout::chains(desired, host))
        .collect()
}

fn frontend_elements(frontend: Frontend, slots: &[Endpoint]) -> Vec<Element> {
    if slots.is_empty() {
        return vec![Element::Empty(frontend)];
    }

    let slot_elements = (0..).zip(slots).map(|(slot, endpoint)| Element::Slot(frontend, slot, *endpoint));
    slot_elements.chain([Element::EndpointCount(frontend, slots.len() as u16)]).collect()
}

fn slot_key(element: &Element) -> Option<(Frontend, u16)> {
    match element {
        Element::Slot(frontend, slot, _) => Some((*frontend, *slot)),
        _ => None,
    }
}
