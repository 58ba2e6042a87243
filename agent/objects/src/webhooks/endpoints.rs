//! Finds the addresses of a Service's ready endpoints, or of a URL's host.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use agent_cluster::clock;
use agent_cluster::identity::roster::Roster;
use agent_cluster::store::shared_object;
use api::keys;
use api::typed::{AddressType, EndpointSlice, Protocol, Service, ServiceType};
use raft_store::{NodeId, View};
use tokio::sync::watch;

/// A host name or IP address, and a port.
pub type Address = (String, u16);

/// The nodes that this node suspects or cannot reach. Like the connection pool, they are global to the process.
static AVOIDED_NODES: OnceLock<(Roster, watch::Receiver<BTreeSet<NodeId>>)> = OnceLock::new();

/// From now on, endpoints on these nodes are used only if the others fail, as by Services.
pub fn avoid_nodes(roster: Roster, nodes: watch::Receiver<BTreeSet<NodeId>>) {
    let _ = AVOIDED_NODES.set((roster, nodes));
}

fn avoided_nodes() -> BTreeSet<String> {
    let Some((roster, nodes)) = AVOIDED_NODES.get() else { return BTreeSet::new() };
    let nodes = nodes.borrow().clone();

    nodes.into_iter().filter_map(|id| Some(roster.get(id)?.name)).collect()
}

#[derive(Debug, Clone)]
pub enum Destination {
    Service { namespace: String, name: String, port: u16 },
    Host { name: String, port: u16 },
}

/// Why a Service has no address. Each holds `NAMESPACE/NAME`.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Unreachable {
    #[error("service {0} not found")]
    Service(String),
    #[error("service {0} has no TCP port {1}")]
    Port(String, u16),
    #[error("service {0} has no ready endpoints")]
    Endpoints(String),
}

impl Destination {
    pub fn service(namespace: &str, name: &str, port: Option<i64>) -> Destination {
        let port = port.and_then(|port| u16::try_from(port).ok()).unwrap_or(443);
        Destination::Service { namespace: namespace.into(), name: name.into(), port }
    }

    /// The name that the server's certificate must have.
    pub fn server_name(&self) -> String {
        match self {
            Destination::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
            Destination::Host { name, .. } => name.clone(),
        }
    }

    pub fn authority(&self) -> String {
        let (Destination::Service { port, .. } | Destination::Host { port, .. }) = self;
        match self.server_name() {
            name if name.contains(':') => format!("[{name}]:{port}"),
            name => format!("{name}:{port}"),
        }
    }

    /// The addresses to try, starting at a random one. Those on avoided nodes come last. Never empty.
    pub fn addresses(&self, view: &View) -> Result<Vec<Address>, Unreachable> {
        self.addresses_avoiding(view, &avoided_nodes())
    }

    fn addresses_avoiding(&self, view: &View, nodes: &BTreeSet<String>) -> Result<Vec<Address>, Unreachable> {
        let (namespace, name, port) = match self {
            Destination::Host { name, port } => return Ok(vec![(name.clone(), *port)]),
            Destination::Service { namespace, name, port } => (namespace, name, *port),
        };
        let id = format!("{namespace}/{name}");

        let service =
            view.get(keys::object(Service::KIND, namespace, name).as_bytes()).and_then(shared_object);
        let service = service.ok_or_else(|| Unreachable::Service(id.clone()))?;
        let spec = Service::of(&service).spec();
        if spec.type_() == ServiceType::ExternalName {
            return Ok(vec![(spec.external_name().into(), port)]);
        }

        let mut ports =
            spec.ports().filter(|candidate| candidate.protocol().or(Protocol::TCP) == Protocol::TCP);
        let port_name = ports
            .find(|candidate| candidate.port() == i64::from(port))
            .ok_or_else(|| Unreachable::Port(id.clone(), port))?
            .name();
        let prefix = keys::prefix(EndpointSlice::KIND, Some(namespace));
        let entries = view.prefix(prefix.as_bytes(), None);
        // Only the slices that mention the Service are decoded.
        let entries = entries
            .filter(|entry| str::from_utf8(entry.value()).is_ok_and(|text| text.contains(name.as_str())));

        let mut preferred_addresses = Vec::new();
        let mut avoided_addresses = Vec::new();
        for object in entries.filter_map(shared_object) {
            let slice = EndpointSlice::of(&object);
            let belongs_to_service = object.label("kubernetes.io/service-name") == Some(name.as_str())
                && slice.address_type() != AddressType::FQDN;
            let target_port = slice
                .ports()
                .find(|candidate| belongs_to_service && candidate.name().unwrap_or("") == port_name);
            let Some(target_port) = target_port.and_then(|candidate| u16::try_from(candidate.port()?).ok())
            else {
                continue;
            };

            let ready_endpoints =
                slice.endpoints().filter(|endpoint| endpoint.conditions().ready() != Some(false));
            for endpoint in ready_endpoints {
                let is_avoided = endpoint.node_name().is_some_and(|node| nodes.contains(node));
                let list = if is_avoided { &mut avoided_addresses } else { &mut preferred_addresses };
                list.extend(endpoint.addresses().next().map(|address| (address.to_string(), target_port)));
            }
        }

        for list in [&mut preferred_addresses, &mut avoided_addresses] {
            let start_index = clock::random_u64().checked_rem(list.len() as u64).unwrap_or(0);
            list.rotate_left(start_index as usize);
        }

        preferred_addresses.append(&mut avoided_addresses);

        if preferred_addresses.is_empty() { Err(Unreachable::Endpoints(id)) } else { Ok(preferred_addresses) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use agent_cluster::testing::Bed;

    #[test]
    fn endpoints_on_avoided_nodes_are_tried_last() {
        let mut bed = Bed::new(&["host1"]);
        bed.create("Service", json!({"metadata": {"name": "hook"}, "spec": {"ports": [{"port": 443}]}}));
        let endpoint =
            |number| json!({"addresses": [format!("10.42.{number}.2")], "nodeName": format!("host{number}")});
        let slice = json!({
            "metadata": {"name": "hook-1", "labels": {"kubernetes.io/service-name": "hook"}},
            "addressType": "IPv4", "ports": [{"port": 8443}], "endpoints": [endpoint(1), endpoint(2), endpoint(3)],
        });
        bed.create("EndpointSlice", slice);

        let destination = Destination::service("default", "hook", None);
        let addresses = |avoided: &[&str]| {
            let avoided = avoided.iter().map(|name| name.to_string()).collect();
            destination.addresses_avoiding(&bed.view(), &avoided).unwrap()
        };

        for _ in 0..20 {
            assert_eq!(addresses(&["host1"])[2], ("10.42.1.2".to_string(), 8443));
        }
        assert_eq!(addresses(&["host1", "host2", "host3"]).len(), 3, "they are better than none");
    }
}
