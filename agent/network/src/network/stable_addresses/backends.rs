//! Selects the pods that get the new connections to each stable address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use agent_cluster::store::PrefixChanges;
use agent_cluster::store::object_cache::ObjectCache;
use api::Object;
use api::containers::sandbox;
use api::fitness::Cause;
use api::stacks::{SERVICE, STACK};
use api::typed::{ConditionStatus, Node, Pod};
use netfabric::StableAddresses;
use raft_store::View;

use super::{Assignment, Assignments, Owner, PREFIX, in_effect};
use crate::network::fixed;
use crate::network::holds::{Request, Supply};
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

    /// The addresses whose clients wait for a replacement, each with the state of its pods.
    pub fn hold_requests(&self, excluded: &Excluded) -> BTreeMap<Ipv4Addr, (Request, Supply)> {
        let mut requests = BTreeMap::new();
        let mut pods_by_owner = None;

        for (address, Assignment { owner, hold_ms, .. }) in &self.assignments {
            let Some(hold_ms) = hold_ms else { continue };

            let pods = pods_by_owner.get_or_insert_with(|| self.pods_by_owner(excluded)).get(owner);
            let supply = match pods.into_iter().flatten().map(|pod| pod.state).min() {
                Some(State::Ready) => Supply::Ready,
                Some(State::Terminating) => Supply::Terminating,
                Some(State::Unready) | None => Supply::Nothing,
            };

            let labels = [(STACK, &owner.stack), (SERVICE, &owner.service)];
            let request = Request {
                limit: Duration::from_millis(*hold_ms),
                namespace: owner.namespace.clone(),
                selector: labels.map(|(key, value)| (key.into(), value.clone())).into(),
            };
            requests.insert(*address, (request, supply));
        }

        requests
    }

    /// The addresses of all pods of the service that has a stable address.
    pub fn pod_addresses(&self, address: Ipv4Addr) -> impl Iterator<Item = Ipv4Addr> {
        let owner = self.assignments.get(&address).map(|assignment| &assignment.owner);
        let pods = self.pods.values().filter(move |pod| Some(&pod.owner) == owner);

        pods.flat_map(|pod| pod.addresses.iter().copied())
    }

    fn pods_by_owner(&self, excluded: &Excluded) -> BTreeMap<&Owner, Vec<&Backend>> {
        let mut pods_by_owner: BTreeMap<&Owner, Vec<&Backend>> = BTreeMap::new();
        for pod in self.pods.values().filter(|pod| !excluded.dead.contains(&pod.node)) {
            pods_by_owner.entry(&pod.owner).or_default().push(pod);
        }

        pods_by_owner
    }

    pub fn desired(&self, networks: &Networks, excluded: &Excluded) -> StableAddresses {
        let pods_by_owner = self.pods_by_owner(excluded);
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
