//! Decides whether a server's certificate is trusted, by one rule for every purpose.
//!
//! A certificate is trusted if it has the server's name, and either a trusted CA has signed it or it is itself one of
//! the configured certificates. The second case needs its own code: `openssl req -x509` marks a self-signed certificate
//! as a CA, and path building rejects a CA's certificate from a server.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Which certificates a server may have.
#[derive(Debug, Clone)]
pub struct Trust {
    /// `None` accepts any certificate.
    anchors: Option<Arc<Anchors>>,
    accepts_expired: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct Anchors {
    /// The CAs, including the configured certificates.
    roots: RootCertStore,
    /// The certificates that a server may present as its own.
    configured: Vec<CertificateDer<'static>>,
}

impl Trust {
    /// The CAs that this machine trusts. Reads their files.
    pub fn system() -> Trust {
        Trust::system_and(Vec::new())
    }

    /// Like [`Trust::system`], with further certificates.
    pub fn system_and(configured: Vec<CertificateDer<'static>>) -> Trust {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

        Trust::with_roots(roots, configured)
    }

    pub fn only(configured: Vec<CertificateDer<'static>>) -> Trust {
        Trust::with_roots(RootCertStore::empty(), configured)
    }

    /// No verification.
    pub fn any() -> Trust {
        let algorithms = portable::tls::provider().signature_verification_algorithms;
        Trust { anchors: None, accepts_expired: false, algorithms }
    }

    fn with_roots(mut roots: RootCertStore, configured: Vec<CertificateDer<'static>>) -> Trust {
        roots.add_parsable_certificates(configured.iter().cloned());
        Trust { anchors: Some(Arc::new(Anchors { roots, configured })), ..Trust::any() }
    }

    /// Ignores the dates of a configured certificate that a server presents as its own. Only for registries and OpenID
    /// Connect, where working set-ups rely on it.
    #[must_use]
    pub fn accepting_expired(self) -> Trust {
        Trust { accepts_expired: true, ..self }
    }

    /// Checks everything but the certificate's names.
    pub fn verify_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let Some(anchors) = &self.anchors else { return Ok(()) };
        let parsed = ParsedCertificate::try_from(certificate)?;

        if anchors.configured.contains(certificate) {
            if !self.accepts_expired {
                verify_dates(certificate, now)?;
            }
        } else if anchors.roots.is_empty() && anchors.configured.is_empty() {
            let advice = portable::packages::Package::CaCertificates.advice();
            return Err(Error::General(format!("this node has no trusted CA certificates: {advice}")));
        } else {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &anchors.roots,
                intermediates,
                now,
                algorithms,
            )
            .map_err(explain)?;
        }

        Ok(())
    }

    /// The TLS settings of a client without a certificate.
    pub fn config(self) -> ClientConfig {
        self.builder().with_no_client_auth()
    }

    /// The TLS settings, up to the choice of a client certificate.
    pub fn builder(self) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        ClientConfig::builder_with_provider(portable::tls::provider())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default protocol versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
    }
}

/// Starts TLS on a connection that the caller has opened. The server must prove the name `host`.
pub async fn handshake(
    stream: TcpStream,
    host: &str,
    config: ClientConfig,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// Like [`handshake`], and accepts any certificate, as Kubernetes does for probes.
pub async fn handshake_unverified(stream: TcpStream, host: &str) -> Result<TlsStream<TcpStream>, String> {
    handshake(stream, host, Trust::any().config()).await.map_err(|error| format!("TLS: {error}"))
}

/// Path building rejects an unknown self-signed certificate for being a CA's, which hides that it is not trusted.
fn explain(error: Error) -> Error {
    // rustls passes this error of webpki on without a type of its own.
    if !error.to_string().contains("CaUsedAsEndEntity") {
        return error;
    }

    Error::General("the server's certificate is not trusted: configure that certificate as the CA".into())
}

fn verify_dates(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let validity = parsed.validity();
    let now = now.as_secs().cast_signed();

    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.anchors.is_some() {
            self.verify_chain(certificate, intermediates, now)?;
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }

        Ok(ServerCertVerified::assertion())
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
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};

    use super::*;

    const NAME: &str = "a.b.svc";
    /// Times in 1970, 2038 and 2106. The certificates are valid from 2020 to 2040.
    const TOO_EARLY: u64 = 0;
    const IN_TIME: u64 = 1 << 31;
    const TOO_LATE: u64 = 1 << 32;

    fn parameters(name: &str) -> CertificateParams {
        let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
        parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
        parameters.not_before = date_time_ymd(2020, 1, 1);
        parameters.not_after = date_time_ymd(2040, 1, 1);
        parameters
    }

    /// As `openssl req -x509` makes it.
    fn self_signed(name: &str) -> CertifiedIssuer<'static, KeyPair> {
        let mut parameters = parameters(name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(
            parameters,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap()
    }

    fn accepts(trust: &Trust, certificate: &CertificateDer<'_>, name: &str, seconds: u64) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        trust.verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], now).is_ok()
    }

    #[test]
    fn a_configured_certificate_needs_its_name_and_dates() {
        let served = self_signed(NAME);
        let trust = Trust::only(vec![served.der().clone()]);

        assert!(accepts(&trust, served.der(), NAME, IN_TIME));
        assert!(!accepts(&trust, served.der(), "c.b.svc", IN_TIME));
        assert!(!accepts(&trust, served.der(), NAME, TOO_EARLY));
        assert!(!accepts(&trust, served.der(), NAME, TOO_LATE));
        assert!(!accepts(&trust, self_signed(NAME).der(), NAME, IN_TIME));
    }

    #[test]
    fn the_exception_for_dates_covers_only_a_configured_certificate() {
        let authority = self_signed("ca.test");
        let signed = parameters(NAME)
            .signed_by(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &authority)
            .unwrap();
        let trust = Trust::only(vec![authority.der().clone()]).accepting_expired();

        assert!(accepts(&trust, authority.der(), "ca.test", TOO_LATE));
        assert!(!accepts(&trust, authority.der(), NAME, TOO_LATE));
        assert!(accepts(&trust, signed.der(), NAME, IN_TIME));
        assert!(!accepts(&trust, signed.der(), "c.b.svc", IN_TIME));
        assert!(!accepts(&trust, signed.der(), NAME, TOO_LATE));
    }

    #[test]
    fn an_unknown_self_signed_certificate_gets_a_remedy() {
        let trust = Trust::only(vec![self_signed("ca.test").der().clone()]);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(IN_TIME));
        let result =
            trust.verify_server_cert(self_signed(NAME).der(), &[], &NAME.try_into().unwrap(), &[], now);

        let message = result.unwrap_err().to_string();
        assert!(message.contains("is not trusted: configure"), "{message}");
    }

    #[test]
    fn an_unknown_certificate_is_accepted_only_without_verification() {
        let served = self_signed(NAME);

        assert!(accepts(&Trust::any(), served.der(), "c.b.svc", TOO_LATE));
        assert!(!accepts(&Trust::system(), served.der(), NAME, IN_TIME));
        assert!(!accepts(&Trust::only(Vec::new()), served.der(), NAME, IN_TIME));
    }
}
