//! Renews this node's certificate when [`signing::renew_in`] says so, or immediately if it lacks the
//! node's name or address, or the cluster's extra names or its CA have changed.
//!
//! Only clients check expiry dates. Nodes authenticate each other by key, so one with an expired certificate
//! can still reach the leader and renew it.

use std::time::Duration;

use agent_cluster::clock::comparison::Verdict;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::pki;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::trust::Trust;
use agent_cluster::keyring::{KEYRING_KEY, signing};
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::{clock, identity};
use api::api_address::Setting;
use control::api_service::setting;
use control::features;
use tracing::{info, warn};

use crate::members::leader_requests;

const MAX_SLEEP: Duration = Duration::from_secs(60);
/// How often a sleep checks whether the time has been corrected, and the smallest correction that ends it.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MIN_CORRECTION_MS: u64 = 30_000;
/// The delay after a failed renewal. It doubles while renewed certificates are immediately due again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs for as long as the process does.
pub async fn run(keyring: KeyAccess, credential: Credential) {
    // A node without a battery-backed clock may not have the correct time yet, and would sign invalid
    // certificates.
    let offset_ms = agreed_offset_ms();
    if validity(&credential).is_some_and(|(from, _)| clock::agreed().as_second() < from) {
        sleep_unless_corrected(MAX_SLEEP, offset_ms).await;
    }

    let mut backoff = RETRY_DELAY;
    let mut changes = keyring.cluster.store.subscribe().key(api::api_address::KEY).key(KEYRING_KEY);
    let mut signed_setting = setting(&keyring.cluster.store.startup_view().await);
    loop {
        // Read first, so that a correction during a renewal is noticed too.
        let offset_ms = agreed_offset_ms();
        let sleep = |duration| sleep_unless_corrected(duration, offset_ms);

        let wanted_setting = setting(&changes.view());
        let wanted_trust = Trust::stored(&keyring.cluster.store.view());
        let is_as_wanted = || {
            covers_extra_names(&credential, &wanted_setting)
                && wanted_trust.as_ref().is_none_or(|trust| trust.is_current_chain(&credential.certificate()))
        };
        let is_current = wanted_setting == signed_setting && is_as_wanted();

        let wait = if is_current { renewal_due_in(&keyring.cluster, &credential) } else { Duration::ZERO };
        if !wait.is_zero() {
            backoff = RETRY_DELAY;
            tokio::select! {
                () = sleep(wait.min(MAX_SLEEP)) => {}
                changed = changes.changed() => if changed.is_err() { return },
            }
            continue;
        }

        match renew(&keyring, &credential, is_current).await {
            // This node or the leader has not applied the newest setting or CA yet.
            Ok(()) if !is_as_wanted() => {
                let _ = tokio::time::timeout(RETRY_DELAY, changes.changed()).await;
            }
            Ok(()) if renewal_due_in(&keyring.cluster, &credential).is_zero() => {
                signed_setting = wanted_setting;
                warn!(
                    "the leader's clock differs from this node's, so the new certificate is already due for renewal: synchronize the clocks"
                );
                sleep(backoff).await;
                backoff = MAX_SLEEP.min(2 * backoff);
            }
            Ok(()) => {
                signed_setting = wanted_setting;
                info!("certificate renewed");
            }
            Err(error) => {
                warn!(%error, "certificate renewal failed; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// The agreed time minus the monotonic time. It jumps when a clock is set, and when the clocks have been compared.
fn agreed_offset_ms() -> i64 {
    clock::agreed().as_millisecond().saturating_sub_unsigned(clock::millis())
}

/// Ends early once the time by which the certificate was judged, and perhaps signed, turns out to be wrong.
async fn sleep_unless_corrected(duration: Duration, offset_ms: i64) {
    let corrected = async {
        while agreed_offset_ms().abs_diff(offset_ms) < MIN_CORRECTION_MS {
            clock::tick(CLOCK_CHECK_INTERVAL).await;
        }
    };

    let _ = tokio::time::timeout(duration, corrected).await;
}

fn renewal_due_in(cluster: &Cluster, credential: &Credential) -> Duration {
    if !covers_this_node(cluster, credential) {
        return Duration::ZERO;
    }
    let Some(validity @ (valid_from, _)) = validity(credential) else { return Duration::ZERO };
    let now = clock::agreed().as_second();

    // A certificate only seems to be from the future, and clients with a correct clock still accept it.
    if now < valid_from && clock::verdict() != Verdict::Trusted {
        return RETRY_DELAY;
    }
    signing::renew_in(validity, now)
}

fn covers_extra_names(credential: &Credential, setting: &Setting) -> bool {
    let der = pki::certificate_der(&credential.certificate());
    der.is_ok_and(|der| setting.certificate_names().iter().all(|name| pki::covers_name(&der, name)))
}

fn covers_this_node(cluster: &Cluster, credential: &Credential) -> bool {
    let der = pki::certificate_der(&credential.certificate());

    // An older leader would leave these out again.
    let version = cluster.store.view().version();
    let needs_registry = version >= features::REGISTRY;
    let needs_key_identifier = version >= features::KEY_IDENTIFIERS;

    der.is_ok_and(|der| {
        pki::covers_address(&der, cluster.identity.member.address.ip())
            && (!needs_registry || pki::covers_registry(&der))
            && (!needs_key_identifier || pki::identifies_authority(&der))
    })
}

/// The start and end of this node's certificate's validity, in Unix seconds.
fn validity(credential: &Credential) -> Option<(i64, i64)> {
    let der = pki::certificate_der(&credential.certificate()).ok()?;
    pki::validity(&der).ok()
}

/// A certificate that `is_current` has the right extra names and issuer, and is replaced only by a better one.
async fn renew(keyring: &KeyAccess, credential: &Credential, is_current: bool) -> Result<(), String> {
    let cluster = &keyring.cluster;
    let to_message = |error: &dyn std::fmt::Display| error.to_string();
    let member = &cluster.identity.member;
    let request = Request::SignMember {
        signing_request: pki::signing_request(&cluster.identity.key).map_err(|error| to_message(&error))?,
        name: member.name.clone(),
        address: member.address.ip().to_string(),
    };

    let certificate = match leader_requests::send(keyring, request).await {
        Response::Certificate(certificate) => certificate,
        Response::Refused(why) => return Err(why),
        _ => return Err("invalid response from the leader".into()),
    };

    let new_validity = pki::certificate_der(&certificate)
        .and_then(|der| pki::validity(&der))
        .map_err(|error| to_message(&error))?;
    let is_covered = is_current && covers_this_node(cluster, credential);
    if is_covered
        && validity(credential)
            .is_some_and(|old| !signing::is_better(new_validity, old, clock::agreed().as_second()))
    {
        return Ok(());
    }

    // Takes effect immediately, also for running servers and clients.
    credential.replace(&certificate).map_err(|error| to_message(&error))?;

    let path = cluster.config.data.join("member").join("node.crt");
    identity::write_durably(&path, certificate.as_bytes()).map_err(|error| to_message(&error))
}
