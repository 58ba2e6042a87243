//! The records that make client certificates revocable (docs/security/users.md).
//!
//! A certificate authenticates only while its record exists, and the record holds its groups. Records are not API
//! objects, so no role can write one. The exception is a legacy certificate: an administrator's from before cluster
//! version 5, which has no record. These can only be revoked together.

pub mod adoption;
pub mod expiry;
pub mod renewal;

use std::time::Duration;

use agent_cluster::store::{Store, TransactError, TransactionBuilder, read_json, read_object};
use agent_cores::timing;
use api::skein_v1::{CredentialInfo, LEGACY_CREDENTIALS};
use api::{keys, typed};
use control::features;
use raft_store::{Entry, View};
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::{MASTERS, User};

/// The prefix of the records; the ID follows. A record with the ID `legacy` means that those are revoked.
pub const PREFIX: &str = "u/";
pub const MAX_GROUPS: usize = 32;
/// The limit for the name of a user or group.
pub const MAX_NAME_BYTES: usize = 253;
/// The key of [`User::extra`] under which Kubernetes identifies a credential.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// The hex digits of a certificate's fingerprint that form its ID.
const ID_DIGITS: usize = 16;
/// How long a certificate that is valid in the local state waits for the leader's confirmation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of records that storing one credential deletes.
const MAX_PRUNED: usize = 32;
/// The number of expired records that are kept, because they may only seem expired to a clock that is ahead.
const RETAINED_EXPIRED: usize = 1_000;

pub fn key(id: &str) -> String {
    format!("{PREFIX}{id}")
}

/// The ID of the certificate with this fingerprint.
pub fn id_of(fingerprint: &str) -> &str {
    fingerprint.get(..ID_DIGITS).unwrap_or(fingerprint)
}

/// One credential, as stored in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    #[serde(flatten)]
    pub info: CredentialInfo,
    /// The UID of its User, so that a later user of the same name does not inherit it. Empty for an administrator's,
    /// and for a requested one whose name no User has.
    pub user_uid: String,
    /// The SHA-256 of its certificate, in hex. Absent if an agent before 0.3.0 has issued it: only the ID is known then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
}

impl Record {
    fn of(entry: &Entry) -> Option<Record> {
        // The marker of the revoked legacy credentials is not a record.
        if entry.key().strip_prefix(PREFIX.as_bytes()) == Some(LEGACY_CREDENTIALS.as_bytes()) {
            return None;
        }

        read_json(entry)
    }

    pub fn get(view: &View, id: &str) -> Option<Record> {
        Record::of(view.get(key(id).as_bytes())?)
    }

    fn has_user(&self, view: &View) -> bool {
        self.user_uid.is_empty() || uid_of(view, &self.info.user).is_some_and(|uid| uid == self.user_uid)
    }

    /// Stores the credential of a CertificateSigningRequest, which needs no User.
    pub fn plan_requested(info: CredentialInfo, fingerprint: String, view: &View) -> TransactionBuilder {
        let user_key = user_key(&info.user);
        let user_uid = uid_of(view, &info.user).unwrap_or_default();
        let record = Record { info, user_uid, fingerprint: Some(fingerprint) };

        // A User that appears meanwhile would not adopt the record.
        record.plan_write(view).expect_unchanged(&user_key, view.get(user_key.as_bytes()))
    }

    /// Stores it, and deletes the records of removed users and those that expired first.
    pub fn plan_write(&self, view: &View) -> TransactionBuilder {
        let (mut expired_records, orphaned_records): (Vec<_>, Vec<_>) =
            records(view).partition(|record| record.has_user(view));
        expired_records.retain(|record| record.info.expires < self.info.created);
        expired_records.sort_by_key(|record| record.info.expires);
        expired_records.truncate(expired_records.len().saturating_sub(RETAINED_EXPIRED));

        let mut plan = TransactionBuilder::new();
        for record in orphaned_records.iter().chain(&expired_records).take(MAX_PRUNED) {
            plan = plan.delete(&key(&record.info.id));
        }
        plan.put(&key(&self.info.id), serde_json::json!(self).to_string())
    }
}

fn records(view: &View) -> impl Iterator<Item = Record> {
    view.prefix(PREFIX.as_bytes(), None).filter_map(Record::of)
}

fn user_key(name: &str) -> String {
    keys::object(typed::User::KIND, "", name)
}

/// The UID of a User, unless it is being deleted.
pub fn uid_of(view: &View, name: &str) -> Option<String> {
    let user = read_object(view.get(user_key(name).as_bytes())?)?;
    (!user.is_deleting()).then(|| user.uid().into())
}

/// The credentials that authenticate at this time, oldest first.
pub fn live_credentials(view: &View, now_s: i64) -> Vec<CredentialInfo> {
    let is_live = |record: &Record| now_s <= record.info.expires && record.has_user(view);
    let mut live_records: Vec<Record> = records(view).filter(is_live).collect();
    live_records.sort_by_key(|record| record.info.created);
    live_records.into_iter().map(|record| record.info).collect()
}

pub fn accepts_legacy(view: &View) -> bool {
    // A node that has not received the state yet cannot know.
    view.applied().0 > 0 && view.get(key(LEGACY_CREDENTIALS).as_bytes()).is_none()
}

pub async fn revoke(store: &Store, id: &str) -> Result<(), TransactError> {
    let plan = match id {
        LEGACY_CREDENTIALS => TransactionBuilder::new().put(&key(id), "{}"),
        _ => TransactionBuilder::new().delete(&key(id)),
    };
    store.transact(plan.build(), None).await.map(drop)
}

/// Records that a new CA has signed no legacy certificate. If this fails, they are merely listed as accepted.
pub async fn revoke_legacy_in_new_cluster(store: &Store) {
    let mut changes = store.subscribe().membership();
    let version_raised = changes.wait_for(|view| view.version() >= features::ACCESS_CONTROL);
    if tokio::time::timeout(timing::REQUEST_DEADLINE.get(), version_raised).await.is_ok()
        && let Err(error) = revoke(store, LEGACY_CREDENTIALS).await
    {
        debug!(%error, "cannot revoke the legacy credentials");
    }
}

/// A client certificate that the cluster's CA has signed.
#[derive(Debug, Clone)]
pub struct Certificate {
    /// Its SHA-256, in hex.
    pub fingerprint: String,
    /// The name and groups in its subject.
    pub subject: User,
}

impl Certificate {
    pub fn id(&self) -> &str {
        id_of(&self.fingerprint)
    }

    /// Recorded certificates have no groups in their subject.
    fn is_legacy(&self) -> bool {
        self.subject.is_in(MASTERS)
    }

    /// Its subject and fingerprint, for the audit log. This alone authenticates nobody.
    pub fn identified_subject(&self) -> User {
        let id = vec![format!("X509SHA256={}", self.fingerprint)];
        User { extra: [(CREDENTIAL_ID.into(), id)].into(), ..self.subject.clone() }
    }

    /// Its user in this state. `None` if it is revoked. Does not check expiry.
    pub fn user(&self, view: &View) -> Option<User> {
        let mut user = self.identified_subject();
        if self.is_legacy() {
            return accepts_legacy(view).then_some(user);
        }

        let record = Record::get(view, self.id())?;
        let is_another_certificate = record.fingerprint.as_ref().is_some_and(|own| *own != self.fingerprint);
        if is_another_certificate || record.info.user != user.name || !record.has_user(view) {
            return None;
        }

        user.uid = record.user_uid;
        user.groups = record.info.groups;
        Some(user)
    }

    /// Its user after all acknowledged writes. Without a quorum, the local state decides.
    pub async fn confirmed_user(&self, store: &Store) -> Option<User> {
        let is_known = self.user(&store.view()).is_some();
        let timeout = if is_known { CONFIRMATION_TIMEOUT } else { timing::REQUEST_DEADLINE.get() };
        let _ = tokio::time::timeout(timeout, store.linearizable_view()).await;
        self.user(&store.view())
    }

    /// Returns once it is revoked, or its user is deleted.
    pub async fn until_revoked(&self, store: &Store) {
        let id = if self.is_legacy() { LEGACY_CREDENTIALS } else { self.id() };
        let mut changes = store.subscribe().key(key(id)).key(user_key(&self.subject.name));
        if changes.wait_for(|view| self.user(view).is_none()).await.is_err() {
            // The store has stopped, so its last state stays in force.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_store::Op;
    use serde_json::json;

    use super::*;
    use agent_cluster::testing::view;

    pub(super) fn record(id: &str, user_uid: &str, expires: i64) -> Record {
        let user = "ann".into();
        let groups = vec!["staff".into()];
        let info = CredentialInfo { id: id.into(), user, groups, created: 50, expires, ..Default::default() };
        Record { info, user_uid: user_uid.into(), fingerprint: None }
    }

    pub(super) fn record_entry_of(record: &Record) -> (String, Vec<u8>) {
        (key(&record.info.id), json!(record).to_string().into())
    }

    fn ann(metadata: serde_json::Value) -> (String, Vec<u8>) {
        (user_key("ann"), json!({"kind": "User", "metadata": metadata}).to_string().into())
    }

    fn certificate(id: &str, name: &str, is_admin: bool) -> Certificate {
        Certificate { fingerprint: id.into(), subject: User::remote(name, is_admin) }
    }

    #[test]
    fn certificate_needs_its_record_and_original_user() {
        let record_entry = record_entry_of(&record("a", "1", 100));
        let user_entry = ann(json!({"uid": "1"}));
        let complete_view = view(&[record_entry.clone(), user_entry.clone()]);
        assert_eq!(certificate("a", "ann", false).user(&complete_view).unwrap().groups, ["staff"]);
        assert_eq!(certificate("b", "ann", false).user(&complete_view), None);
        assert_eq!(certificate("a", "bob", false).user(&complete_view), None);

        let terminating = ann(json!({"uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z"}));
        for entries in [
            vec![user_entry],
            vec![record_entry.clone()],
            vec![record_entry.clone(), ann(json!({"uid": "2"}))],
            vec![record_entry, terminating],
        ] {
            assert_eq!(certificate("a", "ann", false).user(&view(&entries)), None);
            assert_eq!(live_credentials(&view(&entries), 0), []);
        }
    }

    #[test]
    fn record_matches_the_whole_fingerprint_if_it_has_one() {
        let issued = "ab".repeat(32);
        let same_id = format!("{}00", &issued[..62]);
        let accepts = |record: &Record, fingerprint: &str| {
            certificate(fingerprint, "ann", false).user(&view(&[record_entry_of(record)])).is_some()
        };

        let older_record = record(id_of(&issued), "", 100);
        assert!(json!(older_record).get("fingerprint").is_none());
        assert!(accepts(&older_record, &issued));

        let newer_record = Record { fingerprint: Some(issued.clone()), ..older_record };
        assert!(accepts(&newer_record, &issued));
        assert!(!accepts(&newer_record, &same_id));
    }

    #[test]
    fn legacy_certificates_are_revoked_together() {
        let admin = certificate("a", "skein-admin", true);
        let unrelated_entry = ann(json!({}));
        assert!(admin.user(&view(&[unrelated_entry])).unwrap().is_admin());
        let revoked_view = view(&[(key(LEGACY_CREDENTIALS), b"{}".into())]);
        assert_eq!((admin.user(&revoked_view), live_credentials(&revoked_view, 0)), (None, vec![]));
    }

    #[test]
    fn new_record_prunes_orphans_and_oldest_expired() {
        let mut old = vec![record("live", "1", 50), record("expired", "1", 48), record("orphan", "0", 100)];
        old.extend((0..RETAINED_EXPIRED).map(|number| record(&format!("kept{number}"), "1", 49)));

        let mut entries: Vec<_> = old.iter().map(record_entry_of).collect();
        entries.extend([ann(json!({"uid": "1"})), (key(LEGACY_CREDENTIALS), b"{}".into())]);

        let ops = record("new", "1", 100).plan_write(&view(&entries)).build().ops;
        let deleted: Vec<&Op> = ops.iter().filter(|op| matches!(op, Op::Delete { .. })).collect();
        assert_eq!(
            deleted,
            [&Op::Delete { key: "u/orphan".into() }, &Op::Delete { key: "u/expired".into() }]
        );
    }
}
