//! Decides which CertificateSigningRequests skein signs, and when a request is removed.
//!
//! A certificate authenticates only together with its credential record, and one transaction stores both, so
//! it is always listed and revocable.
//!
//! - Only the name and the key reach the certificate. With `system:masters` in its subject it would count as
//!   a legacy credential, and other programs that trust the CA cannot see revocations.
//! - Reserved identities fail after approval, so that one rule covers them all.
//! - A request needs no User. If one of that name exists or is added later, the record takes its UID, so
//!   removing the user revokes it.
//! - Certificates are backdated by only five minutes, because clients renew after a share of the whole
//!   validity.
//! - An earlier CustomResourceDefinition of this kind keeps serving it. Taking over its objects would trust
//!   approvals that nobody checked.

use agent_cluster::identity::pki;
use agent_cluster::identity::pki::requests::{self, ClientCertificate, Request, RequestError};
use agent_cluster::keyring::signing::ADMIN;
use api::signing_requests::{APPROVED, CLIENT_SIGNER, DENIED, FAILED, FINAL_CONDITIONS};
use api::typed::{CertificateSigningRequest, CertificateSigningRequestSpec};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::credentials::{MAX_GROUPS, MAX_NAME_BYTES};

const HOUR_S: i64 = 3_600;
const DAY_S: i64 = 24 * HOUR_S;
/// Also the lifetime of a certificate whose request names none.
pub const MAX_LIFETIME_S: i64 = 365 * DAY_S;

const CLIENT_AUTH: &str = "client auth";
const KEY_ENCIPHERMENT: &str = "key encipherment";
const USAGES: [&str; 3] = [CLIENT_AUTH, "digital signature", KEY_ENCIPHERMENT];

/// Of Kubernetes' identities, of skein's groups, and of the name of the cluster's CA.
const RESERVED_PREFIXES: [&str; 3] = ["system:", "skein:", "skein "];
const RESERVED_USERS: [&str; 2] = ["root", ADMIN];

/// Why skein does not sign a request. The text becomes the message of the condition `Failed`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("spec.request {0}")]
    Invalid(#[from] RequestError),
    #[error(
        "the key or signature algorithm is not supported: use RSA with 2048 to 8192 bits, Ed25519, or ECDSA with P-256 or P-384 and SHA-256 or SHA-384"
    )]
    Algorithm,
    #[error(
        "the usages must include \"client auth\", and may also have \"digital signature\" and \"key encipherment\""
    )]
    Usages,
    #[error("the request is for a certificate authority: remove CA:TRUE and keyCertSign from its extensions")]
    Authority,
    #[error("the request is for a server: remove subjectAltName and serverAuth from its extensions")]
    Server,
    #[error("the subject must have exactly one common name (CN), which names the user")]
    CommonNames,
    #[error("the subject may have at most {MAX_GROUPS} groups (O)")]
    TooManyGroups,
    #[error(
        "a user or group name must be 1 to {MAX_NAME_BYTES} bytes of UTF-8, without control characters and without spaces at its ends"
    )]
    MalformedName,
    #[error("the name {0:?} is reserved for the cluster itself: choose another, and bind a role to it")]
    Reserved(String),
}

/// The credential that a request asks for.
#[derive(Debug)]
pub struct Grant {
    pub certificate: ClientCertificate,
    pub groups: Vec<String>,
}

/// The PKCS #10 request in `spec.request`.
pub fn read(spec: CertificateSigningRequestSpec<'_>) -> Result<Request, RequestError> {
    let pem = STANDARD.decode(spec.request()).map_err(|_| RequestError::Malformed)?;
    Request::parse(&pem)
}

/// What to sign once a request to [`CLIENT_SIGNER`] is approved.
pub fn review(spec: CertificateSigningRequestSpec<'_>) -> Result<Grant, Refusal> {
    let request = read(spec)?;
    let [user] = request.common_names.as_slice() else { return Err(Refusal::CommonNames) };
    if RESERVED_USERS.contains(&user.as_str()) {
        return Err(Refusal::Reserved(user.clone()));
    }
    if request.organizations.len() > MAX_GROUPS {
        return Err(Refusal::TooManyGroups);
    }
    for name in request.organizations.iter().chain([user]) {
        check_name(name)?;
    }

    if request.is_authority {
        return Err(Refusal::Authority);
    }
    if request.is_server {
        return Err(Refusal::Server);
    }

    let has_usage = |wanted: &str| spec.usages().any(|usage| usage == wanted);
    if !has_usage(CLIENT_AUTH) || spec.usages().any(|usage| !USAGES.contains(&usage)) {
        return Err(Refusal::Usages);
    }

    let certificate = ClientCertificate {
        user: user.clone(),
        key: request.key.ok_or(Refusal::Algorithm)?,
        lifetime_s: spec.expiration_seconds().unwrap_or(MAX_LIFETIME_S).min(MAX_LIFETIME_S),
        enciphers_keys: has_usage(KEY_ENCIPHERMENT),
    };

    Ok(Grant { certificate, groups: request.organizations })
}

fn check_name(name: &str) -> Result<(), Refusal> {
    // Aggregated APIs receive names in HTTP headers, which lose the spaces at their ends.
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.contains(char::is_control) || name.trim() != name {
        return Err(Refusal::MalformedName);
    }

    let folded_name = name.to_lowercase();
    if RESERVED_PREFIXES.iter().any(|prefix| folded_name.starts_with(prefix)) {
        return Err(Refusal::Reserved(name.into()));
    }

    Ok(())
}

/// The next thing that the leader does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Issues the certificate, or sets the condition `Failed`.
    Sign,
    /// Deletes the request at this Unix time.
    Delete { at_s: i64 },
}

/// `None` for a request that only waits for its finalizers.
pub fn next_step(request: CertificateSigningRequest<'_>) -> Option<Step> {
    if request.metadata().deletion_timestamp().exists() {
        return None;
    }

    let is_settled = request.is_issued() || request.has_condition(DENIED) || request.has_condition(FAILED);
    if !is_settled && request.has_condition(APPROVED) && request.spec().signer_name() == CLIENT_SIGNER {
        return Some(Step::Sign);
    }

    // Clients write the times of conditions, so those count only within the first day.
    let created_s = request.metadata().creation_timestamp().timestamp()?.as_second();
    let decisions = FINAL_CONDITIONS.into_iter().filter_map(|name| request.condition(name));
    let decided_s = decisions.filter_map(|condition| condition.last_update_time().timestamp()).max();
    let decided_s = decided_s.map_or(created_s, |time| time.as_second().clamp(created_s, created_s + DAY_S));

    // The requester gets an hour to fetch the certificate, however late it was issued.
    let changed_s = decided_s.max(issued_s(request).unwrap_or(created_s));
    Some(Step::Delete { at_s: changed_s + if is_settled { HOUR_S } else { DAY_S } })
}

fn issued_s(request: CertificateSigningRequest<'_>) -> Option<i64> {
    let pem = String::from_utf8(STANDARD.decode(request.status().certificate()).ok()?).ok()?;
    let (not_before_s, _) = pki::validity(&pki::certificate_der(&pem).ok()?).ok()?;

    Some(not_before_s + requests::BACKDATED_S)
}

#[cfg(test)]
mod tests {
    use api::duration::rfc3339;
    use jiff::Timestamp;
    use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
    use serde_json::{Value, json};

    use super::*;

    const CREATED_S: i64 = 1_800_000_000;

    fn spec_with(user: &str, group: &str, change: impl FnOnce(&mut CertificateParams)) -> Value {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, user);
        params.distinguished_name.push(DnType::OrganizationName, group);
        change(&mut params);

        let pem = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap();
        json!({"request": STANDARD.encode(pem), "signerName": CLIENT_SIGNER, "usages": [CLIENT_AUTH]})
    }

    fn spec(user: &str, group: &str) -> Value {
        spec_with(user, group, |_| {})
    }

    fn reviewed(spec: &Value) -> Result<Grant, Refusal> {
        review(CertificateSigningRequestSpec::new(spec))
    }

    fn time(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn step(signer: &str, conditions: &[(&str, i64)], certificate: &str) -> Option<Step> {
        let condition =
            |(name, at_s): &(&str, i64)| json!({"type": name, "lastUpdateTime": rfc3339(time(*at_s))});
        let request = json!({
            "metadata": {"creationTimestamp": rfc3339(time(CREATED_S))},
            "spec": {"signerName": signer},
            "status": {"conditions": conditions.iter().map(condition).collect::<Vec<_>>(), "certificate": certificate},
        });

        next_step(CertificateSigningRequest::new(&request))
    }

    #[test]
    fn lifetime_is_the_requested_one_up_to_a_year() {
        let mut spec = spec("ann@example.com", "staff");
        for (requested, expected) in
            [(None, MAX_LIFETIME_S), (Some(600), 600), (Some(i32::MAX), MAX_LIFETIME_S)]
        {
            spec["expirationSeconds"] = json!(requested);
            let grant = reviewed(&spec).unwrap();

            assert_eq!(grant.certificate.lifetime_s, expected);
            assert_eq!(grant.certificate.user, "ann@example.com");
            assert_eq!(grant.groups, ["staff"]);
        }
    }

    #[test]
    fn identities_of_the_cluster_are_never_signed() {
        let prefixed = [
            "system:masters",
            "System:Nodes",
            "system:node:a",
            "skein:registry-administrators",
            "skein 0a1b2c3d",
        ];
        for name in prefixed {
            assert_eq!(reviewed(&spec(name, "staff")).err(), Some(Refusal::Reserved(name.into())));
            assert_eq!(reviewed(&spec("ann", name)).err(), Some(Refusal::Reserved(name.into())));
        }

        for name in RESERVED_USERS {
            assert_eq!(reviewed(&spec(name, "staff")).err(), Some(Refusal::Reserved(name.into())));
        }

        for name in ["", " system:masters", "root ", "a\nb", &"a".repeat(MAX_NAME_BYTES + 1)] {
            assert_eq!(reviewed(&spec(name, "staff")).err(), Some(Refusal::MalformedName), "{name:?}");
            assert_eq!(reviewed(&spec("ann", name)).err(), Some(Refusal::MalformedName), "{name:?}");
        }
    }

    #[test]
    fn only_clients_with_one_name_are_signed() {
        let refusal = |change: fn(&mut CertificateParams)| reviewed(&spec_with("ann", "staff", change)).err();

        assert_eq!(
            refusal(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
            Some(Refusal::Authority)
        );
        assert_eq!(
            refusal(|params| params.subject_alt_names =
                vec![rcgen::SanType::DnsName("skein".try_into().unwrap())]),
            Some(Refusal::Server)
        );
        assert_eq!(
            refusal(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
            Some(Refusal::Server)
        );
        assert_eq!(
            refusal(|params| params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "bob")),
            Some(Refusal::CommonNames)
        );

        let mut spec = spec("ann", "staff");
        for usages in [json!(["digital signature"]), json!([CLIENT_AUTH, "server auth"])] {
            spec["usages"] = usages;
            assert_eq!(reviewed(&spec).err(), Some(Refusal::Usages));
        }
    }

    #[test]
    fn only_approved_requests_to_the_client_signer_are_signed() {
        let approved = (APPROVED, CREATED_S + 10);
        let deletion = |after_s| Some(Step::Delete { at_s: CREATED_S + after_s });

        assert_eq!(step(CLIENT_SIGNER, &[approved], ""), Some(Step::Sign));
        assert_eq!(step(CLIENT_SIGNER, &[], ""), deletion(DAY_S));
        assert_eq!(step(CLIENT_SIGNER, &[(DENIED, CREATED_S + 10)], ""), deletion(10 + HOUR_S));
        assert_eq!(step(CLIENT_SIGNER, &[approved, (FAILED, CREATED_S + 20)], ""), deletion(20 + HOUR_S));
        assert_eq!(step("example.com/other", &[approved], ""), deletion(10 + DAY_S));
    }

    #[test]
    fn retention_counts_from_the_certificate_and_distrusts_conditions() {
        let issued_s = CREATED_S + 3 * DAY_S;
        let grant = reviewed(&spec("ann", "staff")).unwrap();
        let pem =
            pki::Authority::create("test").unwrap().sign_requested(&grant.certificate, 1, time(issued_s));

        let late_step = step(CLIENT_SIGNER, &[(APPROVED, CREATED_S)], &STANDARD.encode(pem.unwrap()));
        assert_eq!(late_step, Some(Step::Delete { at_s: issued_s + HOUR_S }));

        for (claimed_s, after_s) in [(0, HOUR_S), (2 * CREATED_S, DAY_S + HOUR_S)] {
            assert_eq!(
                step(CLIENT_SIGNER, &[(DENIED, claimed_s)], ""),
                Some(Step::Delete { at_s: CREATED_S + after_s })
            );
        }
    }
}
