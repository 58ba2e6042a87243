//! `skein snapshot restore`: creates a cluster from a backup, on a machine that is not in one.
//!
//! The old members, address blocks, Nodes, tokens, credentials and keyring are dropped. The cluster gets a new ID and CA,
//! so the old nodes cannot mistake it for theirs. The Nodes' settings are kept for the nodes that take their names.

use std::path::Path;

use agent_cluster::clock;
use agent_cluster::identity::roster::{JOIN_TOKEN_PREFIX, MEMBER_PREFIX, Member};
use agent_cluster::identity::stores::Stores;
use agent_cluster::identity::{self, Identity, IdentityError};
use agent_cluster::keyring::{self, Ring};
use agent_cluster::store::{TransactionBuilder, read_object};
use agent_members::members::join;
use agent_members::members::node_settings::{self, NodeSettings};
use agent_members::recovery::RECOVERY_AUDIT_PREFIX;
use agent_objects::access::credentials;
use agent_storage::backups::disaster;
use api::keys;
use api::network::ClusterNetwork;
use api::typed::Node;
use raft_store::rescue::{RescueError, Rescued};
use raft_store::{Config as ReplicaConfig, FileDisk, FileDiskError, Transaction, View};
use serde_json::json;

/// A backup cannot be restored. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{}: {cause}", path.display())]
    File { path: std::path::PathBuf, cause: std::io::Error },
    #[error(transparent)]
    Rescue(#[from] RescueError),
    #[error(transparent)]
    Disk(#[from] FileDiskError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// What was restored.
pub struct Restored {
    /// The ID of the backed-up cluster, in hex.
    pub cluster: String,
    /// How many objects it holds.
    pub objects: usize,
    /// That cluster's sealed keyring, which the new cluster does not use.
    pub ring: Option<Ring>,
}

/// A verified backup.
pub struct Backup {
    state: Rescued,
    /// The ID of the backed-up cluster, in hex.
    cluster: String,
}

impl Backup {
    pub fn read(path: &Path) -> Result<Backup, RestoreError> {
        let to_error = |cause| RestoreError::File { path: path.into(), cause };
        let file = std::fs::File::open(path).map_err(to_error)?;
        let length = file.metadata().map_err(to_error)?.len();
        let (state, cluster) = Rescued::read_backup(std::io::BufReader::new(file), length)?;
        Ok(Backup { state, cluster: cluster.to_string() })
    }

    /// The network settings, which the new cluster keeps.
    pub fn network(&self) -> ClusterNetwork {
        identity::stored_network(&self.state.view())
    }

    pub fn view(&self) -> View {
        self.state.view()
    }

    /// Creates the first member's store in `data`, with `extra_changes`.
    pub fn restore(
        self,
        data: &Path,
        identity: &Identity,
        extra_changes: Transaction,
    ) -> Result<Restored, RestoreError> {
        let view = self.state.view();
        let mut changes = restore_changes(&view, &identity.member, &self.cluster);
        changes.ops.extend(extra_changes.ops);

        let config = ReplicaConfig::new(identity.member.node_id(), identity.store_id(0), clock::random_u64());
        let stores = Stores::in_data_dir(data);
        stores.create()?;
        self.state.bootstrap_new_epoch(FileDisk::open(&stores.log_dir())?, config, &changes)?;
        identity::write_durably(&data.join("member").join(identity::STORE_SEEN_FILE), b"")?;

        // API objects have the key prefix `o/`.
        let objects = view.prefix(b"o/", None).count();
        Ok(Restored { cluster: self.cluster, objects, ring: Ring::from_view(&view) })
    }
}

fn restore_changes(view: &View, member: &Member, source_cluster: &str) -> Transaction {
    let nodes = keys::prefix(Node::KIND, None);
    let mut plan = disaster::end_moves(view, TransactionBuilder::new());
    // `c/` holds the old cluster's transient state: its eviction pause and duplicate members.
    for prefix in [
        MEMBER_PREFIX,
        "a/block/",
        "c/",
        JOIN_TOKEN_PREFIX,
        credentials::PREFIX,
        keyring::LEADER_ONLY_PREFIX,
        nodes.as_str(),
    ] {
        for entry in view.prefix(prefix.as_bytes(), None) {
            plan = plan.delete(&String::from_utf8_lossy(entry.key()));
        }
    }

    // The backed-up cluster may itself have been restored, and still have been waiting for this node.
    let mut member_settings = NodeSettings::saved(view, &member.name).unwrap_or_default();
    for node in view.prefix(nodes.as_bytes(), None).filter_map(read_object) {
        let settings = NodeSettings::of(&node);
        if node.name() == member.name {
            member_settings = settings;
        } else {
            plan = plan.put(&node_settings::key(node.name()), json!(settings).to_string());
        }
    }

    let mut member_node = join::new_node(member, &identity::stored_network(view));
    member_settings.apply(&mut member_node);

    let audit =
        json!({"from": "backup", "cluster": source_cluster, "at": api::duration::rfc3339(clock::wall())});
    let mut transaction = plan.put(&format!("{RECOVERY_AUDIT_PREFIX}0"), audit.to_string()).build();
    // The last operation on a key wins. A node of this name in the backup had a different pod address range,
    // and may have been drained.
    transaction.ops.extend(join::join_transaction_with_node(member, &member_node).ops);
    transaction
}

#[cfg(test)]
mod tests {
    use raft_store::Op;

    use super::*;

    #[test]
    fn first_member_inherits_no_pod_range_or_cordon() {
        let member = |block: u16| -> Member {
            let text = json!({"name": "host1", "id": 7, "key": "", "address": "10.0.0.1:7443", "api_port": 6443, "block": block});
            serde_json::from_value(text).unwrap()
        };
        let mut old_node = join::new_node(&member(3), &ClusterNetwork::default());
        old_node.0["spec"]["unschedulable"] = true.into();

        let [_, _, key] = join::member_keys("host1", 3);
        let view =
            agent_cluster::testing::view(&[(key.clone(), old_node.to_vec()), ("a/block/3".into(), vec![])]);
        let ops = restore_changes(&view, &member(0), "x").ops;
        let last_op_on = |key: &str| ops.iter().rfind(|op| &*op.key().0 == key.as_bytes()).unwrap();
        let Op::Put { value, .. } = last_op_on(&key) else { panic!("its Node was deleted") };

        let node: serde_json::Value = serde_json::from_slice(&value.0).unwrap();
        assert_eq!(node["spec"], json!({"podCIDR": "10.42.0.0/24", "podCIDRs": ["10.42.0.0/24"]}));
        assert!(matches!(last_op_on("a/block/3"), Op::Delete { .. }));
    }
}
