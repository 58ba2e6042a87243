//! A container's networks and shared namespaces, as far as a pod has no field for them.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::Object;
use crate::network::{self, ALIASES, NETWORK};
use crate::prefix::Ipv4Net;
use crate::typed::{Pod, PodCondition};

/// A [`Sandbox`] in JSON.
pub const SANDBOX: &str = "skein.dev/sandbox";
/// The pod condition whose message is a [`Report`]. Unlike annotations, only the pod's node writes it.
pub const NETWORKS_ATTACHED: &str = "skein.dev/NetworksAttached";
const MAX_NETWORKS: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Sandbox {
    /// All its networks, unless the annotations [`NETWORK`] and [`ALIASES`] describe them fully.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<Vec<Endpoint>>,
    /// The UID of a pod in the same namespace and on the same node, whose network namespace it joins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_of: Option<String>,
    /// The same for the PID namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid_of: Option<String>,
    /// The same for the IPC namespace and `/dev/shm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipc_of: Option<String>,
    /// The size of `/dev/shm`, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<u64>,
    /// Names in `/etc/hosts` for an address at which the container reaches its node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateway_names: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
}

/// A container's membership in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Endpoint {
    pub network: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

/// Another name, for this container only, of a container in one of its networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    pub container: String,
    pub alias: String,
}

/// An endpoint as it is now. Addresses are empty unless the container is attached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attached {
    pub endpoint: Endpoint,
    pub address: String,
    pub prefix_length: u8,
    pub gateway: String,
    pub mac: String,
}

impl Sandbox {
    pub fn of(pod: &Object) -> Result<Sandbox, String> {
        super::read_annotation(pod, SANDBOX)
    }

    pub fn store(&self, pod: &mut Object) {
        super::write_annotation(pod, SANDBOX, self);
    }

    /// Stores itself and the container's networks: `None` for its namespace's network, an empty list for none.
    /// One network with only aliases is stored as earlier releases stored it.
    pub fn store_with(mut self, pod: &mut Object, endpoints: Option<Vec<Endpoint>>) {
        if let Some(first) = endpoints.iter().flatten().next() {
            if !first.network.is_empty() {
                pod.set_annotation(NETWORK, &first.network);
            }
            if !first.aliases.is_empty() {
                pod.set_annotation(ALIASES, &first.aliases.join(","));
            }
        }

        let is_plain = |list: &[Endpoint]| matches!(list, [Endpoint { address: None, mac: None, .. }]);
        self.networks = endpoints.filter(|list| !is_plain(list));
        self.store(pod);
    }
}

impl Sandbox {
    /// Checks what can be checked without the cluster's state.
    pub fn check(&self) -> Result<(), String> {
        let endpoints = self.networks.as_deref().unwrap_or_default();
        if endpoints.len() > MAX_NETWORKS {
            return Err(format!("a container can be in at most {MAX_NETWORKS} networks"));
        }
        if self.network_of.is_some() && !endpoints.is_empty() {
            return Err("a container that shares another's network cannot have networks of its own".into());
        }

        for (index, endpoint) in endpoints.iter().enumerate() {
            if endpoints.iter().take(index).any(|other| other.network == endpoint.network) {
                return Err(format!("network {} is given twice", endpoint.network));
            }
            endpoint.mac_bytes()?;
        }

        let endpoint_names =
            endpoints.iter().flat_map(|endpoint| endpoint.aliases.iter().chain([&endpoint.network]));
        let mut names =
            endpoint_names.chain(&self.gateway_names).chain(self.links.iter().map(|link| &link.alias));

        names
            .find(|name| !network::is_name(name))
            .map_or(Ok(()), |name| Err(format!("the name {name:?} {}", network::NAME_RULE)))
    }

    /// The pod's own networks. It is in `default_network` unless it names any.
    pub fn endpoints(&self, pod: &Object, default_network: &str) -> Vec<Endpoint> {
        if Pod::of(pod).spec().host_network() || self.network_of.is_some() {
            return Vec::new();
        }

        self.networks.clone().unwrap_or_else(|| {
            let network = network::named_by(pod).unwrap_or(default_network);
            vec![Endpoint {
                network: network.into(),
                aliases: self.aliases_in(pod, network),
                ..Endpoint::default()
            }]
        })
    }

    pub fn aliases_in(&self, pod: &Object, network: &str) -> Vec<String> {
        match &self.networks {
            Some(endpoints) => endpoints
                .iter()
                .filter(|endpoint| endpoint.network == network)
                .flat_map(|endpoint| endpoint.aliases.clone())
                .collect(),
            None => network::aliases(pod).map(String::from).collect(),
        }
    }

    /// The UIDs of the pods whose namespaces it joins.
    pub fn neighbours(&self) -> impl Iterator<Item = &str> {
        [&self.network_of, &self.pid_of, &self.ipc_of].into_iter().filter_map(Option::as_deref)
    }
}

impl Endpoint {
    pub fn mac_bytes(&self) -> Result<Option<[u8; 6]>, String> {
        let Some(text) = &self.mac else { return Ok(None) };
        let byte = |digits: &str| u8::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 2);
        let bytes =
            text.split(':').map(byte).collect::<Option<Vec<u8>>>().and_then(|octets| octets.try_into().ok());
        // The lowest bit of the first byte marks a multicast address.
        let unicast = bytes.filter(|bytes: &[u8; 6]| bytes[0].is_multiple_of(2) && *bytes != [0; 6]);
        let error_message =
            || format!("invalid --mac-address {text:?}: use a unicast address such as 02:42:ac:11:00:02");

        unicast.map(Some).ok_or_else(error_message)
    }
}

/// The networks that a pod's node reports for it. There is no report for an ordinary pod in the default network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The one with the default route comes first.
    pub interfaces: Vec<Interface>,
    /// Why a network is missing.
    pub failure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub network: String,
    pub address: Ipv4Addr,
    pub prefix_length: u8,
    pub gateway: Ipv4Addr,
}

impl Report {
    pub fn of(pod: &Object) -> Option<Report> {
        let is_ours = |condition: &PodCondition<'_>| condition.type_() == NETWORKS_ATTACHED;
        let message = Pod::of(pod).status().conditions().find(is_ours)?.message();
        let (list, failure) =
            message.split_once("; ").map_or((message, None), |(list, why)| (list, Some(why.into())));
        let interfaces = list.split(", ").filter_map(|text| {
            let [network, address, "via", gateway] = text.split(' ').collect::<Vec<_>>()[..] else {
                return None;
            };

            let (address, length) = address.split_once('/')?;
            let address = address.parse().ok()?;
            let gateway = gateway.parse().ok()?;

            Some(Interface { network: network.into(), address, prefix_length: length.parse().ok()?, gateway })
        });

        Some(Report { interfaces: interfaces.collect(), failure })
    }

    /// `NETWORK ADDRESS/LENGTH via GATEWAY, ...; FAILURE`
    pub fn message(&self) -> String {
        let format = |interface: &Interface| {
            let Interface { network, address, prefix_length, gateway } = interface;
            format!("{network} {address}/{prefix_length} via {gateway}")
        };
        let list = self.interfaces.iter().map(format).collect::<Vec<_>>().join(", ");
        self.failure.as_ref().map_or(list.clone(), |why| format!("{list}; {why}"))
    }

    pub fn in_network(&self, name: &str) -> Option<&Interface> {
        self.interfaces.iter().find(|interface| interface.network == name)
    }
}

/// All addresses that a pod's node has reported for it, its `podIP` first.
pub fn addresses(pod: &Object) -> Vec<Ipv4Addr> {
    let Ok(first) = Pod::of(pod).status().pod_ip().parse() else { return Vec::new() };
    let reported_addresses =
        Report::of(pod).unwrap_or_default().interfaces.into_iter().map(|interface| interface.address);
    [first].into_iter().chain(reported_addresses.filter(|address| *address != first)).collect()
}

/// The MAC address of an interface for which none was requested.
pub fn generated_mac(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:73:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// The networks of any pod, with the addresses that its node has reported. As in Docker, `host` and `none` count
/// as networks, and a container that shares another's has none.
pub fn attached(pod: &Object) -> Vec<Attached> {
    let sandbox = Sandbox::of(pod).unwrap_or_default();
    let report = Report::of(pod);
    let special_network = match &sandbox.networks {
        _ if Pod::of(pod).spec().host_network() => Some("host"),
        Some(networks) if networks.is_empty() && sandbox.network_of.is_none() => Some("none"),
        _ => None,
    };

    if let Some(name) = special_network {
        return vec![Attached {
            endpoint: Endpoint { network: name.into(), ..Endpoint::default() },
            ..Attached::default()
        }];
    }

    let interfaces = report.map(|report| report.interfaces).unwrap_or_else(|| {
        let network = network::named_by(pod).unwrap_or(network::DEFAULT);
        // Only the node's block is known.
        let gateway = |address| network::node_address(Ipv4Net::around(address, 24));
        let interface = |address| Interface {
            network: network.into(),
            address,
            prefix_length: 24,
            gateway: gateway(address),
        };

        addresses(pod).into_iter().map(interface).collect()
    });

    let default_network = interfaces.first().map_or(network::DEFAULT, |first| &first.network);
    let networks = sandbox.endpoints(pod, default_network).into_iter().map(|endpoint| {
        let Some(matching_interface) =
            interfaces.iter().find(|interface| interface.network == endpoint.network)
        else {
            return Attached { endpoint, ..Attached::default() };
        };

        let mac = endpoint.mac.clone().unwrap_or_else(|| generated_mac(matching_interface.address));
        let address = matching_interface.address.to_string();
        let gateway = matching_interface.gateway.to_string();

        Attached { endpoint, address, prefix_length: matching_interface.prefix_length, gateway, mac }
    });

    networks.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn endpoint(network: &str) -> Endpoint {
        Endpoint { network: network.into(), ..Endpoint::default() }
    }

    fn describe_networks(pod: &Object) -> Vec<String> {
        attached(pod)
            .iter()
            .map(|attachment| format!("{} {}", attachment.endpoint.network, attachment.address))
            .collect()
    }

    #[test]
    fn every_kind_of_pod_has_its_networks() {
        let mut pod = Object(json!({"metadata": {}, "spec": {}, "status": {"podIP": "10.42.3.2"}}));
        assert_eq!(describe_networks(&pod), ["default 10.42.3.2"]);

        let address = [10, 44, 0, 2].into();
        let gateway = [10, 44, 0, 1].into();
        let interfaces = vec![Interface { network: "front".into(), address, prefix_length: 16, gateway }];
        let report = Report { interfaces, failure: Some("no; really, none".into()) };
        pod.0["status"]["conditions"] = json!([{"type": NETWORKS_ATTACHED, "message": report.message()}]);
        assert_eq!(Report::of(&pod), Some(report));
        assert_eq!(describe_networks(&pod), ["front 10.44.0.2"], "the namespace's network");

        Sandbox::default().store_with(&mut pod, Some(vec![endpoint("back"), endpoint("front")]));
        assert_eq!(describe_networks(&pod), ["back ", "front 10.44.0.2"]);

        Sandbox::default().store_with(&mut pod, Some(Vec::new()));
        assert_eq!(describe_networks(&pod), ["none "]);

        Sandbox { network_of: Some("u".into()), ..Sandbox::default() }.store(&mut pod);
        assert_eq!(describe_networks(&pod), [""; 0]);

        pod.0["spec"]["hostNetwork"] = json!(true);
        assert_eq!(describe_networks(&pod), ["host "]);
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        let with_mac = |mac: &str| vec![Endpoint { mac: Some(mac.into()), ..endpoint("a") }];
        let check = |endpoints| Sandbox { networks: Some(endpoints), ..Sandbox::default() }.check();
        assert_eq!(check(with_mac("02:42:ac:11:00:02")), Ok(()));

        let invalid_lists = [
            vec![endpoint("a"), endpoint("a")],
            vec![endpoint("")],
            with_mac("01:00:00:00:00:01"),
            with_mac("02:42"),
        ];
        assert!(invalid_lists.into_iter().all(|endpoints| check(endpoints).is_err()));
    }
}
