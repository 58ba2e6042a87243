//! The leader's use of the CA key: it signs certificates for a joining node with a valid token, for a
//! member's listed key, and for API clients.
//!
//! The leader trusts the requesting agent to have authorized a client certificate, because every agent runs as
//! root (docs/decisions/0206). The CA key is decrypted for each
//! signature and then wiped.

use std::time::Duration;

use agent_cores::timing;
use api::network::ClusterNetwork;
use raft_store::NodeId;

use super::trust::Trust;
use super::{KEYRING_KEY, OpenError, Ring};
use crate::clock;
use crate::cluster::Cluster;
use crate::identity::pki::{self, Authority};
use crate::keyring::data_keys::KeyAccess;
use crate::mesh::wire::{JoinRequest, Response};
use crate::store::Store;

/// The user name in an administrator's certificate.
pub const ADMIN: &str = "skein-admin";
pub const ADMINS: &str = "system:masters";

/// Signing failed or was refused.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    #[error("the cluster's CA key cannot be opened: {0}; see 'skein cluster status'")]
    Open(#[from] OpenError),
    #[error("the key in the keyring is not the CA key: the keyring was modified")]
    KeyMismatch,
    #[error("{0}")]
    Pki(#[from] pki::PkiError),
    #[error("a node's certificate can be renewed only for its own key, name and address on the member list")]
    MemberMismatch,
    #[error("certificates are signed for {ADMIN} only")]
    NotTheAdmin,
}

/// The CA with its key, on the leader.
pub fn authority(keyring: &KeyAccess) -> Result<Authority, SignError> {
    let view = keyring.cluster.store.view();
    let ring = Ring::from_view(&view).ok_or(OpenError::Absent)?;
    let secrets = keyring.open(&ring)?;
    let authority = Authority {
        certificate: Trust::current(&keyring.cluster, &view).authority,
        key: secrets.ca_key.clone(),
    };
    if authority.has_matching_key()? { Ok(authority) } else { Err(SignError::KeyMismatch) }
}

/// Waits briefly for the first keyring to be stored.
pub async fn wait_for_keyring(store: &Store) -> bool {
    let mut views = store.views();
    let stored = views.wait_for(|view| view.get(KEYRING_KEY.as_bytes()).is_some());
    matches!(tokio::time::timeout(timing::REQUEST_DEADLINE.get(), stored).await, Ok(Ok(_)))
}

/// Signs a certificate that authenticates only together with its record.
pub fn sign_recorded_client(keyring: &KeyAccess, user: &str, lifetime_s: u64) -> Result<Response, SignError> {
    let lifetime_s = u32::try_from(lifetime_s).unwrap_or(u32::MAX).into();
    let credential = authority(keyring)?.sign_client_for(user, &[], clock::agreed(), lifetime_s)?;
    Ok(Response::Signed { certificate: credential.certificate, key: credential.key })
}

/// Signs an administrator's certificate without a record, as before cluster version 5.
pub fn sign_legacy_admin(keyring: &KeyAccess, user: &str, groups: &[String]) -> Result<Response, SignError> {
    if user != ADMIN || groups != [ADMINS] {
        return Err(SignError::NotTheAdmin);
    }

    let credential = authority(keyring)?.sign_client(user, &[ADMINS], clock::agreed())?;
    Ok(Response::Signed { certificate: credential.certificate, key: credential.key })
}

/// Renews a member's certificate. The key, name and address must match the member list.
pub fn renew_member(
    keyring: &KeyAccess,
    from: NodeId,
    signing_request: String,
    name: &str,
    address: &str,
) -> Result<Response, SignError> {
    let member = keyring.cluster.roster.get(from).ok_or(SignError::MemberMismatch)?;
    if member.name != name || member.address.ip().to_string() != address {
        return Err(SignError::MemberMismatch);
    }

    let request = JoinRequest {
        secret: String::new(),
        name: member.name,
        address: member.address,
        api_port: member.api_port,
        signing_request,
    };

    let certificate = sign_for_cluster(&authority(keyring)?, &request, &keyring.cluster)?;
    let hash = pki::key_hash(&pki::certificate_der(&certificate)?)?;
    if pki::hex(&hash) != member.key {
        return Err(SignError::MemberMismatch);
    }

    Ok(Response::Certificate(certificate))
}

/// The time until a certificate is due for renewal, with a third of its lifetime left. Zero if it is not
/// valid yet, because the signer's clock was wrong and clients reject it.
pub fn renew_in(validity: (i64, i64), now: i64) -> Duration {
    let (from, until) = validity;
    if now < from {
        return Duration::ZERO;
    }

    let margin_s = (until - from - pki::BACKDATED_S).max(0) / 3;
    Duration::from_secs(u64::try_from(until - margin_s - now).unwrap_or(0))
}

/// Whether the `new` certificate should replace the `old` one. If the leader's clock is wrong, it may be
/// invalid here.
pub fn is_better(new: (i64, i64), old: (i64, i64), now: i64) -> bool {
    let is_valid = |(from, until): (i64, i64)| (from..=until).contains(&now);
    // A valid certificate beats an invalid one; otherwise the later expiry wins.
    (is_valid(new), new.1) > (is_valid(old), old.1)
}

/// Signs a member's request with the names that the running cluster's certificates have. The certificate is followed by
/// its intermediates.
pub fn sign_for_cluster(
    authority: &Authority,
    request: &JoinRequest,
    cluster: &Cluster,
) -> Result<String, pki::PkiError> {
    let view = cluster.store.view();
    let extra_names = control::api_service::setting(&view).certificate_names();
    let certificate =
        sign_node(authority, request, cluster.network(), extra_names, cluster.config.certificate_lifetime)?;

    Ok(certificate + Trust::current(cluster, &view).intermediates())
}

/// Signs a member's request with the CA's key.
pub fn sign_node(
    authority: &Authority,
    request: &JoinRequest,
    network: &ClusterNetwork,
    extra_names: Vec<String>,
    lifetime: Duration,
) -> Result<String, pki::PkiError> {
    let mut addresses =
        vec![request.address.ip(), std::net::Ipv4Addr::LOCALHOST.into(), network.api_address().into()];
    addresses.dedup();
    let alternative_names: Vec<String> =
        addresses.iter().map(ToString::to_string).chain(extra_names).collect();
    authority.sign_member(
        &request.signing_request,
        &request.name,
        &alternative_names,
        clock::agreed(),
        lifetime,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_certificate_is_not_replaced_by_an_invalid_one() {
        let good = (0, 1_000);
        assert!(is_better((400, 1_500), good, 500));
        assert!(!is_better((600, 1_700), good, 500), "signed by a clock that is ahead");
        assert!(!is_better((0, 400), good, 500), "signed by a clock that is far behind");
        assert!(!is_better((0, 900), good, 500), "it would expire sooner");
        assert!(is_better((600, 1_700), good, 1_001), "any certificate may replace an expired one");
    }

    #[test]
    fn a_certificate_is_renewed_when_a_third_of_its_lifetime_is_left() {
        let week = (1_000 - pki::BACKDATED_S, 1_000 + 604_800);
        assert_eq!(renew_in(week, 1_000), Duration::from_secs(403_200));
        assert_eq!(renew_in(week, 1_000 + 403_200), Duration::ZERO);
        assert_eq!(renew_in(week, 9_000_000), Duration::ZERO, "already expired");
        assert_eq!(
            renew_in((1_000 - pki::BACKDATED_S, 1_030), 1_000),
            Duration::from_secs(20),
            "a short lifetime"
        );

        assert_eq!(renew_in(week, 1_000 - pki::BACKDATED_S - 1), Duration::ZERO, "not valid yet");
    }
}
