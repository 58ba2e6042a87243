//! The set of all Services. Copying it is cheap, and comparing it with a copy takes time only for what has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{Holds, Service, ServiceId, ServicePort};
use crate::preference::Preference;

/// TCP ports of this node's overlay address in the default network, each with the overlay address of the only peer that
/// may connect. `None` closes the port. The same port of that peer is reserved for this node's own connections.
pub type PrivatePorts = BTreeMap<u16, Option<Ipv4Addr>>;

/// Addresses within networks that belong to no pod, each with the pods that get its connections, on any port. Only pods
/// of the same network can use one. Without a pod behind it, connections are refused.
pub type StableAddresses = BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>;

/// Services in the order of their IDs, and the ports on which the node itself serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    by_id: OrdMap<ServiceId, Arc<Service>>,
    /// The Services that have a load balancer address.
    balanced: OrdMap<ServiceId, Arc<Service>>,
    /// Not a field of `Desired`, because programs construct that with a struct literal.
    private_ports: Arc<PrivatePorts>,
    /// Here for the same reason.
    registry_port: Option<u16>,
    stable_addresses: Arc<StableAddresses>,
    dns_port: Option<u16>,
    platform_pods: Arc<BTreeSet<Ipv4Addr>>,
    secluded_pods: Arc<BTreeSet<Ipv4Addr>>,
    preference: Option<Preference>,
    holds: Arc<Holds>,
}

impl Services {
    /// The port to which clients send their DNS queries.
    pub(crate) const DNS_PORT: u16 = 53;

    /// Adds a Service, or replaces the one with its ID.
    pub fn insert(&mut self, service: Service) {
        if self.get(&service.id) == Some(&service) {
            return;
        }

        let service = Arc::new(service);
        match service.traffic.balancer {
            Some(_) => self.balanced.insert(service.id.clone(), service.clone()),
            None => self.balanced.remove(&service.id),
        };
        self.by_id.insert(service.id.clone(), service);
    }

    pub fn remove(&mut self, id: &ServiceId) {
        self.by_id.remove(id);
        self.balanced.remove(id);
    }

    pub fn get(&self, id: &ServiceId) -> Option<&Service> {
        self.by_id.get(id).map(Arc::as_ref)
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The Services that have a load balancer address.
    pub fn balanced(&self) -> impl Iterator<Item = &Service> {
        self.balanced.values().map(Arc::as_ref)
    }

    pub fn private_ports(&self) -> &PrivatePorts {
        &self.private_ports
    }

    pub fn set_private_ports(&mut self, ports: PrivatePorts) {
        self.private_ports = Arc::new(ports);
    }

    /// The TCP port on which this node's registry listens.
    pub fn registry_port(&self) -> u16 {
        self.registry_port.unwrap_or(api::reference::OWN_REGISTRY_PORT)
    }

    pub fn set_registry_port(&mut self, port: u16) {
        self.registry_port = Some(port);
    }

    /// The port on which this node's DNS server listens.
    pub fn dns_port(&self) -> u16 {
        self.dns_port.unwrap_or(Self::DNS_PORT)
    }

    pub fn set_dns_port(&mut self, port: u16) {
        self.dns_port = Some(port);
    }

    /// The addresses of the pods, on any node, that may open connections into every network.
    pub fn platform_pods(&self) -> &BTreeSet<Ipv4Addr> {
        &self.platform_pods
    }

    pub fn set_platform_pods(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        self.platform_pods = Arc::new(addresses);
    }

    /// The addresses of the local pods whose filters apply to this node's own programs too.
    pub fn secluded_pods(&self) -> &BTreeSet<Ipv4Addr> {
        &self.secluded_pods
    }

    pub fn set_secluded_pods(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        self.secluded_pods = Arc::new(addresses);
    }

    pub fn stable_addresses(&self) -> &StableAddresses {
        &self.stable_addresses
    }

    pub fn set_stable_addresses(&mut self, addresses: StableAddresses) {
        self.stable_addresses = Arc::new(addresses);
    }

    pub fn preference(&self) -> Option<Preference> {
        self.preference
    }

    pub fn set_preference(&mut self, preference: Option<Preference>) {
        self.preference = preference;
    }

    pub fn holds(&self) -> &Holds {
        &self.holds
    }

    pub fn set_holds(&mut self, holds: Holds) {
        self.holds = Arc::new(holds);
    }

    /// The addresses that get new connections from any Service or stable address. They may repeat.
    pub fn endpoint_addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        let endpoints = self.ports().flat_map(|port| port.endpoints.iter().chain(&port.local));
        let backends = self.stable_addresses.values().flatten().copied();

        endpoints.map(|endpoint| endpoint.address).chain(backends)
    }

    /// The ports of all Services.
    pub(crate) fn ports(&self) -> impl Iterator<Item = &ServicePort> {
        self.by_id.values().flat_map(|service| &service.ports)
    }

    /// Whether `address` is a stable address that does not lead to `backend`.
    pub(crate) fn is_former_backend(&self, address: Ipv4Addr, backend: Ipv4Addr) -> bool {
        self.stable_addresses.get(&address).is_some_and(|backends| !backends.contains(&backend))
    }

    /// The old and the new version of each Service that differs.
    pub(crate) fn changes_since<'a>(
        &'a self,
        old: &'a Services,
    ) -> impl Iterator<Item = (Option<&'a Service>, Option<&'a Service>)> {
        old.by_id.diff(&self.by_id).map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(&**new)),
            DiffItem::Update { old, new } => (Some(&**old.1), Some(&**new.1)),
            DiffItem::Remove(_, old) => (Some(&**old), None),
        })
    }
}

impl FromIterator<Service> for Services {
    fn from_iter<I: IntoIterator<Item = Service>>(all: I) -> Self {
        let mut services = Self::default();
        for service in all {
            services.insert(service);
        }
        services
    }
}
