//! Finds out for the proxy which addresses belong to Gateways.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use agent_cluster::store::object_cache::ObjectCache;
use api::Object;
use api::balancer::{self, Range};
use api::gateway::address::{self, SERVICE_OF};
use api::typed::{AddressPool, Protocol, Service};
use ingress::{Entrance, Entrances};
use raft_store::View;

use crate::network::services::port_number;

pub struct Addresses {
    /// Those of Gateways, and all others that have an address of a pool: any of them may lead to the proxy.
    services: ObjectCache<Object>,
    pools: ObjectCache<Vec<Range>>,
}

impl Addresses {
    pub fn new() -> Addresses {
        let services = ObjectCache::of(Service::KIND, |service| {
            (address::is_service(service) || balancer::assigned_address(service).is_some())
                .then(|| service.clone())
        });

        Addresses {
            services,
            pools: ObjectCache::of(AddressPool::KIND, |pool| Some(balancer::ranges(pool).collect())),
        }
    }

    /// Advances to this view. Returns whether anything has changed.
    pub fn follow(&mut self, view: &View) -> bool {
        let mut has_changed = false;
        self.services.advance_to(view, |_, _, _| has_changed = true);
        self.pools.advance_to(view, |_, _, _| has_changed = true);
        has_changed
    }

    /// The load balancer addresses that [`Addresses::entrances`] covers.
    pub fn assigned(&self) -> BTreeSet<Ipv4Addr> {
        self.services.values().filter_map(balancer::assigned_address).map(|(address, _)| address).collect()
    }

    pub fn entrances(&self) -> Entrances {
        let mut entrances =
            Entrances { pools: self.pools.values().flatten().cloned().collect(), ..Entrances::default() };

        // The oldest Service wins, as in the allocation, and a forged status cannot capture the Ingress address.
        let mut services: Vec<&Object> = self.services.values().collect();
        services.sort_by_key(|service| {
            (!api::ingress::is_service(service), service.meta().creation_timestamp().timestamp())
        });

        for service in services {
            let gateway = service.annotation(SERVICE_OF);
            let entrance =
                gateway.map_or(Entrance::Shared, |name| Entrance::of_gateway(service.namespace(), name));
            for destination in destinations(service) {
                entrances.by_destination.entry(destination).or_insert_with(|| entrance.clone());
            }
        }

        entrances
    }
}

fn destinations(service: &Object) -> Vec<SocketAddrV4> {
    let spec = Service::of(service).spec();
    let assigned = balancer::assigned_address(service).map(|(address, _)| address);

    let mut destinations = Vec::new();
    for address in [assigned, spec.cluster_ip().parse().ok()].into_iter().flatten() {
        let tcp_ports = spec.ports().filter(|port| port.protocol() != Protocol::UDP);
        destinations
            .extend(tcp_ports.filter_map(|port| Some(SocketAddrV4::new(address, port_number(port.port())?))));
    }

    destinations
}
