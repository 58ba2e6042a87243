//! Selects the pods that get the new connections to each stable address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use agent_cluster::store::PrefixChanges;
use agent_cluster::store::object_cache::ObjectCache;
use api::Object;
use api::containers::sandbox;
use api::fitness::Cause;
use api::typed::{ConditionStatus, Node, Pod};
use netfabric::StableAddresses;
use raft_store::View;

use super::{Assignments, Owner, PREFIX, in_effect};
use crate::network::fixed;
use crate::network::networks::Networks;
use crate::network::services::Excluded;

/// Only the pods in the first state that has any get new connections. Unready pods are among them, because a health
/// check may depend on a service that in turn depends on this one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Ready,
    Unready,
    Terminating,
}

/// A running pod of a stack.
#[derive(PartialEq)]
struct Backend {
    owner: Owner,
    node: String,
    addresses: Vec<Ipv4Addr>,
    state: State,
}

impl Backend {
    fn of(pod: &Object) -> Option<Backend> {
        let owner = Owner::of(pod)?;
        let fields = Pod::of(pod);
        if fields.has_ended() {
            return None;
        }

        let mut conditions = fields.status().conditions();
        let is_ready = conditions
            .any(|condition| condition.type_() == "Ready" && condition.status() == ConditionStatus::True);
        let state = if pod.is_deleting() {
            State::Terminating
        } else if is_ready {
            State::Ready
        } else {
            State::Unready
        };

        Some(Backend {
            owner,
            node: fields.spec().node_name().into(),
            addresses: sandbox::addresses(pod),
            state,
        })
    }
}

/// The stable addresses and their pods, updated from view to view.
pub struct Backends {
    key_changes: PrefixChanges,
    assignments: Assignments,
    pods: ObjectCache<Backend>,
    unfit_nodes: ObjectCache<String>,
}

impl Backends {
    pub fn new() -> Backends {
        // A node that its peers cannot reach is avoided by each of them, and its own pods have no others.
        let unfit_node = |node: &Object| match Cause::of(node)? {
            Cause::PeersUnreachable => None,
            _ => Some(node.name().to_owned()),
        };

        Backends {
            key_changes: PrefixChanges::watching([PREFIX, fixed::CLAIMS_PREFIX]),
            assignments: Assignments::new(),
            pods: ObjectCache::of(Pod::KIND, Backend::of),
            unfit_nodes: ObjectCache::of(Node::KIND, unfit_node),
        }
    }

    /// Advances to this view. Returns whether anything has changed.
    pub fn follow(&mut self, view: &View) -> bool {
        let mut has_changed = self.key_changes.poll_changed(view);
        if has_changed {
            self.assignments = in_effect(view);
        }

        self.pods.advance_to(view, |_, _, _| has_changed = true);
        self.unfit_nodes.advance_to(view, |_, _, _| has_changed = true);
        has_changed
    }

    pub fn desired(&self, networks: &Networks, excluded: &Excluded) -> StableAddresses {
        let mut pods_by_owner: BTreeMap<&Owner, Vec<&Backend>> = BTreeMap::new();
        for pod in self.pods.values().filter(|pod| !excluded.dead.contains(&pod.node)) {
            pods_by_owner.entry(&pod.owner).or_default().push(pod);
        }

        let avoided_nodes: BTreeSet<&String> =
            excluded.suspected.iter().chain(self.unfit_nodes.values()).collect();
        let mut stable_addresses = StableAddresses::new();
        for (address, assignment) in &self.assignments {
            let Some(network) = networks.of_address(*address) else { continue };

            let mut tiers: BTreeMap<(State, bool), BTreeSet<Ipv4Addr>> = BTreeMap::new();
            for pod in pods_by_owner.get(&assignment.owner).into_iter().flatten() {
                if let Some(pod_address) =
                    pod.addresses.iter().find(|address| network.cidr.contains(**address))
                {
                    let tier = (pod.state, avoided_nodes.contains(&pod.node));
                    tiers.entry(tier).or_default().insert(*pod_address);
                }
            }

            stable_addresses.insert(*address, tiers.into_values().next().unwrap_or_default());
        }

        stable_addresses
    }
}
