//! The pod fields that replicas usually have in common. The cache keeps one copy for all of them.

use api::Object;
use api::typed::{Pod, Protocol};

#[derive(Debug, PartialEq)]
pub struct SharedFields {
    /// A pod with only its namespace, labels, owner references and finalizers.
    pub metadata: Object,
    pub uses_host_network: bool,
    pub hostname: String,
    pub subdomain: String,
    named_ports: Vec<NamedPort>,
}

#[derive(Debug, PartialEq)]
struct NamedPort {
    name: String,
    protocol: String,
    number: i64,
}

impl SharedFields {
    pub fn read(pod: &Object) -> SharedFields {
        let mut metadata = Object::default();
        let mut edit = metadata.edit_meta();
        edit.namespace().set(pod.namespace());
        edit.labels().set_if_present(pod.meta().labels());
        edit.owner_references().set_if_present(pod.meta().owner_references());
        edit.finalizers().set_if_present(pod.meta().finalizers());

        let spec = Pod::of(pod).spec();
        let named_ports = spec.ports().filter(|port| !port.name().is_empty()).map(|port| NamedPort {
            name: port.name().into(),
            protocol: port.protocol().or(Protocol::TCP).as_str().into(),
            number: port.container_port(),
        });

        SharedFields {
            metadata,
            uses_host_network: spec.host_network(),
            hostname: spec.hostname().into(),
            subdomain: spec.subdomain().into(),
            named_ports: named_ports.collect(),
        }
    }

    /// The number of a port of a container or sidecar.
    pub fn port_named(&self, name: &str, protocol: Protocol<'_>) -> Option<i64> {
        let mut ports = self.named_ports.iter();
        Some(ports.find(|port| port.name == name && port.protocol == protocol.as_str())?.number)
    }
}
