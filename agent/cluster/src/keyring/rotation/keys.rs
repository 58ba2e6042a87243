//! Applies a [`KeyChange`] to the CA and the token key in the keyring's secrets.

use zeroize::Zeroizing;

use super::phases::KeyChange;
use crate::identity::pki::{self, Authority, PkiError};
use crate::keyring::secrets::{Secrets, SigningKeys};
use crate::keyring::token_key::TokenKey;
use crate::keyring::trust::{Overlap, Trust};

#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error("the keyring lacks a key that this phase needs: the keyring was modified")]
    Missing,
}

/// `trust` describes `secrets` before the change. A new CA is called `name`, which must differ from its predecessor's.
pub fn apply(change: KeyChange, secrets: &mut Secrets, trust: Trust, name: &str) -> Result<(), KeyError> {
    let serial = trust.serial + 1;

    let (authority, overlap) = match change {
        KeyChange::Publish => {
            let (authority, keys) = generate(name)?;
            let token_key = public_token_key(Some(&keys.service_account_key))?;
            secrets.next_keys = Some(keys);
            (trust.authority, Some(Overlap::Next { authority, token_key }))
        }
        KeyChange::Switch => switch(secrets, trust)?,
        KeyChange::Retire => (trust.authority, None),
        KeyChange::Replace => {
            let (authority, keys) = generate(name)?;
            secrets.sign_with(keys);
            (authority, None)
        }
    };

    secrets.trust = Some(Trust { serial, authority, overlap });
    Ok(())
}

/// The old CA's last signature certifies the new one. Its private key is then dropped.
fn switch(secrets: &mut Secrets, trust: Trust) -> Result<(String, Option<Overlap>), KeyError> {
    let Some(Overlap::Next { authority, .. }) = trust.overlap else { return Err(KeyError::Missing) };
    let keys = secrets.next_keys.take().ok_or(KeyError::Missing)?;

    let old = Authority { certificate: trust.authority.clone(), key: secrets.ca_key.clone() };
    let new = Authority { certificate: authority.clone(), key: keys.ca_key.clone() };
    let previous = Overlap::Previous {
        authority: trust.authority,
        token_key: public_token_key(secrets.service_account_key.as_deref())?,
        cross_certificate: old.cross_sign(&new)?,
    };

    secrets.sign_with(keys);
    Ok((authority, Some(previous)))
}

/// A CA's certificate, with its key and a token key.
fn generate(name: &str) -> Result<(String, SigningKeys), PkiError> {
    let authority = Authority::create(name)?;
    let token_key = Zeroizing::new(pki::new_key()?);
    let keys = SigningKeys { ca_key: authority.key.clone(), service_account_key: token_key.to_string() };

    Ok((authority.certificate.clone(), keys))
}

fn public_token_key(pem: Option<&str>) -> Result<String, KeyError> {
    let key = pem.and_then(TokenKey::from_pem).ok_or(KeyError::Missing)?;
    Ok(key.public().to_hex())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use jiff::Timestamp;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::keyring::token_key::PublicKey;
    use crate::keyring::{Ring, random_key_bytes};
    use agent_cores::voters::SealKeys;

    const NOW_S: u64 = 1_800_000_000;

    #[derive(Clone)]
    struct State {
        secrets: Secrets,
        trust: Trust,
    }

    impl State {
        fn new() -> State {
            let authority = Authority::create("00000000").unwrap();
            let mut secrets = Secrets::new(authority.key.clone(), [1; 32]);
            secrets.ensure_token_key();
            State { secrets, trust: Trust::initial(&authority.certificate) }
        }

        fn after(&self, change: KeyChange) -> State {
            let mut secrets = self.secrets.clone();
            let name = format!("{:08x}", self.trust.serial + 1);
            apply(change, &mut secrets, self.trust.clone(), &name).unwrap();
            State { trust: secrets.trust.clone().unwrap(), secrets }
        }

        fn ring(&self) -> Ring {
            Ring::seal("c", &self.secrets, &SealKeys::new(), None, random_key_bytes).unwrap()
        }

        fn token_key(&self) -> PublicKey {
            self.ring().token_key().unwrap()
        }

        fn node_chain(&self) -> String {
            let authority =
                Authority { certificate: self.trust.authority.clone(), key: self.secrets.ca_key.clone() };
            assert!(authority.has_matching_key().unwrap());

            let request = pki::signing_request(&pki::new_key().unwrap()).unwrap();
            let now = Timestamp::from_second(NOW_S as i64).unwrap();
            let certificate = authority.sign_member(&request, "a", &[], now, Duration::from_secs(60));
            certificate.unwrap() + self.trust.intermediates()
        }

        /// Whether a client with this state's CAs accepts a node and a token of the other state.
        fn accepts(&self, other: &State) -> [bool; 2] {
            let has_token_key = self.ring().accepted_token_keys().contains(&other.token_key());
            [verifies(&self.trust.roots(), &other.node_chain()), has_token_key]
        }
    }

    fn verifies(roots: &str, chain: &str) -> bool {
        let provider = portable::tls::provider();
        let roots = Arc::new(pki::root_store(roots).unwrap());
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build().unwrap();

        let chain = pki::certificates_der(chain);
        let name = pki::SERVER_NAME.try_into().unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW_S));
        verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], now).is_ok()
    }

    /// The states before a rotation, and after each of its changes.
    fn rotation(first: State) -> [State; 4] {
        let published = first.after(KeyChange::Publish);
        let switched = published.after(KeyChange::Switch);
        let retired = switched.after(KeyChange::Retire);
        [first, published, switched, retired]
    }

    #[test]
    fn neighbouring_phases_accept_each_other() {
        let [.., rotated] = rotation(State::new());

        for states in [rotation(State::new()), rotation(rotated)] {
            for pair in states.windows(2) {
                assert_eq!([pair[0].accepts(&pair[1]), pair[1].accepts(&pair[0])], [[true; 2]; 2]);
                assert_eq!(pair[1].trust.serial, pair[0].trust.serial + 1);
            }
        }
    }

    #[test]
    fn a_client_of_the_old_ca_works_until_the_rotation_is_finished() {
        let [first, published, switched, retired] = rotation(State::new());
        assert!(verifies(&first.trust.roots(), &switched.node_chain()));
        assert!(verifies(switched.trust.oldest_root(), &published.node_chain()));

        assert_eq!([first.accepts(&retired), retired.accepts(&first)], [[false; 2]; 2]);
    }

    #[test]
    fn replaced_keys_share_nothing_with_any_earlier_phase() {
        let states = rotation(State::new());

        for current in &states {
            let replaced = current.after(KeyChange::Replace);
            assert!(replaced.secrets.next_keys.is_none());

            for earlier in &states {
                assert_eq!([replaced.accepts(earlier), earlier.accepts(&replaced)], [[false; 2]; 2]);
            }
        }
    }

    #[test]
    fn a_node_renews_its_certificate_at_the_switch_and_at_the_end() {
        let states = rotation(State::new());
        let is_kept = |pair: &[State]| pair[1].trust.is_current_chain(&pair[0].node_chain());

        assert_eq!(Vec::from_iter(states.windows(2).map(is_kept)), [true, false, false]);
        assert!(states.iter().all(|state| state.trust.is_current_chain(&state.node_chain())));
    }

    #[test]
    fn a_keyring_that_was_never_rotated_has_no_new_fields() {
        let fields = |value: serde_json::Value| Vec::from_iter(value.as_object().unwrap().keys().cloned());
        let state = State::new();

        assert_eq!(fields(serde_json::json!(state.ring())).len(), 5);
        assert_eq!(fields(serde_json::json!(state.secrets)).len(), 4);
    }

    #[test]
    fn no_private_key_is_public_or_given_to_an_observer() {
        for state in rotation(State::new()) {
            let shared = serde_json::json!([state.ring(), state.secrets.only_data_keys()]);
            assert!(!shared.to_string().contains("PRIVATE KEY"));
        }
    }

    #[test]
    fn a_switch_needs_published_keys() {
        let State { mut secrets, trust } = State::new();
        assert!(matches!(apply(KeyChange::Switch, &mut secrets, trust, "a"), Err(KeyError::Missing)));
    }
}
