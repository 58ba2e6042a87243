//! Decides who is warned that a credential is about to expire: its holder in every response, and the administrators
//! if it is still in use.
//!
//! Use is stored once in a credential's life, when it is first seen during the notice period. So requests cause no
//! writes, and a forgotten credential expires silently.

use agent_cluster::store::TransactionBuilder;
use api::skein_v1::{CredentialInfo, EXPIRY_WARNING_PREFIX, ExpiringCredential};
use control::features;
use jiff::Timestamp;
use raft_store::View;

use super::{Record, key, records};

const DAY_S: i64 = 86_400;
const MAX_NOTICE_S: i64 = 30 * DAY_S;
/// Whoever issues a credential for no longer than this expects it to expire.
const SHORT_LIFETIME_S: i64 = DAY_S;
/// How long a credential that has expired in use is still reported.
const EXPIRED_NOTICE_S: i64 = 7 * DAY_S;

/// A credential's validity, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetime {
    pub created: i64,
    pub expires: i64,
}

impl Lifetime {
    pub fn of(info: &CredentialInfo) -> Lifetime {
        Lifetime { created: info.created, expires: info.expires }
    }

    pub fn seconds(self) -> i64 {
        self.expires - self.created
    }

    /// When its last third begins, or its last 30 days if that is later.
    pub fn notice_begins(self) -> i64 {
        self.expires - (self.seconds() / 3).min(MAX_NOTICE_S)
    }

    pub fn warns_at(self, now_s: i64) -> bool {
        self.seconds() > SHORT_LIFETIME_S && now_s >= self.notice_begins()
    }
}

pub fn time(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or_default()
}

/// The warning for the holder of a certificate. A legacy certificate has no record.
pub fn warning(view: &View, id: &str, expires: i64) -> String {
    let remedy = match Record::get(view, id).map(|record| record.info) {
        Some(CredentialInfo { renewed_as: Some(newer), .. }) => {
            format!(
                "it was renewed as {newer}, so use that kubeconfig. If you did not renew it, have it revoked"
            )
        }
        Some(CredentialInfo { renewable_until: Some(_), .. }) => "run 'skein credential renew'".into(),
        _ => "ask an administrator for a new kubeconfig".into(),
    };

    format!("{EXPIRY_WARNING_PREFIX}{id} expires at {}: {remedy}", time(expires))
}

/// Notes that a credential is in use at this time. `None` if there is nothing to store.
pub fn plan_use(view: &View, id: &str, now_s: i64) -> Option<TransactionBuilder> {
    let mut record = Record::get(view, id)?;
    let is_news = !record.info.used_near_expiry && Lifetime::of(&record.info).warns_at(now_s);
    if !is_news || view.version() < features::CREDENTIAL_RENEWAL {
        return None;
    }

    // The comparison keeps a credential that was revoked meanwhile from being stored again.
    let key = key(id);
    let plan = TransactionBuilder::new().expect_unchanged(&key, view.get(key.as_bytes()));
    record.info.used_near_expiry = true;

    Some(plan.put(&key, serde_json::json!(record).to_string()))
}

/// The credentials that were used near their expiry and have no renewal, earliest expiry first.
pub fn unrenewed(view: &View) -> Vec<CredentialInfo> {
    let is_unrenewed = |record: &Record| {
        record.info.used_near_expiry && record.info.renewed_as.is_none() && record.has_user(view)
    };
    let mut credentials: Vec<_> = records(view).filter(is_unrenewed).map(|record| record.info).collect();

    credentials.sort_by_key(|info| info.expires);
    credentials
}

/// What administrators are told at this time about one of the [`unrenewed`] credentials.
pub fn report(info: &CredentialInfo, now_s: i64) -> Option<ExpiringCredential> {
    if !Lifetime::of(info).warns_at(now_s) || now_s > info.expires + EXPIRED_NOTICE_S {
        return None;
    }

    let CredentialInfo { id, user, .. } = info;
    let expired = now_s > info.expires;
    let state = if expired { "was in use, and expired" } else { "is in use, and expires" };
    let remedy = if info.renewable_until.is_some() && !expired {
        "have its holder run 'skein credential renew'".into()
    } else {
        format!("issue a new one, then run 'skein credential revoke {id}'")
    };

    let note = format!("credential {id} of {user} {state} at {}: {remedy}", time(info.expires));
    Some(ExpiringCredential { id: id.clone(), expired, note })
}

#[cfg(test)]
mod tests {
    use agent_cluster::testing::Bed;

    use super::super::tests::{record, record_entry_of};
    use super::*;

    const YEAR_S: i64 = 365 * DAY_S;

    fn with_credential() -> Bed {
        let mut bed = Bed::upgraded();
        assert!(bed.commit(record("a", "", YEAR_S).plan_write(&bed.view()).build()));
        bed
    }

    #[test]
    fn warnings_last_a_third_of_the_lifetime_and_at_most_30_days() {
        for (days, first_warning_day) in [(3_650, 3_620), (365, 335), (30, 20), (3, 2)] {
            let lifetime = Lifetime { created: 0, expires: days * DAY_S };
            assert!(!lifetime.warns_at(first_warning_day * DAY_S - 1), "{days} days");
            assert!(lifetime.warns_at(first_warning_day * DAY_S), "{days} days");
        }

        assert!(!Lifetime { created: 0, expires: DAY_S }.warns_at(DAY_S - 1));
    }

    #[test]
    fn use_is_stored_once_and_only_near_the_expiry() {
        let mut bed = with_credential();
        assert!(plan_use(&bed.view(), "a", 300 * DAY_S).is_none());
        assert_eq!(unrenewed(&bed.view()), []);

        assert!(bed.commit(plan_use(&bed.view(), "a", 340 * DAY_S).unwrap().build()));
        assert!(plan_use(&bed.view(), "a", 364 * DAY_S).is_none());

        let info = &unrenewed(&bed.view())[0];
        let expired_on = |day: i64| report(info, day * DAY_S).map(|report| report.expired);
        assert_eq!([300, 340, 366, 373].map(expired_on), [None, Some(false), Some(true), None]);
    }

    #[test]
    fn use_does_not_bring_back_a_revoked_credential() {
        let mut bed = with_credential();
        let plan = plan_use(&bed.view(), "a", 340 * DAY_S).unwrap();

        assert!(bed.commit(TransactionBuilder::new().delete(&key("a")).build()));
        assert!(!bed.commit(plan.build()));
    }

    #[test]
    fn use_is_not_stored_while_older_agents_remain() {
        let old_view =
            Bed::at_version(raft_store::Version(6), &[record_entry_of(&record("a", "", YEAR_S))]).view();
        assert!(plan_use(&old_view, "a", 340 * DAY_S).is_none());
    }
}
