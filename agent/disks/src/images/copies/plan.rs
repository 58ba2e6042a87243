//! Where the copies of an image belong, and which nodes are listed as its holders.
//!
//! Decides from the members, an image's record and what the nodes reported about their blobs. Does no IO.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use images::Digest;
use raft_store::NodeId;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

/// How many reachable nodes keep each image.
const TARGET_COPIES: usize = 2;

/// A blob's digest and size.
pub type Blob = (Digest, u64);

/// The part of an Image object that placement depends on.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "Stored")]
pub struct Record {
    pub reference: String,
    pub blobs: Vec<Blob>,
    pub holders: Vec<String>,
}

#[derive(Deserialize)]
struct Stored {
    spec: StoredSpec,
    #[serde(default)]
    status: StoredStatus,
}

#[derive(Deserialize)]
struct StoredSpec {
    reference: String,
    blobs: Vec<StoredBlob>,
}

#[derive(Deserialize)]
struct StoredBlob {
    digest: Digest,
    size: u64,
}

#[derive(Default, Deserialize)]
struct StoredStatus {
    #[serde(default)]
    holders: Vec<String>,
}

impl From<Stored> for Record {
    fn from(Stored { spec, status }: Stored) -> Record {
        let blobs = spec.blobs.iter().map(|blob| (blob.digest, blob.size)).collect();
        Record { reference: spec.reference, blobs, holders: status.holders }
    }
}

pub use api::skein_v1::copies::State;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub is_up: bool,
    pub is_cordoned: bool,
    pub is_witness: bool,
}

impl Node {
    /// Whether it is meant to keep copies. An image that has come through another node stays there only while needed.
    fn keeps_copies(&self, nodes: &Nodes) -> bool {
        !self.is_witness && (!self.is_cordoned || nodes.are_all_cordoned())
    }
}

/// The members that can hold images, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nodes(pub BTreeMap<String, Node>);

impl Nodes {
    /// The ID of a node, which must be one of these.
    pub fn id(&self, name: &str) -> NodeId {
        let Nodes(by_name) = self;
        by_name[name].id
    }

    pub fn is_up(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|node| node.is_up)
    }

    fn is_witness(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|node| node.is_witness)
    }

    pub fn are_all_cordoned(&self) -> bool {
        self.0.values().all(|node| node.is_cordoned || node.is_witness)
    }

    /// Whether new copies may go to this node. If every node is cordoned, they may go to all.
    pub fn accepts_copies(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|node| node.is_up && node.keeps_copies(self))
    }

    /// How many of the holders are on nodes that are up and stay in the cluster.
    pub fn safe_copies(&self, holders: &[String]) -> usize {
        holders.iter().filter(|name| self.accepts_copies(name)).count()
    }

    /// How many further copies the nodes that stay should take. At least one copy is wanted even if none of them is up.
    pub fn missing_copies(&self, holders: &[String]) -> usize {
        let eligible_count = self.0.keys().filter(|name| self.accepts_copies(name)).count();
        eligible_count.clamp(1, TARGET_COPIES).saturating_sub(self.safe_copies(holders))
    }

    /// The nodes that could take a further copy, best first: by a rendezvous hash of the first blob.
    pub fn candidates(&self, holders: &[String], blobs: &[Blob]) -> Vec<String> {
        let key = blobs.first().map(|(digest, _)| digest.hex()).unwrap_or_default();
        let non_holders = self.0.keys().filter(|name| self.accepts_copies(name) && !holders.contains(name));
        let mut candidates: Vec<String> = non_holders.cloned().collect();
        candidates.sort_by_cached_key(|name| Sha256::digest(format!("{name}{key}")).to_vec());
        candidates
    }

    /// Whether a new image with these holders may be acknowledged: a node that stays has it, and so does a second node unless
    /// none could take it.
    pub fn may_acknowledge(&self, holders: &[String]) -> bool {
        let reachable_copies = holders.iter().filter(|name| self.is_up(name)).count();
        self.safe_copies(holders) > 0
            && (reachable_copies >= TARGET_COPIES || self.missing_copies(holders) == 0)
    }

    /// The holders of a new image. The cordoned node that it came through is listed only while its copy is needed.
    pub fn holders_to_record(&self, mut holders: Vec<String>) -> Vec<String> {
        if self.safe_copies(&holders) >= TARGET_COPIES {
            holders.retain(|name| self.0.get(name).is_some_and(|node| node.keeps_copies(self)));
        }
        holders
    }

    pub fn state(&self, holders: &[String]) -> State {
        let wanted_copies = TARGET_COPIES.min(self.0.values().filter(|node| !node.is_witness).count());

        match holders.iter().filter(|name| self.is_up(name)).count() {
            0 if holders.iter().any(|name| self.0.contains_key(name)) => State::Unavailable,
            0 => State::Lost,
            reachable_copies if reachable_copies < wanted_copies => State::UnderReplicated,
            _ => State::Replicated,
        }
    }

    /// Whether these holders leave nothing to copy or to look for.
    pub fn is_settled(&self, holders: &[String]) -> bool {
        self.missing_copies(holders) == 0 && self.state(holders) == State::Replicated
    }
}

/// Each node's response about the blobs that it was queried for.
#[derive(Debug, Default)]
pub struct Inventory(pub BTreeMap<String, BTreeMap<Digest, bool>>);

impl Inventory {
    /// Whether the node has all these blobs, or `None` if that is unknown.
    pub fn has(&self, node: &str, blobs: &[Blob]) -> Option<bool> {
        let presence = self.0.get(node)?;
        let presence_of_blobs = || blobs.iter().map(|(digest, _)| presence.get(digest).copied());
        if presence_of_blobs().any(|is_present| is_present == Some(false)) {
            Some(false)
        } else {
            presence_of_blobs().collect::<Option<Vec<_>>>().map(|_| true)
        }
    }

    /// The nodes that have this blob.
    pub fn sources<'a>(&'a self, digest: &'a Digest) -> impl Iterator<Item = &'a String> {
        self.0.iter().filter(|(_, presence)| presence.get(digest) == Some(&true)).map(|(name, _)| name)
    }

    /// Those of `names` that are known to have all these blobs.
    pub fn confirmed_holders(&self, names: &[String], blobs: &[Blob]) -> Vec<String> {
        names.iter().filter(|name| self.has(name, blobs) == Some(true)).cloned().collect()
    }
}

/// What is to be recorded and copied for one image.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// The true list of holders, without those that are not needed. A member that did not answer stays on it.
    pub holders: Vec<String>,
    /// The holders that answered.
    pub confirmed: Vec<String>,
    /// The nodes to copy to, best first, until no copy is missing. Empty if none is missing, or if a blob has no source.
    pub targets: Vec<String>,
}

pub fn plan(nodes: &Nodes, inventory: &Inventory, record: &Record) -> Plan {
    let blobs = &record.blobs;
    let may_hold = |name: &&String| nodes.0.contains_key(*name) && inventory.has(name, blobs) != Some(false);
    let mut holders: Vec<String> = record.holders.iter().filter(may_hold).cloned().collect();
    if !nodes.is_settled(&inventory.confirmed_holders(&holders, blobs)) {
        // A node that fetched the image to run it, or that came back with its disk, has a copy too.
        let unlisted_nodes: Vec<String> =
            nodes.0.keys().filter(|name| !holders.contains(name)).cloned().collect();
        holders.extend(inventory.confirmed_holders(&unlisted_nodes, blobs));
    }

    // The copies that were listed last stood in during an outage. Unlisted, they are dropped under disk pressure.
    let mut safe_holders = inventory.confirmed_holders(&holders, blobs);
    safe_holders.retain(|name| nodes.accepts_copies(name));
    let extra_holders = safe_holders.get(TARGET_COPIES..).unwrap_or_default();
    holders.retain(|name| !extra_holders.contains(name));
    if safe_holders.len() >= TARGET_COPIES {
        holders.retain(|name| !nodes.is_witness(name));
    }

    let confirmed = inventory.confirmed_holders(&holders, blobs);
    let has_sources = blobs.iter().all(|(digest, _)| inventory.sources(digest).next().is_some());
    let targets = if has_sources && nodes.missing_copies(&confirmed) > 0 {
        nodes.candidates(&confirmed, blobs)
    } else {
        Vec::new()
    };

    Plan { holders, confirmed, targets }
}

/// Whether a node may delete its copy. A listed holder never may, so two nodes cannot each rely on the other's.
pub fn is_surplus(nodes: &Nodes, inventory: &Inventory, record: &Record, node: &str) -> bool {
    let is_listed = record.holders.iter().any(|holder| holder == node);
    let confirmed = inventory.confirmed_holders(&record.holders, &record.blobs);

    !is_listed && nodes.safe_copies(&confirmed) >= TARGET_COPIES
}
