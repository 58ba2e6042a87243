//! Translates Docker's port bindings into a pod's ports, and chooses the host ports that a request leaves open.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use api::Object;
use api::typed::Pod;
use bollard_stubs::models::{PortBinding, PortMap};
use serde_json::{Value, json};

/// Above the NodePort range and Linux's ephemeral ports.
const DYNAMIC_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// The host ports that are still to be chosen: an index into the container's ports, and the range to choose from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenPorts(Vec<(usize, RangeInclusive<u16>)>);

/// `80` or `80-90`.
pub fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| *range.start() > 0 && !range.is_empty())
}

/// `80/tcp`, or `80`, as a protocol and a number.
fn parse_port(text: &str) -> Result<(&'static str, u16), String> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = ["TCP", "UDP"].into_iter().find(|known| known.eq_ignore_ascii_case(protocol));
    let port = protocol.zip(number.parse().ok().filter(|number| *number > 0));
    port.ok_or_else(|| format!("invalid port {text:?}: use a number from 1 to 65535, with /tcp or /udp"))
}

/// The container's ports. An exposed port without a binding is published only with `publish_all`.
pub(crate) fn translate(
    bindings: PortMap,
    exposed: &[String],
    publish_all: bool,
) -> Result<(Value, OpenPorts), String> {
    // In this order, the ports of a range stay consecutive.
    // The key is the protocol, the binding's position among those of its port, and the port.
    let mut sorted_ports: BTreeMap<(&str, usize, u16), Option<PortBinding>> = BTreeMap::new();
    for text in exposed {
        let (protocol, number) = parse_port(text)?;
        sorted_ports.insert((protocol, 0, number), publish_all.then(PortBinding::default));
    }

    for (text, list) in bindings {
        let (protocol, number) = parse_port(&text)?;
        sorted_ports.extend(
            list.into_iter()
                .flatten()
                .enumerate()
                .map(|(nth, binding)| ((protocol, nth, number), Some(binding))),
        );
    }

    let mut ports = Vec::new();
    let mut open_ports = Vec::new();
    for ((protocol, _, number), binding) in sorted_ports {
        let mut port = json!({"containerPort": number, "protocol": protocol});
        if let Some(PortBinding { host_ip, host_port }) = binding {
            if let Some(address) = host_ip.filter(|address| !address.is_empty()) {
                address
                    .parse::<IpAddr>()
                    .map_err(|_| format!("invalid host address {address:?} for port {number}"))?;
                port["hostIP"] = json!(address);
            }

            let host_range = match host_port.as_deref().unwrap_or("") {
                "" | "0" => DYNAMIC_PORTS,
                text => range(text).ok_or_else(|| format!("invalid host port {text:?} for port {number}"))?,
            };
            match host_range.len() {
                1 => port["hostPort"] = json!(host_range.start()),
                _ => open_ports.push((ports.len(), host_range)),
            }
        }

        ports.push(port);
    }

    Ok((json!(ports), OpenPorts(open_ports)))
}

/// Whether the image's `ExposedPorts` entry can be published.
pub(crate) fn is_supported(text: &str) -> bool {
    parse_port(text).is_ok()
}

/// The host ports of a pod's containers.
pub fn host_ports(pod: &Object) -> impl Iterator<Item = u16> {
    let ports = Pod::of(pod).spec().ports();
    ports.filter_map(|port| u16::try_from(port.host_port()).ok()).filter(|number| *number > 0)
}

impl OpenPorts {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each index with its `HostPort` in a request: a range, or nothing for any port.
    pub(crate) fn as_requested(&self) -> BTreeMap<usize, String> {
        let text = |range: &RangeInclusive<u16>| {
            if *range == DYNAMIC_PORTS { String::new() } else { format!("{}-{}", range.start(), range.end()) }
        };
        self.0.iter().map(|(index, range)| (*index, text(range))).collect()
    }

    /// Gives each a host port that is not `taken`, and returns them. `random` selects where the search starts.
    pub fn allocate(
        &self,
        pod: &mut Object,
        mut taken: BTreeSet<u16>,
        random: u64,
    ) -> Result<Vec<u16>, String> {
        taken.extend(host_ports(pod));
        let mut chosen_ports = Vec::new();
        for (index, range) in &self.0 {
            // A user's range is filled from its start, as in Docker.
            let start_offset = if *range == DYNAMIC_PORTS {
                (random as usize % DYNAMIC_PORTS.len()) + chosen_ports.len()
            } else {
                0
            };
            let number = range
                .clone()
                .cycle()
                .skip(start_offset)
                .take(range.len())
                .find(|number| taken.insert(*number));
            let number = number.ok_or_else(|| {
                format!(
                    "no host port from {} to {} is free: choose another with -p",
                    range.start(),
                    range.end()
                )
            })?;

            if let Some(port) = pod.0.pointer_mut(&format!("/spec/containers/0/ports/{index}")) {
                port["hostPort"] = json!(number);
            }

            chosen_ports.push(number);
        }

        Ok(chosen_ports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_ports_get_free_numbers_of_their_range() {
        let bindings =
            json!({"80/tcp": [{"HostPort": "8000-8002"}], "81": [{"HostPort": "8001"}], "53/udp": [{}]});
        let exposed = ["80/tcp".to_string(), "90/tcp".into()];

        let (ports, open) = translate(serde_json::from_value(bindings).unwrap(), &exposed, false).unwrap();
        let pod = Object(json!({"spec": {"containers": [{"ports": ports}]}}));
        let allocated = |taken: &[u16]| {
            let mut pod = pod.clone();
            open.allocate(&mut pod, taken.iter().copied().collect(), 0)
                .map(|_| host_ports(&pod).collect::<Vec<_>>())
        };
        assert_eq!(allocated(&[8000, 61_001]), Ok(vec![8002, 8001, 61_002]));

        assert!(allocated(&[8000, 8002]).unwrap_err().contains("from 8000 to 8002"));
        assert_eq!(pod.list("/spec/containers/0/ports")[2], json!({"containerPort": 90, "protocol": "TCP"}));
    }
}
