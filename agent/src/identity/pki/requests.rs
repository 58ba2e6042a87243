//! Reads the PKCS #10 requests that API clients send, and signs client certificates for their keys.
//!
//! Only the name and the key of a request reach a certificate. Whether it may be signed is decided elsewhere.

use rcgen::{
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SerialNumber,
    SubjectPublicKeyInfo,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::AttributeTypeAndValue;

use super::{Authority, PkiError, leaf_params, set_validity};

const MAX_REQUEST_BYTES: usize = 64 << 10;
const PEM_START: &[u8] = b"-----BEGIN ";
/// The sizes that the TLS server accepts.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// Less than for other certificates, because clients renew theirs after a share of its whole validity.
pub const BACKDATED_S: i64 = 300;

/// The text is not a valid request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("must be at most {} KiB", MAX_REQUEST_BYTES >> 10)]
    TooLarge,
    #[error("must be exactly one PEM block of the type CERTIFICATE REQUEST, as 'openssl req -new' writes it")]
    Malformed,
    #[error("its signature does not match its key")]
    BadSignature,
}

/// What a request asks for. A name that is not text is empty.
#[derive(Debug)]
pub struct Request {
    pub common_names: Vec<String>,
    pub organizations: Vec<String>,
    /// It asks for a CA's certificate.
    pub is_authority: bool,
    /// It asks for alternative names, or for server authentication.
    pub is_server: bool,
    /// `None` if the signature could not be verified, because its algorithm is not supported.
    pub key: Option<SubjectPublicKeyInfo>,
}

impl Request {
    pub fn parse(pem: &[u8]) -> Result<Request, RequestError> {
        if pem.len() > MAX_REQUEST_BYTES {
            return Err(RequestError::TooLarge);
        }

        // With several blocks, an approver's tool could show another one than is signed.
        if pem.windows(PEM_START.len()).filter(|window| *window == PEM_START).count() != 1 {
            return Err(RequestError::Malformed);
        }

        let der = CertificateSigningRequestDer::from_pem_slice(pem).map_err(|_| RequestError::Malformed)?;
        let Ok(([], parsed)) = X509CertificationRequest::from_der(&der) else {
            return Err(RequestError::Malformed);
        };

        let subject = &parsed.certification_request_info.subject;
        let text = |value: &AttributeTypeAndValue<'_>| value.as_str().unwrap_or_default().to_string();
        let mut request = Request {
            common_names: subject.iter_common_name().map(text).collect(),
            organizations: subject.iter_organization().map(text).collect(),
            is_authority: false,
            is_server: false,
            key: verified_key(&parsed)?,
        };

        for extension in parsed.requested_extensions().into_iter().flatten() {
            match extension {
                ParsedExtension::BasicConstraints(constraints) => request.is_authority |= constraints.ca,
                ParsedExtension::KeyUsage(usage) => request.is_authority |= usage.key_cert_sign(),
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    request.is_server |= usage.server_auth || usage.any
                }
                ParsedExtension::SubjectAlternativeName(_) => request.is_server = true,
                _ => {}
            }
        }

        Ok(request)
    }
}

fn verified_key(
    request: &X509CertificationRequest<'_>,
) -> Result<Option<SubjectPublicKeyInfo>, RequestError> {
    let key = &request.certification_request_info.subject_pki;
    if let Ok(PublicKey::RSA(rsa)) = key.parsed()
        && !RSA_BITS.contains(&rsa.key_size())
    {
        return Ok(None);
    }

    match request.verify_signature() {
        Ok(()) => Ok(SubjectPublicKeyInfo::from_der(key.raw).ok()),
        Err(X509Error::SignatureUnsupportedAlgorithm) => Ok(None),
        Err(_) => Err(RequestError::BadSignature),
    }
}

/// Whether the text has at least one PEM certificate, and none that is malformed.
pub fn is_certificate_chain(pem: &[u8]) -> bool {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();

    certificates.is_ok_and(|chain| {
        !chain.is_empty() && chain.iter().all(|der| x509_parser::parse_x509_certificate(der).is_ok())
    })
}

/// The content of a client certificate for a key that its user holds.
#[derive(Debug)]
pub struct ClientCertificate {
    pub user: String,
    pub key: SubjectPublicKeyInfo,
    pub lifetime_s: i64,
    pub enciphers_keys: bool,
}

impl Authority {
    /// Returns the certificate in PEM. It has no groups, so it authenticates only together with its record.
    pub fn sign_requested(
        &self,
        client: &ClientCertificate,
        serial: u64,
        now: jiff::Timestamp,
    ) -> Result<String, PkiError> {
        let mut params = leaf_params(Vec::new())?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, client.user.as_str());
        params.serial_number = Some(SerialNumber::from(serial));
        params.is_ca = IsCa::ExplicitNoCa;

        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if client.enciphers_keys {
            params.key_usages.push(KeyUsagePurpose::KeyEncipherment);
        }

        set_validity(&mut params, now, BACKDATED_S, client.lifetime_s);
        Ok(params.signed_by(&client.key, &self.issuer()?)?.pem())
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::super::{certificate_der, new_key, signing_request, subject, validity};
    use super::*;

    fn pem_of(der: &[u8]) -> String {
        format!(
            "-----BEGIN CERTIFICATE REQUEST-----\n{}\n-----END CERTIFICATE REQUEST-----\n",
            STANDARD.encode(der)
        )
    }

    #[test]
    fn damaged_or_ambiguous_requests_are_rejected() {
        let pem = signing_request(&new_key().unwrap()).unwrap();
        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes()).unwrap().to_vec();
        let error = |text: String| Request::parse(text.as_bytes()).err();
        assert_eq!(error(pem_of(&der)), None);

        for length in 0..der.len() {
            assert_eq!(error(pem_of(&der[..length])), Some(RequestError::Malformed), "{length}");
        }

        let mut altered = der.clone();
        *altered.last_mut().unwrap() ^= 1;
        assert_eq!(error(pem_of(&altered)), Some(RequestError::BadSignature));
        assert_eq!(error(pem_of(&[&der[..], &[0]].concat())), Some(RequestError::Malformed));
        assert_eq!(error(pem.repeat(2)), Some(RequestError::Malformed));
        assert_eq!(error(pem + &" ".repeat(MAX_REQUEST_BYTES)), Some(RequestError::TooLarge));
    }

    #[test]
    fn certificate_is_only_for_a_client_and_has_no_groups() {
        let request = Request::parse(signing_request(&new_key().unwrap()).unwrap().as_bytes()).unwrap();
        let client = ClientCertificate {
            user: "ann".into(),
            key: request.key.unwrap(),
            lifetime_s: 600,
            enciphers_keys: false,
        };
        let now = jiff::Timestamp::from_second(1_800_000_000).unwrap();
        let pem = Authority::create("test").unwrap().sign_requested(&client, 7, now).unwrap();

        let der = certificate_der(&pem).unwrap();
        assert_eq!(subject(&der).unwrap(), ("ann".into(), vec![]));
        assert_eq!(validity(&der).unwrap(), (now.as_second() - BACKDATED_S, now.as_second() + 600));
        assert!(is_certificate_chain(pem.as_bytes()) && !is_certificate_chain(b"text"));

        let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
        let usage = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.client_auth && !usage.server_auth && !parsed.is_ca());
    }
}
