//! Decides whether the holder of a credential may renew it, and revokes credentials together with their renewals.
//!
//! The holder may be a thief, so a renewal never exceeds what the issuer has granted:
//!
//! - It needs the issuer's consent, and ends at the time that the issuer has set. User, groups and lifetime stay.
//! - A credential has at most one renewal, and only near its expiry, so its holder cannot multiply it. It stays valid
//!   itself, because the response may be lost; renewing it again revokes the earlier renewal.
//! - Revoking any credential of a chain revokes all, so a renewal does not escape a revocation.
//! - Nothing is renewed during a key rotation, whose end must revoke all that the old credentials could obtain.

use agent_cluster::keyring::rotation::{self, ROTATION_KEY};
use agent_cluster::store::TransactionBuilder;
use api::skein_v1::{CredentialInfo, RotationPhase};
use jiff::Timestamp;
use raft_store::View;

use super::expiry::{Lifetime, time};
use super::{Record, key, records};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "this credential cannot be renewed, because it was issued without --renewable-for or has reached that limit: ask an administrator for a new kubeconfig"
    )]
    NotRenewable,
    #[error("this credential is not due for renewal: try again from {0} on")]
    TooEarly(Timestamp),
    #[error("credentials cannot be renewed during a key rotation: ask an administrator for a new kubeconfig")]
    Rotating,
}

/// A renewal that one state allows.
#[derive(Debug)]
pub struct Renewal {
    old: Record,
    pub lifetime_s: i64,
}

impl Renewal {
    pub fn of(view: &View, id: &str, now_s: i64) -> Result<Renewal, Refusal> {
        let is_live = |record: &Record| record.has_user(view) && now_s <= record.info.expires;
        let old = Record::get(view, id).filter(is_live).ok_or(Refusal::NotRenewable)?;
        let until = old.info.renewable_until.ok_or(Refusal::NotRenewable)?;

        let lifetime = Lifetime::of(&old.info);
        if now_s < lifetime.notice_begins() {
            return Err(Refusal::TooEarly(time(lifetime.notice_begins())));
        }
        if rotation::read(view).is_some_and(|(rotation, _)| rotation.phase != RotationPhase::Done) {
            return Err(Refusal::Rotating);
        }

        Ok(Renewal { old, lifetime_s: lifetime.seconds().min(until - now_s) })
    }

    pub fn user(&self) -> &str {
        &self.old.info.user
    }

    /// The record of the certificate that was signed for it.
    pub fn record(&self, fingerprint: String, lifetime: Lifetime) -> Record {
        let old = &self.old.info;
        let is_shortened = self.lifetime_s < Lifetime::of(old).seconds();

        let info = CredentialInfo {
            id: super::id_of(&fingerprint).into(),
            user: old.user.clone(),
            groups: old.groups.clone(),
            issued_by: old.issued_by.clone(),
            created: lifetime.created,
            expires: lifetime.expires,
            renewable_until: old.renewable_until.filter(|until| !is_shortened && *until > lifetime.expires),
            origin: Some(origin_of(old).into()),
            renewed_as: None,
            used_near_expiry: false,
        };

        Record { info, user_uid: self.old.user_uid.clone(), fingerprint: Some(fingerprint) }
    }

    /// Stores the new record, unless the old one or the cluster's keys have changed since `view`.
    pub fn plan(mut self, view: &View, new: &Record) -> TransactionBuilder {
        let old_key = key(&self.old.info.id);
        let mut plan = new
            .plan_write(view)
            .expect_unchanged(&old_key, view.get(old_key.as_bytes()))
            .expect_unchanged(ROTATION_KEY, view.get(ROTATION_KEY.as_bytes()));

        if let Some(earlier_renewal) = self.old.info.renewed_as.replace(new.info.id.clone()) {
            plan = plan.delete(&key(&earlier_renewal));
        }

        plan.put(&old_key, serde_json::json!(self.old).to_string())
    }
}

fn origin_of(info: &CredentialInfo) -> &str {
    info.origin.as_ref().unwrap_or(&info.id)
}

/// The IDs of a credential and of all that renewals connect it with. The first of a chain may have been pruned.
pub fn chain(view: &View, id: &str) -> Vec<String> {
    let record = Record::get(view, id);
    let origin = record.as_ref().map_or(id, |record| origin_of(&record.info));

    records(view).filter(|record| origin_of(&record.info) == origin).map(|record| record.info.id).collect()
}

/// Deletes a [`chain`], unless it has grown: every renewal rewrites a record that can still be renewed.
pub fn plan_revocation(view: &View, chain: &[String]) -> TransactionBuilder {
    chain.iter().map(|id| key(id)).fold(TransactionBuilder::new(), |plan, key| {
        plan.expect_unchanged(&key, view.get(key.as_bytes())).delete(&key)
    })
}

#[cfg(test)]
mod tests {
    use agent_cluster::testing::Bed;

    use super::super::tests::record;
    use super::*;

    /// Credential `a` is valid from 50 to 350, and due from 250 on.
    fn with_credential(renewable_until: Option<i64>) -> Bed {
        let mut bed = Bed::upgraded();
        let mut first = record("a", "", 350);
        first.info.renewable_until = renewable_until;

        for record in [first, record("other", "", 350)] {
            assert!(bed.commit(record.plan_write(&bed.view()).build()));
        }
        bed
    }

    fn plan(bed: &Bed, old: &str, new: &str, now_s: i64) -> Result<TransactionBuilder, Refusal> {
        let renewal = Renewal::of(&bed.view(), old, now_s)?;
        let record =
            renewal.record(new.into(), Lifetime { created: now_s, expires: now_s + renewal.lifetime_s });
        Ok(renewal.plan(&bed.view(), &record))
    }

    fn renew(bed: &mut Bed, old: &str, new: &str, now_s: i64) -> Result<CredentialInfo, Refusal> {
        assert!(bed.commit(plan(bed, old, new, now_s)?.build()));
        Ok(Record::get(&bed.view(), new).unwrap().info)
    }

    #[test]
    fn renewals_stay_within_what_the_issuer_granted() {
        assert_eq!(renew(&mut with_credential(None), "a", "b", 300), Err(Refusal::NotRenewable));

        let bed = &mut with_credential(Some(700));
        assert_eq!(renew(bed, "a", "b", 249), Err(Refusal::TooEarly(time(250))));
        assert_eq!(renew(bed, "a", "b", 351), Err(Refusal::NotRenewable));

        let second = renew(bed, "a", "b", 300).unwrap();
        assert_eq!((second.user.as_str(), second.groups, second.expires), ("ann", vec!["staff".into()], 600));

        assert_eq!(renew(bed, "b", "c", 550).unwrap().expires, 700);
        assert_eq!(renew(bed, "c", "d", 690), Err(Refusal::NotRenewable));
    }

    #[test]
    fn second_renewal_revokes_the_first() {
        let bed = &mut with_credential(Some(700));
        renew(bed, "a", "b", 300).unwrap();
        renew(bed, "a", "c", 301).unwrap();

        assert_eq!(chain(&bed.view(), "a"), ["a", "c"]);
    }

    #[test]
    fn no_renewal_escapes_a_revocation() {
        let bed = &mut with_credential(Some(2_000));
        renew(bed, "a", "b", 300).unwrap();
        let revocation = |bed: &Bed| plan_revocation(&bed.view(), &chain(&bed.view(), "a")).build();

        let early_revocation = revocation(bed);
        renew(bed, "b", "c", 550).unwrap();
        assert!(!bed.commit(early_revocation), "it would miss the newest");
        assert_eq!(chain(&bed.view(), "b"), ["a", "b", "c"]);

        let late_renewal = plan(bed, "c", "d", 800).unwrap();
        assert!(bed.commit(revocation(bed)));
        assert!(!bed.commit(late_renewal.build()));
        assert_eq!(records(&bed.view()).map(|record| record.info.id).collect::<Vec<_>>(), ["other"]);
    }

    #[test]
    fn no_renewal_escapes_a_key_rotation() {
        let bed = &mut with_credential(Some(700));
        let enter = |bed: &mut Bed, phase: RotationPhase| {
            let rotation = serde_json::json!({"phase": phase, "is_compromised": false});
            assert!(bed.commit(TransactionBuilder::new().put(ROTATION_KEY, rotation.to_string()).build()));
        };

        let late_renewal = plan(bed, "a", "b", 300).unwrap();
        enter(bed, RotationPhase::Overlap);
        assert!(!bed.commit(late_renewal.build()));
        assert_eq!(renew(bed, "a", "b", 300), Err(Refusal::Rotating));

        enter(bed, RotationPhase::Done);
        assert!(renew(bed, "a", "b", 300).is_ok());
    }
}
