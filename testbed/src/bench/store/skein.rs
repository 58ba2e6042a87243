//! The skein side of the store benchmark: a cluster of agents and its admin certificate.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use agent_cluster::store::protocol;
use base64::Engine;
use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::super::{BenchError, Cluster};
use super::load::Client;
use super::{ClientSettings, System, stream};
use crate::Testbed;
use crate::http::Api;

const API_PORT: u16 = 6443;

pub struct Skein {
    pub cluster: Cluster,
    pub access: ClientSettings,
    written_key_count: AtomicU64,
}

impl Skein {
    pub fn start(directory: &Path) -> Result<Skein, BenchError> {
        let cluster = Cluster::form("bench-ours", directory)?;
        Skein::from_cluster(cluster)
    }

    /// Wraps a running cluster.
    pub fn from_cluster(cluster: Cluster) -> Result<Skein, BenchError> {
        let access = access(&cluster.api(0))?;
        Ok(Skein { cluster, access, written_key_count: AtomicU64::new(0) })
    }
}

/// The administrator's TLS settings, which are valid for any agent.
pub fn access(api: &Api) -> Result<ClientSettings, BenchError> {
    let config = api.get("/skein/v1/kubeconfig")?;
    let decode_pem = |value: &serde_json::Value| {
        let bytes = base64::engine::general_purpose::STANDARD.decode(value.as_str().unwrap_or_default());
        String::from_utf8(bytes.unwrap_or_default()).unwrap_or_default()
    };

    let user = &config["users"][0]["user"];
    let tls = client_tls(
        &decode_pem(&config["clusters"][0]["cluster"]["certificate-authority-data"]),
        &decode_pem(&user["client-certificate-data"]),
        &decode_pem(&user["client-key-data"]),
        protocol::ALPN,
    )?;

    Ok(ClientSettings { tls, server_name: Some(agent_cluster::keyring::pki::SERVER_NAME), port: API_PORT })
}

/// The same configuration for a client without a certificate.
pub fn without_certificate(tls: &rustls::ClientConfig) -> rustls::ClientConfig {
    let mut tls = tls.clone();
    tls.client_auth_cert_resolver = Arc::new(NoCertificate);
    // A resumed session would keep the certificate.
    tls.resumption = rustls::client::Resumption::disabled();
    tls
}

#[derive(Debug)]
struct NoCertificate;

impl rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(
        &self,
        _authorities: &[&[u8]],
        _schemes: &[rustls::SignatureScheme],
    ) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

impl System for Skein {
    fn name(&self) -> &'static str {
        "ours"
    }

    fn testbed(&self) -> &Testbed {
        &self.cluster.testbed
    }

    fn written_keys(&self) -> &AtomicU64 {
        &self.written_key_count
    }

    fn start_member(&self, index: usize) -> Result<(), BenchError> {
        Ok(self.host(index).start_agent().map(drop)?)
    }

    async fn connect(&self, host: usize) -> Result<Client, BenchError> {
        let address = SocketAddr::new(self.host(host).address().into(), self.access.port);
        let client = stream::Client::connect(&self.access, address).await;
        Ok(Client::Skein(client.map_err(std::io::Error::other)?))
    }

    fn leader(&self) -> Result<usize, BenchError> {
        let leader_index = (0..3).find_map(|index| {
            let leader_index = self.cluster.status(index).ok()?;
            let name = leader_index["leader"].as_str()?.to_owned();
            self.testbed().hosts().iter().position(|host| host.name() == name)
        });
        leader_index.ok_or_else(|| BenchError::Io(std::io::Error::other("there is no leader")))
    }
}

/// A mutual TLS configuration, with the same cipher suites and curves for both systems.
pub fn client_tls(
    authority: &str,
    certificate: &str,
    key: &str,
    protocol: &[u8],
) -> Result<Arc<rustls::ClientConfig>, BenchError> {
    let to_bench_error =
        |error: &dyn std::fmt::Display| BenchError::Io(std::io::Error::other(error.to_string()));
    let der =
        |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| to_bench_error(&error));
    let mut roots = RootCertStore::empty();
    roots.add(der(authority)?).map_err(|error| to_bench_error(&error))?;

    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| to_bench_error(&error))?;
    let provider = portable::tls::provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| to_bench_error(&error))?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![der(certificate)?], key)
        .map_err(|error| to_bench_error(&error))?;

    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config))
}
