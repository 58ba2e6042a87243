//! Issues self-signed and CA-signed certificates, and decides whether a Secret's certificate is still right.
//! Times are Unix seconds.

mod inheritance;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use api::Object;
use api::certificates::{duration_s, renew_before_s};
use api::typed::CertificateSpec;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose as Extended,
    IsCa, Issuer, KeyPair, KeyUsagePurpose as Usage, SanType, SignatureAlgorithm,
};
use ring::digest::{SHA256, digest};
use rustls::SignatureScheme;
use rustls::sign::Signer;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::acme::Failure;
use crate::certificates::{self, secret_value};

/// The annotation of a Secret with the [`spec_digest`] that its certificate was issued for.
pub const SPEC_DIGEST_ANNOTATION: &str = "skein.dev/certificate-spec";
/// Certificates are backdated by this much, so that clients with slow clocks accept them.
const BACKDATED_S: i64 = 300;
const ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// A Secret's key and certificates. Keys are loaded by rustls, because rcgen reads only PKCS #8.
pub struct Credential {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
    key_pem: Vec<u8>,
    /// Never empty.
    chain: Vec<CertificateDer<'static>>,
    /// The Secret's `ca.crt`, or else the last certificate of the chain.
    root_pem: Vec<u8>,
}

impl rcgen::PublicKeyData for Credential {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for Credential {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

impl Credential {
    fn from_secret(secret: &Object) -> Result<Credential, Failure> {
        let pair = certificates::from_secret(secret)?;
        let mut usable_signers = ALGORITHMS
            .iter()
            .filter_map(|(scheme, algorithm)| Some((pair.key.choose_scheme(&[*scheme])?, *algorithm)));
        let (signer, algorithm) = usable_signers.next().ok_or("tls.key cannot sign certificates")?;
        let root = secret_value(secret, "ca.crt").ok().filter(|root| !root.is_empty());

        Ok(Credential {
            signer,
            algorithm,
            public_key: parse(&pair.cert[0])?.public_key().subject_public_key.data.to_vec(),
            key_pem: secret_value(secret, "tls.key")?,
            chain: pair.cert.clone(),
            root_pem: root.unwrap_or_else(|| pem(&pair.cert[pair.cert.len() - 1]).into()),
        })
    }

    /// The CA in a Secret, and the time of its expiry.
    pub fn authority(secret: &Object, now: i64) -> Result<(Credential, i64), Failure> {
        let authority = Credential::from_secret(secret)?;
        let certificate = parse(&authority.chain[0])?;
        let not_after = certificate.validity().not_after.timestamp();
        let may_sign = certificate.key_usage()?.is_none_or(|usage| usage.value.key_cert_sign());
        if !certificate.is_ca() || !may_sign {
            Err("tls.crt is not a CA certificate: issue it with 'isCA: true'".into())
        } else if not_after <= now {
            Err("tls.crt has expired".into())
        } else if certificate.subject().iter().any(|part| part.iter().next().is_none()) {
            // rcgen panics on such a name.
            Err("tls.crt has an invalid subject".into())
        } else {
            Ok((authority, not_after))
        }
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Failure> {
    Ok(x509_parser::parse_x509_certificate(der).map_err(|_| "tls.crt contains an invalid certificate")?.1)
}

fn pem(der: &CertificateDer<'_>) -> String {
    // 48 bytes make a line of 64 characters.
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Validity {
    pub not_before: i64,
    pub not_after: i64,
    pub renews_at: i64,
}

/// Covers the fields that determine a certificate's content.
pub fn spec_digest(spec: CertificateSpec<'_>) -> String {
    let mut fields = spec.json().as_object().cloned().unwrap_or_default();
    fields.retain(|name, _| !["renew", "revision", "secret"].iter().any(|start| name.starts_with(start)));
    STANDARD.encode(&digest(&SHA256, Value::Object(fields).to_string().as_bytes()).as_ref()[..9])
}

/// An imported Secret has no digest at first.
fn is_spec_unchanged(spec: CertificateSpec<'_>, secret: &Object) -> bool {
    secret.annotation(SPEC_DIGEST_ANNOTATION).is_none_or(|digest| digest == spec_digest(spec))
}

/// The validity of the Secret's certificate, if it matches the spec and comes from this CA, or is self-signed.
/// It need not be from skein, so a root that was copied from another cluster is kept.
pub fn current_validity(
    spec: CertificateSpec<'_>,
    authority: Option<&Credential>,
    secret: &Object,
) -> Option<Validity> {
    let credential = Credential::from_secret(secret).ok()?;
    let certificate = parse(&credential.chain[0]).ok()?;
    let signer = parse(&authority.unwrap_or(&credential).chain[0]).ok()?;

    let alt_names = certificate.subject_alternative_name().ok()?;
    let names =
        alt_names.iter().flat_map(|alt_names| &alt_names.value.general_names).filter_map(|name| match name {
            GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
                Some(name.to_string())
            }
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                Some(v4.or(<[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
            }
            _ => None,
        });

    let wanted_names = spec.dns_names().chain(spec.uris()).chain(spec.email_addresses()).map(String::from);
    let wanted_names: BTreeSet<String> =
        wanted_names.chain(ip_addresses(spec).map(|address| address.to_string())).collect();
    let is_current = is_spec_unchanged(spec, secret)
        && names.collect::<BTreeSet<_>>() == wanted_names
        && has_common_name(spec, &certificate)
        && certificate.is_ca() == spec.is_ca()
        && certificate.issuer().as_raw() == signer.subject().as_raw()
        && certificate.verify_signature(Some(signer.public_key())).is_ok()
        && authority.is_none_or(|authority| authority.root_pem == credential.root_pem);

    let not_before = certificate.validity().not_before.timestamp();
    let not_after = certificate.validity().not_after.timestamp();
    let renews_at = not_after - renew_before_s(spec, not_after - not_before - BACKDATED_S);

    is_current.then_some(Validity { not_before, not_after, renews_at })
}

fn has_common_name(spec: CertificateSpec<'_>, certificate: &X509Certificate<'_>) -> bool {
    let mut names = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    spec.common_name().is_empty() || names.any(|name| name == spec.common_name())
}

fn ip_addresses(spec: CertificateSpec<'_>) -> impl Iterator<Item = IpAddr> {
    spec.ip_addresses().filter_map(|text| text.parse().ok())
}

fn key_algorithm(spec: CertificateSpec<'_>) -> &'static SignatureAlgorithm {
    match (spec.private_key().algorithm(), spec.private_key().size()) {
        ("Ed25519", _) => &rcgen::PKCS_ED25519,
        ("ECDSA", 384) => &rcgen::PKCS_ECDSA_P384_SHA384,
        _ => &rcgen::PKCS_ECDSA_P256_SHA256,
    }
}

fn generate_key(spec: CertificateSpec<'_>) -> Result<KeyPair, Failure> {
    /// What precedes the seed of an Ed25519 key in version 1 of PKCS #8 (RFC 8410).
    const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

    let algorithm = key_algorithm(spec);
    if algorithm != &rcgen::PKCS_ED25519 {
        return Ok(KeyPair::generate_for(algorithm)?);
    }

    // rcgen would write version 2, which OpenSSL 3.0 cannot read.
    let seed: [u8; 32] = crate::clock::random_bytes().ok_or("no randomness")?;
    Ok(KeyPair::try_from([ED25519_PREFIX, &seed].concat())?)
}

/// Whether a Secret's key has the algorithm that the spec asks for. skein cannot generate RSA, so any key serves for it.
pub fn has_requested_key(spec: CertificateSpec<'_>, secret: &Object) -> bool {
    matches!(spec.private_key().algorithm(), "" | "RSA")
        || Credential::from_secret(secret).is_ok_and(|credential| credential.algorithm == key_algorithm(spec))
}

fn keeps_key(spec: CertificateSpec<'_>) -> bool {
    let policy = spec.private_key().rotation_policy();
    policy == "Never" || policy.is_empty() && spec.is_ca()
}

fn key_to_keep(spec: CertificateSpec<'_>, old: Option<&Object>) -> Option<Credential> {
    let old = old?;

    // A CA that was imported with another kind of key must not expire because of that.
    let is_renewal_of_ca = spec.is_ca() && is_spec_unchanged(spec, old);
    let is_usable = is_renewal_of_ca || has_requested_key(spec, old);

    if keeps_key(spec) && is_usable { Credential::from_secret(old).ok() } else { None }
}

/// A CA's key may have no other copy, and its clients trust no other key.
fn check_key_may_be_replaced(spec: CertificateSpec<'_>, old: &Object) -> Result<(), Failure> {
    let key = secret_value(old, "tls.key").unwrap_or_default();
    let has_key = String::from_utf8_lossy(&key).contains("PRIVATE KEY");
    if !(has_key && spec.is_ca() && keeps_key(spec)) {
        return Ok(());
    }

    let obstacle = match Credential::from_secret(old) {
        Ok(_) => "it does not match privateKey.algorithm and size. Remove those".into(),
        Err(error) => format!("{error}. Correct the Secret"),
    };
    Err(format!(
        "cannot keep the CA's key: {obstacle}, or set privateKey.rotationPolicy to Always to replace the key"
    )
    .into())
}

/// A request to an ACME server, with its private key.
#[derive(Serialize, Deserialize)]
pub struct SigningRequest {
    pub der: Vec<u8>,
    #[serde(rename = "key")]
    key_pem: Vec<u8>,
}

impl SigningRequest {
    /// `spec` determines only the key.
    pub fn new(
        names: &BTreeSet<String>,
        spec: CertificateSpec<'_>,
        old: Option<&Object>,
    ) -> Result<SigningRequest, Failure> {
        let mut params = CertificateParams::new(Vec::from_iter(names.iter().cloned()))?;
        params.distinguished_name = DistinguishedName::new();

        let (request, key_pem) = match key_to_keep(spec, old) {
            Some(old) => (params.serialize_request(&old)?, old.key_pem),
            None => {
                let key = generate_key(spec)?;
                (params.serialize_request(&key)?, key.serialize_pem().into())
            }
        };

        Ok(SigningRequest { der: request.der().to_vec(), key_pem })
    }

    /// The data of a Secret with the chain that was issued for this request.
    pub fn secret_data(&self, chain: &str) -> Value {
        json!({"tls.crt": STANDARD.encode(chain), "tls.key": STANDARD.encode(&self.key_pem)})
    }
}

/// The data of a Secret with a new certificate. A CA keeps the key in `old` by default, so its clients keep trusting it.
pub fn issue(
    spec: CertificateSpec<'_>,
    authority: Option<&Credential>,
    old: Option<&Object>,
    now: i64,
) -> Result<Value, Failure> {
    let mut params = params(spec, now)?;
    let (certificate, key_pem) = match old.zip(key_to_keep(spec, old)) {
        Some((secret, kept)) => {
            inheritance::apply(&mut params, spec, secret, &parse(&kept.chain[0])?)?;
            (sign(&params, &kept, authority)?, kept.key_pem)
        }
        None => {
            if let Some(old) = old {
                check_key_may_be_replaced(spec, old)?;
            }

            let key = generate_key(spec)?;
            (sign(&params, &key, authority)?, key.serialize_pem().into())
        }
    };

    let is_intermediate = |der: &&CertificateDer<'_>| {
        parse(der).is_ok_and(|certificate| certificate.subject().as_raw() != certificate.issuer().as_raw())
    };
    let intermediates = authority.iter().flat_map(|authority| &authority.chain).filter(is_intermediate);

    let chain: String = std::iter::once(certificate.clone()).chain(intermediates.map(pem)).collect();
    let root = authority.map_or(certificate.as_bytes(), |authority| &authority.root_pem);
    let [chain, key_pem, root] = [chain.as_bytes(), &key_pem, root].map(|bytes| STANDARD.encode(bytes));
    let data = json!({"tls.crt": chain, "tls.key": key_pem, "ca.crt": root});

    match current_validity(spec, authority, &Object(json!({"data": data}))) {
        Some(validity) if now < validity.renews_at => Ok(data),
        Some(_) => Err("the new certificate would already be due for renewal: renew it later".into()),
        None => {
            Err("the CA's subject repeats an attribute, which skein cannot sign with: install cert-manager"
                .into())
        }
    }
}

fn sign(
    params: &CertificateParams,
    key: &impl rcgen::SigningKey,
    authority: Option<&Credential>,
) -> Result<String, Failure> {
    let Some(authority) = authority else { return Ok(params.self_signed(key)?.pem()) };
    let mut params = params.clone();
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(key, &Issuer::from_ca_cert_der(&authority.chain[0], authority)?)?.pem())
}

fn params(spec: CertificateSpec<'_>, now: i64) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::default();
    let subject = spec.subject();
    params.distinguished_name = DistinguishedName::new();

    // Some clients reject an empty subject.
    let fallback = spec.dns_names().chain([spec.secret_name()]).find(|name| name.len() <= 64);
    for (kind, value) in [
        (DnType::CountryName, subject.countries().next()),
        (DnType::StateOrProvinceName, subject.provinces().next()),
        (DnType::LocalityName, subject.localities().next()),
        (DnType::OrganizationName, subject.organizations().next()),
        (DnType::OrganizationalUnitName, subject.organizational_units().next()),
        (
            DnType::CommonName,
            Some(spec.common_name()).filter(|name| !name.is_empty()).or(fallback).or(Some("skein")),
        ),
    ] {
        if let Some(value) = value {
            params.distinguished_name.push(kind, value);
        }
    }

    let lists: [(_, fn(_) -> _); 3] = [
        (spec.dns_names(), SanType::DnsName),
        (spec.uris(), SanType::URI),
        (spec.email_addresses(), SanType::Rfc822Name),
    ];

    for (names, kind) in lists {
        for name in names {
            params.subject_alt_names.push(kind(name.try_into()?));
        }
    }

    params.subject_alt_names.extend(ip_addresses(spec).map(SanType::IpAddress));
    params.is_ca = if spec.is_ca() { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };

    let default_usage = spec.usages().is_empty().then_some("signing");
    let implied_usages = default_usage.into_iter().chain(spec.is_ca().then_some("cert sign"));
    for usage in spec.usages().chain(implied_usages) {
        add_usage(&mut params, usage);
    }

    // rcgen would derive it from the key, which a renewal may keep.
    params.serial_number = Some(crate::clock::random_bytes::<16>().ok_or("no randomness")?.to_vec().into());

    let to_date_time =
        |seconds: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs());
    params.not_before = to_date_time(now - BACKDATED_S);
    params.not_after = to_date_time(now + duration_s(spec).min(1 << 32));

    Ok(params)
}

fn add_usage(params: &mut CertificateParams, name: &str) {
    let usage = match name {
        "signing" | "digital signature" => Usage::DigitalSignature,
        "content commitment" => Usage::ContentCommitment,
        "key encipherment" => Usage::KeyEncipherment,
        "data encipherment" => Usage::DataEncipherment,
        "key agreement" => Usage::KeyAgreement,
        "cert sign" => Usage::KeyCertSign,
        "crl sign" => Usage::CrlSign,
        "encipher only" => Usage::EncipherOnly,
        "decipher only" => Usage::DecipherOnly,
        "any" => return params.insert_extended_key_usage(Extended::Any),
        "server auth" => return params.insert_extended_key_usage(Extended::ServerAuth),
        "client auth" => return params.insert_extended_key_usage(Extended::ClientAuth),
        "code signing" => return params.insert_extended_key_usage(Extended::CodeSigning),
        "email protection" => return params.insert_extended_key_usage(Extended::EmailProtection),
        "timestamping" => return params.insert_extended_key_usage(Extended::TimeStamping),
        "ocsp signing" => return params.insert_extended_key_usage(Extended::OcspSigning),
        _ => return,
    };

    params.key_usages.push(usage);

    // The keys are elliptic-curve keys, so a TLS server needs to sign where an RSA key could encipher.
    if usage == Usage::KeyEncipherment {
        params.key_usages.push(Usage::DigitalSignature);
    }
}
