//! Authenticates API clients by certificate, after the TLS handshake.
//!
//! Only a valid certificate from the cluster's CA identifies a user. The handshake fails only for a bad
//! signature or an unparsable certificate; other clients are unauthenticated and get HTTP 401, as in
//! Kubernetes. Validity is checked on each request, so a running watch, `logs -f` or exec outlasts the
//! certificate. A store stream has no HTTP requests and is closed when the certificate expires.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::User;
use crate::identity::pki::{self, PkiError};

/// The CA as the API knows it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Certificates(Arc<dyn ClientCertVerifier>);

/// The user that a certificate identifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authenticated {
    pub user: User,
    /// The certificate's last second, Unix time.
    pub until_s: i64,
}

impl Certificates {
    /// Accepts the certificates that this CA (PEM) has signed.
    pub fn of(ca_certificate: &str) -> Result<Certificates, PkiError> {
        let read = |error: &dyn std::fmt::Display| PkiError::Read(error.to_string());
        let mut roots = RootCertStore::empty();
        roots.add(pki::certificate_der(ca_certificate)?).map_err(|error| read(&error))?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .allow_unauthenticated()
            .build()
            .map_err(|error| read(&error))?;
        Ok(Certificates(verifier))
    }

    /// The user of a chain whose key the peer proved in its handshake. Also checks resumed sessions, which no verifier sees.
    pub fn prove(&self, chain: &[CertificateDer<'_>], now: jiff::Timestamp) -> Option<Authenticated> {
        let (own, others) = chain.split_first()?;
        let since = u64::try_from(now.as_second()).ok()?;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(since));
        self.0.verify_client_cert(own, others, now).ok()?;
        let (name, groups) = pki::subject(own).ok()?;
        let (_, until_s) = pki::validity(own).ok()?;
        Some(Authenticated { user: User { name, groups, ..User::default() }, until_s })
    }
}

/// The handshake verifies only the signature.
impl ClientCertVerifier for Certificates {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
