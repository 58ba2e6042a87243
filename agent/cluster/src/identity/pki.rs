//! Generates keys, certificates (CA, node and client) and join tokens.
//!
//! Membership is determined by the replicated member list, not by certificates.

pub mod requests;

use std::net::IpAddr;
use std::time::Duration;

pub use portable::certificates::SERVER_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use zeroize::Zeroize;

/// Tokens are signed with ES256, so this must not follow the library's default.
const KEY_ALGORITHM: &rcgen::SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;

/// The host of the cluster's own registry.
const REGISTRY_NAME: &str = "registry.skein";

/// Certificates are backdated by this much, so that nodes with slow clocks accept them.
pub const BACKDATED_S: i64 = DAY_S;

/// Creating or reading a key or certificate failed.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("cannot generate a key or certificate: {0}")]
    Generate(#[from] rcgen::Error),
    #[error("cannot parse a certificate: {0}")]
    Parse(String),
}

const DAY_S: i64 = 86_400;

/// The cluster's certificate authority: its certificate and key in PEM. The key is wiped on drop.
#[derive(Clone)]
pub struct Authority {
    pub certificate: String,
    pub key: String,
}

/// A key and its certificate in PEM.
#[derive(Clone)]
pub struct Credential {
    pub certificate: String,
    pub key: String,
}

impl Drop for Authority {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

impl Authority {
    /// Creates a CA. It is valid from 2020 to 2120, because the clock may be wrong and only an operator
    /// replaces the CA.
    pub fn create(cluster: &str) -> Result<Authority, PkiError> {
        let key = KeyPair::generate_for(KEY_ALGORITHM)?;
        let certificate = authority_params(format!("skein {cluster}")).self_signed(&key)?.pem();
        Ok(Authority { certificate, key: key.serialize_pem() })
    }

    /// Certifies another CA's name and key, so that what it signs is valid for those who trust only this one.
    pub fn cross_sign(&self, other: &Authority) -> Result<String, PkiError> {
        let (name, _) = subject(&certificate_der(&other.certificate)?)?;
        let mut params = authority_params(name);
        params.use_authority_key_identifier_extension = true;

        Ok(params.signed_by(&KeyPair::from_pem(&other.key)?, &self.issuer()?)?.pem())
    }

    /// Signs a member's request. Only the key is taken from the request. `extra_names` are further DNS names and IP
    /// addresses.
    pub fn sign_member(
        &self,
        request: &str,
        name: &str,
        extra_names: &[String],
        now: jiff::Timestamp,
        lifetime: Duration,
    ) -> Result<String, PkiError> {
        let mut csr = CertificateSigningRequestParams::from_pem(request)?;
        let mut params = leaf_params([&server_names(name), extra_names].concat())?;
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{name}"));
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        set_validity(&mut params, now, BACKDATED_S, i64::try_from(lifetime.as_secs()).unwrap_or(DAY_S));
        csr.params = params;

        Ok(csr.signed_by(&self.issuer()?)?.pem())
    }

    /// Signs a client certificate for one year, with `user` as its CN and the last of `groups` as its O.
    pub fn sign_client(
        &self,
        user: &str,
        groups: &[&str],
        now: jiff::Timestamp,
    ) -> Result<Credential, PkiError> {
        self.sign_client_for(user, groups, now, 365 * DAY_S)
    }

    /// Like [`Authority::sign_client`], with another lifetime.
    pub fn sign_client_for(
        &self,
        user: &str,
        groups: &[&str],
        now: jiff::Timestamp,
        lifetime_s: i64,
    ) -> Result<Credential, PkiError> {
        let key = KeyPair::generate_for(KEY_ALGORITHM)?;
        let mut params = leaf_params(Vec::new())?;
        params.distinguished_name.push(DnType::CommonName, user);
        for group in groups {
            params.distinguished_name.push(DnType::OrganizationName, *group);
        }

        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut params, now, BACKDATED_S, lifetime_s);

        let certificate = params.signed_by(&key, &self.issuer()?)?.pem();
        Ok(Credential { certificate, key: key.serialize_pem() })
    }

    /// Whether the key matches the certificate.
    pub fn has_matching_key(&self) -> Result<bool, PkiError> {
        let key = KeyPair::from_pem(&self.key)?;
        let hash: [u8; 32] = Sha256::digest(key.subject_public_key_info()).into();
        Ok(hash == key_hash(&certificate_der(&self.certificate)?)?)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, PkiError> {
        Ok(Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?)
    }
}

fn authority_params(name: String) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2120, 1, 1);

    params
}

/// What all certificates that the CA signs have in common.
fn leaf_params(alternative_names: Vec<String>) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::new(alternative_names)?;
    // Strict verifiers require it, such as that of Python 3.13 and later.
    params.use_authority_key_identifier_extension = true;

    Ok(params)
}

fn server_names(name: &str) -> Vec<String> {
    [
        SERVER_NAME,
        REGISTRY_NAME,
        name,
        "localhost",
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
    ]
    .map(String::from)
    .to_vec()
}

fn set_validity(params: &mut CertificateParams, now: jiff::Timestamp, backdated_s: i64, seconds: i64) {
    let at = |seconds: i64| {
        let unix = std::time::Duration::from_secs(u64::try_from(now.as_second() + seconds).unwrap_or(0));
        rcgen::date_time_ymd(1970, 1, 1) + unix
    };
    params.not_before = at(-backdated_s);
    params.not_after = at(seconds);
}

/// Generates a member's key, in PEM.
pub fn new_key() -> Result<String, PkiError> {
    Ok(KeyPair::generate_for(KEY_ALGORITHM)?.serialize_pem())
}

/// The signing request for a key, both PEM.
pub fn signing_request(key: &str) -> Result<String, PkiError> {
    let key = KeyPair::from_pem(key)?;
    Ok(CertificateParams::default().serialize_request(&key)?.pem()?)
}

/// A self-signed certificate. It is sufficient between members, which check only the key.
pub fn self_signed_certificate(key: &str) -> Result<String, PkiError> {
    let key = KeyPair::from_pem(key)?;
    Ok(CertificateParams::default().self_signed(&key)?.pem())
}

/// The first certificate of a PEM text.
pub fn certificate_der(pem: &str) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| PkiError::Parse(error.to_string()))
}

/// All readable certificates of a PEM text.
pub fn certificates_der(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect()
}

/// The CAs of a PEM text, for a verifier.
pub fn root_store(pem: &str) -> Result<RootCertStore, PkiError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates_der(pem) {
        roots.add(certificate).map_err(|error| PkiError::Parse(error.to_string()))?;
    }

    Ok(roots)
}

/// Whether a certificate names one of these CAs (PEM) as its issuer. This does not verify its signature.
pub fn names_issuer_among(certificate: &CertificateDer<'_>, authorities: &str) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };

    certificates_der(authorities).iter().any(|authority| {
        let authority = x509_parser::parse_x509_certificate(authority);
        authority.is_ok_and(|(_, authority)| authority.subject().as_raw() == parsed.issuer().as_raw())
    })
}

/// The SHA-256 of a certificate's public key (SubjectPublicKeyInfo), which identifies a member.
pub fn key_hash(certificate: &CertificateDer<'_>) -> Result<[u8; 32], PkiError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| PkiError::Parse(error.to_string()))?;
    Ok(Sha256::digest(parsed.public_key().raw).into())
}

/// The SHA-256 of a whole certificate, in hex.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    hex(&Sha256::digest(certificate))
}

/// The start and end of a certificate's validity, in Unix seconds.
pub fn validity(certificate: &CertificateDer<'_>) -> Result<(i64, i64), PkiError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| PkiError::Parse(error.to_string()))?;
    let validity = parsed.validity();
    Ok((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// Whether a certificate is for a server at this address.
pub fn covers_address(certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    has_alt_name(certificate, |name| matches!(name, GeneralName::IPAddress(found) if *found == bytes))
}

/// Whether a certificate covers the cluster's registry. Those of older releases do not.
pub fn covers_registry(certificate: &CertificateDer<'_>) -> bool {
    covers_name(certificate, REGISTRY_NAME)
}

/// Whether a certificate names the key of its CA. Those of older releases do not.
pub fn identifies_authority(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let mut extensions = parsed.iter_extensions().map(|extension| extension.parsed_extension());

    extensions.any(|extension| matches!(extension, ParsedExtension::AuthorityKeyIdentifier(_)))
}

/// Whether a certificate lists this DNS name or IP address.
pub fn covers_name(certificate: &CertificateDer<'_>, wanted: &str) -> bool {
    match wanted.parse() {
        Ok(address) => covers_address(certificate, address),
        Err(_) => {
            has_alt_name(certificate, |name| matches!(name, GeneralName::DNSName(found) if *found == wanted))
        }
    }
}

/// The DNS names that a certificate lists. They may be wildcards.
pub fn dns_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return Vec::new() };
    let extension = parsed.subject_alternative_name().ok().flatten();
    let names = extension.into_iter().flat_map(|extension| &extension.value.general_names);

    let dns_name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_lowercase()),
        _ => None,
    };
    names.filter_map(dns_name).collect()
}

fn has_alt_name(certificate: &CertificateDer<'_>, is_wanted: impl Fn(&GeneralName<'_>) -> bool) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let names = parsed.subject_alternative_name().ok().flatten();
    let names = names.into_iter().flat_map(|extension| &extension.value.general_names);
    names.into_iter().any(is_wanted)
}

/// Subject of a verified client certificate: CN and every O.
pub fn subject(certificate: &CertificateDer<'_>) -> Result<(String, Vec<String>), PkiError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| PkiError::Parse(error.to_string()))?;
    let text = |value: &x509_parser::x509::AttributeTypeAndValue<'_>| {
        value.as_str().map(String::from).unwrap_or_default()
    };
    let name = parsed.subject().iter_common_name().next().map(text).unwrap_or_default();
    let groups = parsed.subject().iter_organization().map(text).collect();

    Ok((name, groups))
}

/// A join token: the hash of the CA to expect, and the secret that admits a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub ca_hash: [u8; 32],
    pub secret: String,
}

/// The text is not a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid join token: expected skein1.<64 hex digits>.<secret>; create a new one with 'skein token create' on a cluster node"
)]
pub struct TokenError;

impl Token {
    pub fn parse(text: &str) -> Result<Token, TokenError> {
        let mut parts = text.trim().split('.');
        let (Some("skein1"), Some(hash), Some(secret), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(TokenError);
        };

        let ca_hash = from_hex(hash).and_then(|bytes| <[u8; 32]>::try_from(bytes).ok()).ok_or(TokenError)?;
        if secret.len() < 16 || !secret.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Err(TokenError);
        }

        Ok(Token { ca_hash, secret: secret.to_string() })
    }

    /// The hash that is stored instead of the secret.
    pub fn secret_hash(&self) -> String {
        hex(&Sha256::digest(self.secret.as_bytes()))
    }
}

impl std::fmt::Display for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "skein1.{}.{}", hex(&self.ca_hash), self.secret)
    }
}

pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_secs(604_800);

    #[test]
    fn member_certificate_keeps_the_requested_key() {
        let now = jiff::Timestamp::from_second(1_800_000_000).unwrap();
        let ca = Authority::create("test").unwrap();

        let key = new_key().unwrap();
        let request = signing_request(&key).unwrap();
        let first = ca.sign_member(&request, "host1", &["10.0.0.1".into()], now, WEEK).unwrap();

        let second = ca.sign_member(&request, "host1", &[], now, WEEK).unwrap();
        let hash = |pem: &str| key_hash(&certificate_der(pem).unwrap()).unwrap();
        assert_eq!(hash(&first), hash(&second));
        assert_ne!(hash(&first), hash(&ca.certificate));
        assert!(key.contains("PRIVATE KEY"));
        assert!(ca.has_matching_key().unwrap());

        let mismatched_ca = Authority { certificate: ca.certificate.clone(), key };
        assert!(!mismatched_ca.has_matching_key().unwrap());

        let validity_period = validity(&certificate_der(&first).unwrap()).unwrap();
        assert_eq!(validity_period, (now.as_second() - BACKDATED_S, now.as_second() + 604_800));

        let (name, groups) = subject(&certificate_der(&first).unwrap()).unwrap();
        assert_eq!(
            (name.as_str(), groups.as_slice()),
            ("system:node:host1", &["system:nodes".to_string()][..])
        );
    }

    #[test]
    fn signed_certificates_identify_their_authority() {
        let now = jiff::Timestamp::from_second(1_800_000_000).unwrap();
        let ca = Authority::create("test").unwrap();
        let key = new_key().unwrap();
        let identifies = |pem: &str| identifies_authority(&certificate_der(pem).unwrap());

        assert!(identifies(&ca.sign_member(&signing_request(&key).unwrap(), "a", &[], now, WEEK).unwrap()));
        assert!(identifies(&ca.sign_client("ann", &[], now).unwrap().certificate));
        assert!(!identifies(&self_signed_certificate(&key).unwrap()));
    }

    #[test]
    fn tokens_round_trip_and_invalid_ones_are_rejected() {
        let token = Token { ca_hash: [7; 32], secret: "abcdefghijklmnop".into() };
        assert_eq!(Token::parse(&token.to_string()), Ok(token));
        for bad in ["", "skein1.00.abcdefghijklmnop", "skein2.x.y", "skein1.zz.abcdefghijklmnop"] {
            assert_eq!(Token::parse(bad), Err(TokenError), "{bad}");
        }
    }
}
