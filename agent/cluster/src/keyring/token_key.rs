//! The ECDSA P-256 key that signs service account tokens. Its private part is in the keyring's secrets, and its
//! public part next to them in plain text.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::clock;
use crate::identity::pki;

/// The algorithm's name in RFC 7518.
pub const ALGORITHM: &str = "ES256";

/// The private key.
pub struct TokenKey(EcdsaKeyPair);

impl TokenKey {
    pub fn from_pem(pem: &str) -> Option<TokenKey> {
        let der = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok()?);
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = clock::secure_random();
        EcdsaKeyPair::from_pkcs8(algorithm, der.secret_pkcs8_der(), &random).ok().map(TokenKey)
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.public_key().as_ref().to_vec())
    }

    pub fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        Some(self.0.sign(&clock::secure_random(), message).ok()?.as_ref().to_vec())
    }
}

/// The public key, as an uncompressed point: the byte 4, then both coordinates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    pub fn from_hex(text: &str) -> Option<PublicKey> {
        pki::from_hex(text).filter(|point| point.len() == 65).map(PublicKey)
    }

    pub fn to_hex(&self) -> String {
        pki::hex(&self.0)
    }

    pub fn id(&self) -> String {
        URL_SAFE_NO_PAD.encode(Sha256::digest(&self.0))
    }

    pub fn is_valid_signature(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &self.0).verify(message, signature).is_ok()
    }

    /// The key in the form of RFC 7517.
    pub fn jwk(&self) -> Value {
        let [x, y] = [&self.0[1..33], &self.0[33..]].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        json!({"use": "sig", "kty": "EC", "kid": self.id(), "crv": "P-256", "alg": ALGORITHM, "x": x, "y": y})
    }
}
