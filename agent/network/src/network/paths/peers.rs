//! What the store says about the other ends of this node's paths.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::identity::roster::Roster;
use agent_cluster::store::object_cache::ObjectCache;
use api::typed::{EndpointSlice, Node};
use api::{Object, keys};
use control::health::{self, Health};
use raft_store::{NodeId, View};

use super::tracker::PeerState;

#[derive(Clone, Copy, PartialEq)]
pub struct Peer {
    pub state: PeerState,
    /// Its Node says that it cannot reach this one.
    pub reports_fault: bool,
    pub has_endpoints: bool,
}

const WITHOUT_NODE: Peer =
    Peer { state: PeerState::OutOfService, reports_fault: false, has_endpoints: false };

pub struct Peers {
    nodes: ObjectCache<Peer>,
    endpoint_nodes: ObjectCache<BTreeSet<String>>,
    by_id: BTreeMap<NodeId, Peer>,
}

impl Peers {
    pub fn new(own_name: String) -> Peers {
        Peers {
            nodes: ObjectCache::of(Node::KIND, move |node| Some(read_node(node, &own_name))),
            endpoint_nodes: ObjectCache::of(EndpointSlice::KIND, |slice| Some(nodes_of_pods(slice))),
            by_id: BTreeMap::new(),
        }
    }

    pub fn get(&self, id: NodeId) -> Peer {
        self.by_id.get(&id).copied().unwrap_or(WITHOUT_NODE)
    }

    /// Only a node that selects its probes needs the endpoints.
    pub fn follow(&mut self, view: &View, roster: &Roster, needs_endpoints: bool) {
        let mut has_changed = !self.by_id.keys().eq(&roster.ids());
        self.nodes.advance_to(view, |_, _, _| has_changed = true);
        if needs_endpoints {
            self.endpoint_nodes.advance_to(view, |_, _, _| has_changed = true);
        }
        if !has_changed {
            return;
        }

        let endpoint_nodes: BTreeSet<&String> = self.endpoint_nodes.values().flatten().collect();
        self.by_id.clear();
        for member in roster.all() {
            let key = keys::object(Node::KIND, "", &member.name).into_bytes();
            let peer = self.nodes.get(&key).copied().unwrap_or(WITHOUT_NODE);
            self.by_id.insert(
                member.node_id(),
                Peer { has_endpoints: endpoint_nodes.contains(&member.name), ..peer },
            );
        }
    }
}

fn read_node(node: &Object, own_name: &str) -> Peer {
    let state = match Health::of(node) {
        Health::Healthy if health::is_in_service(node) => PeerState::InService,
        Health::Healthy => PeerState::OutOfService,
        Health::Stale | Health::AgentDown | Health::Dead => PeerState::Unhealthy,
    };

    let mut unreachable = node.annotation(health::UNREACHABLE_PEERS).unwrap_or_default().split(',');
    let reports_fault = state == PeerState::InService && unreachable.any(|name| name == own_name);
    Peer { state, reports_fault, has_endpoints: false }
}

/// The agents' own endpoints, such as those of the API, do not use the overlay.
fn nodes_of_pods(slice: &Object) -> BTreeSet<String> {
    let pods = EndpointSlice::of(slice).endpoints().filter(|endpoint| endpoint.target_ref().exists());
    pods.filter_map(|endpoint| endpoint.node_name().map(String::from)).collect()
}
