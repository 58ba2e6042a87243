//! Signs client certificates for the keys of the PKCS #10 requests that API clients send.
//!
//! Only the name and the key of a request reach a certificate. Whether it may be signed is decided elsewhere.

pub use portable::certificates::{Request, RequestError};
use rcgen::{
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SerialNumber,
    SubjectPublicKeyInfo,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::{Authority, PkiError, leaf_params, set_validity};

/// Less than for other certificates, because clients renew theirs after a share of its whole validity.
pub const BACKDATED_S: i64 = 300;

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
    use portable::certificates::MAX_REQUEST_BYTES;
    use rustls_pki_types::CertificateSigningRequestDer;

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
