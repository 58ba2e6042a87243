//! The leader's keyring driver: stores the keyring, seals it to the nodes that [`super::holders`] selects,
//! adds the key for service account tokens, and replaces the recovery key.
//!
//! Each write carries the leader's epoch and the revision that was read. Nothing unsealed leaves this
//! process.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use agent_cores::timing;
use agent_cores::voters::SealKeys;
use control::features;
use raft_store::{Epoch, Millis, NodeId, View};
use tracing::{info, warn};

use super::holders::{Holders, Inputs, Step, may_vote};
use super::seal::{self, SealKey, SealPublic};
use super::{KEYRING_KEY, OpenError, Ring, SealError, Secrets, public_key_from_hex, random_key_bytes};
use crate::clock;
use crate::cluster::Cluster;
use crate::identity::roster::{Member, read_members};
use crate::identity::{FIRST_KEYRING_FILE, pki, roster};
use crate::keyring::data_keys::{KeyAccess, generations_in_use};
use crate::store::{PrefixChanges, Store, TransactError, TransactionBuilder, read_json};

/// The keyring could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error("the keyring could not be written: {0}")]
    Write(#[from] TransactError),
    #[error("the store has no keyring, and this node has none to write")]
    NoKeyring,
    #[error("the node is not a cluster member")]
    NotAMember,
}

/// The driver's state during one leadership term.
#[derive(Default)]
pub struct Keeper {
    core: Holders,
    last_error: String,
    cache: Cache,
}

/// A cache of the decoded keyring and sealing keys.
#[derive(Default)]
struct Cache {
    /// The keyring and the revision that it was read at.
    ring: Option<(u64, Arc<Ring>)>,
    /// The members' sealing keys.
    published_keys: Arc<SealKeys>,
    /// Whether the members changed.
    member_changes: Option<PrefixChanges>,
}

impl Cache {
    fn refresh(&mut self, view: &View) {
        let revision = view.get(KEYRING_KEY.as_bytes()).map(|entry| entry.mod_revision().0);
        if self.ring.as_ref().map(|(at, _)| *at) != revision {
            self.ring = revision.and_then(|at| Some((at, Arc::new(Ring::from_view(view)?))));
        }
        if self
            .member_changes
            .get_or_insert_with(|| PrefixChanges::watching([roster::MEMBER_PREFIX]))
            .poll_changed(view)
        {
            self.published_keys = Arc::new(published_keys(view));
        }
    }
}

impl Keeper {
    /// Seals the keyring to the voters. Returns whether the upcoming voters can open it.
    pub async fn reconcile(
        &mut self,
        keyring: &KeyAccess,
        epoch: Epoch,
        view: &View,
        promoting: &BTreeSet<NodeId>,
    ) -> bool {
        self.cache.refresh(view);
        let result = match self.cache.ring.clone() {
            Some((_, ring)) => self.reseal(keyring, epoch, view, &ring, promoting).await,
            None => store_first_keyring(keyring, epoch).await.map(|()| promoting.is_empty()),
        };
        match result {
            Ok(is_ready) => is_ready,
            Err(error) => {
                let text = error.to_string();
                if self.last_error != text {
                    warn!(%error, "keyring");
                    self.last_error = text;
                }

                // A keyring that cannot be opened must not prevent adding voters.
                matches!(error, KeeperError::Open(_) | KeeperError::NoKeyring)
            }
        }
    }

    async fn reseal(
        &mut self,
        keyring: &KeyAccess,
        epoch: Epoch,
        view: &View,
        ring: &Ring,
        promoting: &BTreeSet<NodeId>,
    ) -> Result<bool, KeeperError> {
        let members = view.members();
        let voters = members.voters.iter().chain(&members.voters_outgoing).copied().collect();

        let keys = self.cache.published_keys.clone();
        let held = ring.holders();
        let inputs = Inputs { voters: &voters, promoting, published_keys: &keys, current_holders: &held };
        let Step::Seal { to, new_data_key } = self.core.next(Millis(clock::millis()), &inputs) else {
            if view.version() >= features::ACCESS_CONTROL && ring.token_key().is_none() {
                let mut secrets = keyring.open(ring)?;
                secrets.ensure_token_key();
                seal_and_store(&keyring.cluster, epoch, Some(view), &secrets, &held, ring.recovery()).await?;
                info!("added the key for service account tokens to the keyring");
            }

            return Ok(may_vote(promoting, &keys, &held));
        };

        let mut secrets = keyring.open(ring)?;
        if new_data_key {
            secrets.rotate(random_key_bytes(), &generations_in_use(view));
        }

        seal_and_store(&keyring.cluster, epoch, Some(view), &secrets, &to, ring.recovery()).await?;
        info!(holders = to.len(), new_data_key, generation = secrets.generation(), "keyring resealed");

        // The result is checked in the next view.
        Ok(promoting.is_empty())
    }
}

/// The sealing keys that members have published.
fn published_keys(view: &View) -> SealKeys {
    let members = read_members(view);
    members.iter().filter_map(|member| Some((member.node_id(), seal_key_of(member)?))).collect()
}

/// A member's sealing key, if it has published a valid one.
pub fn seal_key_of(member: &Member) -> Option<SealPublic> {
    public_key_from_hex(&member.seal_key).filter(seal::is_valid)
}

/// Derives the secrets of the mesh's packets from this node's sealing key.
pub fn key_agreement(seal_key: seal::SealKey) -> crate::mesh::packets::Agreement {
    Box::new(move |member| Some(seal_key.shared_with(&seal_key_of(member)?)))
}

async fn seal_and_store(
    cluster: &Cluster,
    epoch: Epoch,
    view: Option<&View>,
    secrets: &Secrets,
    holders: &SealKeys,
    recovery: Option<SealPublic>,
) -> Result<(), KeeperError> {
    let ring = Ring::seal(&cluster.identity.cluster, secrets, holders, recovery, random_key_bytes)?;
    store_ring(&cluster.store, epoch, view, &ring).await
}

async fn store_ring(
    store: &Store,
    epoch: Epoch,
    view: Option<&View>,
    ring: &Ring,
) -> Result<(), KeeperError> {
    let entry = view.and_then(|view| view.get(KEYRING_KEY.as_bytes()));
    let plan = TransactionBuilder::new().expect_unchanged(KEYRING_KEY, entry);
    let plan = plan.put(KEYRING_KEY, serde_json::to_vec(ring).unwrap_or_default());
    let revision = store.transact(plan.build(), Some(epoch)).await?;
    let _ = store.view_at_least(revision).await;

    Ok(())
}

/// Stores the first keyring: the one that init saved, or one built from the CA key file of an older release.
async fn store_first_keyring(keyring: &KeyAccess, epoch: Epoch) -> Result<(), KeeperError> {
    let cluster = &keyring.cluster;
    let directory = cluster.config.data.join("member");

    let saved_keyring = std::fs::read(directory.join(FIRST_KEYRING_FILE)).ok();
    if let Some(ring) = saved_keyring.and_then(|text| serde_json::from_slice::<Ring>(&text).ok()) {
        store_ring(&cluster.store, epoch, None, &ring).await?;
        info!("keyring written to the store");
        return Ok(());
    }

    let Ok(ca_key) = std::fs::read_to_string(directory.join(OLD_CA_KEY_FILE)) else {
        return Err(KeeperError::NoKeyring);
    };

    let to = SealKeys::from([(cluster.me(), keyring.seal_key.public())]);
    seal_and_store(cluster, epoch, None, &Secrets::new(ca_key, random_key_bytes()), &to, None).await?;
    info!("moved the CA key from its file into the keyring");

    Ok(())
}

/// The CA key file of releases without a keyring, in `DATA/member`.
const OLD_CA_KEY_FILE: &str = "ca.key";

/// Removes the key files whose content is now in the store.
fn remove_obsolete_key_files(directory: &Path) {
    for name in [FIRST_KEYRING_FILE, OLD_CA_KEY_FILE] {
        let _ = std::fs::remove_file(directory.join(name));
    }
}

/// Runs on every member: publishes its sealing key and supported versions, and removes obsolete key files.
pub async fn publish(keyring: KeyAccess) {
    let cluster = &keyring.cluster;
    let directory = cluster.config.data.join("member");
    let member_key = roster::key(cluster.name());

    let mut changes = cluster.store.subscribe().prefix(KEYRING_KEY).prefix(member_key.as_str());
    let mut prefix_changes = PrefixChanges::watching([KEYRING_KEY, member_key.as_str()]);
    let mut is_cleaned_up = false;
    let mut is_published = false;
    loop {
        let view = changes.view();
        if !is_cleaned_up && view.get(KEYRING_KEY.as_bytes()).is_some() {
            remove_obsolete_key_files(&directory);
            is_cleaned_up = true;
        }

        if prefix_changes.poll_changed(&view) || !is_published {
            let outcome = publish_key(&keyring, &view).await;
            is_published = outcome.is_ok();
            if let Err(error) = outcome {
                tracing::debug!(%error, "this node's sealing key is not on the member list yet");
            }
        }
        drop(view);

        // Retries after the timeout even if nothing changes.
        if let Ok(Err(_)) = tokio::time::timeout(timing::LEADER_REQUEST_TIMEOUT, changes.changed()).await {
            return;
        }
    }
}

/// Updates the sealing key and versions in this node's member record, if they differ.
async fn publish_key(keyring: &KeyAccess, view: &View) -> Result<(), TransactError> {
    let cluster = &keyring.cluster;
    let key = roster::key(cluster.name());
    let Some(entry) = view.get(key.as_bytes()) else { return Ok(()) };
    let public_key = pki::hex(&keyring.seal_key.public());
    let Some(mut member) = read_json::<Member>(entry) else { return Ok(()) };

    let versions = roster::supported_versions();
    if member.node_id() != cluster.me() || (&member.seal_key, member.versions) == (&public_key, versions) {
        return Ok(());
    }

    member.seal_key = public_key;
    member.versions = versions;

    let record = serde_json::to_vec(&member).unwrap_or_default();
    let plan = TransactionBuilder::new().expect_revision(&key, entry.mod_revision().0).put(&key, record);
    match cluster.store.transact(plan.build(), None).await {
        // A conflicting write produces a new view, which triggers another check.
        Ok(_) | Err(TransactError::CompareFailed { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Seals the keyring to a new recovery key, which invalidates the previous one.
pub async fn set_recovery(
    keyring: &KeyAccess,
    epoch: Epoch,
    from: NodeId,
    public: SealPublic,
) -> Result<(), KeeperError> {
    let view = keyring.cluster.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;

    // A request that outlives its sender's removal must not open the keys that replace the sender's.
    if !roster::is_member(&view, from) {
        return Err(KeeperError::NotAMember);
    }

    let ring = Ring::from_view(&view).ok_or(OpenError::Absent)?;
    let secrets = keyring.open(&ring)?;
    seal_and_store(&keyring.cluster, epoch, Some(&view), &secrets, &ring.holders(), Some(public)).await
}

/// Opens the keyring with the recovery key when no remaining voter can, and seals it to this leader.
pub async fn unlock(keyring: &KeyAccess, epoch: Epoch, key: &SealKey) -> Result<(), KeeperError> {
    let cluster = &keyring.cluster;
    let view = cluster.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
    let ring = Ring::from_view(&view).ok_or(OpenError::Absent)?;
    let mut secrets = ring.open_by_recovery(&cluster.identity.cluster, key)?;

    // The previous holders are no longer voters.
    secrets.rotate(random_key_bytes(), &generations_in_use(&view));

    let to = SealKeys::from([(cluster.me(), keyring.seal_key.public())]);
    seal_and_store(cluster, epoch, Some(&view), &secrets, &to, ring.recovery()).await?;
    info!("keyring opened with the recovery key");

    Ok(())
}

/// A warning for `cluster status` if the keyring's holders are not the voters. `name` returns a member's
/// name.
pub fn status_warning(
    view: &View,
    leader: Option<NodeId>,
    name: impl Fn(NodeId) -> String,
) -> Option<String> {
    let Some(ring) = Ring::from_view(view) else {
        return Some("there is no keyring: nodes cannot join and certificates cannot be renewed".into());
    };

    let members = view.members();
    let voters: BTreeSet<NodeId> = members.voters.iter().chain(&members.voters_outgoing).copied().collect();
    let holder_ids: BTreeSet<NodeId> = ring.holders().into_keys().collect();
    let join_names = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| name(*id)).collect::<Vec<_>>().join(", ");
    if leader.is_some_and(|leader| !holder_ids.contains(&leader)) {
        Some(format!(
            "the leader cannot open the keyring (sealed to: {}): nodes cannot join and certificates cannot \
             be renewed. On the leader, run 'skein cluster unlock --recovery-key FILE'. If the recovery key \
             is lost, move to a new cluster with 'skein snapshot save' and 'skein snapshot restore' before \
             the certificates expire in a few days",
            join_names(&holder_ids)
        ))
    } else if holder_ids != voters {
        Some(format!(
            "the keyring is sealed to {}, but the voters are {}",
            join_names(&holder_ids),
            join_names(&voters)
        ))
    } else if ring.recovery().is_none() {
        Some("the keyring has no recovery key: create one with 'skein cluster recovery-key'".into())
    } else {
        None
    }
}
