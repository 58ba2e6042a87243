//! The leader's writes that replace the CA, the token key and the data key (docs/decisions/0336).
//!
//! One transaction stores a phase together with its keyring, so a new leader continues where the last one stopped.
//! `agent_objects::access::rotation` makes the transitions that need no operator.

mod keys;
pub mod phases;

use agent_cores::timing;
use api::skein_v1::{RotationAction, RotationPhase};
use control::features;
use raft_store::{Epoch, NodeId, View};
use tracing::{debug, info};

use super::data_keys::{BACKUP_SETTINGS_KEY, EXPOSED_BACKUP_KEY, KeyAccess, generations_in_use};
use super::seal::SealPublic;
use super::trust::Trust;
use super::{KEYRING_KEY, OpenError, Ring, SealError, Secrets, random_key_bytes};
use crate::identity::pki;
use crate::identity::roster::{is_member, read_members};
use crate::mesh::wire::RotationOrder;
use crate::store::{TransactError, TransactionBuilder, read_json};
use phases::{KeyChange, Refusal, Rotation, Transition};

/// The key of the [`Rotation`].
pub const ROTATION_KEY: &str = "k/rotation";
/// The prefix of the nodes' confirmations; the name follows. Each holds a [`Trust::serial`].
pub const REPORT_PREFIX: &str = "c/trust/";
/// Exists from the removal of a node until the data key has been replaced.
const EXPOSED_DATA_KEY: &str = "c/exposed-data-key";
/// How many data keys stay readable even if they seem unused. Several changes can follow each other while a write is
/// in flight.
const RECENT_DATA_KEYS: u64 = 8;

#[derive(Debug, thiserror::Error)]
pub enum RotationError {
    #[error("keys can be rotated once all nodes are upgraded: see 'skein cluster status'")]
    ClusterTooOld,
    #[error("this node has been removed from the cluster: run the command on another node")]
    NotAMember,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the cluster's keyring cannot be opened: {0}; see 'skein cluster status'")]
    Open(#[from] OpenError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Keys(#[from] keys::KeyError),
    #[error(transparent)]
    Write(#[from] TransactError),
}

/// The latest rotation, and the revision at which its phase began.
pub fn read(view: &View) -> Option<(Rotation, u64)> {
    let entry = view.get(ROTATION_KEY.as_bytes())?;
    let began_at = entry.mod_revision().0;

    let mut rotation: Rotation = read_json(entry)?;
    if rotation.phase != RotationPhase::Publish {
        rotation.switched_at.get_or_insert(began_at);
    }

    Some((rotation, began_at))
}

pub fn report_key(node: &str) -> String {
    format!("{REPORT_PREFIX}{node}")
}

/// Whether a node accepts the CAs of this trust, and presents a certificate that fits it.
pub fn has_confirmed(view: &View, node: &str, trust: &Trust) -> bool {
    view.get(report_key(node).as_bytes()).and_then(read_json::<u64>) == Some(trust.serial)
}

/// Carries out a member's request. It may be repeated if its outcome is unknown.
pub async fn handle(
    keyring: &KeyAccess,
    epoch: Epoch,
    from: NodeId,
    order: RotationOrder,
) -> Result<(), RotationError> {
    let view = keyring.cluster.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
    if view.version() < features::KEY_ROTATION {
        return Err(RotationError::ClusterTooOld);
    }

    // A request can outlive its sender's removal.
    if !is_member(&view, from) {
        return Err(RotationError::NotAMember);
    }

    let (action, recovery) = match order {
        RotationOrder::Start => (RotationAction::Start, None),
        RotationOrder::Finish => (RotationAction::Finish, None),
        RotationOrder::Replace { recovery } => (RotationAction::Replace, Some(recovery)),
    };

    let is_repeated =
        recovery.is_some() && Ring::from_view(&view).and_then(|ring| ring.recovery()) == recovery;
    match phases::request(read(&view).map(|(rotation, _)| rotation), action)? {
        Some(transition) if !is_repeated => commit(keyring, epoch, &view, &transition, recovery).await,
        _ => Ok(()),
    }
}

/// Begins the next phase, unless the rotation or the keyring has changed since `view`. Its tasks must be complete.
pub async fn commit(
    keyring: &KeyAccess,
    epoch: Epoch,
    view: &View,
    transition: &Transition,
    new_recovery: Option<SealPublic>,
) -> Result<(), RotationError> {
    let mut plan = TransactionBuilder::new()
        .expect_unchanged(ROTATION_KEY, view.get(ROTATION_KEY.as_bytes()))
        .put(ROTATION_KEY, serde_json::json!(transition.next).to_string());

    if let Some(change) = transition.keys {
        let ring = Ring::from_view(view).ok_or(OpenError::Absent)?;
        let mut secrets = keyring.open(&ring)?;
        secrets.ensure_token_key();

        // Like the first CA's name, it has eight hex digits, by which clients recognize a cluster.
        let name = pki::hex(&random_key_bytes()[..4]);
        keys::apply(change, &mut secrets, Trust::current(&keyring.cluster, view), &name)?;
        if matches!(change, KeyChange::Switch | KeyChange::Replace) {
            add_data_key(&mut secrets, view);
        }

        plan = with_keyring(plan, keyring, view, &ring, &secrets, new_recovery)?;
    }

    // A backup contains the data keys, so the next one would hand the new keys over.
    if transition.keys == Some(KeyChange::Replace) {
        let settings = view.get(BACKUP_SETTINGS_KEY.as_bytes());
        plan = plan.expect_unchanged(BACKUP_SETTINGS_KEY, settings);

        if settings.is_some() {
            plan = plan.put(EXPOSED_BACKUP_KEY, "");
        }
    }

    write(keyring, epoch, plan).await?;
    info!(phase = ?transition.next.phase, compromised = transition.next.is_compromised, "key rotation");

    Ok(())
}

fn add_data_key(secrets: &mut Secrets, view: &View) {
    let newest = secrets.generation();
    let mut retained = generations_in_use(view);
    retained.extend(newest.saturating_sub(RECENT_DATA_KEYS - 1)..=newest);

    secrets.rotate(random_key_bytes(), &retained);
}

/// Adds the write of the changed secrets. A removed voter loses its wrap, so it never gets new keys.
fn with_keyring(
    plan: TransactionBuilder,
    keyring: &KeyAccess,
    view: &View,
    ring: &Ring,
    secrets: &Secrets,
    new_recovery: Option<SealPublic>,
) -> Result<TransactionBuilder, RotationError> {
    let members = read_members(view);
    let mut holders = ring.holders();
    holders.retain(|id, _| members.iter().any(|member| member.node_id() == *id));

    // A leader that has been removed is about to hand over. Its successor generates the keys.
    if !holders.contains_key(&keyring.cluster.me()) {
        return Err(TransactError::NoLeader.into());
    }

    let recovery = new_recovery.or(ring.recovery());
    let sealed =
        Ring::seal(&keyring.cluster.identity.cluster, secrets, &holders, recovery, random_key_bytes)?;

    Ok(plan
        .expect_unchanged(KEYRING_KEY, view.get(KEYRING_KEY.as_bytes()))
        .put(KEYRING_KEY, serde_json::to_vec(&sealed).unwrap_or_default()))
}

async fn write(keyring: &KeyAccess, epoch: Epoch, plan: TransactionBuilder) -> Result<(), RotationError> {
    let store = &keyring.cluster.store;
    let revision = store.transact(plan.build(), Some(epoch)).await?;
    let _ = store.view_at_least(revision).await;

    Ok(())
}

/// Adds to a member's removal what concerns the keys. Any node may have been given the data keys. The expiry of a voter's
/// wrap is not enough to replace them, because a rotation can drop that wrap first.
pub fn with_removal(plan: TransactionBuilder, view: &View, name: &str) -> TransactionBuilder {
    if view.version() < features::KEY_ROTATION {
        return plan;
    }

    plan.delete(&report_key(name)).put(EXPOSED_DATA_KEY, "")
}

/// Replaces the data key after a node's removal. Runs while this node is the leader.
pub async fn replace_exposed_data_keys(keyring: &KeyAccess, epoch: Epoch) {
    let mut changes = keyring.cluster.store.subscribe().key(EXPOSED_DATA_KEY);

    while let Ok(view) = changes.wait_for(|view| view.get(EXPOSED_DATA_KEY.as_bytes()).is_some()).await {
        match replace_data_key(keyring, epoch, view).await {
            Ok(()) => info!("replaced the data key, because a node was removed"),
            Err(error) => {
                debug!(%error, "cannot replace the data key yet");
                tokio::time::sleep(timing::REQUEST_DEADLINE.get()).await;
            }
        }
    }
}

async fn replace_data_key(keyring: &KeyAccess, epoch: Epoch, view: View) -> Result<(), RotationError> {
    let ring = Ring::from_view(&view).ok_or(OpenError::Absent)?;
    let mut secrets = keyring.open(&ring)?;
    add_data_key(&mut secrets, &view);

    let plan = TransactionBuilder::new()
        .expect_unchanged(EXPOSED_DATA_KEY, view.get(EXPOSED_DATA_KEY.as_bytes()))
        .delete(EXPOSED_DATA_KEY);
    write(keyring, epoch, with_keyring(plan, keyring, &view, &ring, &secrets, None)?).await
}
