//! Authenticates API clients by certificate, after the TLS handshake.
//!
//! Only a valid certificate from the cluster's CA identifies a user. The handshake fails only for a bad
//! signature or an unparsable certificate; other clients are unauthenticated and get HTTP 401, as in
//! Kubernetes. The credential's record is read once per connection, and then watched: a request checks only a flag
//! and the clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::pki::{self, PkiError};
use agent_cluster::store::Store;
use agent_objects::access::credentials::Certificate;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::User;

/// How often an open connection rereads the wall clock, which may jump.
const CLOCK_CHECK_S: i64 = 5;

/// Verifies client certificates against the cluster's CA. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Certificates(Arc<dyn ClientCertVerifier>);

/// The user that a certificate identifies.
#[derive(Debug, Clone)]
pub struct CertificateUser {
    pub user: User,
    /// The certificate's last second, Unix time.
    pub not_after_s: i64,
    certificate: Certificate,
    is_revoked: Arc<AtomicBool>,
}

impl CertificateUser {
    pub fn subject(&self) -> User {
        self.certificate.identified_subject()
    }

    /// Completes the user from the credential's record. `None` if the credential is revoked.
    pub async fn confirm(self, store: &Store) -> Option<CertificateUser> {
        Some(CertificateUser { user: self.certificate.confirmed_user(store).await?, ..self })
    }

    /// The user, unless the certificate has expired or [`CertificateUser::until_invalid`] has returned.
    pub fn current_user(&self) -> Option<User> {
        let is_valid = !self.is_revoked.load(Relaxed) && clock::agreed().as_second() <= self.not_after_s;
        is_valid.then(|| self.user.clone())
    }

    /// Returns once the certificate has expired or is revoked.
    pub async fn until_invalid(&self, store: &Store) {
        let expiry = async {
            while let remaining_s @ 0.. = self.not_after_s - clock::agreed().as_second() {
                tokio::time::sleep(Duration::from_secs(remaining_s.clamp(1, CLOCK_CHECK_S).unsigned_abs()))
                    .await;
            }
        };

        tokio::select! {
            () = expiry => {}
            () = self.certificate.until_revoked(store) => {}
        }

        self.is_revoked.store(true, Relaxed);
    }
}

impl Certificates {
    /// Accepts the certificates that one of these CAs (PEM) has signed.
    pub fn trusting_ca(ca_certificate: &str) -> Result<Certificates, PkiError> {
        let read_error = |error: &dyn std::fmt::Display| PkiError::Parse(error.to_string());
        let roots = pki::root_store(ca_certificate)?;

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .allow_unauthenticated()
            .build()
            .map_err(|error| read_error(&error))?;

        Ok(Certificates(verifier))
    }

    /// The subject of a chain whose key the peer proved in its handshake. Also checks resumed sessions, which no verifier sees.
    pub fn authenticate(
        &self,
        chain: &[CertificateDer<'_>],
        now: jiff::Timestamp,
    ) -> Option<CertificateUser> {
        let (leaf, intermediates) = chain.split_first()?;
        let unix_seconds = u64::try_from(now.as_second()).ok()?;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds));
        self.0.verify_client_cert(leaf, intermediates, now).ok()?;

        let (name, groups) = pki::subject(leaf).ok()?;
        let (_, valid_until_s) = pki::validity(leaf).ok()?;
        let user = User { name, groups, ..User::default() };
        let certificate = Certificate { fingerprint: pki::fingerprint(leaf), subject: user.clone() };

        Some(CertificateUser { user, not_after_s: valid_until_s, certificate, is_revoked: Arc::default() })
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
