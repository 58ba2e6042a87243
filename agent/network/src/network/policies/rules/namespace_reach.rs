//! What NetworkPolicies let a namespace reach. Whoever creates its pods chooses their labels, so a connection
//! counts as allowed if a pod with suitable labels could make it.

use std::net::Ipv4Addr;

use api::Object;
use api::balancer::Range;
use serde_json::Value;

use super::{ANY_ADDRESS, Peers, Policy, Port, Rule, port_number};
use crate::network::policies::{self, Pod};

const TCP: u8 = 6;

/// The pods of one namespace, as clients.
pub struct Clients {
    namespace: Object,
    /// The addresses that they may have.
    addresses: Range,
    policies: Vec<Policy>,
}

/// An endpoint that they would connect to by TCP.
pub struct Server<'a> {
    pub namespace: &'a Object,
    /// The NetworkPolicies of that namespace.
    pub policies: &'a [Object],
    /// `None` if the endpoint is not a pod.
    pub pod: Option<&'a Object>,
    pub address: Ipv4Addr,
    pub port: u16,
}

fn labels(namespace: &Object) -> &Value {
    namespace.meta().labels().json()
}

impl Clients {
    pub fn new(namespace: Object, addresses: Range, policies: &[Object]) -> Clients {
        Clients { namespace, addresses, policies: policies.iter().map(Policy::of).collect() }
    }

    /// `None` unless a policy restricts the egress of every pod.
    fn egress_rules(&self) -> Option<impl Iterator<Item = &Rule>> {
        let restricts_all = |policy: &Policy| {
            let [_, egress] = &policy.rules;
            egress.is_some() && policy.pods.0.as_ref().is_some_and(|selector| selector.is_empty())
        };
        let rules = self.policies.iter().flat_map(|policy| policy.rules[1].iter().flatten());

        self.policies.iter().any(restricts_all).then_some(rules)
    }

    /// The addresses outside the cluster that they may connect to on this port.
    pub fn external_ranges(&self, port: u16) -> Vec<Range> {
        let Some(rules) = self.egress_rules() else { return vec![ANY_ADDRESS] };
        let matching_rules =
            rules.filter(|(peers, rule_port)| peers.port_name.is_none() && rule_port.includes(port, None));

        matching_rules.flat_map(|(peers, _)| peers.blocks.iter().cloned()).collect()
    }

    pub fn may_connect(&self, server: &Server<'_>) -> bool {
        let pod = server.pod.and_then(policies::pod);
        self.may_send(server, pod.as_ref()) && pod.is_none_or(|pod| self.is_admitted(server, &pod))
    }

    fn may_send(&self, server: &Server<'_>, pod: Option<&Pod>) -> bool {
        let Some(mut rules) = self.egress_rules() else { return true };

        rules.any(|(peers, port)| {
            let is_selected = pod.is_some_and(|pod| peers.selects(pod, labels(server.namespace)));
            let named_port = |name| pod.and_then(|pod| port_number(pod, name));
            let has_port = port.includes(server.port, pod)
                && peers
                    .port_name
                    .as_ref()
                    .is_none_or(|name| name.0 == TCP && named_port(name) == Some(server.port));

            has_port && (is_selected || peers.is_in_block(&server.address))
        })
    }

    fn is_admitted(&self, server: &Server<'_>, pod: &Pod) -> bool {
        let policies: Vec<Policy> = server.policies.iter().map(Policy::of).collect();
        let selecting_policies = policies.iter().filter(|policy| policy.pods.matches(&pod.labels));
        let rule_lists: Vec<&Vec<Rule>> =
            selecting_policies.filter_map(|policy| policy.rules[0].as_ref()).collect();

        let admits = |(peers, port): &Rule| port.includes(server.port, Some(pod)) && self.are_among(peers);
        rule_lists.is_empty() || rule_lists.into_iter().flatten().any(admits)
    }

    fn are_among(&self, peers: &Peers) -> bool {
        let is_selected = peers.selectors.iter().any(|(namespaces, _)| match namespaces {
            Some(selector) => selector.matches(labels(&self.namespace)),
            None => peers.namespace == self.namespace.name(),
        });
        let covers =
            |block: &Range| block.contains(self.addresses.start()) && block.contains(self.addresses.end());

        is_selected || peers.blocks.iter().any(covers)
    }
}

impl Port {
    fn includes(&self, number: u16, pod: Option<&Pod>) -> bool {
        match self {
            Port::All => true,
            Port::Range(protocol, first, last) => *protocol == TCP && (*first..=*last).contains(&number),
            Port::Named(name) => name.0 == TCP && pod.and_then(|pod| port_number(pod, name)) == Some(number),
        }
    }
}
