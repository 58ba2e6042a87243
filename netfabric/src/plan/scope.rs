//! Decides which part of the table a pass plans, so that its cost follows the change and not the number of Services.
//!
//! The first pass plans everything. A later one plans the frontends and addresses of the Services that have changed,
//! all host ports, and what belongs to the node as a whole. It relies on the table being as the last pass left it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::pods::AcceptedPod;
use super::services::{pod_frontends, registry_frontends, service_frontends};
use crate::action::Failure;
use crate::desired::{Desired, Endpoint, Service, ServiceId, Services};
use crate::observed::{Flow, Frontend, Observed, Table};
use crate::table::{Element, STICKY_PREFIX, sticky_chain_name};

const MIN_ENDPOINT: Endpoint = Endpoint { address: Ipv4Addr::UNSPECIFIED, port: 0 };
const MAX_ENDPOINT: Endpoint = Endpoint { address: Ipv4Addr::BROADCAST, port: u16::MAX };

/// What earlier passes have planned.
#[derive(Default)]
pub struct History {
    /// The input of the last pass, with its NodePort addresses.
    last_input: Option<(Desired, BTreeSet<Ipv4Addr>)>,
    /// Services indexed by the frontends that they claim, and by their virtual addresses.
    claims: ServiceIndex<Frontend>,
    vips: ServiceIndex<Ipv4Addr>,
    /// The frontends of host ports and of the cluster itself.
    local_frontends: BTreeSet<Frontend>,
    /// The number of frontends with each number of endpoints.
    pub frontend_counts: BTreeMap<u16, usize>,
    pub refused: BTreeMap<Frontend, Vec<Failure>>,
    /// The names of the chains that enforce policies.
    pub policy_chains: BTreeSet<String>,
}

struct ServiceIndex<K>(BTreeSet<(K, ServiceId)>);

impl<K> Default for ServiceIndex<K> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<K: Ord + Copy> ServiceIndex<K> {
    /// Adds or removes the Service under `key`, and returns the key.
    fn set(&mut self, key: K, service: &Service, is_present: bool) -> K {
        let entry = (key, service.id.clone());
        if is_present {
            self.0.insert(entry);
        } else {
            self.0.remove(&entry);
        }
        key
    }

    /// The Services under any of these keys, in the order of their IDs.
    fn services<'a>(&self, keys: &BTreeSet<K>, desired: &'a Desired) -> Vec<&'a Service> {
        let entries_under =
            |key: K| self.0.range((key, ServiceId::from(""))..).take_while(move |entry| entry.0 == key);
        let ids: BTreeSet<&ServiceId> =
            keys.iter().copied().flat_map(entries_under).map(|(_, id)| id).collect();
        ids.into_iter().filter_map(|id| desired.services.get(id)).collect()
    }
}

/// The part of the table that one pass plans.
pub struct Scope<'a> {
    /// Whether the scope is the whole table, so that anything not planned is obsolete.
    pub is_full: bool,
    pub has_same_policies: bool,
    pub frontends: BTreeSet<Frontend>,
    /// The Services that claim one of these frontends.
    pub claimants: Vec<&'a Service>,
    vips: BTreeSet<Ipv4Addr>,
    /// The Services that have one of these addresses.
    pub vip_owners: Vec<&'a Service>,
}

impl History {
    /// Advances to `desired`, and returns what that affects.
    pub fn advance<'a>(
        &mut self,
        desired: &'a Desired,
        pods: &[AcceptedPod<'_>],
        observed: &Observed,
    ) -> Scope<'a> {
        let addresses = observed.node_port_addresses(desired);
        let network_ids =
            |desired: &Desired| Vec::from_iter(desired.networks.iter().map(|network| network.id));

        // These affect all Services, and rarely change.
        let previous = self.last_input.take().filter(|(previous, previous_addresses)| {
            network_ids(previous) == network_ids(desired)
                && previous.dns == desired.dns
                && *previous_addresses == addresses
        });
        let previous = previous.map(|(previous, _)| previous);

        let no_services = Services::default();
        if previous.is_none() {
            *self = Self::default();
        }

        let mut frontends = BTreeSet::new();
        let mut vips = BTreeSet::new();
        for (old, new) in desired
            .services
            .changes_since(previous.as_ref().map_or(&no_services, |previous| &previous.services))
        {
            for (service, is_present) in [(old, false), (new, true)] {
                let Some(service) = service.filter(|service| desired.serves(service)) else { continue };
                for (frontend, _) in service_frontends(service) {
                    frontends.insert(self.claims.set(frontend, service, is_present));
                }
                vips.insert(self.vips.set(service.vip, service, is_present));
            }
        }

        vips.extend(desired.dns.iter().flat_map(|dns| [dns.local, dns.fallback]));
        frontends.append(&mut self.local_frontends);
        self.local_frontends = pods
            .iter()
            .flat_map(pod_frontends)
            .chain(registry_frontends(desired))
            .map(|(frontend, _)| frontend)
            .collect();
        frontends.extend(&self.local_frontends);
        self.last_input = Some((desired.clone(), addresses));

        Scope {
            is_full: previous.is_none(),
            has_same_policies: previous
                .is_some_and(|previous| previous.filters == desired.filters && previous.node == desired.node),
            claimants: self.claims.services(&frontends, desired),
            vip_owners: self.vips.services(&vips, desired),
            frontends,
            vips,
        }
    }
}

impl Scope<'_> {
    /// The table's elements in this scope.
    pub fn elements(&self, table: &Table) -> BTreeSet<Element> {
        let elements = &table.elements;
        if self.is_full {
            return elements.clone();
        }

        // Node-wide elements sort before and after the elements of Services.
        let is_node_wide = |element: &&Element| !element.belongs_to_a_service();
        let node_elements =
            elements.iter().take_while(is_node_wide).chain(elements.iter().rev().take_while(is_node_wide));
        let frontend_elements = self.frontends.iter().flat_map(|&frontend| {
            let counts = elements
                .range(Element::EndpointCount(frontend, 0)..=Element::EndpointCount(frontend, u16::MAX));
            let slots = elements.range(
                Element::Slot(frontend, 0, MIN_ENDPOINT)..=Element::Slot(frontend, u16::MAX, MAX_ENDPOINT),
            );
            counts
                .chain(slots)
                .chain(elements.get(&Element::Empty(frontend)))
                .chain(elements.get(&Element::Sticky(frontend)))
        });

        let network_elements = self.vips.iter().flat_map(|&vip| {
            let tail = elements.range(Element::ServiceNetwork(vip, None)..);
            tail.take_while(
                move |element| matches!(element, Element::ServiceNetwork(address, _) if *address == vip),
            )
        });

        node_elements.chain(frontend_elements).chain(network_elements).cloned().collect()
    }

    /// The names of the table's chains in this scope.
    pub fn chains(&self, table: &Table) -> BTreeSet<String> {
        if self.is_full {
            return table.chains.keys().cloned().collect();
        }

        // Every chain that is not for session affinity is in scope.
        let before = table.chains.range(..STICKY_PREFIX.to_owned());
        let after = table.chains.range(format!("{STICKY_PREFIX}{}", char::MAX)..);
        let sticky = self.frontends.iter().map(|frontend| sticky_chain_name(*frontend));
        let sticky = sticky.filter(|name| table.chains.contains_key(name));

        before.chain(after).map(|(name, _)| name.clone()).chain(sticky).collect()
    }

    /// The tracked flows in this scope.
    pub fn flows(&self, flows: &BTreeSet<Flow>) -> Vec<Flow> {
        if self.is_full {
            return flows.iter().copied().collect();
        }

        let flows_to = |&frontend| {
            flows.range(Flow { frontend, endpoint: MIN_ENDPOINT }..=Flow { frontend, endpoint: MAX_ENDPOINT })
        };
        self.frontends.iter().flat_map(flows_to).copied().collect()
    }
}
