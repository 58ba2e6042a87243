//! Automatically rejoins a node whose store cannot be trusted, under a new identity but with the same name
//! and pods.
//!
//! The store may have lost Raft votes or acknowledged writes, so the old identity is retired and a new key
//! replaces it, if the leader agrees ([`admission`]). The old store is kept as `store/log.set-aside-TIME`.
//! This requires other nodes: a sole voter stops with instructions instead.

pub mod admission;
mod requester;

use std::fs;
use std::path::Path;

use agent_cluster::clock;
use agent_cluster::config::Config;
use agent_cluster::identity::pki::{self, PkiError};
use agent_cluster::identity::roster::Member;
use agent_cluster::identity::stores::Stores;
use agent_cluster::identity::{self, Identity, IdentityError};
use agent_cluster::mesh::MeshError;
use agent_cluster::store::StoreError;
use raft_store::OpenError;
use tracing::{error, info, warn};

use crate::members::duplicate_members;

/// In `DATA`: the complete new identity, until it has replaced the old one.
const NEXT_IDENTITY_DIRECTORY: &str = "member.next";
/// In `DATA/member`: the new key that this node is requesting.
const NEW_KEY_FILE: &str = "replacing.key";

/// The node cannot rejoin automatically.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Mesh(#[from] MeshError),
    #[error("no other node is known")]
    NoPeers,
    #[error("no leader responded within {0} s")]
    NoLeader(u64),
    #[error("the cluster rejected the request: {0}")]
    Refused(String),
    #[error("invalid response from the cluster: {0}")]
    InvalidResponse(String),
    #[error("{0}")]
    Duplicate(String),
    #[error("another store was mounted in place of the untrusted one: it will be checked at the next start")]
    Mounted,
}

/// Why the store cannot be trusted, if that is why opening it failed.
pub fn untrusted_reason(error: &StoreError) -> Option<String> {
    match error {
        StoreError::Open(error @ OpenError::Corrupt { .. }) => Some(error.to_string()),
        StoreError::Older { .. } => Some(error.to_string()),
        StoreError::Untrusted(why) => Some(why.clone()),
        _ => None,
    }
}

/// Records that this store must not be opened again.
pub fn mark_untrusted(stores: &Stores, why: &str) {
    if let Err(error) = identity::write_durably(&stores.untrusted_file(), why.as_bytes()) {
        error!(%error, "cannot mark the store as untrusted: the next start will detect the problem again");
    }
}

/// Why an earlier run of the agent marked the store as untrusted.
pub fn marked_untrusted(stores: &Stores) -> Option<String> {
    fs::read_to_string(stores.untrusted_file()).ok()
}

/// Rejoins the cluster under a new key, and moves the old store aside.
pub async fn rebuild(config: &Config, identity: &Identity, why: &str) -> Result<Identity, RebuildError> {
    let me = &identity.member;
    let peers: Vec<Member> = identity.known.iter().filter(|member| member.name != me.name).cloned().collect();
    if peers.is_empty() {
        return Err(RebuildError::NoPeers);
    }

    warn!(why, "this node's store cannot be trusted: asking to rejoin under a new identity");
    let key = load_or_create_new_key(&config.data)?;
    let stores = Stores::in_data_dir(&config.data);

    let directory_id = stores.directory_id();
    let is_same_store = || stores.directory_id() == directory_id;
    let new_identity = match requester::request_rejoin(identity, &key, &peers, why, is_same_store).await {
        Err(RebuildError::Duplicate(locations)) => {
            duplicate_members::stop_as_duplicate(&config.data, &me.name, &locations)
        }
        answer => answer?,
    };

    let next_directory = config.data.join(NEXT_IDENTITY_DIRECTORY);
    let _ = fs::remove_dir_all(&next_directory);
    new_identity.save_in(&next_directory)?;

    // The mark is moved aside with the store.
    mark_untrusted(&stores, why);
    install_next_identity(&config.data)?;
    info!(old = %me.node_id(), new = %new_identity.member.node_id(), "rejoined the cluster under a new identity");

    Ok(new_identity)
}

/// The key to rejoin with. It is saved before its first use, so that a retry after a lost response uses the same key.
fn load_or_create_new_key(data: &Path) -> Result<String, RebuildError> {
    let path = data.join("member").join(NEW_KEY_FILE);
    if let Ok(key) = fs::read_to_string(&path) {
        return Ok(key);
    }

    let key = pki::new_key()?;
    identity::write_durably(&path, key.as_bytes())?;
    Ok(key)
}

/// Replaces the identity with the prepared one, if there is one, and moves the old store aside. Safe to
/// repeat after a power failure at any point.
pub fn install_next_identity(data: &Path) -> Result<(), RebuildError> {
    let next_directory = data.join(NEXT_IDENTITY_DIRECTORY);
    let member_directory = data.join("member");

    if !next_directory.join(identity::IDENTITY_FILE).exists() {
        let _ = fs::remove_dir_all(&next_directory);
        return Ok(());
    }

    let aside_name = format!("set-aside-{}", clock::wall().as_second());
    if let Some(kept) = Stores::in_data_dir(data).move_aside(&aside_name)? {
        info!(kept = %kept.display(), "moved the old store aside");
    }

    for name in [identity::STORE_SEEN_FILE, identity::MEMBERS_FILE, NEW_KEY_FILE] {
        let _ = fs::remove_file(member_directory.join(name));
    }

    // The record is written last. Until then, the next start repeats these steps.
    for name in identity::CREDENTIAL_FILES.into_iter().chain([identity::IDENTITY_FILE]) {
        if let Ok(bytes) = fs::read(next_directory.join(name)) {
            identity::write_durably(&member_directory.join(name), &bytes)?;
        }
    }

    fs::remove_file(next_directory.join(identity::IDENTITY_FILE))
        .map_err(|cause| IdentityError::File { path: next_directory.clone(), cause })?;

    // Without this sync, a power failure could restore the record, and the new store would be moved aside
    // after it has voted.
    fs::File::open(&next_directory)
        .and_then(|directory| directory.sync_all())
        .map_err(|cause| IdentityError::File { path: next_directory.clone(), cause })?;

    let _ = fs::remove_dir_all(&next_directory);
    Ok(())
}

#[cfg(test)]
mod tests;
