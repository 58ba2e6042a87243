//! Decides for one connection what the packet filters do with it, from the same rules that they are built from.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;

use agent_cluster::identity::{roster, stored_network};
use agent_cluster::store;
use api::{Object, network, typed};
use diagnosis::{Direction, Peer, Port};
use netfabric::Allowed;
use raft_store::View;

use super::rules::{self, Policy, protocol_number};
use super::{Pod, Policies, Resolved, built_in, merge_by_ports};
use crate::network::networks::Networks;

/// The policies of one namespace, each with its name.
type NamedPolicies = Vec<(String, Policy)>;

pub struct Verdicts<'a> {
    view: &'a View,
    /// Only its namespaces and IngressClasses are read.
    labels: Policies,
    policies: RefCell<BTreeMap<String, Rc<NamedPolicies>>>,
}

/// The other end of a connection, as the filters see it.
#[derive(Default)]
struct Counterpart {
    /// What selectors can match.
    pods: Vec<Pod>,
    /// All of these must be allowed.
    addresses: Vec<Ipv4Addr>,
    is_proxy: bool,
}

impl<'a> Verdicts<'a> {
    pub fn new(view: &'a View) -> Verdicts<'a> {
        let mut labels = Policies::default();
        labels.namespaces.0.advance_to(view, |_, _, _| {});
        labels.traefik.advance_to(view, |_, _, _| {});

        Verdicts { view, labels, policies: RefCell::default() }
    }

    /// The names of the policies that select a pod, if none of them allows this connection.
    pub fn blocking_policies(
        &self,
        object: &Object,
        direction: Direction,
        peer: Peer<'_>,
        port: Port<'_>,
    ) -> Vec<String> {
        // Policies do not select a pod on the host's network.
        let Some(pod) = super::pod(object) else { return Vec::new() };
        let policies = self.policies_of(object.namespace());

        let rules_of = |policies: &[(String, Policy)]| {
            let [ingress, egress] = rules::of_pod(&pod, policies.iter().map(|(_, policy)| policy));
            if direction == Direction::Ingress { ingress } else { egress }
        };
        let Some(rules) = rules_of(&policies) else { return Vec::new() };

        let counterpart = self.counterpart(object, direction, peer);
        let namespaces = &self.labels.namespaces;
        let mut resolved = Resolved::new();
        for peers in rules.keys() {
            let included =
                counterpart.pods.iter().filter(|pod| peers.includes(pod, namespaces.labels(&pod.namespace)));
            resolved.insert(peers.clone(), peers.resolve(included, namespaces));
        }

        if is_allowed(&merge_by_ports(&rules, &resolved), &counterpart, port) {
            return Vec::new();
        }

        let selecting = policies.iter().filter(|policy| rules_of(std::slice::from_ref(*policy)).is_some());
        selecting.map(|(name, _)| name.clone()).collect()
    }

    fn policies_of(&self, namespace: &str) -> Rc<NamedPolicies> {
        let read = || {
            let objects = store::list(self.view, typed::NetworkPolicy::KIND, Some(namespace));
            Rc::new(objects.iter().map(|object| (object.name().to_string(), Policy::of(object))).collect())
        };

        self.policies.borrow_mut().entry(namespace.into()).or_insert_with(read).clone()
    }

    fn counterpart(&self, subject: &Object, direction: Direction, peer: Peer<'_>) -> Counterpart {
        let [dns, _] = stored_network(self.view).dns_addresses();
        let built_in = |is_proxy: bool| {
            let all = built_in(dns, self.labels.traefik.values().next().is_none());
            all.into_iter().filter(|pod| pod.is_proxy == is_proxy).collect()
        };

        match peer {
            Peer::Address(address) => Counterpart { addresses: vec![address], ..Counterpart::default() },
            Peer::Dns => Counterpart { pods: built_in(false), addresses: vec![dns], is_proxy: false },
            Peer::Proxy => Counterpart {
                pods: built_in(true),
                addresses: self.node_addresses(subject, None),
                is_proxy: true,
            },
            Peer::Pod(other) => {
                let node = typed::Pod::of(other).spec().node_name();
                let is_own_node = node == typed::Pod::of(subject).spec().node_name();
                let pod = super::pod(other);

                let addresses = match pod {
                    // A pod's own node may always connect to it.
                    None if direction == Direction::Ingress && is_own_node => Vec::new(),
                    None if direction == Direction::Ingress => self.node_addresses(subject, Some(node)),
                    _ => Vec::from_iter(primary_address(other)),
                };
                Counterpart { pods: Vec::from_iter(pod), addresses, is_proxy: false }
            }
        }
    }

    /// The addresses from which one node, or each, reaches a pod.
    fn node_addresses(&self, pod: &Object, only: Option<&str>) -> Vec<Ipv4Addr> {
        let networks = Networks::from_view(self.view);
        let Some(pod_network) = primary_address(pod).and_then(|address| networks.of_address(address)) else {
            return Vec::new();
        };

        let members = roster::read_members(self.view);
        let members = members.iter().filter(|member| only.is_none_or(|name| member.name == name));
        members.filter_map(|member| pod_network.block(member.block)).map(network::node_address).collect()
    }
}

fn primary_address(pod: &Object) -> Option<Ipv4Addr> {
    typed::Pod::of(pod).status().pod_ip().parse().ok()
}

fn is_allowed(entries: &[Allowed], counterpart: &Counterpart, port: Port<'_>) -> bool {
    let has_port = |entry: &&Allowed| {
        entry.ports.as_ref().is_none_or(|ranges| {
            let mut ranges = ranges.iter();
            ranges.any(|(protocol, range)| {
                Some(*protocol) == protocol_number(port.protocol) && range.contains(&port.number)
            })
        })
    };
    let entries: Vec<&Allowed> = entries.iter().filter(has_port).collect();

    let is_covered = |address: &Ipv4Addr| {
        entries.iter().flat_map(|entry| &entry.peers).any(|range| range.contains(address))
    };
    (counterpart.is_proxy && entries.iter().any(|entry| entry.proxies))
        || counterpart.addresses.iter().all(is_covered)
}

#[cfg(test)]
mod tests {
    use api::typed::Protocol;
    use serde_json::{Value, json};

    use super::*;
    use agent_objects::access::testing::{object, view};

    fn pod(namespace: &str, app: &str, address: &str) -> Object {
        let container = json!({"ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}]});
        let fields = json!({
            "metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}, "status": {"podIP": address},
        });
        object(typed::Pod::KIND, namespace, app, fields)
    }

    /// Whether a policy of `web` with this spec blocks a connection.
    fn blocks(
        spec: Value,
        direction: Direction,
        peer: Peer<'_>,
        protocol: Protocol<'_>,
        number: u16,
    ) -> bool {
        let unrelated = json!({"spec": {"podSelector": {"matchLabels": {"app": "db"}}}});
        let view = view(&[
            object(typed::NetworkPolicy::KIND, "shop", "guard", json!({"spec": spec})),
            object(typed::NetworkPolicy::KIND, "shop", "unrelated", unrelated),
            object(typed::Namespace::KIND, "", "tools", json!({"metadata": {"labels": {"team": "tools"}}})),
        ]);

        let web = pod("shop", "web", "10.42.0.5");
        let names = Verdicts::new(&view).blocking_policies(&web, direction, peer, Port { protocol, number });
        assert!(names.is_empty() || names == ["guard"], "{names:?}");
        !names.is_empty()
    }

    #[test]
    fn ingress_needs_a_rule_with_the_peer_and_the_port() {
        let client = pod("tools", "client", "10.42.1.7");
        let selector = json!({"matchLabels": {"team": "tools"}});

        for (rule, is_blocked) in [
            (json!({}), false),
            (json!({"from": [{"namespaceSelector": selector}]}), false),
            (json!({"from": [{"podSelector": {}}]}), true),
            (json!({"from": [{"ipBlock": {"cidr": "10.42.0.0/16", "except": ["10.42.1.0/24"]}}]}), true),
            (json!({"ports": [{"port": "http"}]}), false),
            (json!({"ports": [{"port": 80}]}), true),
            (json!({"ports": [{"port": 8080, "protocol": "UDP"}]}), true),
        ] {
            let spec = json!({"podSelector": {}, "ingress": [rule]});
            assert_eq!(
                blocks(spec, Direction::Ingress, Peer::Pod(&client), Protocol::TCP, 8080),
                is_blocked,
                "{rule}"
            );
        }
    }

    #[test]
    fn own_node_is_exempt_only_from_ingress_policies() {
        let mut on_host = pod("tools", "monitor", "192.0.2.1");
        on_host.set(&["spec", "hostNetwork"], json!(true));

        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
        let blocks_host =
            |direction| blocks(spec.clone(), direction, Peer::Pod(&on_host), Protocol::TCP, 8080);

        assert!(!blocks_host(Direction::Ingress));
        assert!(blocks_host(Direction::Egress));
    }

    #[test]
    fn egress_policy_must_allow_dns() {
        let spec = |rule: Value| json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]});
        let dns = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
        let blocks_dns = |spec| blocks(spec, Direction::Egress, Peer::Dns, Protocol::UDP, 53);

        assert!(blocks_dns(spec(json!({"to": [{"podSelector": {}}]}))));
        assert!(!blocks_dns(spec(json!({"to": [dns]}))));
        assert!(!blocks_dns(json!({"podSelector": {}})), "an ingress policy does not limit egress");
    }
}
