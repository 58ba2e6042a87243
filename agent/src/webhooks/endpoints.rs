//! Finds the addresses of a Service's ready endpoints, or of a URL's host.

use api::keys;
use api::typed::{AddressType, EndpointSlice, Protocol, Service, ServiceType};
use raft_store::View;

use crate::clock;
use crate::store::shared_object;

/// A host name or IP address, and a port.
pub type Address = (String, u16);

#[derive(Debug, Clone)]
pub enum Place {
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

impl Place {
    pub fn service(namespace: &str, name: &str, port: Option<i64>) -> Place {
        let port = port.and_then(|port| u16::try_from(port).ok()).unwrap_or(443);
        Place::Service { namespace: namespace.into(), name: name.into(), port }
    }

    /// The name that the server's certificate must have.
    pub fn server_name(&self) -> String {
        match self {
            Place::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
            Place::Host { name, .. } => name.clone(),
        }
    }

    pub fn authority(&self) -> String {
        let (Place::Service { port, .. } | Place::Host { port, .. }) = self;
        match self.server_name() {
            name if name.contains(':') => format!("[{name}]:{port}"),
            name => format!("{name}:{port}"),
        }
    }

    /// The addresses to try, starting at a random one. Never empty.
    pub fn addresses(&self, view: &View) -> Result<Vec<Address>, Unreachable> {
        let (namespace, name, port) = match self {
            Place::Host { name, port } => return Ok(vec![(name.clone(), *port)]),
            Place::Service { namespace, name, port } => (namespace, name, *port),
        };
        let id = format!("{namespace}/{name}");
        let service =
            view.get(keys::object(Service::KIND, namespace, name).as_bytes()).and_then(shared_object);
        let service = service.ok_or_else(|| Unreachable::Service(id.clone()))?;
        let spec = Service::of(&service).spec();
        if spec.type_() == ServiceType::ExternalName {
            return Ok(vec![(spec.external_name().into(), port)]);
        }
        let mut ports = spec.ports().filter(|one| one.protocol().or(Protocol::TCP) == Protocol::TCP);
        let port_name = ports
            .find(|one| one.port() == i64::from(port))
            .ok_or_else(|| Unreachable::Port(id.clone(), port))?
            .name();
        let prefix = keys::prefix(EndpointSlice::KIND, Some(namespace));
        let entries = view.prefix(prefix.as_bytes(), None);
        let entries = entries
            .filter(|entry| str::from_utf8(entry.value()).is_ok_and(|text| text.contains(name.as_str())));
        let mut addresses = Vec::new();
        for object in entries.filter_map(shared_object) {
            let slice = EndpointSlice::of(&object);
            let is_own = object.label("kubernetes.io/service-name") == Some(name.as_str())
                && slice.address_type() != AddressType::FQDN;
            let target = slice.ports().find(|one| is_own && one.name().unwrap_or("") == port_name);
            let Some(target) = target.and_then(|one| u16::try_from(one.port()?).ok()) else { continue };
            let ready = slice.endpoints().filter(|endpoint| endpoint.conditions().ready() != Some(false));
            addresses.extend(
                ready.filter_map(|endpoint| Some((endpoint.addresses().next()?.to_string(), target))),
            );
        }
        let first =
            clock::random_u64().checked_rem(addresses.len() as u64).ok_or(Unreachable::Endpoints(id))?;
        addresses.rotate_left(first as usize);
        Ok(addresses)
    }
}
