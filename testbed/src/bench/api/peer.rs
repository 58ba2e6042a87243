//! Runs conda-forge's kube-apiserver and three etcd members in a testbed of their own, with mutual TLS on
//! every connection. The API server runs on the host of etcd's leader, which is its fastest placement.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use super::super::BenchError;
use super::super::store::etcd::{self, DATA_DIRECTORY, Etcd};
use super::super::store::{System, load};
use super::client::{self, Client, Endpoint};
use crate::bench::store::skein;
use crate::host::Process;
use crate::wire::Bind;
use crate::{Host, TestbedConfig, clock, images};

pub const NAME: &str = "kube-apiserver";
/// Where the hosts see the installation.
const INSTALL_DIRECTORY: &str = "/opt/apiserver";
const PORT: u16 = 6443;
const START_TIMEOUT: Duration = Duration::from_secs(90);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Peer {
    /// Killed when dropped.
    process: Process,
    pub etcd: Etcd,
    pub endpoint: Endpoint,
}

impl Peer {
    pub fn start(directory: &Path) -> Result<Peer, BenchError> {
        let source = images::cache().join("apiserver");
        if !source.join("installed").exists() {
            let problem = format!("{NAME} is not in {}: run scripts/setup.sh bench-api", source.display());
            return Err(io::Error::other(problem).into());
        }

        let binds = vec![Bind { source, target: INSTALL_DIRECTORY.into(), writable: false }];
        let settings = TestbedConfig { binds, ..TestbedConfig::new("bench-apiserver", 3, directory) };
        let etcd = Etcd::start_in(settings, &format!("{INSTALL_DIRECTORY}/bin/etcd"), &[])?;
        let host = etcd.host(etcd.leader()?);
        let process = host.spawn(apiserver_command(host))?;

        let admin = etcd.authority.sign_client("bench", &["system:masters"], agent_cluster::clock::wall());
        let admin = admin.map_err(io::Error::other)?;
        let tls =
            skein::client_tls(&etcd.authority.certificate, &admin.certificate, &admin.key, client::ALPN)?;
        let endpoint =
            Endpoint { authorization: None, address: SocketAddr::new(host.address().into(), PORT), tls };
        let peer = Peer { process, etcd, endpoint };

        if clock::poll(START_TIMEOUT, Duration::from_millis(250), || peer.probe().ok()).is_some() {
            return Ok(peer);
        }

        std::fs::write(directory.join("apiserver.log"), peer.process.stderr())?;
        Err(BenchError::Timeout {
            what: format!("{NAME} is ready"),
            timeout: START_TIMEOUT,
            logs: directory.into(),
        })
    }

    fn probe(&self) -> Result<(), BenchError> {
        let endpoint = &self.endpoint;
        load::run_outside(&self.etcd, async || {
            let request = async { Client::connect(endpoint).await?.get("/readyz").await };
            let response = tokio::time::timeout(PROBE_TIMEOUT, request).await.map_err(io::Error::from)?;
            response.map(drop).map_err(|source| BenchError::Request { server: NAME, source })
        })
    }
}

/// Everything that affects speed has its default. The host's etcd certificate serves all purposes.
fn apiserver_command(host: &Host) -> Vec<String> {
    let [authority, certificate, key] =
        ["ca.pem", "own.pem", "own.key"].map(|name| format!("{DATA_DIRECTORY}/{name}"));
    let flags = [
        ("etcd-servers", &*etcd::client_url(host)),
        ("etcd-cafile", &authority),
        ("etcd-certfile", &certificate),
        ("etcd-keyfile", &key),
        ("advertise-address", &host.address().to_string()),
        ("secure-port", &PORT.to_string()),
        ("tls-cert-file", &certificate),
        ("tls-private-key-file", &key),
        ("client-ca-file", &authority),
        ("authorization-mode", "RBAC"),
        ("service-cluster-ip-range", "10.43.0.0/16"),
        ("service-account-issuer", "https://kubernetes.default.svc.cluster.local"),
        ("service-account-key-file", &certificate),
        ("service-account-signing-key-file", &key),
    ]
    .map(|(name, value)| format!("--{name}={value}"));

    std::iter::once(format!("{INSTALL_DIRECTORY}/bin/{NAME}")).chain(flags).collect()
}
