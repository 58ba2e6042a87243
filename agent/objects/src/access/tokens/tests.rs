//! Issues tokens and verifies them against a store.

use agent_cluster::keyring::token_key::TokenKey;
use agent_cluster::keyring::{self, Ring, Secrets};
use agent_cluster::store::TransactionBuilder;
use agent_cluster::testing::Bed;
use agent_cores::voters::SealKeys;
use api::Object;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use raft_store::Op;
use serde_json::json;

use super::claims::{Claims, DIGEST_FIELD, ISSUER, Reference, digest};
use super::issue::{BoundKind, TokenSpec};
use super::verify::{Rejection, Verifier};
use super::*;

/// The service account, pod, Secret and node are all named `a`.
struct Fixture {
    bed: Bed,
    key: TokenKey,
    verifier: Verifier,
}

fn new_key() -> (TokenKey, Vec<u8>) {
    let mut secrets = Secrets::new(String::new(), [1; 32]);
    secrets.ensure_token_key();
    let ring = Ring::seal("c", &secrets, &SealKeys::new(), None, keyring::random_key_bytes).unwrap();
    let key = TokenKey::from_pem(secrets.service_account_key.as_ref().unwrap()).unwrap();
    (key, serde_json::to_vec(&ring).unwrap())
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn spec(kind: Option<BoundKind>, lifetime_s: i64) -> TokenSpec {
    let bound_to = kind.map(|kind| (kind, Reference { name: "a".into(), uid: String::new() }));
    let audiences = vec![ISSUER.into()];
    TokenSpec { namespace: "default".into(), account: "a".into(), audiences, lifetime_s, bound_to }
}

impl Fixture {
    fn new() -> Fixture {
        let (key, ring) = new_key();
        let mut fixture = Fixture { bed: Bed::new(&["a"]), key, verifier: Verifier::default() };
        fixture.bed.write(vec![Op::Put { key: keyring::KEYRING_KEY.into(), value: ring.into() }]);

        for kind in ["ServiceAccount", "Secret", "Pod"] {
            fixture.create(kind);
        }

        fixture
    }

    fn create(&mut self, kind: &str) -> Object {
        let spec = json!({"serviceAccountName": "a", "nodeName": "a"});
        self.bed.create(kind, json!({"metadata": {"name": "a"}, "spec": spec}))
    }

    fn token(&self, spec: &TokenSpec) -> String {
        spec.claims(&self.bed.view(), at(0), "id".into()).unwrap().sign(&self.key).unwrap()
    }

    fn check(&self, token: &str, second: i64) -> Result<(), Rejection> {
        self.verifier.verify(token, &self.bed.view(), at(second)).map(drop)
    }
}

#[test]
fn a_token_ends_with_its_account_and_its_bound_object() {
    for (bound, kind) in [
        (None, "ServiceAccount"),
        (Some(BoundKind::Pod), "ServiceAccount"),
        (Some(BoundKind::Pod), "Pod"),
        (Some(BoundKind::Secret), "Secret"),
        (Some(BoundKind::Node), "Node"),
    ] {
        let mut fixture = Fixture::new();
        let token = fixture.token(&spec(bound, 600));
        assert_eq!(fixture.check(&token, 0), Ok(()));

        fixture.bed.change(kind, "a", |object| {
            object.set(&["metadata", "deletionTimestamp"], json!("1970-01-01T00:00:30Z"))
        });
        let gone = Err(Rejection::Gone(kind));
        assert_eq!([fixture.check(&token, 90), fixture.check(&token, 91)], [Ok(()), gone]);

        let recreated = fixture.create(kind);
        assert_eq!(fixture.check(&token, 0), gone);

        fixture.bed.remove(&recreated);
        assert_eq!(fixture.check(&token, 0), gone);
    }
}

#[test]
fn only_an_automounted_token_outlasts_its_requested_lifetime() {
    let fixture = Fixture::new();
    let automounted = spec(Some(BoundKind::Pod), 3607);
    assert_eq!(fixture.check(&fixture.token(&automounted), 300 * 86_400), Ok(()));

    let foreign = TokenSpec { audiences: vec!["vault".into()], ..automounted };
    for spec in [spec(None, 3607), spec(Some(BoundKind::Pod), 3608), foreign] {
        let token = fixture.token(&spec);
        assert_eq!(
            [fixture.check(&token, 3607), fixture.check(&token, 3700)],
            [Ok(()), Err(Rejection::Expired)]
        );
    }
}

#[test]
fn a_secrets_token_is_valid_while_the_secret_holds_it() {
    let mut fixture = Fixture::new();
    let claims = Claims::of_secret("a", &fixture.bed.get("ServiceAccount", "a").unwrap());
    let [old, new] = [(); 2].map(|()| claims.sign(&fixture.key).unwrap());
    for (current_token, replaced_token) in [(&old, &new), (&new, &old)] {
        fixture.bed.change("Secret", "a", |secret| secret.0[DIGEST_FIELD] = digest(current_token).into());
        assert_eq!(fixture.check(current_token, 1 << 35), Ok(()));
        assert_eq!(fixture.check(replaced_token, 0), Err(Rejection::Gone("Secret")));
    }
}

#[test]
fn truncated_modified_unsigned_and_foreign_tokens_are_rejected() {
    let mut fixture = Fixture::new();
    let token = fixture.token(&spec(None, 600));
    let first = fixture.verifier.verify(&token, &fixture.bed.view(), at(0)).unwrap();
    let second = fixture.verifier.verify(&token, &fixture.bed.view(), at(0)).unwrap();
    assert!(Arc::ptr_eq(&first, &second), "the signature is verified once");

    let payload = token.split('.').nth(1).unwrap();
    let mut invalid_tokens = vec![format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#))];
    for at in (0..token.len()).step_by(13) {
        let replacement = if token[at..].starts_with('A') { "B" } else { "A" };
        invalid_tokens
            .extend([token[..at].to_string(), [&token[..at], replacement, &token[at + 1..]].concat()]);
    }

    for token in invalid_tokens {
        assert_eq!(fixture.check(&token, 0), Err(Rejection::Signature), "{token}");
    }

    fixture.bed.write(vec![Op::Put { key: keyring::KEYRING_KEY.into(), value: new_key().1.into() }]);
    assert_eq!(fixture.check(&token, 0), Err(Rejection::Signature));
}

#[test]
fn a_request_must_match_its_objects() {
    let mut fixture = Fixture::new();
    fixture.bed.create("ServiceAccount", json!({"metadata": {"name": "b"}}));

    let of_pod = spec(Some(BoundKind::Pod), 600);
    let bound =
        |name: &str, uid: &str| Some((BoundKind::Pod, Reference { name: name.into(), uid: uid.into() }));
    for (spec, code) in [
        (TokenSpec { account: "b".into(), ..of_pod.clone() }, 400),
        (TokenSpec { account: "c".into(), ..of_pod.clone() }, 404),
        (TokenSpec { bound_to: bound("b", ""), ..of_pod.clone() }, 404),
        (TokenSpec { bound_to: bound("a", "other"), ..of_pod.clone() }, 409),
        (spec(None, 599), 422),
        (spec(None, i64::MAX), 422),
    ] {
        let error = spec.claims(&fixture.bed.view(), at(0), String::new()).unwrap_err();
        assert_eq!(error.code_and_reason().0, code, "{spec:?}");
    }
}

#[tokio::test]
async fn a_node_that_may_lag_does_not_call_a_token_invalid() {
    let fixture = Fixture::new();
    let token = fixture.token(&spec(Some(BoundKind::Pod), 1 << 32));
    let lagging_node = agent_cluster::store::testing::joining_store("tokens-lagging");
    assert_eq!(
        Tokens::new(lagging_node.store.clone()).verify(&token).await.err(),
        Some(Rejection::Unconfirmed)
    );

    let current_node = agent_cluster::store::testing::single_node_store("tokens-current").await;
    let tokens = Tokens::new(current_node.store.clone());
    let view = fixture.bed.view();
    assert_eq!(tokens.verify(&token).await.err(), Some(Rejection::NoKey));
    let copy = |plan: TransactionBuilder, entry: &raft_store::Entry| {
        plan.put(str::from_utf8(entry.key()).unwrap(), entry.value())
    };
    let plan = view.prefix(b"o/", None).chain(view.prefix(b"k/", None)).fold(TransactionBuilder::new(), copy);
    current_node.store.transact(plan.build(), None).await.unwrap();
    assert_eq!(tokens.verify(&token).await.unwrap().user.name, "system:serviceaccount:default:a");
}
