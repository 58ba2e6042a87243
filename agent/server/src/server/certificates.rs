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
use agent_objects::access::credentials::expiry::{self, Lifetime};
use api::errors::ApiError;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};
use tracing::debug;

use super::User;

/// How often an open connection rereads the wall clock, which may jump.
const CLOCK_CHECK_S: i64 = 5;
/// How long a connection waits before it tries again to store that its credential is in use.
const USE_RETRY_S: i64 = 600;

/// Verifies client certificates against the cluster's CA. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Certificates(Arc<dyn ClientCertVerifier>);

/// The user that a certificate identifies.
#[derive(Debug, Clone)]
pub struct CertificateUser {
    pub user: User,
    /// The certificate's last second, Unix time.
    pub not_after_s: i64,
    created_s: i64,
    certificate: Certificate,
    is_revoked: Arc<AtomicBool>,
}

/// The certificate of a connection, which the cluster's CA has signed. It may have expired.
#[derive(Debug, Clone)]
pub struct Presented {
    pub id: String,
    lifetime: Lifetime,
}

impl Presented {
    /// The warning for its holder, if it expires soon.
    pub fn warning(&self, store: &Store) -> Option<String> {
        let is_due = self.lifetime.warns_at(clock::agreed().as_second());
        is_due.then(|| expiry::warning(&store.view(), &self.id, self.lifetime.expires))
    }

    /// The error for its holder, if it has expired.
    pub fn expiry_error(&self) -> Option<ApiError> {
        let expires = self.lifetime.expires;
        let has_expired = clock::agreed().as_second() > expires;
        has_expired.then(|| ApiError::CredentialExpired { id: self.id.clone(), time: expiry::time(expires) })
    }
}

impl CertificateUser {
    pub fn presented(&self) -> Presented {
        Presented { id: self.certificate.id().into(), lifetime: self.lifetime() }
    }

    fn lifetime(&self) -> Lifetime {
        Lifetime { created: self.created_s, expires: self.not_after_s }
    }

    /// Stores in the background that the credential is in use, if that is news and it expires soon. Returns
    /// whether it has tried to.
    fn note_use(&self, store: &Store, now_s: i64) -> bool {
        if !self.lifetime().warns_at(now_s) {
            return false;
        }
        let Some(plan) = expiry::plan_use(&store.view(), self.certificate.id(), now_s) else { return false };

        // The task outlives a short connection.
        let store = store.clone();
        clock::spawn(async move {
            if let Err(error) = store.transact(plan.build(), None).await {
                debug!(%error, "cannot store that an expiring credential is in use");
            }
        });

        true
    }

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

    /// Returns once the certificate has expired or is revoked. Until then it counts as being in use.
    pub async fn until_invalid(&self, store: &Store) {
        let expiry = async {
            let mut next_note_s = i64::MIN;
            while let remaining_s @ 0.. = self.not_after_s - clock::agreed().as_second() {
                let now_s = self.not_after_s - remaining_s;
                if now_s >= next_note_s && self.note_use(store, now_s) {
                    next_note_s = now_s + USE_RETRY_S;
                }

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

        let provider = portable::tls::provider();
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
        let (valid_from_s, valid_until_s) = pki::validity(leaf).ok()?;
        let user = User { name, groups, ..User::default() };
        let certificate = Certificate { fingerprint: pki::fingerprint(leaf), subject: user.clone() };

        Some(CertificateUser {
            user,
            not_after_s: valid_until_s,
            created_s: valid_from_s + pki::BACKDATED_S,
            certificate,
            is_revoked: Arc::default(),
        })
    }

    /// A certificate that [`Certificates::authenticate`] rejects only because it has expired.
    pub fn expired(&self, chain: &[CertificateDer<'_>], now: jiff::Timestamp) -> Option<Presented> {
        let (_, valid_until_s) = pki::validity(chain.first()?).ok()?;
        if now.as_second() <= valid_until_s {
            return None;
        }

        Some(self.authenticate(chain, expiry::time(valid_until_s))?.presented())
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
