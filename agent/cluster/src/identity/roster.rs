//! The member list: each node's key, address and pod address block.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use api::network::ClusterNetwork;
use parking_lot::{Mutex, RwLock};
use raft_store::{Entry, NodeId, Revision, Supported, Version, View};
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Prefix of member records in the store; the name follows.
pub const MEMBER_PREFIX: &str = "m/";
/// Prefix of join tokens; the hash of the secret follows.
pub const JOIN_TOKEN_PREFIX: &str = "t/";

/// One member, as stored at `m/NAME` in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    /// The Raft ID: the first eight bytes of the key's hash.
    pub id: u64,
    /// SHA-256 of the member's public key in hex: the only proof of identity between members.
    pub key: String,
    /// The address of its mesh listener (QUIC).
    pub address: SocketAddr,
    /// Port of its API (HTTPS), at the same address.
    pub api_port: u16,
    /// Number of its address block in every network.
    pub block: u16,
    #[serde(default)]
    pub no_voter: bool,
    /// It votes, but gets no workloads, addresses or copies. From cluster version 8 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The public key that the keyring is sealed to for this member, in hex. Empty until its agent has
    /// published it.
    #[serde(default)]
    pub seal_key: String,
    /// The oldest and newest cluster version that its binary supports. Absent until its agent has published
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub versions: Option<(u32, u32)>,
}

/// A join token's record, stored at `t/HASH` in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// Unix seconds.
    pub expires: i64,
    #[serde(default)]
    pub no_voter: bool,
}

impl Member {
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Like [`is_member`], without reading the other records.
    pub fn is_listed_in(&self, view: &View) -> bool {
        view.get(key(&self.name).as_bytes()).and_then(read_member).is_some_and(|listed| listed.id == self.id)
    }

    /// The cluster versions that its binary supports.
    pub fn version_range(&self) -> Supported {
        self.versions.map_or(Supported::UNDECLARED, |(oldest, newest)| Supported {
            oldest: Version(oldest),
            newest: Version(newest),
        })
    }

    /// The member's block in the default network, as Kubernetes writes it.
    pub fn pod_cidr(&self, network: &ClusterNetwork) -> String {
        network.default_network().block(self.block).map(|block| block.to_string()).unwrap_or_default()
    }
}

/// The cluster versions that this binary supports.
pub fn supported_versions() -> Option<(u32, u32)> {
    Some((Supported::OURS.oldest.0, Supported::OURS.newest.0))
}

/// A member's Raft ID, derived from the hash of its key. Never zero.
pub fn id_of_key(hash: &[u8; 32]) -> u64 {
    let mut id_bytes = [0u8; 8];
    id_bytes.copy_from_slice(&hash[..8]);
    u64::from_be_bytes(id_bytes).max(1)
}

/// The key of a member's record.
pub fn key(name: &str) -> String {
    format!("{MEMBER_PREFIX}{name}")
}

/// All members in the store, by name. An undecodable record is logged and skipped.
pub fn read_members(view: &View) -> Vec<Member> {
    view.prefix(MEMBER_PREFIX.as_bytes(), None).filter_map(read_member).collect()
}

/// Whether a node is a member in this state. The [`Roster`] follows it a moment later.
pub fn is_member(view: &View, id: NodeId) -> bool {
    view.prefix(MEMBER_PREFIX.as_bytes(), None).filter_map(read_member).any(|member| member.node_id() == id)
}

fn read_member(entry: &Entry) -> Option<Member> {
    serde_json::from_slice(entry.value()).inspect_err(|error| log_undecodable(entry, error)).ok()
}

/// Logs once for each revision of a record. The store's function for this is in a higher layer.
fn log_undecodable(entry: &Entry, error: &serde_json::Error) {
    static LOGGED: Mutex<BTreeMap<Vec<u8>, Revision>> = Mutex::new(BTreeMap::new());

    let revision = entry.mod_revision();
    let mut logged = LOGGED.lock();
    if logged.get(entry.key()).is_some_and(|last| *last >= revision) {
        return;
    }
    logged.insert(entry.key().to_vec(), revision);
    drop(logged);

    let key = String::from_utf8_lossy(entry.key());
    warn!(%key, revision = revision.0, %error, "skipping a member record that cannot be decoded");
}

/// The current member list, shared by all drivers. Cheap to clone.
#[derive(Clone, Default)]
pub struct Roster(Arc<RwLock<BTreeMap<NodeId, Member>>>);

impl Roster {
    pub fn replace(&self, members: Vec<Member>) {
        let map = members.into_iter().map(|member| (member.node_id(), member)).collect();
        *self.0.write() = map;
    }

    pub fn get(&self, id: NodeId) -> Option<Member> {
        self.0.read().get(&id).cloned()
    }

    pub fn by_name(&self, name: &str) -> Option<Member> {
        self.find(|member| member.name == name)
    }

    pub fn find(&self, is_wanted: impl Fn(&Member) -> bool) -> Option<Member> {
        self.0.read().values().find(|member| is_wanted(member)).cloned()
    }

    /// In ascending order. Much cheaper than [`Roster::all`].
    pub fn ids(&self) -> Vec<NodeId> {
        self.0.read().keys().copied().collect()
    }

    /// The member whose key has this hash.
    pub fn by_key(&self, hash: &[u8; 32]) -> Option<Member> {
        let member = self.get(NodeId(id_of_key(hash)))?;
        (member.key == super::pki::hex(hash)).then_some(member)
    }

    pub fn all(&self) -> Vec<Member> {
        self.0.read().values().cloned().collect()
    }
}
