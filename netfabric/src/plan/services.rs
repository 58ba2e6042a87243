//! Plans Services and host ports: assigns endpoints to load-balancing slots, and finds the conntrack entries
//! to delete. To minimize changes, the last endpoint moves into the slot of a removed one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use api::reference::OWN_REGISTRY_PORT;

use super::Draft;
use super::pods::AcceptedPod;
use super::scope::Scope;
use crate::action::{Action, Failure, Reason, Subject, Transaction};
use crate::desired::{Desired, Endpoint, Protocol, Service};
use crate::observed::{Flow, Frontend, Observed};
use crate::preference::Preference;
use crate::table::layout::services;
use crate::table::{Element, MAX_SLOTS};

/// The targets of the frontends in a scope.
pub type Frontends<'a> = BTreeMap<Frontend, Target<'a>>;

pub struct Target<'a> {
    pub endpoints: BTreeSet<Endpoint>,
    /// `None` for a host port or a frontend of the cluster itself.
    pub service: Option<&'a Service>,
}

/// The frontends in the scope. In a conflict the first Service by name wins, and Services win over host ports,
/// because they apply to every node. Of two pods, the one that has the port in the kernel keeps it.
pub fn frontends<'a>(
    desired: &Desired,
    pods: &[AcceptedPod<'_>],
    observed: &Observed,
    scope: &Scope<'a>,
    refused: &mut BTreeMap<Frontend, Vec<Failure>>,
) -> Frontends<'a> {
    for frontend in &scope.frontends {
        refused.remove(frontend);
    }

    let mut frontends = Frontends::new();
    let mut owners: BTreeMap<Frontend, &str> = BTreeMap::new();
    for (frontend, endpoints) in registry_frontends(desired) {
        owners.insert(frontend, "the cluster itself");
        frontends.insert(frontend, Target { endpoints, service: None });
    }

    // A claim is a subject, its name in messages, a frontend, its endpoints, and the Service if there is one.
    let service_claims = scope.claimants.iter().flat_map(|service| {
        let subject = Subject::Service(service.id.clone());
        let owner = service.id.0.as_str();
        let in_scope = service_frontends(service).filter(|(frontend, _)| scope.frontends.contains(frontend));
        in_scope.map(move |(frontend, backends)| (subject.clone(), owner, frontend, backends, Some(*service)))
    });

    let pod_claims = pods.iter().flat_map(|pod| {
        let uid = &pod.pod.uid;
        pod_frontends(pod).map(move |(frontend, backends)| {
            (Subject::Pod(uid.clone()), uid.0.as_str(), frontend, backends, None)
        })
    });

    let mut pod_claims: Vec<_> = pod_claims.collect();
    // Claims that are installed already come first.
    pod_claims.sort_by_key(|(_, _, frontend, backends, _)| !is_installed(observed, *frontend, backends));

    let addresses = observed.node_port_addresses(desired);
    for (subject, owner, frontend, endpoints, service) in service_claims.chain(pod_claims) {
        let mut refuse =
            |subject, reason| refused.entry(frontend).or_default().push(Failure { subject, reason });

        // Earlier releases allowed such an overlap, so a pod that already has the port keeps it.
        if matches!(subject, Subject::Pod(_))
            && let Some((frontend, other)) = overlapping_frontends(frontend, &addresses)
                .filter_map(|other| Some((other, *owners.get(&other)?)))
                .find(|(_, other)| *other != owner && pods.iter().any(|pod| pod.pod.uid.0 == *other))
                .filter(|_| !is_installed(observed, frontend, &endpoints))
        {
            refuse(subject, Reason::PortTaken { frontend, owner: other.into() });
            continue;
        }

        if let Some(owner) = owners.get(&frontend) {
            refuse(subject, Reason::PortTaken { frontend, owner: (*owner).into() });
            continue;
        }

        if endpoints.len() > MAX_SLOTS {
            let count = endpoints.len();
            let reason =
                format!("{frontend} has {count} endpoints: only the first {MAX_SLOTS} receive connections");
            refuse(subject, reason.into());
        }

        owners.insert(frontend, owner);
        frontends
            .insert(frontend, Target { endpoints: endpoints.into_iter().take(MAX_SLOTS).collect(), service });
    }

    frontends
}

/// The other frontends that would receive some of this one's connections: a port on all of the node's
/// `addresses` overlaps the same port on each of them.
fn overlapping_frontends(
    frontend: Frontend,
    addresses: &BTreeSet<Ipv4Addr>,
) -> impl Iterator<Item = Frontend> {
    addresses.iter().filter_map(move |node_address| match frontend {
        Frontend::NodePort { protocol, port } => {
            Some(Frontend::Vip { address: *node_address, protocol, port })
        }
        Frontend::Vip { address, protocol, port } => {
            (address == *node_address).then_some(Frontend::NodePort { protocol, port })
        }
    })
}

pub fn pod_frontends(pod: &AcceptedPod<'_>) -> impl Iterator<Item = (Frontend, BTreeSet<Endpoint>)> {
    let address = pod.pod.address;
    let is_open = !pod.network.options.is_internal;
    pod.pod.host_ports.iter().filter(move |_| is_open).map(move |host_port| {
        let frontend = host_port.frontend();
        (frontend, BTreeSet::from([Endpoint { address, port: host_port.target }]))
    })
}

/// Whether the frontend already routes to these endpoints.
fn is_installed(observed: &Observed, frontend: Frontend, endpoints: &BTreeSet<Endpoint>) -> bool {
    let Some(table) = &observed.table else { return false };
    let mut slots = (0..).zip(endpoints).map(|(slot, end)| Element::Slot(frontend, slot, *end));
    slots.all(|element| {
        table.elements.contains(&element) || table.retired_maps.values().any(|map| map.contains(&element))
    })
}

pub fn service_frontends(service: &Service) -> impl Iterator<Item = (Frontend, BTreeSet<Endpoint>)> {
    let traffic = &service.traffic;
    service.ports.iter().flat_map(move |service_port| {
        let protocol = service_port.protocol;
        let frontend_at = |address| Frontend::Vip { address, protocol, port: service_port.port };

        // Without a local endpoint, a NodePort still serves this node and its pods.
        let is_node_port_local = traffic.external_local && !service_port.local.is_empty();
        let node_port =
            service_port.node_port.map(|port| (Frontend::NodePort { protocol, port }, is_node_port_local));

        // If this node does not hold the address, all of its clients are local.
        let balancer = traffic
            .balancer
            .as_ref()
            .map(|balancer| (frontend_at(balancer.address), traffic.external_local && balancer.held));
        // Each frontend, and whether it routes only to this node's endpoints.
        let frontends = [Some((frontend_at(service.vip), traffic.internal_local)), node_port, balancer]
            .into_iter()
            .flatten();

        frontends.map(|(frontend, is_local)| {
            (
                frontend,
                if is_local { &service_port.local } else { &service_port.endpoints }
                    .iter()
                    .copied()
                    .collect(),
            )
        })
    })
}

/// Whether the frontend is a NodePort with the policy `Local` and without a local endpoint.
pub fn refuses_external_clients(service: &Service, frontend: Frontend) -> bool {
    let Frontend::NodePort { protocol, port: number } = frontend else { return false };
    let port = service.ports.iter().find(|port| port.protocol == protocol && port.node_port == Some(number));

    service.traffic.external_local && port.is_some_and(|port| port.local.is_empty())
}

/// The frontends that lead to a registry at the port in its name.
pub fn registry_frontends(desired: &Desired) -> Vec<(Frontend, BTreeSet<Endpoint>)> {
    let (Some(dns), Some(network)) = (desired.dns, desired.networks.first()) else { return Vec::new() };
    let route = |address, endpoint: Endpoint| {
        let frontend = Frontend::Vip { address, protocol: Protocol::Tcp, port: OWN_REGISTRY_PORT };
        (frontend, BTreeSet::from([endpoint]))
    };
    let mut frontends = Vec::new();

    // The registry to use while this node's agent is down. Only one, because a push must continue where it began.
    if let Some(address) = services::fallback_servers(desired, network).first() {
        frontends.push(route(dns.fallback, Endpoint { address: *address, port: OWN_REGISTRY_PORT }));
    }

    // This node's clients use the first address, and the fallback of other nodes the second.
    let port = desired.services.registry_port();
    if port != OWN_REGISTRY_PORT {
        for address in [dns.local, network.overlay] {
            frontends.push(route(address, Endpoint { address, port }));
        }
    }

    frontends
}

/// Assigns slots: endpoints below the new count keep theirs, and the others fill the gaps.
pub fn assign_slots(current: Option<&BTreeMap<u16, Endpoint>>, wanted: &BTreeSet<Endpoint>) -> Vec<Endpoint> {
    let no_slots = BTreeMap::new();
    let current = current.unwrap_or(&no_slots);
    let mut unassigned = wanted.clone();
    let mut slots: Vec<Option<Endpoint>> = vec![None; wanted.len()];
    for (slot, endpoint) in current {
        if let Some(entry) = slots.get_mut(usize::from(*slot))
            && unassigned.remove(endpoint)
        {
            *entry = Some(*endpoint);
        }
    }

    let mut unassigned = unassigned.into_iter();
    slots.into_iter().filter_map(|slot| slot.or_else(|| unassigned.next())).collect()
}

/// Deletes the conntrack entries of those `flows` that point to removed endpoints.
pub fn delete_stale_connections(
    desired: &Desired,
    frontends: &Frontends<'_>,
    mut flows: BTreeSet<Flow>,
    observed: &Observed,
    draft: &mut Draft,
) {
    flows.retain(|flow| {
        frontends.get(&flow.frontend).is_none_or(|target| !target.endpoints.contains(&flow.endpoint))
    });

    if let Some(Preference { address, port, endpoint }) = desired.services.preference() {
        flows.remove(&Flow { frontend: Frontend::Vip { address, protocol: Protocol::Tcp, port }, endpoint });
    }

    let dead: Vec<_> = desired.dead_blocks.difference(&observed.disconnected_blocks).copied().collect();
    if !flows.is_empty() || !dead.is_empty() {
        draft.push(Subject::Rules, Action::DeleteConnections { flows: flows.into_iter().collect(), dead });
    }
}

/// The UDP frontends that tracked flows may bypass once `change` is applied. Only the first datagram of a flow is matched
/// against the rules, and a sender that keeps sending keeps its flow from expiring.
pub fn bypassed_frontends(
    frontends: &Frontends<'_>,
    change: &Transaction,
    observed: &Observed,
) -> BTreeSet<Frontend> {
    let has_new_address = change.add.iter().any(|element| matches!(element, Element::NodeAddress(_)));
    let served_frontends = |elements: &[Element]| -> BTreeSet<Frontend> {
        let frontends = elements.iter().filter_map(|element| match element {
            Element::EndpointCount(frontend, _) => Some(*frontend),
            _ => None,
        });
        frontends.collect()
    };

    // A frontend in both sets only changes its number of endpoints.
    let new_frontends = &served_frontends(&change.add) - &served_frontends(&change.remove);
    let udp_frontends = frontends
        .iter()
        .filter(|(frontend, target)| frontend.protocol() == Protocol::Udp && !target.endpoints.is_empty());
    let is_affected = |frontend: &Frontend| {
        new_frontends.contains(frontend)
            || observed.bypassed_frontends.contains(frontend)
            || has_new_address && matches!(frontend, Frontend::NodePort { .. })
    };

    udp_frontends.map(|(frontend, _)| *frontend).filter(is_affected).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(last: u8) -> Endpoint {
        Endpoint { address: [10, 42, 0, last].into(), port: 80 }
    }

    fn slots(last_octets: &[u8]) -> BTreeMap<u16, Endpoint> {
        (0..).zip(last_octets.iter().map(|last| endpoint(*last))).collect()
    }

    fn set(last_octets: &[u8]) -> BTreeSet<Endpoint> {
        last_octets.iter().map(|last| endpoint(*last)).collect()
    }

    #[test]
    fn last_endpoint_fills_a_freed_slot() {
        let after = assign_slots(Some(&slots(&[1, 2, 3, 4])), &set(&[1, 3, 4]));
        assert_eq!(after, [endpoint(1), endpoint(4), endpoint(3)]);
    }

    #[test]
    fn new_endpoint_is_appended() {
        let after = assign_slots(Some(&slots(&[5, 2])), &set(&[1, 2, 5]));
        assert_eq!(after, [endpoint(5), endpoint(2), endpoint(1)]);
    }

    #[test]
    fn duplicate_slots_are_repaired() {
        let after = assign_slots(Some(&slots(&[1, 1, 2])), &set(&[1, 2, 3]));
        assert_eq!(after, [endpoint(1), endpoint(3), endpoint(2)]);
    }
}
