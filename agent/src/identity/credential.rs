//! This node's TLS certificate and key. Servers and clients fetch them at each handshake, so a renewed
//! certificate takes effect immediately.
//!
//! A certificate is accepted only if it matches the node's key.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;

use crate::identity::Identity;
use crate::identity::pki::{self, PkiError};

/// The certificate and key that handshakes currently use. Cheap to clone.
#[derive(Clone)]
pub struct Credential(Arc<Inner>);

struct Inner {
    ca_certificate: String,
    key: String,
    current: RwLock<Current>,
}

struct Current {
    pem: String,
    certified_key: Arc<CertifiedKey>,
}

impl Credential {
    pub fn new(identity: &Identity) -> Result<Credential, PkiError> {
        let ca = identity.ca_certificate.clone();
        let key = identity.key.clone();
        let certified_key = certified_key(&identity.certificate, &ca, &key)?;
        let current = RwLock::new(Current { pem: identity.certificate.clone(), certified_key });
        Ok(Credential(Arc::new(Inner { ca_certificate: ca, key, current })))
    }

    /// Switches to another certificate.
    pub fn replace(&self, certificate: &str) -> Result<(), PkiError> {
        let certified_key = certified_key(certificate, &self.0.ca_certificate, &self.0.key)?;
        *self.0.current.write() = Current { pem: certificate.to_string(), certified_key };
        Ok(())
    }

    /// PEM of the certificate in use.
    pub fn certificate(&self) -> String {
        self.0.current.read().pem.clone()
    }

    fn current_key(&self) -> Arc<CertifiedKey> {
        self.0.current.read().certified_key.clone()
    }
}

fn certified_key(certificate: &str, authority: &str, key: &str) -> Result<Arc<CertifiedKey>, PkiError> {
    let parse_error = |error: &dyn std::fmt::Display| PkiError::Parse(error.to_string());
    let chain = vec![pki::certificate_der(certificate)?, pki::certificate_der(authority)?];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| parse_error(&error))?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|error| parse_error(&error))?;

    let pair = CertifiedKey::new(chain, key);
    pair.keys_match().map_err(|error| parse_error(&error))?;

    Ok(Arc::new(pair))
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credential")
    }
}

impl ResolvesServerCert for Credential {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current_key())
    }
}

impl ResolvesClientCert for Credential {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
