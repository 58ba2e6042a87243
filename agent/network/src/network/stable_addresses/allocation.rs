//! On the leader, gives a stable address to each service that asks for one, and takes it back afterwards.
//!
//! Only addresses that no node allocates to a pod are used, so the nodes need not be asked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use agent_cluster::identity::roster::{MEMBER_PREFIX, read_members};
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::{PrefixChanges, Store, TransactionBuilder};
use api::Object;
use api::containers::sandbox::Sandbox;
use api::kinds::Kind;
use api::network::{self, DEFAULT, Network};
use api::prefix::Ipv4Net;
use api::stacks::{STABLE_ADDRESS, TASKS_PREFIX};
use api::typed::{self, DaemonSet, Deployment, Job, Workload};
use control::features;
use raft_store::{NodeId, Transaction, Version, View};
use serde_json::json;

use super::{Assignment, Assignments, Owner, PREFIX, key, stored};
use crate::network::fixed;

const WORKLOAD_KINDS: [&Kind; 3] = [Deployment::KIND, DaemonSet::KIND, Job::KIND];
const WATCHED_PREFIXES: [&str; 3] = [PREFIX, fixed::CLAIMS_PREFIX, MEMBER_PREFIX];
/// The rest follows in the next transaction, which the changes of this one cause.
const MAX_CHANGES: usize = 100;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A service's request for an address in one network.
#[derive(PartialEq)]
struct Request {
    network: String,
    assignment: Assignment,
}

fn requests_of(workload: &Object) -> Option<Vec<Request>> {
    if !workload.annotation_is_true(STABLE_ADDRESS) || workload.is_deleting() {
        return None;
    }

    let owner = Owner::of(workload)?;
    let pod = Object(Workload::of(workload).spec().template().json().clone());
    let endpoints = Sandbox::of(&pod).ok()?.endpoints(&pod, DEFAULT);
    let hold_ms = api::hold::limit(workload).map(|limit| limit.as_millis() as u64);

    let mut requests = Vec::new();
    // A fixed address is stable already.
    for endpoint in endpoints.into_iter().filter(|endpoint| endpoint.address.is_none()) {
        let aliases = endpoint.aliases.iter().filter(|name| network::is_name(name));
        let names = aliases.filter(|name| !name.starts_with(TASKS_PREFIX)).map(|name| name.to_lowercase());

        let assignment = Assignment { owner: owner.clone(), names: names.collect(), hold_ms };
        requests.push(Request { network: endpoint.network, assignment });
    }

    Some(requests)
}

/// The addresses of one network that services may have.
struct Pool<'a> {
    network: &'a Network,
    /// The block numbers of the cluster's members.
    used_blocks: &'a BTreeSet<u16>,
    fixed_addresses: &'a BTreeMap<Ipv4Addr, String>,
}

impl Pool<'_> {
    fn contains(&self, address: Ipv4Addr) -> bool {
        if self.network.check_fixed(address).is_err() || self.fixed_addresses.contains_key(&address) {
            return false;
        }

        let block = Ipv4Net::around(address, self.network.block_size);
        let is_edge = address == block.address() || address == block.last();
        let has_node = self.network.number_of(block).is_some_and(|number| self.used_blocks.contains(&number));
        is_edge || !has_node
    }

    /// The first and last addresses of the blocks come first, because the others are lost when a node takes their block.
    /// Users and nodes take low addresses first, so both lists begin at the top.
    fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        let network = self.network;
        let last_block = u16::try_from(network.node_capacity() - 1).unwrap_or(u16::MAX);
        let blocks = (0..=last_block).rev().filter_map(|number| network.block(number));

        let edges = blocks.flat_map(|block| [block.last(), block.address()]);
        let all = (network.cidr.address()..=network.cidr.last()).rev();
        edges.chain(all).filter(|address| self.contains(*address))
    }
}

/// Follows the workloads and networks from view to view.
pub(super) struct Allocator {
    workloads: [ObjectCache<Vec<Request>>; 3],
    networks: ObjectCache<Network>,
    key_changes: PrefixChanges,
    version: Version,
}

impl Allocator {
    pub fn new() -> Allocator {
        Allocator {
            workloads: WORKLOAD_KINDS.map(|kind| ObjectCache::of(kind, requests_of)),
            networks: ObjectCache::of(typed::Network::KIND, Network::of),
            key_changes: PrefixChanges::watching(WATCHED_PREFIXES),
            version: Version(0),
        }
    }

    /// Advances to this view. Returns whether anything has changed that the allocation depends on.
    pub fn follow(&mut self, view: &View) -> bool {
        let mut has_changed = self.key_changes.poll_changed(view);
        has_changed |= std::mem::replace(&mut self.version, view.version()) != view.version();
        self.networks.advance_to(view, |_, _, _| has_changed = true);
        for workloads in &mut self.workloads {
            workloads.advance_to(view, |_, _, _| has_changed = true);
        }

        has_changed
    }

    /// The transaction that corrects the store, unless it is correct.
    pub fn plan(&self, view: &View) -> Option<Transaction> {
        let current = stored(view);
        let mut desired = self.assign(view, &current);

        if view.version() < features::HELD_REQUESTS {
            for assignment in desired.values_mut() {
                assignment.hold_ms = None;
            }
        }

        let addresses: BTreeSet<Ipv4Addr> = current.keys().chain(desired.keys()).copied().collect();
        let is_changed = |address: &Ipv4Addr| current.get(address) != desired.get(address);
        let changed_addresses: Vec<Ipv4Addr> = addresses.into_iter().filter(is_changed).collect();
        if changed_addresses.is_empty() {
            return None;
        }

        let mut transaction = TransactionBuilder::new();
        for address in changed_addresses.into_iter().take(MAX_CHANGES) {
            let key = key(address);
            transaction = transaction.expect_unchanged(&key, view.get(key.as_bytes()));
            transaction = match desired.get(&address) {
                Some(assignment) => transaction.put(&key, json!(assignment).to_string()),
                None => transaction.delete(&key),
            };
        }

        Some(transaction.build())
    }

    fn assign(&self, view: &View, current: &Assignments) -> Assignments {
        let used_blocks = read_members(view).iter().map(|member| member.block).collect();
        let fixed_addresses = fixed::claimed_addresses(view);

        let mut requests: BTreeMap<&str, Vec<&Assignment>> = BTreeMap::new();
        for request in self.workloads.iter().flat_map(ObjectCache::values).flatten() {
            requests.entry(&request.network).or_default().push(&request.assignment);
        }

        let mut assignments = Assignments::new();
        for network in self.networks.values() {
            let Some(requests) = requests.get(network.name.as_str()) else { continue };
            let pool = Pool { network, used_blocks: &used_blocks, fixed_addresses: &fixed_addresses };
            assignments.extend(assign_in(&pool, requests, current));
        }

        assignments
    }
}

/// A service keeps its address as long as that is in the pool.
fn assign_in(pool: &Pool<'_>, requests: &[&Assignment], current: &Assignments) -> Assignments {
    let cidr = pool.network.cidr;
    let mut waiting: BTreeMap<&Owner, &Assignment> =
        requests.iter().map(|request| (&request.owner, *request)).collect();

    let mut kept = Assignments::new();
    for (address, assignment) in current.range(cidr.address()..=cidr.last()) {
        if pool.contains(*address)
            && let Some(request) = waiting.remove(&assignment.owner)
        {
            kept.insert(*address, request.clone());
        }
    }

    let mut free_addresses = pool.addresses().filter(|address| !kept.contains_key(address));
    let mut added = Assignments::new();
    for (owner, request) in waiting {
        // The pool lists the edges of blocks twice.
        let Some(address) = free_addresses.find(|address| !added.contains_key(address)) else {
            let network = &pool.network.name;
            tracing::warn!(
                network,
                ?owner,
                "no stable address is free: the service's names resolve to its pods"
            );
            continue;
        };
        added.insert(address, request.clone());
    }

    added.extend(kept.clone());
    added
}

/// Runs until the process ends.
pub async fn run(store: Store, me: NodeId) {
    let mut changes = store.subscribe().kinds(&WORKLOAD_KINDS).kinds(&[typed::Network::KIND]);
    for prefix in WATCHED_PREFIXES {
        changes = changes.prefix(prefix);
    }

    let mut leadership = store.leadership();
    let mut allocator = Allocator::new();
    let mut is_pending = false;
    loop {
        let view = changes.view();
        let is_leader = leadership.borrow_and_update().leader == Some(me);

        if is_leader && view.version() >= features::STABLE_ADDRESSES {
            is_pending |= allocator.follow(&view);

            let transaction = if is_pending { allocator.plan(&view) } else { None };
            is_pending = match transaction {
                Some(transaction) => store.transact(transaction, None).await.is_err(),
                None => false,
            };
        }

        drop(view);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if is_pending && is_leader => {}
        }
    }
}
