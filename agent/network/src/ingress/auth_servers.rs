//! Resolves the server of an `auth-url` to endpoints, if the pods of the Ingress's namespace could reach it.
//!
//! The proxy connects from the node, where neither networks nor NetworkPolicies would stop it.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use agent_cluster::identity::{roster, stored_network};
use agent_cluster::store::object_cache::Key;
use agent_cluster::store::{get, list, read_object};
use agent_objects::objects::guards::platform::ALL_NETWORKS;
use api::balancer::{self, Range, range_of};
use api::gateway::is_standard_port;
use api::kinds::Kind;
use api::network::{self, DEFAULT};
use api::typed::{AddressPool, EndpointSlice, Namespace, Network, NetworkPolicy, Node, Pod, Service};
use api::{Object, keys};
use ingress::{AuthLocation, AuthServer, Endpoints, Protocol, Reach, ServicePort};
use raft_store::View;

use super::backends::Backends;
use crate::network::networks::Networks;
use crate::network::policies::{Clients, Server};

/// A change of any object of these kinds may change what a namespace reaches.
pub const KINDS: [&Kind; 5] =
    [NetworkPolicy::KIND, Namespace::KIND, Network::KIND, AddressPool::KIND, Node::KIND];
/// Stands for all objects of [`KINDS`] and for the proxy's Service among the keys that were read.
pub const REACH_KEY: &[u8] = b"reach";

/// The Service whose address an external name may lead to.
pub fn proxy_service_key() -> String {
    let (namespace, name) = api::ingress::SERVICE;
    keys::object(Service::KIND, namespace, name)
}

/// Adds the keys of the objects that it reads to `read_keys`.
pub fn endpoints(
    server: &AuthServer,
    backends: &Backends,
    view: &View,
    read_keys: &mut BTreeSet<Key>,
) -> Result<Endpoints, String> {
    let protocol = Protocol { tls: server.has_tls, http2: false };
    let resolved = match &server.location {
        AuthLocation::Service { namespace, name } => {
            let service_port = ServicePort {
                namespace: namespace.clone(),
                service: name.clone(),
                port: server.port.to_string(),
                protocol: Some(protocol),
            };
            service_endpoints(&service_port, &server.client_namespace, backends, view, read_keys)
        }
        AuthLocation::External(host) => {
            read_keys.insert(REACH_KEY.into());
            Client::read(&server.client_namespace, view)
                .and_then(|client| client.external_endpoints(host, server.port, protocol))
        }
    };

    resolved.map_err(|reason| format!("The Ingress returns 500, because its auth-url is unusable: {reason}"))
}

fn service_endpoints(
    service_port: &ServicePort,
    client_namespace: &str,
    backends: &Backends,
    view: &View,
    read_keys: &mut BTreeSet<Key>,
) -> Result<Endpoints, String> {
    let ServicePort { namespace, service: name, .. } = service_port;
    // A replacement's policies would have to be checked again, so nothing waits for one.
    let endpoints = Endpoints { hold: None, ..backends.endpoints(service_port, read_keys)? };

    let service = get(view, Service::KIND, namespace, name);
    if service.is_some_and(|service| !Service::of(&service).spec().external_name().is_empty()) {
        return Err(format!("Service {name} has an external name: use that name in the URL"));
    }

    if endpoints.ready.is_empty() {
        return Err(format!("Service {namespace}/{name} has no ready pod"));
    }

    // The Ingress could as well have this Service as its backend.
    if namespace == client_namespace {
        return Ok(endpoints);
    }

    read_keys.insert(REACH_KEY.into());
    let client = Client::read(client_namespace, view)?;
    let server_namespace = read_namespace(namespace, view)?;
    let policies = list(view, NetworkPolicy::KIND, Some(namespace));
    let slice_keys = backends.slice_keys(keys::object(Service::KIND, namespace, name).into_bytes());
    let slices: Vec<Object> = slice_keys.filter_map(|key| read_object(view.get(key)?)).collect();

    for (address, port) in &endpoints.ready {
        let address: Ipv4Addr =
            address.parse().map_err(|_| format!("Service {name} has an invalid endpoint"))?;
        let pod_name = pod_name(&slices, address);
        read_keys.extend(pod_name.map(|pod_name| keys::object(Pod::KIND, namespace, pod_name).into_bytes()));

        let pod = pod_name.and_then(|pod_name| get(view, Pod::KIND, namespace, pod_name));
        let server = Server {
            namespace: &server_namespace,
            policies: &policies,
            pod: pod.as_ref(),
            address,
            port: *port,
        };

        if client.is_in_other_network(address) {
            return Err(format!(
                "Service {namespace}/{name} is in another network than namespace {client_namespace}: publish it, and \
                 use its public URL"
            ));
        }

        // A pod that is gone may have passed its address on.
        if pod_name.is_some() && pod.is_none() && !policies.is_empty() || !client.pods.may_connect(&server) {
            return Err(format!(
                "a NetworkPolicy keeps the pods of namespace {client_namespace} from Service {namespace}/{name}: allow \
                 them, or use its public URL"
            ));
        }
    }

    Ok(endpoints)
}

fn pod_name(slices: &[Object], address: Ipv4Addr) -> Option<&str> {
    let mut endpoints = slices.iter().flat_map(|slice| EndpointSlice::of(slice).endpoints());
    let endpoint = endpoints.find(|endpoint| endpoint.addresses().any(|text| text.parse() == Ok(address)))?;

    Some(endpoint.target_ref().name()).filter(|name| !name.is_empty())
}

fn read_namespace(name: &str, view: &View) -> Result<Object, String> {
    get(view, Namespace::KIND, "", name).ok_or_else(|| format!("namespace {name} not found"))
}

/// The namespace of an Ingress.
struct Client<'a> {
    view: &'a View,
    pods: Clients,
    networks: Networks,
    /// `None` if it reaches all networks.
    own_network: Option<network::Network>,
}

impl<'a> Client<'a> {
    fn read(name: &str, view: &'a View) -> Result<Client<'a>, String> {
        let namespace = read_namespace(name, view)?;
        let networks = Networks::from_view(view);

        let network_name = network::named_by(&namespace).unwrap_or(DEFAULT);
        let network = networks.all().find(|network| network.name == network_name).cloned();
        let network = network.ok_or_else(|| format!("network {network_name} not found"))?;

        let is_platform = namespace.annotation_is_true(ALL_NETWORKS);
        let pods =
            Clients::new(namespace, range_of(network.cidr), &list(view, NetworkPolicy::KIND, Some(name)));

        Ok(Client { view, pods, networks, own_network: (!is_platform).then_some(network) })
    }

    fn is_in_other_network(&self, address: Ipv4Addr) -> bool {
        self.own_network.as_ref().is_some_and(|network| self.networks.is_in_other_network(address, network))
    }

    fn external_endpoints(&self, host: &str, port: u16, protocol: Protocol) -> Result<Endpoints, String> {
        let reach = self.external_reach(port);
        if reach.allowed.is_empty() {
            return Err(format!(
                "a NetworkPolicy keeps the namespace's pods from port {port} outside the cluster"
            ));
        }

        let is_refused =
            |address: Ipv4Addr| !reach.contains(address) || address.is_loopback() || address.is_link_local();
        if host.parse().is_ok_and(is_refused) {
            return Err(format!(
                "{host} belongs to the cluster, or a NetworkPolicy keeps the namespace's pods from it: for a Service, \
                 use NAME.NAMESPACE.svc"
            ));
        }

        Ok(Endpoints {
            protocol,
            ready: vec![(host.into(), port)],
            reach: Some(Arc::new(reach)),
            ..Endpoints::default()
        })
    }

    /// Of the cluster's own addresses, an external name may lead only to the proxy's ports.
    fn external_reach(&self, port: u16) -> Reach {
        let mut denied: Vec<Range> = self.networks.all().map(|network| range_of(network.cidr)).collect();
        denied.push(range_of(stored_network(self.view).service_cidr));

        let is_proxy_port = is_standard_port(port);
        let (namespace, name) = api::ingress::SERVICE;
        let proxy_service = if is_proxy_port { get(self.view, Service::KIND, namespace, name) } else { None };
        let proxy_address =
            proxy_service.as_ref().and_then(balancer::assigned_address).map(|(address, _)| address);

        for pool in list(self.view, AddressPool::KIND, None) {
            denied.extend(balancer::ranges(&pool).flat_map(|range| without(range, proxy_address)));
        }

        for member in roster::read_members(self.view) {
            if let IpAddr::V4(address) = member.address.ip()
                && !is_proxy_port
            {
                denied.push(address..=address);
            }
        }

        Reach { allowed: self.pods.external_ranges(port), denied, includes_own_node: is_proxy_port }
    }
}

/// The parts of a range before and after an address.
fn without(range: Range, address: Option<Ipv4Addr>) -> Vec<Range> {
    let Some(hole) = address.filter(|address| range.contains(address)).map(Ipv4Addr::to_bits) else {
        return vec![range];
    };

    let before = hole.checked_sub(1).map(|last| *range.start()..=last.into());
    let after = hole.checked_add(1).map(|first| first.into()..=*range.end());
    before.into_iter().chain(after).filter(|part| !part.is_empty()).collect()
}
