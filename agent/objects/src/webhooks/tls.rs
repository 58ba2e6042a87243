//! Verifies an extension's certificate against its `caBundle`.

use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::Peer;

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

    fn load(&self) -> Result<http_client::Trust, String> {
        // Read once, because every new connection needs them.
        static SYSTEM: LazyLock<http_client::Trust> = LazyLock::new(http_client::Trust::system);

        let encoded = match self {
            Trust::Any => return Ok(http_client::Trust::any()),
            Trust::System => return Ok(SYSTEM.clone()),
            Trust::Bundle(encoded) => encoded.replace(['\r', '\n'], ""),
        };

        let pem = STANDARD.decode(encoded).unwrap_or_default();
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem).flatten().collect();
        if certificates.is_empty() {
            Err("the caBundle has no PEM certificate".into())
        } else {
            Ok(http_client::Trust::only(certificates))
        }
    }
}

pub async fn handshake(peer: &Peer, stream: TcpStream) -> Result<TlsStream<TcpStream>, String> {
    let describe_error = |error| format!("TLS with {} failed: {error}", peer.destination.authority());

    let builder = peer.trust.load()?.builder();
    let config = match &peer.credential {
        Some(credential) => builder.with_client_cert_resolver(Arc::new(credential.clone())),
        None => builder.with_no_client_auth(),
    };

    stream.set_nodelay(true).map_err(describe_error)?;
    http_client::handshake(stream, &peer.destination.server_name(), config).await.map_err(describe_error)
}
