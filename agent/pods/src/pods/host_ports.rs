//! Validates a pod's host ports, which `netfabric` then opens. An unsupported host port is reported as an
//! error, never ignored.
//!
//! A host port has no rules of its own. It is a NodePort on one node, or with a `hostIP` a Service address,
//! so updates, hairpin traffic and conntrack cleanup work as for Services. Mappings are saved with the
//! sandbox, so a restarting agent needs only local data.
//!
//! A NodePort takes precedence, because it must work on every node. Of two pods, the one in the kernel's
//! table keeps the port, and after the table was recreated the lowest UID. The agent's own ports are
//! rejected, because NAT precedes local delivery.

use std::net::Ipv4Addr;

use agent_cores::pods::fields::is_sidecar;
use api::Object;
use api::typed::{ContainerPort, Pod, Protocol};
use runtime::spec::{PortMapping, PortProtocol};

use super::spec::SpecError;

/// The agent's own ports. A pod that took one would disconnect the node.
#[derive(Debug, Clone, Copy)]
pub struct AgentPorts {
    /// TCP.
    pub api: u16,
    /// UDP.
    pub mesh: u16,
    /// UDP.
    pub vxlan: u16,
}

/// The host ports of a pod's containers and sidecars. A pod on the host's network listens there itself.
pub fn mappings(pod: &Object, agent_ports: AgentPorts) -> Result<Vec<PortMapping>, SpecError> {
    let spec = Pod::of(pod).spec();
    if spec.host_network() {
        return Ok(Vec::new());
    }

    for init in spec.init_containers().filter(|init| !is_sidecar(*init)) {
        if let Some(port) = init.ports().find(|port| port.host_port() != 0) {
            let what = format!("hostPort {} of init container {}", port.host_port(), init.name());
            return Err(SpecError::Unsupported { what });
        }
    }

    let mut port_mappings = Vec::new();
    for port in spec.ports() {
        if let Some(host_port) = port_number("hostPort", port.host_port())? {
            port_mappings.push(mapping(port, host_port, agent_ports)?);
        }
    }
    Ok(port_mappings)
}

fn mapping(
    port: ContainerPort<'_>,
    host_port: u16,
    agent_ports: AgentPorts,
) -> Result<PortMapping, SpecError> {
    let unsupported = |what: String| Err(SpecError::Unsupported { what });
    let protocol = match port.protocol() {
        Protocol::Unset | Protocol::TCP => PortProtocol::Tcp,
        Protocol::UDP => PortProtocol::Udp,
        other => return unsupported(format!("hostPort {host_port} with protocol {}", other.as_str())),
    };

    let host_address = match port.host_ip() {
        "" | "0.0.0.0" | "::" => None,
        text => match text.parse::<Ipv4Addr>() {
            Ok(address) => Some(address),
            Err(_) => return unsupported(format!("hostPort {host_port} with hostIP {text}")),
        },
    };

    let reserved_ports = match protocol {
        PortProtocol::Tcp => vec![agent_ports.api],
        PortProtocol::Udp => vec![agent_ports.mesh, agent_ports.vxlan],
    };
    if reserved_ports.contains(&host_port) {
        let message =
            format!("hostPort {host_port} is reserved for skein on every node: choose another port");
        return Err(SpecError::Invalid(message));
    }

    let container_port = port_number("containerPort", port.container_port())?
        .ok_or_else(|| SpecError::Invalid(format!("hostPort {host_port} without a containerPort")))?;
    Ok(PortMapping { protocol, host_port, container_port, host_address })
}

/// Zero means no port.
fn port_number(field: &str, value: i64) -> Result<Option<u16>, SpecError> {
    let invalid = |_| SpecError::Invalid(format!("{field} {value} is not a valid port"));
    Ok(Some(u16::try_from(value).map_err(invalid)?).filter(|number| *number > 0))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const AGENT_PORTS: AgentPorts = AgentPorts { api: 6443, mesh: 7443, vxlan: 4789 };

    fn mappings_of(ports: Value) -> Result<Vec<PortMapping>, String> {
        let pod = Object(json!({"spec": {"containers": [{"name": "c", "ports": ports}]}}));
        mappings(&pod, AGENT_PORTS).map_err(|error| error.to_string())
    }

    #[test]
    fn host_ports_of_both_protocols_are_mapped() {
        let port_mappings = mappings_of(json!([
            {"containerPort": 80, "hostPort": 8080},
            {"containerPort": 53, "hostPort": 6443, "protocol": "UDP", "hostIP": "0.0.0.0"},
            {"containerPort": 81, "hostPort": 8081, "hostIP": "127.0.0.1"},
            {"containerPort": 90}, {"containerPort": 91, "hostPort": 0},
        ]));

        let mapping = |protocol, host_port, container_port, host_address| PortMapping {
            protocol,
            host_port,
            container_port,
            host_address,
        };

        assert_eq!(
            port_mappings,
            Ok(vec![
                mapping(PortProtocol::Tcp, 8080, 80, None),
                mapping(PortProtocol::Udp, 6443, 53, None),
                mapping(PortProtocol::Tcp, 8081, 81, Some(Ipv4Addr::LOCALHOST)),
            ])
        );
    }

    #[test]
    fn unavailable_port_is_named_in_the_error() {
        for (port, expected_message) in [
            (
                json!({"containerPort": 1, "hostPort": 2, "protocol": "SCTP"}),
                "hostPort 2 with protocol SCTP is not supported",
            ),
            (
                json!({"containerPort": 1, "hostPort": 2, "hostIP": "fd00::1"}),
                "hostPort 2 with hostIP fd00::1 is not supported",
            ),
            (json!({"containerPort": 1, "hostPort": 6443}), "hostPort 6443 is reserved for skein"),
            (
                json!({"containerPort": 1, "hostPort": 7443, "protocol": "UDP"}),
                "hostPort 7443 is reserved for skein",
            ),
            (
                json!({"containerPort": 1, "hostPort": 4789, "protocol": "UDP"}),
                "hostPort 4789 is reserved for skein",
            ),
            (json!({"containerPort": 1, "hostPort": 70_000}), "hostPort 70000 is not a valid port"),
            (json!({"containerPort": 1, "hostPort": -1}), "hostPort -1 is not a valid port"),
            (json!({"containerPort": 70_000, "hostPort": 2}), "containerPort 70000 is not a valid port"),
        ] {
            let message = mappings_of(json!([port])).unwrap_err();
            assert!(message.contains(expected_message), "{message}");
        }
    }

    #[test]
    fn host_port_of_an_init_container_is_rejected() {
        let init = |port: Value| json!({"name": "first", "ports": [port]});
        let of = |port| mappings(&Object(json!({"spec": {"initContainers": [init(port)]}})), AGENT_PORTS);
        assert_eq!(of(json!({"containerPort": 1, "hostPort": 0})).ok(), Some(Vec::new()));
        let message = of(json!({"containerPort": 1, "hostPort": 8080})).unwrap_err().to_string();
        assert!(message.starts_with("hostPort 8080 of init container first is not supported"), "{message}");
    }
}
