//! Runs etcd on three hosts, with generated certificates for peer and client TLS. It uses etcd's
//! defaults, including syncs, unless a benchmark needs otherwise. etcd runs at the same priority as the
//! agent's Raft and mesh threads.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicU64;

use agent_cluster::keyring::pki::Authority;

use super::super::BenchError;
use super::load::{self, Client};
use super::{ClientSettings, System, grpc, skein};
use crate::{Host, Testbed, TestbedConfig, clock};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The data directory inside a host. It is on the same disk as skein's store.
pub const DATA_DIRECTORY: &str = "/var/lib/skein";
/// As in agent/cluster/src/mesh/priority.rs.
const NICE_VALUE: &str = "-10";

pub struct Etcd {
    testbed: Testbed,
    /// Signed each host's `own.pem` in [`DATA_DIRECTORY`], and is its `ca.pem`.
    pub authority: Authority,
    /// The command line of each host's etcd.
    arguments: Vec<Vec<String>>,
    client_settings: ClientSettings,
    written_key_count: AtomicU64,
}

impl Etcd {
    /// Starts Debian's etcd.
    pub fn start(directory: &Path, flags: &[&str]) -> Result<Etcd, BenchError> {
        if !Path::new("/usr/bin/etcd").exists() {
            return Err(BenchError::Io(std::io::Error::other(
                "/usr/bin/etcd is missing: run scripts/setup.sh bench",
            )));
        }
        Etcd::start_in(TestbedConfig::new("bench-etcd", 3, directory), "/usr/bin/etcd", flags)
    }

    /// Starts `program`, a path in the hosts, in a testbed of three hosts.
    pub fn start_in(settings: TestbedConfig, program: &str, flags: &[&str]) -> Result<Etcd, BenchError> {
        let testbed = Testbed::create(settings)?;
        let to_bench_error = |error: agent_cluster::keyring::pki::PkiError| {
            BenchError::Io(std::io::Error::other(error.to_string()))
        };
        let now = agent_cluster::clock::wall();
        let authority = Authority::create("etcd").map_err(to_bench_error)?;

        for host in testbed.hosts() {
            write_certificates(&authority, host, now).map_err(to_bench_error)??;
        }

        let members: Vec<String> =
            testbed.hosts().iter().map(|host| format!("{}={}", host.name(), peer_url(host))).collect();
        let arguments =
            testbed.hosts().iter().map(|host| arguments(program, host, &members.join(","), flags)).collect();
        let client = authority.sign_client("bench", &[], now).map_err(to_bench_error)?;
        let tls = skein::client_tls(&authority.certificate, &client.certificate, &client.key, b"h2")?;

        let etcd = Etcd {
            testbed,
            authority,
            arguments,
            client_settings: ClientSettings { tls, server_name: None, port: CLIENT_PORT },
            written_key_count: AtomicU64::new(0),
        };

        for index in 0..3 {
            etcd.start_member(index)?;
        }

        let timeout = std::time::Duration::from_secs(30);
        let interval = std::time::Duration::from_millis(100);
        clock::poll(timeout, interval, || etcd.leader().ok()).ok_or_else(|| BenchError::Timeout {
            what: "etcd has a leader".into(),
            timeout,
            logs: etcd.testbed.directory().to_owned(),
        })?;

        Ok(etcd)
    }
}

fn write_certificates(
    authority: &Authority,
    host: &Host,
    now: jiff::Timestamp,
) -> Result<Result<(), std::io::Error>, agent_cluster::keyring::pki::PkiError> {
    let key = agent_cluster::keyring::pki::new_key()?;
    let request = agent_cluster::keyring::pki::signing_request(&key)?;
    let certificate = authority.sign_member(
        &request,
        host.name(),
        &[host.address().to_string()],
        now,
        std::time::Duration::from_secs(86_400),
    )?;

    let write = |name: &str, text: &str| std::fs::write(host.data_path().join(name), text);
    Ok(write("ca.pem", &authority.certificate)
        .and_then(|()| write("own.pem", &certificate))
        .and_then(|()| write("own.key", &key)))
}

fn peer_url(host: &Host) -> String {
    format!("https://{}:{PEER_PORT}", host.address())
}

pub fn client_url(host: &Host) -> String {
    format!("https://{}:{CLIENT_PORT}", host.address())
}

fn arguments(program: &str, host: &Host, cluster: &str, extra_flags: &[&str]) -> Vec<String> {
    let client = client_url(host);
    let flags = [
        ("name", host.name().to_owned()),
        ("data-dir", format!("{DATA_DIRECTORY}/etcd")),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer_url(host)),
        ("initial-advertise-peer-urls", peer_url(host)),
        ("initial-cluster", cluster.to_owned()),
        ("cert-file", format!("{DATA_DIRECTORY}/own.pem")),
        ("key-file", format!("{DATA_DIRECTORY}/own.key")),
        ("trusted-ca-file", format!("{DATA_DIRECTORY}/ca.pem")),
        ("client-cert-auth", "true".to_owned()),
        ("peer-cert-file", format!("{DATA_DIRECTORY}/own.pem")),
        ("peer-key-file", format!("{DATA_DIRECTORY}/own.key")),
        ("peer-trusted-ca-file", format!("{DATA_DIRECTORY}/ca.pem")),
        ("peer-client-cert-auth", "true".to_owned()),
    ];

    let flags = flags.into_iter().map(|(name, value)| format!("--{name}={value}"));
    let program = ["/usr/bin/nice", "-n", NICE_VALUE, program].map(String::from);
    program.into_iter().chain(flags).chain(extra_flags.iter().copied().map(String::from)).collect()
}

impl System for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn testbed(&self) -> &Testbed {
        &self.testbed
    }

    fn written_keys(&self) -> &AtomicU64 {
        &self.written_key_count
    }

    fn start_member(&self, index: usize) -> Result<(), BenchError> {
        let arguments = self.arguments[index].clone();
        Ok(self.host(index).start_program_as_agent(arguments, true).map(drop)?)
    }

    async fn connect(&self, host: usize) -> Result<Client, BenchError> {
        let address = SocketAddr::new(self.host(host).address().into(), self.client_settings.port);
        let client = grpc::Client::connect(&self.client_settings, address).await;
        Ok(Client::Etcd(Box::new(client.map_err(std::io::Error::other)?)))
    }

    fn leader(&self) -> Result<usize, BenchError> {
        load::run_outside(self, async || {
            for index in 0..3 {
                if let Ok(Client::Etcd(client)) = self.connect(index).await
                    && client.is_leader().await.unwrap_or(false)
                {
                    return Ok(index);
                }
            }

            Err(BenchError::Io(std::io::Error::other("there is no leader")))
        })
    }
}
