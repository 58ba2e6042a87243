//! Parses a NetworkPolicy once, and selects the rules that apply to a pod.

pub mod namespace_reach;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use api::Object;
use api::balancer::{self, Range};
use api::selector::LabelSelector;
use api::typed::{self, List, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec, PolicyType};
use netfabric::Allowed;
use serde_json::{Value, json};

use super::{Namespaces, Pod};

const ANY_ADDRESS: Range = Ipv4Addr::UNSPECIFIED..=Ipv4Addr::BROADCAST;

/// Protocol numbers with the first and last port. `None` allows all traffic.
pub type Ports = Option<BTreeSet<(u8, u16, u16)>>;
/// What a pod allows in one direction.
pub type Rules = BTreeMap<Arc<Peers>, Ports>;

/// A protocol number and the name of a port.
type PortName = (u8, String);

/// An invalid selector matches nothing, and an absent one everything.
#[derive(Clone, PartialEq)]
struct Selector(Option<LabelSelector>);

impl Selector {
    fn of(selector: typed::LabelSelector<'_>) -> Selector {
        Selector(LabelSelector::from_object(selector.json()).ok())
    }

    fn matches(&self, labels: &Value) -> bool {
        self.0.as_ref().is_some_and(|selector| selector.matches(labels.as_object()))
    }
}

/// The `from` or `to` of a rule.
pub struct Peers {
    /// Determines all other fields, so equal lists are tracked once.
    identity: String,
    namespace: String,
    blocks: Vec<Range>,
    /// For namespaces, unless it is the policy's own, and for pods.
    selectors: Vec<(Option<Selector>, Selector)>,
    /// Narrows the peers to the pods that have this port, each with its own number.
    port_name: Option<PortName>,
}

impl PartialEq for Peers {
    fn eq(&self, other: &Peers) -> bool {
        self.identity == other.identity
    }
}

impl Eq for Peers {}

impl PartialOrd for Peers {
    fn partial_cmp(&self, other: &Peers) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Peers {
    fn cmp(&self, other: &Peers) -> Ordering {
        self.identity.cmp(&other.identity)
    }
}

impl Peers {
    fn of<'a>(
        list: List<'a, NetworkPolicyPeer<'a>>,
        namespace: &str,
        port_name: Option<PortName>,
    ) -> Arc<Peers> {
        let identity = json!([namespace, list.json(), port_name]).to_string();
        let mut blocks = Vec::from_iter(list.is_empty().then_some(ANY_ADDRESS));
        let mut selectors = Vec::new();
        for peer in list {
            let namespaces =
                Some(peer.namespace_selector()).filter(|selector| selector.exists()).map(Selector::of);
            if namespaces.is_some() || peer.pod_selector().exists() {
                selectors.push((namespaces, Selector::of(peer.pod_selector())));
            } else {
                blocks.extend(block_ranges(peer.ip_block()).unwrap_or_default());
            }
        }

        Arc::new(Peers { identity, namespace: namespace.into(), blocks, selectors, port_name })
    }

    fn selects(&self, pod: &Pod, namespace_labels: &Value) -> bool {
        self.selectors.iter().any(|(namespaces, pods)| {
            namespaces
                .as_ref()
                .map_or(pod.namespace == self.namespace, |selector| selector.matches(namespace_labels))
                && pods.matches(&pod.labels)
        })
    }

    /// A quick test that precedes [`Peers::includes`].
    pub fn may_include(&self, namespace: &str) -> bool {
        self.port_name.is_some()
            || self
                .selectors
                .iter()
                .any(|(namespace_selector, _)| namespace_selector.is_some() || namespace == self.namespace)
    }

    /// Whether the pod, in a namespace with these labels, affects the result of [`Peers::resolve`].
    pub(super) fn includes(&self, pod: &Pod, namespace_labels: &Value) -> bool {
        let is_reachable = pod.is_proxy || !pod.addresses.is_empty();
        is_reachable
            && match &self.port_name {
                None => self.selects(pod, namespace_labels),
                Some(name) => {
                    port_number(pod, name).is_some()
                        && (self.selects(pod, namespace_labels)
                            || pod.addresses.iter().any(|address| self.is_in_block(address)))
                }
            }
    }

    fn is_in_block(&self, address: &Ipv4Addr) -> bool {
        self.blocks.iter().any(|range| range.contains(address))
    }

    /// Whether it matters which of these labels a namespace has.
    pub fn distinguishes(&self, first: &Value, second: &Value) -> bool {
        let mut selectors = self.selectors.iter().filter_map(|(namespaces, _)| namespaces.as_ref());
        selectors.any(|selector| selector.matches(first) != selector.matches(second))
    }

    /// The addresses, given the included pods. With a port name, there is an entry for each of its numbers.
    pub(super) fn resolve<'a>(
        &self,
        pods: impl Iterator<Item = &'a Pod>,
        namespaces: &Namespaces,
    ) -> Vec<Allowed> {
        let Some(name @ (protocol, _)) = &self.port_name else {
            let mut merged = Allowed { peers: self.blocks.clone(), proxies: false, ports: None };
            for pod in pods {
                merged.peers.extend(pod.addresses.iter().map(|address| *address..=*address));
                merged.proxies |= pod.is_proxy;
            }
            return vec![merged];
        };

        let mut by_number: BTreeMap<u16, Vec<Range>> = BTreeMap::new();
        for (pod, number) in pods.filter_map(|pod| Some((pod, port_number(pod, name)?))) {
            let is_selected = self.selects(pod, namespaces.labels(&pod.namespace));
            let addresses = pod.addresses.iter().filter(|address| is_selected || self.is_in_block(address));
            by_number.entry(number).or_default().extend(addresses.map(|address| *address..=*address));
        }

        let allowed = |(number, peers)| Allowed {
            peers,
            proxies: false,
            ports: Some(vec![(*protocol, number..=number)]),
        };

        by_number.into_iter().map(allowed).collect()
    }
}

pub(super) fn protocol_number(protocol: typed::Protocol<'_>) -> Option<u8> {
    match protocol {
        typed::Protocol::TCP => Some(6),
        typed::Protocol::UDP => Some(17),
        typed::Protocol::SCTP => Some(132),
        _ => None,
    }
}

fn port_number(pod: &Pod, (protocol, name): &PortName) -> Option<u16> {
    let mut ports = pod.ports.iter().map(typed::ContainerPort::new);
    let named_port =
        ports.find(|port| port.name() == name && protocol_number(port.protocol()) == Some(*protocol))?;
    named_port.container_port().try_into().ok()
}

#[derive(PartialEq)]
enum Port {
    All,
    Range(u8, u16, u16),
    /// A port of the selected pod.
    Named(PortName),
}

#[derive(PartialEq)]
pub struct Policy {
    pub namespace: String,
    pods: Selector,
    /// For ingress and egress, if the policy has that type.
    rules: [Option<Vec<Rule>>; 2],
}

type Rule = (Arc<Peers>, Port);

impl Policy {
    pub fn of(policy: &Object) -> Policy {
        // The first release stored no defaults.
        let spec = typed::NetworkPolicy::of(policy).spec();
        let mut spec = if spec.exists() { spec.into() } else { json!({}) };
        api::defaults::apply("networking.v1.NetworkPolicySpec", &mut spec);

        let spec = NetworkPolicySpec::new(&spec);
        let namespace = policy.namespace();
        let has_type = |wanted_type| spec.policy_types().any(|policy_type| policy_type == wanted_type);

        let ingress =
            spec.ingress().flat_map(|entry| parse_rule(entry.from(), entry.ports(), namespace, false));
        let egress = spec.egress().flat_map(|entry| parse_rule(entry.to(), entry.ports(), namespace, true));
        Policy {
            namespace: namespace.into(),
            pods: Selector::of(spec.pod_selector()),
            rules: [
                has_type(PolicyType::Ingress).then(|| ingress.collect()),
                has_type(PolicyType::Egress).then(|| egress.collect()),
            ],
        }
    }
}

fn parse_rule<'a>(
    list: List<'a, NetworkPolicyPeer<'a>>,
    ports: List<'a, NetworkPolicyPort<'a>>,
    namespace: &str,
    is_egress: bool,
) -> Vec<(Arc<Peers>, Port)> {
    let peers = Peers::of(list.clone(), namespace, None);
    if ports.is_empty() {
        return vec![(peers, Port::All)];
    }

    let number = |number: Option<i64>| u16::try_from(number?).ok();
    let rules = ports.filter_map(|port| {
        let protocol = protocol_number(port.protocol())?;
        let port = match port.port().json() {
            Value::Null => Port::Range(protocol, 1, u16::MAX),
            Value::String(name) if is_egress => {
                return Some((Peers::of(list.clone(), namespace, Some((protocol, name.clone()))), Port::All));
            }
            Value::String(name) => Port::Named((protocol, name.clone())),
            first => {
                let first = number(first.as_i64())?;
                Port::Range(protocol, first, number(port.end_port()).unwrap_or(first).max(first))
            }
        };

        Some((peers.clone(), port))
    });

    rules.collect()
}

/// For ingress and egress, `None` if no policy selects the pod.
pub(super) fn of_pod<'a>(pod: &Pod, policies: impl Iterator<Item = &'a Policy>) -> [Option<Rules>; 2] {
    let mut directions = [None, None];
    for policy in
        policies.filter(|policy| policy.namespace == pod.namespace && policy.pods.matches(&pod.labels))
    {
        for (merged_rules, policy_rules) in directions.iter_mut().zip(&policy.rules) {
            let Some(policy_rules) = policy_rules else { continue };
            let merged_rules: &mut Rules = merged_rules.get_or_insert_default();
            for (peers, port) in policy_rules {
                let range = match port {
                    Port::All => {
                        merged_rules.insert(peers.clone(), None);
                        continue;
                    }
                    Port::Range(protocol, first, last) => Some((*protocol, *first, *last)),
                    Port::Named(name) => port_number(pod, name).map(|number| (name.0, number, number)),
                };

                if let Some(ports) =
                    merged_rules.entry(peers.clone()).or_insert_with(|| Some(BTreeSet::new()))
                {
                    ports.extend(range);
                }
            }
        }
    }

    directions
}

/// The ranges of an `ipBlock` without its exceptions.
fn block_ranges(block: typed::IPBlock<'_>) -> Option<Vec<Range>> {
    block.except().try_fold(vec![balancer::range(block.cidr())?], |remaining, hole| {
        let hole = balancer::range(hole)?;
        let [last_before_hole, first_after_hole] =
            [hole.start().to_bits().checked_sub(1), hole.end().to_bits().checked_add(1)]
                .map(|edge| edge.map(Ipv4Addr::from));
        let parts = remaining.into_iter().map(Range::into_inner).flat_map(|(first, last)| {
            [
                last_before_hole.map(|edge| first..=last.min(edge)),
                first_after_hole.map(|edge| first.max(edge)..=last),
            ]
        });

        Some(parts.flatten().filter(|part| !part.is_empty()).collect())
    })
}
