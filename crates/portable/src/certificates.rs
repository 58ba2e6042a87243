//! Recognizes a cluster's CA, and reads the PKCS #10 requests that API clients send.

use rcgen::SubjectPublicKeyInfo;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::AttributeTypeAndValue;

/// The server name in every member's certificate, which members verify regardless of the address.
pub const SERVER_NAME: &str = "skein";

pub const MAX_REQUEST_BYTES: usize = 64 << 10;
const PEM_START: &[u8] = b"-----BEGIN ";
/// The sizes that the TLS server accepts.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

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

/// Whether a certificate has the name of a cluster's CA: `skein` and the cluster's ID.
pub fn is_cluster_authority(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());

    let id = name.and_then(|name| name.strip_prefix("skein "));
    id.is_some_and(|id| id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
