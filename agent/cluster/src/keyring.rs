//! The keyring: a replicated object that holds the cluster's secret keys, sealed (encrypted) to each voter
//! and to a recovery key. See docs/formats/keyring.md.
//!
//! The log, snapshots, backups and the disks of non-voters therefore reveal no secrets. [`holders`] decides
//! which nodes it is sealed to, and [`keeper`] writes it on the leader.

pub mod data_keys;
pub mod holders;
pub mod keeper;
pub mod reencryption;
pub mod rotation;
pub mod seal;
pub(crate) mod secrets;
pub mod signing;
pub mod token_key;
pub mod trust;

use std::path::Path;

use agent_cores::voters::SealKeys;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_store::{NodeId, View};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::clock;
pub use crate::identity::pki;
use crate::identity::{self, IdentityError};
use crate::store;
use seal::{SealKey, SealPublic};
pub use secrets::Secrets;
use token_key::{PublicKey, TokenKey};
use trust::Trust;

/// The keyring's key in the store.
pub const KEYRING_KEY: &str = "k/keyring";
/// Only the leader writes keys with this prefix.
pub const LEADER_ONLY_PREFIX: &str = "k/";
const VERSION: u32 = 1;
/// The sealing key's file, below `DATA/member`.
const SEAL_KEY_FILE: &str = "seal.key";
/// The prefix of a recovery key's text form.
const RECOVERY_KEY_PREFIX: &str = "skein-recovery1.";

/// The keyring as it is stored, in JSON. It contains no plaintext secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ring {
    version: u32,
    /// Generation of the data key that Secrets are written with.
    pub generation: u64,
    wraps: Vec<Wrap>,
    /// The wrap for the recovery key, of which the cluster knows only the public key.
    #[serde(default)]
    recovery: Option<Wrap>,
    /// Hex of the public key that verifies service account tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token_key: Option<String>,
    /// Absent until the first rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trust: Option<Trust>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Wrap {
    /// The member's Raft ID, or 0 for the recovery key.
    id: u64,
    /// Hex of the public key.
    key: String,
    /// Base64 of the sealed secrets.
    sealed: String,
}

/// The keyring cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("the store has no keyring yet")]
    Absent,
    #[error("the keyring is not sealed to this node")]
    NotAHolder,
    #[error("this key does not open the keyring: it belongs to another cluster, or the keyring was modified")]
    Sealed,
    #[error("the keyring has version {0}, which this binary is too old to read")]
    Newer(u32),
    #[error("the keyring has no recovery key")]
    NoRecovery,
}

/// The keyring cannot be sealed.
#[derive(Debug, thiserror::Error)]
#[error("the sealing key of node {0} is invalid")]
pub struct SealError(NodeId);

impl Ring {
    /// Seals the secrets to the holders and the recovery key. `random_bytes` must return new random bytes on each call.
    pub fn seal(
        cluster: &str,
        secrets: &Secrets,
        holders: &SealKeys,
        recovery: Option<SealPublic>,
        mut random_bytes: impl FnMut() -> [u8; 32],
    ) -> Result<Ring, SealError> {
        let plaintext = Zeroizing::new(serde_json::to_vec(secrets).unwrap_or_default());
        let mut wrap = |id: u64, key: &SealPublic| {
            let sealed = seal::seal(key, random_bytes(), &wrap_context(cluster, id), &plaintext)
                .ok_or(SealError(NodeId(id)))?;
            Ok(Wrap { id, key: pki::hex(key), sealed: STANDARD.encode(sealed) })
        };

        let token_key = secrets.service_account_key.as_deref().and_then(TokenKey::from_pem);
        Ok(Ring {
            token_key: token_key.map(|key| key.public().to_hex()),
            trust: secrets.trust.clone(),
            version: VERSION,
            generation: secrets.generation(),
            wraps: holders.iter().map(|(id, key)| wrap(id.0, key)).collect::<Result<_, _>>()?,
            recovery: recovery.map(|key| wrap(0, &key)).transpose()?,
        })
    }

    /// The keyring in the store.
    pub fn from_view(view: &View) -> Option<Ring> {
        store::get_json(view, KEYRING_KEY)
    }

    /// The nodes that it is sealed to.
    pub fn holders(&self) -> SealKeys {
        let read = |wrap: &Wrap| Some((NodeId(wrap.id), public_key_from_hex(&wrap.key)?));
        self.wraps.iter().filter_map(read).collect()
    }

    /// The public part of the recovery key.
    pub fn recovery(&self) -> Option<SealPublic> {
        public_key_from_hex(&self.recovery.as_ref()?.key)
    }

    /// The key that verifies new service account tokens.
    pub fn token_key(&self) -> Option<PublicKey> {
        PublicKey::from_hex(self.token_key.as_ref()?)
    }

    /// Like [`Ring::token_key`], but only if the cluster may have had another one.
    pub fn rotated_token_key(&self) -> Option<PublicKey> {
        self.trust.as_ref().and(self.token_key())
    }

    /// All keys that verify service account tokens. There are two during a rotation.
    pub fn accepted_token_keys(&self) -> Vec<PublicKey> {
        let second_key = self.trust.as_ref().and_then(Trust::second_token_key);
        self.token_key().into_iter().chain(second_key).collect()
    }

    /// Opens it as a member.
    pub fn open(&self, cluster: &str, id: NodeId, key: &SealKey) -> Result<Secrets, OpenError> {
        let wrap = self.wraps.iter().find(|wrap| wrap.id == id.0).ok_or(OpenError::NotAHolder)?;
        self.open_wrap(cluster, wrap, key)
    }

    /// Opens it with the recovery key.
    pub fn open_by_recovery(&self, cluster: &str, key: &SealKey) -> Result<Secrets, OpenError> {
        self.open_wrap(cluster, self.recovery.as_ref().ok_or(OpenError::NoRecovery)?, key)
    }

    fn open_wrap(&self, cluster: &str, wrap: &Wrap, key: &SealKey) -> Result<Secrets, OpenError> {
        if self.version > VERSION {
            return Err(OpenError::Newer(self.version));
        }

        let ciphertext = STANDARD.decode(&wrap.sealed).map_err(|_| OpenError::Sealed)?;
        let plaintext =
            seal::open(key, &wrap_context(cluster, wrap.id), &ciphertext).ok_or(OpenError::Sealed)?;
        serde_json::from_slice(&plaintext).map_err(|_| OpenError::Sealed)
    }
}

/// Binds a wrap to one cluster and one holder.
fn wrap_context(cluster: &str, id: u64) -> Vec<u8> {
    format!("skein keyring {VERSION} {cluster} {id:016x}").into_bytes()
}

/// Parses a public sealing key from hex.
pub fn public_key_from_hex(text: &str) -> Option<SealPublic> {
    pki::from_hex(text)?.try_into().ok()
}

/// The text form of a recovery key, which the operator keeps.
pub fn recovery_text(key: &SealKey) -> Zeroizing<String> {
    Zeroizing::new(format!("{RECOVERY_KEY_PREFIX}{}", pki::hex(key.to_bytes().as_slice())))
}

/// Reads a recovery key's text.
pub fn recovery_key(text: &str) -> Option<SealKey> {
    let bytes = pki::from_hex(text.trim().strip_prefix(RECOVERY_KEY_PREFIX)?)?;
    Some(SealKey::from_bytes(bytes.try_into().ok()?))
}

/// Thirty-two random bytes.
pub fn random_key_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    clock::fill_random(&mut bytes);
    bytes
}

/// This node's sealing key, which is generated and saved on first use.
pub fn load_or_create_seal_key(data: &Path) -> Result<SealKey, IdentityError> {
    let directory = data.join("member");
    let path = directory.join(SEAL_KEY_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => match public_key_from_hex(text.trim()) {
            Some(bytes) => Ok(SealKey::from_bytes(bytes)),
            None => {
                let cause = std::io::Error::new(std::io::ErrorKind::InvalidData, "invalid sealing key");
                Err(IdentityError::File { path, cause })
            }
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            identity::create_private_directory(&directory)?;
            let key = SealKey::from_bytes(random_key_bytes());
            let text = Zeroizing::new(pki::hex(key.to_bytes().as_slice()));
            identity::write_durably(&path, text.as_bytes())?;
            Ok(key)
        }
        Err(cause) => Err(IdentityError::File { path, cause }),
    }
}

/// Saves a new cluster's sealed keyring next to its first member's identity. The leader then writes it to the store.
pub fn save_first_keyring(data: &Path, ring: &Ring) -> Result<(), IdentityError> {
    let text = serde_json::to_vec(ring).unwrap_or_default();
    identity::write_durably(&data.join("member").join(identity::FIRST_KEYRING_FILE), &text)
}

#[cfg(test)]
mod tests;
