//! Encrypts Secrets at rest (docs/formats/keyring.md).
//!
//! The data is encrypted, and so are the annotations, because clients copy the data into them, and the managed
//! fields, which name its keys. Other metadata stays readable, so owner references, selectors and deletion work
//! without the key.

use agent_cluster::clock;
use agent_cluster::keyring::data_keys::{DataKeys, SEALED_FIELD, is_encrypted};
use agent_cluster::store::decode_object;
use api::errors::ApiError;
use api::kinds::Kind;
use api::{Object, keys};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_store::{Entry, View};
use serde_json::{Map, Value, json};
use tracing::warn;

use super::{Objects, secret};
use crate::access::tokens::claims::{self, Claims, DIGEST_FIELD};

/// The annotation that marks, in lists, an object that cannot be decrypted.
const UNREADABLE_ANNOTATION: &str = "skein.dev/unreadable";

/// Decrypts and encrypts the stored objects of a kind. Most kinds are not encrypted and need no keys.
#[derive(Clone, Debug, Default)]
pub struct Cipher(Option<DataKeys>);

impl Objects {
    pub async fn cipher(&self, kind: &Kind) -> Result<Cipher, ApiError> {
        if !is_encrypted(kind) {
            return Ok(Cipher::default());
        }

        let keys = self.keys.data_keys().await;
        keys.map(|keys| Cipher(Some(keys))).map_err(|error| ApiError::Unavailable(error.to_string()))
    }
}

impl Cipher {
    /// The object of an entry, with its revision.
    pub fn read(&self, entry: &Entry) -> Result<Object, ApiError> {
        self.open(decode_object(entry)?)
    }

    /// For lists: an object that cannot be decrypted is annotated instead of failing the whole list.
    pub fn read_for_list(&self, entry: &Entry) -> Result<Object, ApiError> {
        let object = decode_object(entry)?;
        Ok(self.open(object.clone()).unwrap_or_else(|error| {
            let mut redacted_object = object;
            redacted_object.0.as_object_mut().map(|map| (map.remove(SEALED_FIELD), map.remove(DIGEST_FIELD)));
            redacted_object.set_annotation(UNREADABLE_ANNOTATION, &error.to_string());
            redacted_object
        }))
    }

    pub fn open(&self, mut object: Object) -> Result<Object, ApiError> {
        let (Some(keys), Some(map)) = (&self.0, object.0.as_object_mut()) else { return Ok(object) };
        let Some(ciphertext) = map.remove(SEALED_FIELD) else { return Ok(object) };

        map.remove(DIGEST_FIELD);
        let key = associated_data(&object);
        let ciphertext = STANDARD.decode(ciphertext.as_str().unwrap_or("")).unwrap_or_else(|_| {
            warn!(%key, "the encrypted content of a stored object is not valid base64");
            Vec::new()
        });

        let plaintext = keys.open_secret(key.as_bytes(), &ciphertext);
        let plaintext = plaintext.map_err(|error| {
            let name = format!("{}/{}", object.namespace(), object.name());
            ApiError::Internal(format!(
                "the content of {name} cannot be read: {error}. Delete it and create it again"
            ))
        })?;

        let parts: Map<String, Value> = serde_json::from_slice(&plaintext).unwrap_or_else(|error| {
            // The error's message may quote the content.
            warn!(%key, category = ?error.classify(), "skipping decrypted content that cannot be decoded");
            Map::new()
        });

        for (name, part) in parts {
            match name.as_str() {
                "annotations" | "managedFields" => object.metadata_mut().insert(name, part),
                _ => object.0.as_object_mut().and_then(|map| map.insert(name, part)),
            };
        }

        Ok(object)
    }

    /// The stored form of an object.
    pub fn seal(&self, object: &Object) -> Vec<u8> {
        let Some(keys) = &self.0 else { return object.to_vec() };
        let mut stored_object = object.clone();
        let mut parts = Map::new();
        for name in ["annotations", "managedFields"] {
            parts.extend(stored_object.metadata_mut().remove_entry(name));
        }

        let data = stored_object.0.as_object_mut().and_then(|map| map.remove("data"));
        parts.extend(data.map(|part| ("data".into(), part)));

        let plaintext = zeroize::Zeroizing::new(json!(parts).to_string());
        let mut nonce = [0; 12];
        clock::fill_random(&mut nonce);

        // Fails only if the current generation's key is missing, and a keyring always has it.
        let ciphertext = keys.seal_secret(nonce, associated_data(object).as_bytes(), plaintext.as_bytes());
        stored_object.0[SEALED_FIELD] = json!(STANDARD.encode(ciphertext.unwrap_or_default()));

        if let Some(token) = secret::token(object).filter(|token| Claims::unverified(token).is_some()) {
            stored_object.0[DIGEST_FIELD] = claims::digest(&token).into();
        }

        stored_object.to_vec()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn is_outdated(&self, view: &View) -> bool {
        self.0.as_ref().is_some_and(|keys| keys.are_outdated(view))
    }
}

/// The object's key in the store, which binds the ciphertext to this object.
fn associated_data(object: &Object) -> String {
    let kind = Kind::of(object.api_version(), object.kind());
    kind.map(|kind| keys::object(kind, object.namespace(), object.name())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use agent_cluster::keyring::Secrets;
    use agent_cluster::keyring::data_keys::generations_in_use;

    fn test_cipher(byte: u8) -> Cipher {
        Cipher(Some(DataKeys::new(&Secrets::new("ca".into(), [byte; 32]))))
    }

    fn secret(name: &str) -> Object {
        let metadata = json!({"namespace": "n", "name": name, "labels": {"a": "b"}, "annotations": {"last": "aHVudGVyMg=="},
            "managedFields": [{"fieldsV1": {"f:metadata": {"f:annotations": {"f:last": {}}}}}]});
        Object(
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "Opaque", "data": {"p": "aHVudGVyMg=="}}),
        )
    }

    #[test]
    fn a_stored_secret_reveals_only_its_identifying_metadata() {
        let stored = test_cipher(1).seal(&secret("s"));
        let text = String::from_utf8(stored.clone()).unwrap();
        assert!(text.contains("\"labels\":{\"a\":\"b\"}") && text.contains("Opaque"), "{text}");
        assert!(!text.contains("aHVudGVyMg") && !text.contains("hunter2") && !text.contains("last"));

        let entry = Object::from_slice(&stored).unwrap();
        assert_eq!(test_cipher(1).open(entry.clone()).unwrap(), secret("s"));
        assert!(
            test_cipher(2)
                .open(entry.clone())
                .unwrap_err()
                .to_string()
                .contains("Delete it and create it again")
        );

        let mut renamed_secret = entry;
        renamed_secret.set(&["metadata", "name"], json!("t"));
        assert!(test_cipher(1).open(renamed_secret).is_err(), "it does not decrypt as another object");
    }

    #[test]
    fn a_list_shows_an_undecryptable_secret_without_its_content() {
        let stored = test_cipher(1).seal(&secret("s"));
        let view = agent_cluster::testing::view(&[("o/core/secrets/n/s".into(), stored)]);
        let entry = view.get(b"o/core/secrets/n/s").unwrap();
        let listed_secret = test_cipher(2).read_for_list(entry).unwrap();
        assert!(
            listed_secret.annotation(UNREADABLE_ANNOTATION).is_some()
                && listed_secret.0.get("data").is_none()
        );
        assert_eq!(generations_in_use(&view), BTreeSet::from([1]));
    }
}
