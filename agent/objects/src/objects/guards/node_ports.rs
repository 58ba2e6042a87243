//! Checks node ports outside the usual range. Such a port takes the traffic of whatever uses it on any node.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

use api::Object;
use api::errors::ApiError;
use api::network::NODE_PORTS;
use api::typed::{Pod, Protocol, Service};
use control::features;

use super::{WriteAttempt, list_shared};
use crate::access::Caller;

/// Each port outside the range, and whether it is for UDP.
fn ports_outside_range(service: &Object) -> Vec<(u16, bool)> {
    let ports = Service::of(service)
        .spec()
        .ports()
        .filter(|port| port.node_port() != 0 && !NODE_PORTS.contains(&port.node_port()));

    ports
        .filter_map(|port| Some((port.node_port().try_into().ok()?, port.protocol() == Protocol::UDP)))
        .collect()
}

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    if write.kind != Service::KIND {
        return Ok(());
    }

    let old_ports = write.old.map(ports_outside_range).unwrap_or_default();
    for (number, is_udp) in
        ports_outside_range(write.new).into_iter().filter(|port| !old_ports.contains(port))
    {
        let why = if !caller.user.is_admin() {
            format!(
                "only an administrator may choose a port outside {}-{}",
                NODE_PORTS.start(),
                NODE_PORTS.end()
            )
        } else if write.view.version() < features::CONTAINERS {
            "that requires all nodes to be upgraded".into()
        } else if let Some(user) = port_user(write, number, is_udp) {
            format!("{user} uses it; choose another port")
        } else {
            continue;
        };

        return Err(write.denied(format!("cannot publish port {number} on all nodes: {why}")));
    }

    Ok(())
}

/// What uses a port already. This node stands for all: each has the agent's ports, and probably the same programs.
fn port_user(write: WriteAttempt<'_>, number: u16, is_udp: bool) -> Option<String> {
    // systemd-resolved listens on addresses where nothing is published.
    let address = (if number == 53 { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED }, number);
    let error = if is_udp { UdpSocket::bind(address).err() } else { TcpListener::bind(address).err() };
    if error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse) {
        return Some("skein or another program on the node".into());
    }

    let pod = list_shared(write.view, Pod::KIND, None).into_iter().find(|pod| {
        let mut ports = Pod::of(pod).spec().ports();
        ports
            .any(|port| port.host_port() == i64::from(number) && (port.protocol() == Protocol::UDP) == is_udp)
    })?;

    Some(format!("pod {}/{}", pod.namespace(), pod.name()))
}
