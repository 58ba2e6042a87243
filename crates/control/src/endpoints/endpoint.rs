//! A pod's entry in an EndpointSlice. It becomes JSON only when its slice has to be written.

use api::typed::Endpoint;
use serde_json::{Value, json};

#[derive(Debug, Clone, Copy)]
pub struct PodEndpoint<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub uid: &'a str,
    pub node: &'a str,
    pub address: &'a str,
    /// Empty unless the pod is in the Service's subdomain.
    pub hostname: &'a str,
    pub conditions: Conditions,
}

#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    pub ready: bool,
    pub serving: bool,
    pub terminating: bool,
}

impl PodEndpoint<'_> {
    pub fn to_json(self) -> Value {
        let Conditions { ready, serving, terminating } = self.conditions;
        let mut endpoint = json!({
            "addresses": [self.address],
            "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
            "nodeName": self.node,
            "targetRef": {"kind": "Pod", "namespace": self.namespace, "name": self.name, "uid": self.uid},
        });

        Endpoint::edit_json(&mut endpoint).hostname().set_or_omit(self.hostname);
        endpoint
    }

    /// Whether a stored endpoint equals [`PodEndpoint::to_json`].
    pub fn is_stored_as(self, stored: Endpoint<'_>) -> bool {
        let conditions = stored.conditions();
        let target = stored.target_ref();
        let field_count = |object: &Value| object.as_object().map_or(0, |fields| fields.len());

        stored.addresses().only() == Some(self.address)
            && stored.node_name() == Some(self.node)
            && stored.hostname().unwrap_or("") == self.hostname
            && conditions.ready() == Some(self.conditions.ready)
            && conditions.serving() == Some(self.conditions.serving)
            && conditions.terminating() == Some(self.conditions.terminating)
            && target.kind() == "Pod"
            && target.namespace() == self.namespace
            && target.name() == self.name
            && target.uid() == self.uid
            && field_count(target.json()) == 4
            && field_count(stored.json()) == 4 + usize::from(!self.hostname.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_stored_only_as_its_own_json() {
        let conditions = Conditions { ready: true, serving: true, terminating: false };
        let plain = PodEndpoint {
            namespace: "shop",
            name: "web-0",
            uid: "1",
            node: "a",
            address: "10.42.0.2",
            hostname: "",
            conditions,
        };
        let variants = [
            plain,
            PodEndpoint { namespace: "other", ..plain },
            PodEndpoint { name: "web-1", ..plain },
            PodEndpoint { uid: "2", ..plain },
            PodEndpoint { node: "b", ..plain },
            PodEndpoint { address: "10.42.0.3", ..plain },
            PodEndpoint { hostname: "web-0", ..plain },
            PodEndpoint { conditions: Conditions { ready: false, ..conditions }, ..plain },
            PodEndpoint { conditions: Conditions { serving: false, ..conditions }, ..plain },
            PodEndpoint { conditions: Conditions { terminating: true, ..conditions }, ..plain },
        ];

        for endpoint in variants {
            for other in variants {
                let stored = other.to_json();
                assert_eq!(endpoint.is_stored_as(Endpoint::new(&stored)), endpoint.to_json() == stored);
            }
        }

        let mut edited = plain.to_json();
        edited["zone"] = json!("west");
        assert!(!plain.is_stored_as(Endpoint::new(&edited)));
    }
}
