//! Executes a saved order to start or join a new cluster epoch. Must run before the store is opened.
//!
//! Every step can be repeated after a power failure: build the new store separately, keep the old one as
//! `store/log.epoch-N`, write the new epoch to the identity, move the new store into place, and finally
//! delete the order.

use std::path::{Path, PathBuf};

use agent_cluster::clock;
use agent_cluster::identity::roster::{JOIN_TOKEN_PREFIX, Member, read_members};
use agent_cluster::identity::stores::Stores;
use agent_cluster::identity::{self, Identity, IdentityError};
use agent_cluster::store::TransactionBuilder;
use raft_store::rescue::Rescued;
use raft_store::{ClusterId, Config as ReplicaConfig, FileDisk, Transaction, View};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::{error, info};

use super::{RECOVERY_AUDIT_PREFIX, epoch_number};

/// What a node must do at its next start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Start the epoch from this node's log.
    Lead {
        epoch: u64,
        /// The members that are left out.
        lost: Vec<String>,
        /// The term and index of the last entry, for the audit record, as is the commit index.
        last: (u64, u64),
        commit: u64,
        /// When the order was given, in RFC 3339.
        at: String,
    },
    /// Move the old store aside and receive the new epoch's state.
    Follow { epoch: u64, members: Vec<Member> },
}

impl Order {
    fn epoch(&self) -> u64 {
        match self {
            Order::Lead { epoch, .. } | Order::Follow { epoch, .. } => *epoch,
        }
    }
}

/// The order cannot be saved or executed.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: std::io::Error },
    #[error("{0}")]
    Disk(#[from] raft_store::FileDiskError),
    #[error("{0}")]
    Rescue(#[from] raft_store::rescue::RescueError),
    #[error(
        "the new cluster epoch has started on this node, but its last steps failed: {0}. They are retried each time the agent starts"
    )]
    Incomplete(Box<OrderError>),
}

fn order_path(data: &Path) -> PathBuf {
    data.join("member").join("epoch-order.json")
}

fn failed_path(data: &Path) -> PathBuf {
    data.join("member").join("epoch-failed")
}

/// When and why the last order failed, for the operator.
pub fn last_failure(data: &Path) -> Option<String> {
    std::fs::read_to_string(failed_path(data)).ok()
}

/// Saves an order durably.
pub fn save(data: &Path, order: &Order) -> Result<(), OrderError> {
    let text = serde_json::to_vec_pretty(order).unwrap_or_default();
    Ok(identity::write_durably(&order_path(data), &text)?)
}

/// Executes the saved order, if any. On a failure before the old store was moved aside, the order and the
/// partial new store are discarded and the node stays in its epoch. After that point, the next start resumes
/// the order.
pub fn execute(data: &Path, identity: &mut Identity) -> Result<(), OrderError> {
    let path = order_path(data);
    let Ok(text) = std::fs::read(&path) else { return Ok(()) };

    let stores = Stores::in_data_dir(data);
    let order = serde_json::from_slice::<Order>(&text);
    let is_parsed = order.is_ok();
    let result = match order {
        Ok(order) => apply_order(data, &stores, identity, &order),
        Err(cause) => Err(IdentityError::Damaged { path: path.clone(), cause }.into()),
    };

    match result {
        Ok(()) => {
            let _ = std::fs::remove_file(&path);
            let _ = std::fs::remove_file(failed_path(data));
        }
        Err(cause) if is_parsed && !stores.log_dir().exists() => {
            return Err(OrderError::Incomplete(Box::new(cause)));
        }
        Err(cause) => {
            error!(%cause, "cannot start the new cluster epoch; this node stays in the old one");

            // Removed first, to free space on a full disk.
            let _ = std::fs::remove_dir_all(stores.next_log_dir());
            let failure = format!("{}: {cause}", api::duration::rfc3339(clock::wall()));
            if let Err(error) = identity::write_durably(&failed_path(data), failure.as_bytes()) {
                error!(%error, "cannot save the failure: 'skein cluster recover' will not report it");
            }

            let _ = std::fs::remove_file(&path);
        }
    }

    Ok(())
}

fn apply_order(
    data: &Path,
    stores: &Stores,
    identity: &mut Identity,
    order: &Order,
) -> Result<(), OrderError> {
    let leads = matches!(order, Order::Lead { .. });
    if identity.epoch != order.epoch() {
        // The old store is renamed only after its replacement is complete.
        if let Order::Lead { epoch, lost, .. } = order
            && (stores.log_dir().exists() || !stores.next_log_dir().exists())
        {
            build_next_store(stores, identity, order, *epoch, lost)?;
        }

        let kept = stores.move_aside(&format!("epoch-{}", epoch_number(identity.epoch)))?;
        if let Order::Follow { members, .. } = order {
            identity.known = members.clone();
            // The node starts with an empty store and waits for a snapshot.
            remove_if_exists(&data.join("member").join(identity::STORE_SEEN_FILE))?;
        }

        Identity { epoch: order.epoch(), ..identity.clone() }.save(data)?;
        identity.epoch = order.epoch();
        info!(
            epoch = epoch_number(order.epoch()),
            ?kept,
            "entered a new cluster epoch; the old store is kept"
        );
    }

    if leads && !stores.log_dir().exists() {
        stores.activate_next()?;
    }

    Ok(())
}

/// Builds the new epoch's store from this node's, which is not modified.
fn build_next_store(
    stores: &Stores,
    identity: &Identity,
    order: &Order,
    epoch: u64,
    lost: &[String],
) -> Result<(), OrderError> {
    let next = stores.next_log_dir();
    remove_if_exists(&next)?;

    let old_store =
        Rescued::read(&mut FileDisk::open(&stores.log_dir())?, &replica_config(identity, identity.epoch))?;
    let changes = recovery_transaction(&old_store.view(), identity, order, lost);
    identity::create_private_directory(&next)?;
    old_store.bootstrap_new_epoch(FileDisk::open(&next)?, replica_config(identity, epoch), &changes)?;

    Ok(())
}

fn replica_config(identity: &Identity, epoch: u64) -> ReplicaConfig {
    let cluster: ClusterId = identity.store_id(epoch);
    ReplicaConfig::new(identity.member.node_id(), cluster, clock::random_u64())
}

/// Removes the lost members and all join tokens, and adds an audit record.
fn recovery_transaction(view: &View, identity: &Identity, order: &Order, lost: &[String]) -> Transaction {
    let mut plan = TransactionBuilder::new();
    for member in read_members(view).iter().filter(|member| lost.contains(&member.name)) {
        for key in crate::members::join::member_keys(&member.name, member.block) {
            plan = plan.delete(&key);
        }
        plan = plan.delete(&crate::members::duplicate_members::key(&member.name));
    }

    for entry in view.prefix(JOIN_TOKEN_PREFIX.as_bytes(), None) {
        plan = plan.delete(&String::from_utf8_lossy(entry.key()));
    }

    let audit = match order {
        Order::Lead { last, commit, at, .. } => {
            json!({"from": identity.member.name, "lost": lost, "lastTerm": last.0, "lastIndex": last.1, "commit": commit, "at": at})
        }
        Order::Follow { .. } => json!({}),
    };

    plan.put(&format!("{RECOVERY_AUDIT_PREFIX}{}", epoch_number(order.epoch())), audit.to_string()).build()
}

fn remove_if_exists(path: &Path) -> Result<(), OrderError> {
    let result = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match result {
        Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
            Err(OrderError::File { path: path.into(), cause })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
