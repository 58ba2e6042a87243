//! The decrypted contents of the keyring (the CA key, each generation of data keys, and the key that signs
//! service account tokens), and the encryption of Secrets.
//!
//! The contents are wiped on drop, and must never be stored, logged or sent unsealed.

use std::collections::{BTreeMap, BTreeSet};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::trust::Trust;
use crate::identity::pki;

/// The first bytes of an encrypted Secret, which include the format version.
const MAGIC: &[u8; 4] = b"SKS1";
/// The number of newest data keys that are kept even if unused, because a write may be in flight during a rotation.
const RETAINED_KEYS: u64 = 2;
/// The length of the header: magic, generation and nonce.
const HEADER_LEN: usize = 4 + 8 + NONCE_LEN;

/// The generation of the data key that encrypted these bytes, if they are an encrypted Secret.
pub fn generation_of(sealed: &[u8]) -> Option<u64> {
    let generation_bytes = sealed.get(..HEADER_LEN)?.strip_prefix(MAGIC)?.get(..8)?;
    Some(u64::from_be_bytes(generation_bytes.try_into().ok()?))
}

/// The decrypted contents of the keyring.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// PEM of the CA's private key.
    pub ca_key: String,
    /// The generation of the data key for new writes.
    generation: u64,
    /// The data keys for Secrets. Older ones decrypt what was written with them.
    data_keys: BTreeMap<u64, [u8; 32]>,
    /// PEM of the key that signs service accounts' tokens.
    #[serde(default)]
    pub service_account_key: Option<String>,
    /// The keys that a rotation has published, until they sign.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) next_keys: Option<SigningKeys>,
    /// Absent until the first rotation. It is public, and the keyring repeats it in plain text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) trust: Option<Trust>,
}

/// The private keys of a CA and for tokens, in PEM. They are wiped on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SigningKeys {
    pub ca_key: String,
    pub service_account_key: String,
}

impl Drop for SigningKeys {
    fn drop(&mut self) {
        self.ca_key.zeroize();
        self.service_account_key.zeroize();
    }
}

/// An encrypted Secret cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("the data is not an encrypted Secret in a supported format")]
    Format,
    #[error("the Secret is encrypted with data key {0}, which is not in the keyring")]
    Generation(u64),
    #[error("the encrypted data was modified or belongs to another object")]
    Corrupt,
}

impl Secrets {
    /// The secrets of a new cluster.
    pub fn new(ca_key: String, data_key: [u8; 32]) -> Secrets {
        Secrets {
            ca_key,
            generation: 1,
            data_keys: BTreeMap::from([(1, data_key)]),
            service_account_key: None,
            next_keys: None,
            trust: None,
        }
    }

    /// Replaces the CA key and the token key, and wipes all other signing keys.
    pub(super) fn sign_with(&mut self, mut keys: SigningKeys) {
        std::mem::swap(&mut self.ca_key, &mut keys.ca_key);
        std::mem::swap(self.service_account_key.get_or_insert_default(), &mut keys.service_account_key);
        self.next_keys = None;
    }

    /// Generates the key that signs service account tokens, unless there is one.
    pub fn ensure_token_key(&mut self) {
        if self.service_account_key.is_none() {
            self.service_account_key = pki::new_key().ok();
        }
    }

    /// A copy with only the data keys, for a node that needs to read Secrets.
    pub fn only_data_keys(&self) -> Secrets {
        let generation = self.generation;
        let data_keys = self.data_keys.clone();
        Secrets {
            ca_key: String::new(),
            generation,
            data_keys,
            service_account_key: None,
            next_keys: None,
            trust: None,
        }
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The data key of a generation. For tests that check that its bytes do not leak.
    pub fn data_key(&self, generation: u64) -> Option<&[u8; 32]> {
        self.data_keys.get(&generation)
    }

    /// Switches to a new data key. Keeps the previous key and those that are still `in_use`.
    pub fn rotate(&mut self, data_key: [u8; 32], in_use: &BTreeSet<u64>) {
        self.generation += 1;
        self.data_keys.insert(self.generation, data_key);

        let oldest_retained = self.generation.saturating_sub(RETAINED_KEYS - 1);
        let is_retained = |generation: &u64| *generation >= oldest_retained || in_use.contains(generation);
        for (_, mut key) in self.data_keys.extract_if(.., |generation, _| !is_retained(generation)) {
            key.zeroize();
        }
    }

    /// Imports the data keys of another cluster's keyring, to read the Secrets in its backup, and then
    /// rotates to a new key.
    pub fn import_data_keys(&mut self, old: &Secrets, data_key: [u8; 32]) {
        self.data_keys = old.data_keys.clone();
        self.generation = old.generation;
        let all_generations = self.data_keys.keys().copied().collect();
        self.rotate(data_key, &all_generations);
    }

    /// Encrypts a Secret. `nonce` must be random and unused. `context` identifies the object, and decryption
    /// requires the same one.
    pub fn seal_secret(&self, nonce: [u8; NONCE_LEN], context: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        let key = self.cipher(self.generation)?;
        let mut sealed = Vec::with_capacity(HEADER_LEN + plaintext.len() + CHACHA20_POLY1305.tag_len());
        sealed.extend_from_slice(MAGIC);
        sealed.extend_from_slice(&self.generation.to_be_bytes());
        sealed.extend_from_slice(&nonce);

        let mut body = plaintext.to_vec();
        let aad = Aad::from([&sealed[..HEADER_LEN - NONCE_LEN], context].concat());
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad, &mut body).ok()?;
        sealed.extend_from_slice(&body);

        Some(sealed)
    }

    /// Decrypts the output of [`Secrets::seal_secret`] for this object, with any known generation.
    pub fn open_secret(&self, context: &[u8], sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, SecretError> {
        let (header, body) = sealed.split_at_checked(HEADER_LEN).ok_or(SecretError::Format)?;
        let (magic_and_generation, nonce) = header.split_at(HEADER_LEN - NONCE_LEN);
        let generation_bytes = magic_and_generation.strip_prefix(MAGIC).ok_or(SecretError::Format)?;
        let generation = u64::from_be_bytes(generation_bytes.try_into().map_err(|_| SecretError::Format)?);
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| SecretError::Format)?;
        let key = self.cipher(generation).ok_or(SecretError::Generation(generation))?;

        let mut body = Zeroizing::new(body.to_vec());
        let aad = Aad::from([magic_and_generation, context].concat());
        let length = key.open_in_place(nonce, aad, &mut body).map_err(|_| SecretError::Corrupt)?.len();
        body.truncate(length);

        Ok(body)
    }

    fn cipher(&self, generation: u64) -> Option<LessSafeKey> {
        let bytes = self.data_keys.get(&generation)?;
        Some(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, bytes).ok()?))
    }
}

impl Drop for Secrets {
    fn drop(&mut self) {
        self.ca_key.zeroize();
        self.service_account_key.zeroize();
        for key in self.data_keys.values_mut() {
            key.zeroize();
        }
    }
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secrets(generation {})", self.generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_decrypts_after_rotation_and_only_for_the_same_object() {
        let mut secrets = Secrets::new("key".into(), [1; 32]);
        let old = secrets.seal_secret([9; 12], b"a/b", b"password").unwrap();
        secrets.rotate([2; 32], &BTreeSet::new());
        let new = secrets.seal_secret([8; 12], b"a/b", b"password").unwrap();
        assert_eq!(secrets.open_secret(b"a/b", &old).unwrap().as_slice(), b"password");
        assert_eq!(secrets.open_secret(b"a/b", &new).unwrap().as_slice(), b"password");
        assert_eq!(secrets.open_secret(b"a/c", &new), Err(SecretError::Corrupt));
        assert_eq!((old[11], new[11]), (1, 2), "the generation is in the header");

        let first = Secrets::new("key".into(), [1; 32]);
        assert_eq!(first.open_secret(b"a/b", &new), Err(SecretError::Generation(2)));
        assert!(!old.windows(8).any(|window| window == b"password"));
    }

    #[test]
    fn unused_data_keys_are_dropped_except_the_newest_two() {
        let mut secrets = Secrets::new("key".into(), [1; 32]);
        let first = secrets.seal_secret([9; 12], b"a/b", b"password").unwrap();
        assert_eq!(generation_of(&first), Some(1));
        assert_eq!(generation_of(&first[..20]), None);

        let in_use = BTreeSet::from([1]);
        for byte in 2..=5 {
            secrets.rotate([byte; 32], &in_use);
        }

        let generations = |secrets: &Secrets| secrets.data_keys.keys().copied().collect::<Vec<u64>>();
        assert_eq!(generations(&secrets), [1, 4, 5]);
        assert!(secrets.open_secret(b"a/b", &first).is_ok());

        secrets.rotate([6; 32], &BTreeSet::new());
        assert_eq!(generations(&secrets), [5, 6]);
        assert_eq!(secrets.open_secret(b"a/b", &first), Err(SecretError::Generation(1)));
    }

    #[test]
    fn truncated_and_modified_secrets_are_rejected() {
        let secrets = Secrets::new("key".into(), [1; 32]);
        let sealed = secrets.seal_secret([9; 12], b"a/b", b"password").unwrap();
        for cut in 0..sealed.len() {
            assert!(secrets.open_secret(b"a/b", &sealed[..cut]).is_err());
        }

        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(secrets.open_secret(b"a/b", &changed).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_restored_clusters_secrets_are_read_with_the_old_data_keys() {
        let old = Secrets::new("old ca".into(), [1; 32]);
        let sealed = old.seal_secret([9; 12], b"a/b", b"password").unwrap();
        let mut new = Secrets::new("new ca".into(), [2; 32]);
        new.import_data_keys(&old, [3; 32]);
        assert_eq!(new.ca_key, "new ca");
        assert_eq!(new.generation(), 2);
        assert_eq!(new.open_secret(b"a/b", &sealed).unwrap().as_slice(), b"password");
    }

    #[test]
    fn debug_output_contains_no_secrets() {
        assert_eq!(format!("{:?}", Secrets::new("key".into(), [1; 32])), "Secrets(generation 1)");
    }
}
