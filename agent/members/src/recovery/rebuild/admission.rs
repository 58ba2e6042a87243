//! The leader's side of a rejoin: replaces a member's key on the member list.
//!
//! The request must come from the listed key, and no other agent may have been heard with that identity
//! recently; otherwise a cloned disk could displace the original. The node keeps its
//! name, address and address block, so its pods keep their addresses. The old key is rejected from then on,
//! and the autopilot eventually moves its vote to the new one. The response is sent only after the change is
//! committed.

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::identity::pki::{self, PkiError};
use agent_cluster::identity::roster;
use agent_cluster::identity::roster::{Member, id_of_key, read_members};
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::signing::{self, SignError};
use agent_cluster::keyring::trust::Trust;
use agent_cluster::mesh::wire::{JoinRequest, JoinResponse, Response};
use agent_cluster::store::{self, Attempts, TransactError, TransactionBuilder};
use api::typed::Node;
use parking_lot::Mutex;
use raft_store::{Epoch, NodeId};
use tracing::{info, warn};

use crate::members::duplicate_members;
use crate::members::incarnations::{Incarnations, MayReplace};

/// A node's request to rejoin under a new key.
pub struct RejoinRequest {
    pub signing_request: String,
    /// The incarnation of the requesting agent.
    pub life: u64,
    pub place: String,
    pub why: String,
}

/// The key was not replaced.
#[derive(Debug, thiserror::Error)]
enum ReplaceError {
    #[error("this key is no longer on the member list")]
    NotListed,
    #[error("two machines were found running as \"{0}\": remove the node with 'skein node rm {0}' first")]
    Duplicate(String),
    #[error("the new key belongs to another node")]
    Taken,
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error(transparent)]
    Write(#[from] TransactError),
}

/// Handles a member's request for a new key, if this node is the leader.
pub async fn handle(
    keyring: &KeyAccess,
    incarnations: &Mutex<Incarnations>,
    from: NodeId,
    rejoin: RejoinRequest,
) -> Response {
    let Some(epoch) = keyring.cluster.store.leadership().borrow().epoch else { return Response::NotLeader };
    let decision = {
        let mut incarnations = incarnations.lock();
        incarnations.may_replace(clock::millis(), from, rejoin.life, &rejoin.place)
    };
    match decision {
        MayReplace::NotYet => return Response::NotYet,
        MayReplace::Duplicate(locations) => {
            return duplicate_members::report_duplicate(&keyring.cluster, from, &locations);
        }
        MayReplace::Yes => {}
    }

    match replace_key(keyring, epoch, from, &rejoin).await {
        Ok(answer) => Response::Admitted(answer),
        Err(ReplaceError::Write(error)) if error.is_leadership_error() => Response::NotLeader,
        Err(error) => {
            warn!(%from, %error, "rejected a node's request to rejoin under a new key");
            Response::Refused(error.to_string())
        }
    }
}

async fn replace_key(
    keyring: &KeyAccess,
    epoch: Epoch,
    from: NodeId,
    rejoin: &RejoinRequest,
) -> Result<JoinResponse, ReplaceError> {
    let cluster = &keyring.cluster;
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = cluster.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
        let mut members = read_members(&view);
        let index =
            members.iter().position(|member| member.node_id() == from).ok_or(ReplaceError::NotListed)?;

        let old_member = members[index].clone();
        if view.get(duplicate_members::key(&old_member.name).as_bytes()).is_some() {
            return Err(ReplaceError::Duplicate(old_member.name));
        }

        let (certificate, new_member) = with_new_key(keyring, &old_member, &rejoin.signing_request)?;
        if members.iter().any(|other| other.id == new_member.id && other.name != new_member.name) {
            return Err(ReplaceError::Taken);
        }

        members[index] = new_member.clone();

        let welcome = JoinResponse::Welcome {
            cluster: cluster.identity.cluster.clone(),
            epoch: cluster.identity.epoch,
            certificate,
            ca_certificate: Trust::current(cluster, &view).roots(),
            ca_key: None,
            member: serde_json::to_string(&new_member).unwrap_or_default(),
            members: serde_json::to_string(&members).unwrap_or_default(),
        };

        // A retry after a lost response.
        if new_member.key == old_member.key {
            return Ok(welcome);
        }

        let key = roster::key(&old_member.name);
        let revision = view.get(key.as_bytes()).map_or(0, |entry| entry.mod_revision().0);
        let record = serde_json::to_vec(&new_member).unwrap_or_default();
        let plan = TransactionBuilder::new().expect_revision(&key, revision).put(&key, record);
        match cluster.store.transact(plan.build(), Some(epoch)).await {
            Ok(_) => {
                audit(cluster, &old_member, &new_member, &rejoin.why).await;
                return Ok(welcome);
            }
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Err(TransactError::NoLeader.into())
}

/// The member's record and certificate with the key of the signing request.
fn with_new_key(
    keyring: &KeyAccess,
    old: &Member,
    signing_request: &str,
) -> Result<(String, Member), ReplaceError> {
    let request = JoinRequest {
        secret: String::new(),
        name: old.name.clone(),
        address: old.address,
        api_port: old.api_port,
        signing_request: signing_request.to_owned(),
    };

    let authority = signing::authority(keyring)?;
    let certificate = signing::sign_for_cluster(&authority, &request, &keyring.cluster)?;
    let hash = pki::key_hash(&pki::certificate_der(&certificate)?)?;
    let id = id_of_key(&hash);
    let key = pki::hex(&hash);

    // The node publishes its sealing key again once it runs. Until then it is not promoted, and its old ID
    // stays a voter.
    let seal_key = if key == old.key { old.seal_key.clone() } else { String::new() };

    Ok((certificate, Member { id, key, seal_key, ..old.clone() }))
}

async fn audit(cluster: &Cluster, old: &Member, new: &Member, why: &str) {
    info!(name = %old.name, old = %old.node_id(), new = %new.node_id(), why, "a node rejoined under a new identity");
    let Some(node) = store::get(&cluster.store.view(), Node::KIND, "", &old.name) else { return };

    let message = format!(
        "the store of {} could not be trusted; the node rejoined as {}, replacing {}. Reported cause: {why}",
        old.name,
        new.node_id(),
        old.node_id()
    );

    Report::warning(Node::KIND, &node, "StoreReplaced", &message).send(cluster).await;
}
