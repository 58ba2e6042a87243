//! Encrypts data to a node's long-lived key with X25519, HKDF-SHA256 and ChaCha20-Poly1305
//! (docs/formats/keyring.md).
//!
//! The caller provides the randomness. Every call needs a fresh ephemeral key: the fixed nonce is safe only
//! then.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

/// The first byte of sealed data.
const VERSION: u8 = 1;
const SALT: &[u8] = b"skein seal 1";
const KEY_LEN: usize = 32;
/// The length of the header: the version and the ephemeral key.
const HEADER_LEN: usize = 1 + KEY_LEN;

/// A public sealing key.
pub type SealPublic = [u8; KEY_LEN];

/// A private sealing key. Wiped on drop.
#[derive(Clone)]
pub struct SealKey(StaticSecret);

impl SealKey {
    pub fn from_bytes(bytes: [u8; KEY_LEN]) -> SealKey {
        SealKey(StaticSecret::from(bytes))
    }

    pub fn to_bytes(&self) -> Zeroizing<[u8; KEY_LEN]> {
        Zeroizing::new(self.0.to_bytes())
    }

    pub fn public(&self) -> SealPublic {
        PublicKey::from(&self.0).to_bytes()
    }

    /// The secret that only this key and the owner of `other` can compute. `other` must be [valid](is_valid).
    pub fn shared_with(&self, other: &SealPublic) -> Zeroizing<[u8; KEY_LEN]> {
        Zeroizing::new(self.0.diffie_hellman(&PublicKey::from(*other)).to_bytes())
    }
}

impl std::fmt::Debug for SealKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SealKey")
    }
}

/// Whether data can be sealed to this key. Low-order keys yield the same shared secret for everyone.
pub fn is_valid(to: &SealPublic) -> bool {
    StaticSecret::from([1; KEY_LEN]).diffie_hellman(&PublicKey::from(*to)).was_contributory()
}

/// Seals data to `to`. `ephemeral` must be 32 bytes that were never used before, and opening requires the
/// same `context`. `None` if the public key is invalid.
pub fn seal(to: &SealPublic, ephemeral: [u8; KEY_LEN], context: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
    let ephemeral = StaticSecret::from(ephemeral);
    let sender = PublicKey::from(&ephemeral).to_bytes();

    let shared_secret = ephemeral.diffie_hellman(&PublicKey::from(*to));
    if !shared_secret.was_contributory() {
        return None;
    }

    let key = derive_key(shared_secret.as_bytes(), &sender, to, context)?;
    let mut sealed = Vec::with_capacity(HEADER_LEN + plaintext.len() + CHACHA20_POLY1305.tag_len());
    sealed.push(VERSION);
    sealed.extend_from_slice(&sender);

    let mut body = plaintext.to_vec();
    key.seal_in_place_append_tag(fixed_nonce(), Aad::from(&sealed[..HEADER_LEN]), &mut body).ok()?;
    sealed.extend_from_slice(&body);

    Some(sealed)
}

/// Opens data that was sealed to this key with this context. `None` for anything else.
pub fn open(recipient: &SealKey, context: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (header, body) = sealed.split_at_checked(HEADER_LEN)?;
    let (version, sender) = header.split_first()?;
    if *version != VERSION {
        return None;
    }

    let sender: SealPublic = sender.try_into().ok()?;
    let shared_secret = recipient.0.diffie_hellman(&PublicKey::from(sender));
    if !shared_secret.was_contributory() {
        return None;
    }

    let key = derive_key(shared_secret.as_bytes(), &sender, &recipient.public(), context)?;
    let mut body = Zeroizing::new(body.to_vec());
    let length = key.open_in_place(fixed_nonce(), Aad::from(header), &mut body).ok()?.len();
    body.truncate(length);

    Some(body)
}

fn derive_key(
    shared_secret: &[u8],
    sender: &SealPublic,
    to: &SealPublic,
    context: &[u8],
) -> Option<LessSafeKey> {
    let info = [sender.as_slice(), to.as_slice(), context];
    let extracted = Salt::new(HKDF_SHA256, SALT).extract(shared_secret);
    let expanded = extracted.expand(&info, &CHACHA20_POLY1305).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(expanded)))
}

/// A fixed nonce is safe because each key is derived from a fresh ephemeral key and used once.
fn fixed_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_requires_the_recipients_key_and_the_same_context() {
        let key = SealKey::from_bytes([1; 32]);
        let other = SealKey::from_bytes([2; 32]);
        let sealed = seal(&key.public(), [3; 32], b"here", b"secret").unwrap();
        assert_eq!(open(&key, b"here", &sealed).unwrap().as_slice(), b"secret");
        assert!(open(&other, b"here", &sealed).is_none());
        assert!(open(&key, b"there", &sealed).is_none());
        assert!(!sealed.windows(6).any(|window| window == b"secret"));
    }

    #[test]
    fn truncated_and_modified_data_is_rejected() {
        let key = SealKey::from_bytes([1; 32]);
        let sealed = seal(&key.public(), [3; 32], b"", b"secret").unwrap();
        for cut in 0..sealed.len() {
            assert!(open(&key, b"", &sealed[..cut]).is_none());
        }

        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(open(&key, b"", &changed).is_none(), "byte {at}");
        }
    }

    #[test]
    fn a_low_order_public_key_is_rejected() {
        assert!(seal(&[0; 32], [3; 32], b"", b"secret").is_none());
        assert!(!is_valid(&[0; 32]) && is_valid(&SealKey::from_bytes([1; 32]).public()));
    }
}
