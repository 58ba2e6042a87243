//! This node's TLS certificate and key, and the CAs that it accepts. Servers and clients fetch them at each
//! handshake, so a renewed certificate takes effect immediately.
//!
//! A certificate is accepted only if it matches the node's key.

use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use tokio::sync::watch;

use crate::identity::Identity;
use crate::identity::pki::{self, PkiError};

/// The certificate and key that handshakes currently use. Cheap to clone.
#[derive(Clone)]
pub struct Credential(Arc<Inner>);

struct Inner {
    key: String,
    current: watch::Sender<Current>,
}

pub struct Current {
    /// This node's certificate and its intermediates, in PEM.
    certificate: String,
    /// The accepted CAs, in PEM.
    pub roots: Arc<str>,
    certified_key: Arc<CertifiedKey>,
}

impl Current {
    fn new(certificate: &str, roots: &str, key: &str) -> Result<Current, PkiError> {
        let certified_key = certified_key(certificate, roots, key)?;
        Ok(Current { certificate: certificate.into(), roots: roots.into(), certified_key })
    }
}

impl Credential {
    pub fn new(identity: &Identity) -> Result<Credential, PkiError> {
        let current = Current::new(&identity.certificate, &identity.ca_certificate, &identity.key)?;
        Ok(Credential(Arc::new(Inner { key: identity.key.clone(), current: watch::Sender::new(current) })))
    }

    /// Switches to another certificate.
    pub fn replace(&self, certificate: &str) -> Result<(), PkiError> {
        self.update(|current| Current::new(certificate, &current.roots, &self.0.key))
    }

    /// Switches to other CAs.
    pub fn set_roots(&self, roots: &str) -> Result<(), PkiError> {
        if *self.roots() == *roots {
            return Ok(());
        }

        self.update(|current| Current::new(&current.certificate, roots, &self.0.key))
    }

    fn update(&self, change: impl FnOnce(&Current) -> Result<Current, PkiError>) -> Result<(), PkiError> {
        let mut result = Ok(());
        self.0.current.send_if_modified(|current| {
            result = change(current).map(|changed| *current = changed);
            result.is_ok()
        });

        result
    }

    /// PEM of the certificate in use, followed by its intermediates.
    pub fn certificate(&self) -> String {
        self.0.current.borrow().certificate.clone()
    }

    /// PEM of the accepted CAs.
    pub fn roots(&self) -> Arc<str> {
        self.0.current.borrow().roots.clone()
    }

    /// Signals each change of the certificate or the CAs.
    pub fn watch(&self) -> watch::Receiver<Current> {
        self.0.current.subscribe()
    }

    fn current_key(&self) -> Arc<CertifiedKey> {
        self.0.current.borrow().certified_key.clone()
    }
}

/// The chain includes the CAs, because a joining node knows only the hash of one.
fn certified_key(certificate: &str, roots: &str, key: &str) -> Result<Arc<CertifiedKey>, PkiError> {
    let parse_error = |error: &dyn std::fmt::Display| PkiError::Parse(error.to_string());
    let mut chain = Vec::new();
    for pem in [certificate, roots] {
        chain.push(pki::certificate_der(pem)?);
        chain.extend(pki::certificates_der(pem).into_iter().skip(1));
    }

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
