//! The modes `host` and `none`, which Docker shows as networks. They have no objects, so their IDs are constants.

use api::Object;
use api::containers::{self, names, sandbox};
use api::typed::{Pod, PodPhase};
use serde_json::{Value, json};

/// A shorter prefix could be a name.
const MIN_ID_LENGTH: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Predefined {
    Host,
    None,
}

impl Predefined {
    pub const ALL: [Predefined; 2] = [Predefined::Host, Predefined::None];

    pub fn find(name_or_id: &str) -> Option<Predefined> {
        Predefined::ALL.into_iter().find(|network| {
            network.name() == name_or_id
                || (name_or_id.len() >= MIN_ID_LENGTH && network.id().starts_with(name_or_id))
        })
    }

    /// Replaces the ID of one of these networks with its name, and keeps any other text.
    pub fn resolve(name_or_id: String) -> String {
        Predefined::find(&name_or_id).map_or(name_or_id, |network| network.name().into())
    }

    pub fn name(self) -> &'static str {
        match self {
            Predefined::Host => "host",
            Predefined::None => "none",
        }
    }

    /// The SHA-256 digest of the name.
    pub fn id(self) -> &'static str {
        match self {
            Predefined::Host => "4740ae6347b0172c01254ff55bae5aff5199f4446e7f6d643d40185b3f475145",
            Predefined::None => "140bedbf9c3f6d56a9846d2ba7088798683f4da0c248231336e6a05679e4fdfe",
        }
    }

    pub fn driver(self) -> &'static str {
        match self {
            Predefined::Host => "host",
            Predefined::None => "null",
        }
    }

    pub fn has_member(self, pod: &Object) -> bool {
        sandbox::attached(pod).iter().any(|attached| attached.endpoint.network == self.name())
    }

    /// The network, with those of `pods` that run in it.
    pub fn inspect(self, pods: &[Object]) -> Value {
        let running_pods = pods.iter().filter(|pod| Pod::of(pod).status().phase() == PodPhase::Running);
        let members = running_pods.filter(|pod| self.has_member(pod)).map(|pod| {
            let name = names::display_name(&pod.0);
            (
                containers::id(&pod.0),
                json!({"Name": name, "IPv4Address": "", "IPv6Address": "", "MacAddress": ""}),
            )
        });

        json!({
            "Name": self.name(), "Id": self.id(), "Created": "1970-01-01T00:00:00Z", "Scope": "local", "Driver": self.driver(),
            "EnableIPv6": false, "Internal": false, "Attachable": false, "Ingress": false,
            "IPAM": {"Driver": "default", "Options": null, "Config": null}, "ConfigOnly": false, "ConfigFrom": {"Network": ""},
            "Containers": members.collect::<Value>(), "Labels": {}, "Options": {},
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_is_found_by_its_name_or_a_long_prefix_of_its_id() {
        for network in Predefined::ALL {
            for reference in [network.name(), network.id(), &network.id()[..12]] {
                assert_eq!(Predefined::find(reference), Some(network));
            }
            assert_eq!(Predefined::find(&network.id()[..11]), None);
        }
    }
}
