//! Verified TLS to a backend, as a BackendTLSPolicy asks for it.

use std::hash::{Hash, Hasher};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use http_client::Trust;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509_parser::extensions::GeneralName;

use crate::clock;

/// The node's CAs, which are loaded on first use.
static SYSTEM_TRUST: OnceCell<Trust> = OnceCell::const_new();

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "type")]
pub enum AltName {
    Hostname {
        hostname: String,
    },
    #[serde(rename = "URI")]
    Uri {
        uri: String,
    },
}

pub struct Verification {
    pub server_name: ServerName<'static>,
    /// `None` for the node's CAs.
    pub trust: Option<Trust>,
    /// The certificate must have one of them.
    pub names: Vec<AltName>,
}

/// Only clones are equal, so a connection is never reused under another policy, or after its policy has changed.
#[derive(Clone)]
pub struct BackendTls(pub Arc<Verification>);

impl PartialEq for BackendTls {
    fn eq(&self, other: &BackendTls) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for BackendTls {}

impl Hash for BackendTls {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

impl BackendTls {
    pub async fn connect(&self, stream: TcpStream, is_http2: bool) -> io::Result<TlsStream<TcpStream>> {
        let trust = match &self.0.trust {
            Some(trust) => trust,
            None => SYSTEM_TRUST.get_or_try_init(load_system_trust).await?,
        };

        let verifier = Verifier { trust: trust.clone(), names: self.0.names.clone() };
        let mut config = trust.clone().config();
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        config.alpn_protocols = vec![Vec::from(if is_http2 { "h2" } else { "http/1.1" })];

        let outcome = TlsConnector::from(Arc::new(config)).connect(self.0.server_name.clone(), stream).await;
        outcome.inspect_err(|error| self.log_failure(error))
    }

    /// Logs at most one warning per minute. Clients get only 502.
    fn log_failure(&self, error: &io::Error) {
        static LAST_MINUTE: AtomicI64 = AtomicI64::new(0);

        let minute = clock::wall().as_second() / 60;
        if LAST_MINUTE.swap(minute, Relaxed) != minute {
            let hostname = self.0.server_name.to_str();
            tracing::warn!(%hostname, %error, "a backend does not meet its BackendTLSPolicy");
        }
    }
}

async fn load_system_trust() -> io::Result<Trust> {
    clock::blocking(Trust::system).await.ok_or_else(|| io::Error::other("cannot load the node's CAs"))
}

impl AltName {
    fn is_in(&self, certificate: &CertificateDer<'_>) -> bool {
        match self {
            AltName::Uri { uri } => lists(certificate, &GeneralName::URI(uri)),
            AltName::Hostname { hostname } => match ServerName::try_from(hostname.as_str()) {
                Ok(name) => ParsedCertificate::try_from(certificate)
                    .is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok()),
                // A wildcard matches only itself.
                Err(_) => lists(certificate, &GeneralName::DNSName(hostname)),
            },
        }
    }
}

fn lists(certificate: &CertificateDer<'_>, name: &GeneralName<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let Ok(Some(extension)) = parsed.subject_alternative_name() else { return false };

    extension.value.general_names.contains(name)
}

#[derive(Debug)]
struct Verifier {
    trust: Trust,
    names: Vec<AltName>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.verify_chain(certificate, intermediates, now)?;
        if !self.names.iter().any(|name| name.is_in(certificate)) {
            return Err(CertificateError::NotValidForName.into());
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.supported_verify_schemes()
    }
}
