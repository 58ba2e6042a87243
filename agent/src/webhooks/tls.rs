//! Verifies an extension's certificate against its `caBundle`.

use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Peer;
use crate::identity::pki;

/// Which certificates a server may have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// PEM certificates, in Base64.
    Bundle(String),
    /// The authorities that this node trusts.
    System,
    /// `insecureSkipTLSVerify`.
    Any,
}

impl Trust {
    pub fn of(ca_bundle: &str) -> Trust {
        if ca_bundle.is_empty() { Trust::System } else { Trust::Bundle(ca_bundle.into()) }
    }

    fn certificates(&self) -> Result<Option<Vec<CertificateDer<'static>>>, String> {
        static SYSTEM: LazyLock<Vec<CertificateDer<'static>>> =
            LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

        let encoded = match self {
            Trust::Any => return Ok(None),
            Trust::System => return Ok(Some(SYSTEM.clone())),
            Trust::Bundle(encoded) => encoded.replace(['\r', '\n'], ""),
        };

        let pem = STANDARD.decode(encoded).unwrap_or_default();
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem).flatten().collect();
        if certificates.is_empty() {
            Err("the caBundle has no PEM certificate".into())
        } else {
            Ok(Some(certificates))
        }
    }
}

pub async fn handshake(peer: &Peer, stream: TcpStream) -> Result<TlsStream<TcpStream>, String> {
    let describe_error =
        |error: &dyn std::fmt::Display| format!("TLS with {} failed: {error}", peer.destination.authority());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Verifier {
        trusted: peer.trust.certificates()?,
        algorithms: provider.signature_verification_algorithms,
    };

    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder
        .map_err(|error| describe_error(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let config = match &peer.credential {
        Some(credential) => builder.with_client_cert_resolver(Arc::new(credential.clone())),
        None => builder.with_no_client_auth(),
    };

    let name =
        ServerName::try_from(peer.destination.server_name()).map_err(|error| describe_error(&error))?;
    stream.set_nodelay(true).map_err(|error| describe_error(&error))?;

    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(|error| describe_error(&error))
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts any certificate.
    trusted: Option<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let parsed_certificate = ParsedCertificate::try_from(end_entity)?;

        // Many webhooks serve the self-signed certificate of their bundle. It is marked as a CA, which path building rejects.
        if trusted.iter().any(|certificate| certificate.as_ref() == end_entity.as_ref()) {
            let (not_before, not_after) =
                pki::validity(end_entity).map_err(|_| CertificateError::BadEncoding)?;
            if !(not_before..=not_after).contains(&now.as_secs().cast_signed()) {
                return Err(CertificateError::Expired.into());
            }
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted.iter().cloned());

            verify_server_cert_signed_by_trust_anchor(
                &parsed_certificate,
                &roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }

        verify_server_name(&parsed_certificate, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn self_signed_certificate_needs_its_name_and_bundle() {
        let [served, other] = [(); 2].map(|()| {
            let mut params = rcgen::CertificateParams::new(["a.b.svc".to_string()]).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap()
        });

        let accepts = |bundle: &rcgen::Certificate, name: &str, seconds: u64| {
            let trusted = Trust::of(&STANDARD.encode(bundle.pem())).certificates().unwrap();
            let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            Verifier { trusted, algorithms }
                .verify_server_cert(served.der(), &[], &name.try_into().unwrap(), &[], now)
                .is_ok()
        };

        assert!(accepts(&served, "a.b.svc", 1 << 31));
        assert!(
            !accepts(&served, "c.b.svc", 1 << 31)
                && !accepts(&other, "a.b.svc", 1 << 31)
                && !accepts(&served, "a.b.svc", 0)
        );
    }
}
