//! Secrets of the type `kubernetes.io/service-account-token`: who may write one, and the leader's task that fills
//! them and deletes them with their account.
//!
//! A Secret that holds a token from elsewhere is never changed or deleted.

use std::collections::BTreeMap;

use agent_cluster::keyring::token_key::PublicKey;
use agent_cluster::keyring::trust::Trust;
use agent_cluster::keyring::{self, Ring};
use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_cluster::store::{TransactionBuilder, decode_object};
use agent_cores::timing;
use api::errors::ApiError;
use api::service_accounts::{NAME_ANNOTATION, SECRET_TYPE, UID_ANNOTATION};
use api::typed::{Secret, ServiceAccount};
use api::{Object, keys};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::features;
use raft_store::{Entry, Revision, View};
use tracing::debug;

use super::delete::DeleteOptions;
use super::secret::{is_token_secret, token};
use super::{Objects, Target, write_error};
use crate::access::tokens::claims::Claims;
use crate::access::tokens::issue;
use crate::access::{Attributes, Caller};

/// Naming an account in such a Secret requests a token for it, and so needs the same permission.
pub(super) fn guard(caller: &Caller, old: Option<&Object>, new: &Object) -> Result<(), ApiError> {
    let account = new.annotation(NAME_ANNOTATION);
    if !is_token_secret(new) || old.is_some_and(|old| old.annotation(NAME_ANNOTATION) == account) {
        return Ok(());
    }

    let account = account.unwrap_or_default();
    let permission =
        Attributes::resource("create", "", "serviceaccounts/token").named(new.namespace(), account);
    caller.may(&permission).then_some(()).ok_or_else(|| ApiError::Denied {
        resource: Secret::KIND.resource(),
        name: new.name().into(),
        why: format!(
            "a Secret of the type {SECRET_TYPE} requires permission to create serviceaccounts/token for {account:?}"
        ),
    })
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Keep,
    /// Add a token and the other entries.
    Issue,
    /// Update the other entries.
    Complete,
    Delete,
}

/// `account` is the one that the Secret names.
fn decide(secret: &Object, account: Option<&Object>, keys: &[PublicKey]) -> Action {
    let annotated_uid = secret.annotation(UID_ANNOTATION).filter(|uid| !uid.is_empty());
    let uid = account
        .map(Object::uid)
        .filter(|uid| annotated_uid.is_none_or(|annotated_uid| annotated_uid == *uid));
    // `None` is a Secret without a token, and `Some(None)` one whose token these keys have not signed.
    match token(secret).map(|token| Claims::verified(&token, keys)) {
        _ if secret.is_deleting() => Action::Keep,
        None if uid.is_some() => Action::Issue,
        // It names this cluster's account by UID, so the token is from before a restore or a rotation.
        Some(None) if uid.is_some() && uid == annotated_uid => Action::Issue,
        Some(Some(Claims::Secret(claims)))
            if (claims.namespace.as_str(), claims.secret.as_str()) == (secret.namespace(), secret.name()) =>
        {
            if uid == Some(claims.account_uid.as_str()) {
                Action::Complete
            } else {
                Action::Delete
            }
        }
        _ => Action::Keep,
    }
}

/// Runs until the store stops.
pub async fn run(objects: Objects) {
    let mut leadership = objects.store.leadership();
    while leadership.wait_for(|state| state.epoch.is_some()).await.is_ok() {
        tokio::select! {
            () = lead(&objects) => return,
            _ = leadership.wait_for(|state| state.epoch.is_none()) => {}
        }
    }
}

/// What a Secret was reconciled with.
struct Reconciled {
    account_key: String,
    account_revision: Option<Revision>,
}

async fn lead(objects: &Objects) {
    let kinds = [Secret::KIND, ServiceAccount::KIND];
    let mut changes = objects.store.subscribe().kinds(&kinds).key(keyring::KEYRING_KEY).membership();
    let mut secrets = ObjectCache::of(Secret::KIND, |secret| {
        secret.resource_version().filter(|_| is_token_secret(secret)).map(String::from)
    });
    let mut reconciled_secrets: BTreeMap<Key, Reconciled> = BTreeMap::new();
    let mut reconciled_trust = None;

    loop {
        let view = changes.view();
        let trust = Trust::stored(&view);
        if trust != reconciled_trust {
            reconciled_secrets.clear();
            reconciled_trust = trust;
        }

        let mut has_failed = false;
        secrets.advance_to(&view, |key, _, _| {
            reconciled_secrets.remove(key);
        });
        reconciled_secrets
            .retain(|_, record| revision(&view, &record.account_key) == record.account_revision);

        for (key, _) in secrets.entries().filter(|_| view.version() >= features::ACCESS_CONTROL) {
            let Some(entry) = view.get(key).filter(|_| !reconciled_secrets.contains_key(key)) else {
                continue;
            };
            match reconcile(objects, &view, entry).await {
                Ok(record) => {
                    reconciled_secrets.insert(key.clone(), record);
                }
                Err(error) => {
                    debug!(key = %String::from_utf8_lossy(key), %error, "cannot reconcile a token Secret");
                    has_failed = true;
                }
            }
        }

        drop(view);
        if has_failed {
            let _ = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), changes.changed()).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

fn revision(view: &View, key: &str) -> Option<Revision> {
    view.get(key.as_bytes()).map(Entry::mod_revision)
}

async fn reconcile(objects: &Objects, view: &View, entry: &Entry) -> Result<Reconciled, ApiError> {
    let no_key = || ApiError::Unavailable("the keyring has no signing key yet".into());
    let ring = Ring::from_view(view).filter(|ring| ring.token_key().is_some()).ok_or_else(no_key)?;
    let cipher = objects.cipher(Secret::KIND).await?;
    let secret = cipher.read(entry)?;
    let target = Target { kind: Secret::KIND, namespace: secret.namespace(), name: secret.name() };
    let name = secret.annotation(NAME_ANNOTATION).unwrap_or_default();
    let account_key = keys::object(ServiceAccount::KIND, target.namespace, name);

    let account = view.get(account_key.as_bytes()).map(decode_object).transpose()?;
    match (decide(&secret, account.as_ref(), &ring.accepted_token_keys()), account) {
        (Action::Delete, _) => {
            let resource_version = secret.resource_version().map(String::from);
            objects.delete(target, &DeleteOptions { resource_version, ..DeleteOptions::default() }).await?;
        }
        (action @ (Action::Issue | Action::Complete), Some(account)) => {
            let mut filled_secret = secret.clone();
            filled_secret.set_annotation(UID_ANNOTATION, account.uid());

            let mut set_entry = |key, text: &str| {
                Secret::edit(&mut filled_secret).data().key(key).set(&STANDARD.encode(text))
            };
            set_entry("ca.crt", &Trust::current(&objects.keys.cluster, view).roots());
            set_entry("namespace", target.namespace);

            if action == Action::Issue {
                set_entry(
                    "token",
                    &issue::sign(&objects.keys, &ring, &Claims::of_secret(target.name, &account))?,
                );
            }

            if filled_secret != secret {
                api::managed::system::record(
                    target.kind,
                    &secret,
                    &mut filled_secret,
                    agent_cluster::clock::agreed(),
                );
                let plan = TransactionBuilder::new().expect_unchanged(&target.key(), Some(entry));
                let plan = plan.put(&target.key(), cipher.seal(&filled_secret.without_resource_version()));
                objects.store.transact(plan.build(), None).await.map_err(write_error)?;
            }
        }
        _ => {}
    }

    Ok(Reconciled { account_revision: revision(view, &account_key), account_key })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use agent_cluster::identity::pki;
    use agent_cluster::keyring::token_key::TokenKey;

    #[test]
    fn only_a_token_of_this_cluster_is_completed_or_deleted() {
        let [key, foreign_key] = [(); 2].map(|()| TokenKey::from_pem(&pki::new_key().unwrap()).unwrap());
        let account = |uid: &str| Object(json!({"metadata": {"namespace": "n", "name": "a", "uid": uid}}));
        let signed = |key, secret| Claims::of_secret(secret, &account("1")).sign(key).unwrap();
        for (token, annotated_uid, account_uid, expected) in [
            (String::new(), "", Some("1"), Action::Issue),
            (String::new(), "1", Some("1"), Action::Issue),
            (String::new(), "2", Some("1"), Action::Keep),
            (String::new(), "1", None, Action::Keep),
            (signed(&key, "s"), "1", Some("1"), Action::Complete),
            (signed(&key, "s"), "1", None, Action::Delete),
            (signed(&key, "s"), "2", Some("2"), Action::Delete),
            (signed(&key, "other"), "1", None, Action::Keep),
            (signed(&foreign_key, "s"), "1", None, Action::Keep),
            (signed(&foreign_key, "s"), "", Some("1"), Action::Keep),
            (signed(&foreign_key, "s"), "1", Some("1"), Action::Issue),
        ] {
            let metadata =
                json!({"namespace": "n", "name": "s", "annotations": {UID_ANNOTATION: annotated_uid}});
            let data = json!({"token": STANDARD.encode(token)});
            let secret = Object(
                json!({"apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE, "metadata": metadata, "data": data}),
            );
            let action = decide(&secret, account_uid.map(account).as_ref(), &[key.public()]);
            assert_eq!(action, expected, "{annotated_uid:?} {account_uid:?}");
        }
    }
}
