//! Knows which nodes can hold a new copy, and chooses among them.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::Object;
use api::replication::{self, Capacity, DirectoryCapacity, MAX_VOLUMES, NodeState, Record};
use api::typed::{Node, PersistentVolume};
use raft_store::View;

use crate::features;
use crate::fencing::policy::Objects;
use crate::health;
use crate::key::ObjectKey;
use crate::scheduler::filter::NodeInfo;
use crate::step::Context;

/// The annotation of a volume that has just been provisioned: its record, which still lacks an index. The leader
/// assigns that, so it is unique whichever node creates the volume.
pub const PLANNED_RECORD: &str = "skein.dev/planned-replication";
const ZONE: &str = "topology.kubernetes.io/zone";
/// The number of nodes whose reasons a refusal quotes.
const MAX_QUOTED_NODES: usize = 5;

/// The record of a volume that waits for its index.
pub fn planned_record(volume: &Object) -> Option<Record> {
    if !replication::is_replicated(volume) || volume.annotation(replication::RECORD_ANNOTATION).is_some() {
        return None;
    }

    serde_json::from_str(volume.annotation(PLANNED_RECORD)?).ok()
}

/// Bytes by directory, which is a key of [`Capacity::directories`].
#[derive(Debug, Clone, Default)]
pub struct Space(BTreeMap<String, u64>);

impl Space {
    /// The space of one copy of a volume.
    pub fn of_copy(volume: &Object, bytes: u64) -> Space {
        let mut space = Space::default();
        space.add(replication::class_directory(volume).unwrap_or(""), bytes);
        space
    }

    pub fn add(&mut self, directory: &str, bytes: u64) {
        let total = self.0.entry(directory.into()).or_default();
        *total = total.saturating_add(bytes);
    }
}

/// What makes one node better than another for a copy.
#[derive(Default)]
pub struct Preferences<'a> {
    /// The nodes that have the other volumes of the same pods.
    pub nodes: Vec<&'a str>,
    /// These should be able to run there.
    pub pods: Vec<&'a Object>,
}

struct Host<'a> {
    node: Cow<'a, Object>,
    is_ready: bool,
    capacity: Option<Capacity>,
    /// What its copies have yet to allocate.
    promised: Space,
    copy_count: usize,
}

impl Host<'_> {
    /// The bytes that new copies may take in a directory.
    fn free_bytes(&self, directory: &str) -> Result<u64, &str> {
        const UNREPORTED: &str = "it has not reported its capacity yet";

        if api::members::is_witness(&self.node) {
            return Err("it is a witness");
        }
        if api::members::is_evacuated(&self.node) {
            return Err("its volumes are being moved away");
        }
        if !self.is_ready {
            return Err("it is not ready");
        }

        let capacity = self.capacity.as_ref().ok_or(UNREPORTED)?;
        if let Some(problem) = &capacity.problem {
            return Err(problem);
        }

        match capacity.directories.get(directory).ok_or(UNREPORTED)? {
            DirectoryCapacity::Unusable(reason) => Err(reason),
            DirectoryCapacity::Available(bytes) => {
                Ok(bytes.saturating_sub(self.promised.0.get(directory).copied().unwrap_or(0)))
            }
        }
    }

    fn check(&self, space: &Space) -> Result<(), String> {
        for (directory, bytes) in &space.0 {
            if self.free_bytes(directory)? < *bytes {
                return Err(format!("it has less than {} free", mebibytes(*bytes)));
            }
        }

        Ok(())
    }

    fn is_about_to_report(&self, space: &Space) -> bool {
        let lacks_directory = |capacity: &Capacity| {
            capacity.problem.is_none() && space.0.keys().any(|path| !capacity.directories.contains_key(path))
        };
        self.is_ready
            && !api::members::is_witness(&self.node)
            && self.capacity.as_ref().is_none_or(lacks_directory)
    }

    fn accepts(&self, pods: &[&Object]) -> bool {
        let node = NodeInfo::read(&ObjectKey::new(Node::KIND, "", self.node.name()), &self.node);
        if pods.is_empty() {
            return node.rejection_reason(&Object::default()).is_none();
        }

        pods.iter().all(|pod| node.rejection_reason(pod).is_none())
    }
}

/// The nodes with their free space, less what existing volumes have been promised.
pub struct Inventory<'a> {
    hosts: BTreeMap<String, Host<'a>>,
    volume_count: usize,
    is_supported: bool,
    voter_count: usize,
    required_voters: usize,
}

impl<'a> Inventory<'a> {
    /// For the leader, including its planned writes.
    pub fn of(cx: &Context<'a>) -> Inventory<'a> {
        let cache = cx.cache;
        let mut inventory = Inventory::new(cache.nodes(), cx.view, cx.required_voters);
        for (_, volume) in cache.of_kind(PersistentVolume::KIND) {
            inventory.add(volume.object());
        }

        inventory
    }

    /// For any node. `required_voters` is [`crate::fencing::MIN_VOTERS`], except in tests.
    pub fn of_view(view: &'a View, required_voters: usize) -> Inventory<'a> {
        let mut inventory = Inventory::new(view.nodes(), view, required_voters);
        let prefix = api::keys::prefix(PersistentVolume::KIND, None);
        for entry in view.prefix(prefix.as_bytes(), None) {
            let name = std::str::from_utf8(&entry.key()[prefix.len()..]).unwrap_or("");
            if let Some(volume) = view.object(PersistentVolume::KIND, "", name) {
                inventory.add(&volume);
            }
        }

        inventory
    }

    fn new(nodes: impl Iterator<Item = Cow<'a, Object>>, view: &View, required_voters: usize) -> Self {
        let hosts = nodes.map(|node| {
            let is_ready = health::node_state(Some(&node)) == NodeState::Working
                && crate::conditions::is_true(&node, "Ready")
                && !node.is_deleting();
            let capacity = Capacity::of(&node);
            let name = node.name().to_string();
            (name, Host { node, is_ready, capacity, promised: Space::default(), copy_count: 0 })
        });

        Inventory {
            hosts: hosts.collect(),
            volume_count: 0,
            is_supported: view.version() >= features::REPLICATED_VOLUMES,
            voter_count: view.members().voters.len(),
            required_voters,
        }
    }

    /// Accounts for a volume, if it is replicated.
    pub fn add(&mut self, volume: &Object) {
        let Some(record) = Record::of(volume).or_else(|| planned_record(volume)) else { return };
        let directory = replication::class_directory(volume).unwrap_or("");

        self.volume_count += 1;
        for replica in record.replicas() {
            if let Some(host) = self.hosts.get_mut(&replica.node) {
                host.copy_count += 1;
                host.promised.add(directory, record.size.saturating_sub(replica.size));
            }
        }
    }

    pub fn lacks_voters(&self) -> bool {
        self.voter_count < self.required_voters
    }

    /// Whether a ready node has yet to publish if it has this space.
    pub fn awaits_report(&self, space: &Space) -> bool {
        self.hosts.values().any(|host| host.is_about_to_report(space))
    }

    /// Succeeds if the cluster can take this many new volumes, which need this space on each of two nodes.
    pub fn check_cluster(&self, new_count: usize, space: &Space) -> Result<(), String> {
        if !self.is_supported {
            return Err(format!(
                "replicated volumes need cluster version {}: upgrade every node",
                features::REPLICATED_VOLUMES.0
            ));
        }
        if self.lacks_voters() {
            return Err(format!(
                "replicated volumes need {} voters to decide which copy may be written, and the cluster has {}: \
                 add nodes",
                self.required_voters, self.voter_count
            ));
        }
        if self.volume_count + new_count > usize::from(MAX_VOLUMES) {
            return Err(format!("a cluster can have at most {MAX_VOLUMES} replicated volumes: delete one"));
        }

        let usable_count = self.hosts.values().filter(|host| host.check(space).is_ok()).take(2).count();
        if usable_count < 2 {
            return Err(format!(
                "fewer than two nodes can hold a copy ({})",
                self.quote_refusals(space, &[])
            ));
        }

        Ok(())
    }

    /// Succeeds if a node other than these two can hold a copy. The error has each node's reason.
    pub fn check_third_node(&self, space: &Space, holders: [&str; 2]) -> Result<(), String> {
        let mut others = self.hosts.iter().filter(|(name, _)| !holders.contains(&name.as_str()));
        if others.any(|(_, host)| host.check(space).is_ok()) {
            Ok(())
        } else {
            Err(self.quote_refusals(space, &holders))
        }
    }

    fn quote_refusals(&self, space: &Space, excluded: &[&str]) -> String {
        let hosts = self.hosts.iter().filter(|(name, _)| !excluded.contains(&name.as_str()));
        let refusal =
            |(name, host): (&String, &Host<'_>)| Some(format!("{name}: {}", host.check(space).err()?));
        let mut refusals: Vec<String> = hosts.filter_map(refusal).collect();

        if refusals.is_empty() {
            return "the cluster has no other node".into();
        }
        if refusals.len() > MAX_QUOTED_NODES {
            let omitted = refusals.split_off(MAX_QUOTED_NODES);
            refusals.push(format!("and {} more", omitted.len()));
        }

        refusals.join("; ")
    }

    /// Succeeds if the node can hold new copies of this size.
    pub fn check_node(&self, node: &str, space: &Space) -> Result<(), String> {
        self.hosts.get(node).ok_or("it is not in the cluster")?.check(space)
    }

    /// Whether the node is known to have less than this space. One that is down or has a problem is not.
    pub fn is_too_full(&self, node: &str, space: &Space) -> bool {
        let Some(host) = self.hosts.get(node) else { return false };

        space.0.iter().any(|(directory, bytes)| host.free_bytes(directory).is_ok_and(|free| free < *bytes))
    }

    /// The nodes that can hold a copy, best first. `peer` has the other copy, and is never among them.
    pub fn rank(&self, space: &Space, peer: Option<&str>, preferences: &Preferences<'_>) -> Vec<&str> {
        let peer_zone = peer.and_then(|name| self.hosts.get(name)?.node.label(ZONE));
        let mut hosts: Vec<&Host<'a>> = self.hosts.values().collect();
        hosts.retain(|host| Some(host.node.name()) != peer && host.check(space).is_ok());

        hosts.sort_by_cached_key(|host| {
            let free_bytes = space.0.keys().filter_map(|directory| host.free_bytes(directory).ok()).min();
            // The criteria, most important first. For each, lower is better.
            (
                !preferences.nodes.contains(&host.node.name()),
                !host.accepts(&preferences.pods),
                peer_zone.is_some() && host.node.label(ZONE) == peer_zone,
                Reverse(free_bytes),
                host.copy_count,
            )
        });
        hosts.into_iter().map(|host| host.node.name()).collect()
    }
}

/// A size as a quantity, rounded up to whole mebibytes.
pub fn mebibytes(bytes: u64) -> String {
    let text = format!("{}Mi", bytes.div_ceil(1 << 20));
    api::quantity::Quantity::canonical(&text).unwrap_or(text)
}
