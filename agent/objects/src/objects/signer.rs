//! On the leader: signs approved CertificateSigningRequests, and deletes old ones.
//!
//! One transaction stores a certificate and its credential record, so no client ever sees a certificate that is not
//! listed. A leader that fails before that transaction leaves the request to its successor.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::pki;
use agent_cluster::keyring::signing::{self, SignError};
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::{TransactionBuilder, decode_object};
use agent_cores::timing;
use api::errors::ApiError;
use api::signing_requests::FAILED;
use api::skein_v1::CredentialInfo;
use api::typed::CertificateSigningRequest;
use api::{Object, definitions, duration, managed};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::features;
use jiff::Timestamp;
use raft_store::{Entry, Epoch};
use serde_json::json;
use tracing::{info, warn};

use super::delete::DeleteOptions;
use super::{Objects, Target, write_error};
use crate::access::credentials::{self, Record};
use crate::access::signing_requests::{self, Grant, Refusal, Step};

/// How often the wall clock, which may jump, is read again while a request waits for its deletion.
const CLOCK_CHECK_S: u64 = 60;

/// Runs until the store stops.
pub async fn run(objects: &Objects, epoch: Epoch) {
    let kind = CertificateSigningRequest::KIND;
    let definition_key = definitions::key(kind.group, kind.plural);
    let mut changes = objects.store.subscribe().kinds(&[kind]).key(&definition_key).membership();
    let mut steps =
        ObjectCache::of(kind, |request| signing_requests::next_step(CertificateSigningRequest::of(request)));

    loop {
        let view = changes.view();
        let mut wait = Duration::MAX;

        // The objects of a CustomResourceDefinition with this name have not passed the checks of an approval.
        if view.version() >= features::SIGNING_REQUESTS && view.get(definition_key.as_bytes()).is_none() {
            steps.advance_to(&view, |_, _, _| {});

            for (key, step) in steps.entries() {
                if let Some(entry) = view.get(key) {
                    wait = wait.min(perform(objects, entry, *step, epoch).await);
                }
            }
        }

        // A view that is held would keep old state in memory.
        drop(view);

        if let Ok(Err(_)) = tokio::time::timeout(wait, changes.changed()).await {
            return;
        }
    }
}

/// Returns when to look at the request again, unless it changes.
async fn perform(objects: &Objects, entry: &Entry, step: Step, epoch: Epoch) -> Duration {
    let now = clock::agreed();
    let result = match step {
        Step::Sign => settle(objects, entry, now, epoch).await,
        Step::Delete { at_s } if at_s <= now.as_second() => delete(objects, entry).await,
        Step::Delete { at_s } => {
            return Duration::from_secs(at_s.abs_diff(now.as_second()).min(CLOCK_CHECK_S));
        }
    };

    match result {
        Ok(()) => Duration::MAX,
        Err(error) => {
            warn!(key = %String::from_utf8_lossy(entry.key()), ?step, %error, "cannot process a signing request");
            timing::REQUEST_DEADLINE.get()
        }
    }
}

/// Gives an approved request its certificate, or the condition `Failed`.
async fn settle(objects: &Objects, entry: &Entry, now: Timestamp, epoch: Epoch) -> Result<(), ApiError> {
    let old = decode_object(entry)?.without_resource_version();
    let mut new = old.clone();

    let plan = match signing_requests::review(CertificateSigningRequest::of(&old).spec()) {
        Ok(grant) => {
            issue(objects, grant, &mut new, now).map_err(|error| ApiError::Internal(error.to_string()))?
        }
        Err(refusal) => {
            mark_failed(&mut new, &refusal, now);
            TransactionBuilder::new()
        }
    };
    managed::system::record(CertificateSigningRequest::KIND, &old, &mut new, now);

    let key = Target::of(CertificateSigningRequest::KIND, &old).key();
    let plan = plan.expect_unchanged(&key, Some(entry)).put(&key, new.to_vec());
    objects.store.transact(plan.build(), Some(epoch)).await.map_err(write_error)?;

    let is_issued = CertificateSigningRequest::of(&new).is_issued();
    info!(request = old.name(), is_issued, "processed an approved signing request");
    Ok(())
}

/// Sets the request's certificate, and returns the writes that make it valid.
fn issue(
    objects: &Objects,
    grant: Grant,
    request: &mut Object,
    now: Timestamp,
) -> Result<TransactionBuilder, SignError> {
    let pem =
        signing::authority(&objects.keys)?.sign_requested(&grant.certificate, clock::random_u64(), now)?;
    let fingerprint = pki::fingerprint(&pki::certificate_der(&pem)?);
    CertificateSigningRequest::edit(request).status().certificate().set(&STANDARD.encode(pem));

    let info = CredentialInfo {
        id: credentials::id_of(&fingerprint).into(),
        user: grant.certificate.user,
        groups: grant.groups,
        issued_by: format!("csr/{}", request.name()),
        created: now.as_second(),
        expires: now.as_second() + grant.certificate.lifetime_s,
        ..CredentialInfo::default()
    };

    Ok(Record::plan_requested(info, fingerprint, &objects.store.view()))
}

fn mark_failed(request: &mut Object, refusal: &Refusal, now: Timestamp) {
    let time = duration::rfc3339(now);
    CertificateSigningRequest::edit(request).status().conditions().push(json!({
        "type": FAILED, "status": "True", "reason": "SignerValidationFailure", "message": refusal.to_string(),
        "lastUpdateTime": time, "lastTransitionTime": time,
    }));
}

async fn delete(objects: &Objects, entry: &Entry) -> Result<(), ApiError> {
    let request = decode_object(entry)?;
    let resource_version = request.resource_version().map(String::from);
    let options = DeleteOptions { resource_version, ..DeleteOptions::default() };

    objects.delete(Target::of(CertificateSigningRequest::KIND, &request), &options).await.map(drop)
}
