//! Compares the Kubernetes API of three skein nodes with kube-apiserver on three etcd members. Both get the
//! same requests from the same client, and any wrong response ends the benchmark with an error.

mod access;
pub(crate) mod client;
mod definitions;
mod peer;
mod workload;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::store::load::{self, RoundResult, Rounds};
use super::store::skein::Skein;
use super::store::{System, table};
use super::{BenchError, Cluster};
use crate::TestbedConfig;
use client::Endpoint;
use workload::Operation;

pub use client::RequestError;

/// In the order of measurement: reads come first, while both stores hold the same objects.
pub(super) const OPERATIONS: [(&str, Operation); 4] = [
    ("get", Operation::Get),
    ("list", Operation::List),
    ("create", Operation::Create),
    ("watch", Operation::WatchedCreate),
];
const CLIENTS: [usize; 2] = [1, 16];
const ROUNDS: Rounds = Rounds { count: 3, length: Duration::from_secs(2) };
/// A difference of a few percent needs more rounds.
const ACCESS_ROUNDS: Rounds = Rounds { count: 15, length: Duration::from_millis(400) };
/// The length of the unmeasured round before each row.
const WARM_UP: Duration = Duration::from_millis(500);

/// An API server, and the store whose testbed it runs in.
struct Server<'a, S> {
    name: &'static str,
    store: &'a S,
    endpoint: Endpoint,
}

impl<S: System + Sync> Server<'_, S> {
    /// Runs requests in the testbed's external network.
    fn request<T: Send>(
        &self,
        requests: impl AsyncFnOnce(&Endpoint) -> Result<T, RequestError> + Send,
    ) -> Result<T, BenchError> {
        let to_bench_error = |source| BenchError::Request { server: self.name, source };
        load::run_outside(self.store, async move || requests(&self.endpoint).await.map_err(to_bench_error))
    }

    fn measure_round(
        &self,
        operation: Operation,
        clients: usize,
        length: Duration,
    ) -> Result<RoundResult, BenchError> {
        self.request(async |endpoint| workload::round(endpoint, operation, clients, length).await)
    }
}

/// Measures the named operations, or all of them. Numbers replace the default client counts. With `access` as the
/// first argument, the peer is skein itself, used by an administrator. With `definitions`, it is a cluster without any.
pub(super) fn run(directory: &Path, arguments: &[String]) -> Result<(), BenchError> {
    let mode = arguments.first().map(String::as_str);
    let is_access = mode == Some("access");
    let is_definitions = mode == Some("definitions");
    let selection = parse(&arguments[usize::from(is_access || is_definitions)..])?;

    let settings = TestbedConfig::new("bench-api", 3, directory.join("api"));
    let cluster = Skein::from_cluster(Cluster::form_untraced(settings, |_| Ok(()))?)?;
    let skein = Server { name: "skein", store: &cluster, endpoint: leader_endpoint(&cluster)? };
    skein.request(workload::populate)?;

    if is_access {
        let account_server = Server { endpoint: skein.request(access::populate)?, ..skein };
        return compare(
            &account_server,
            &Server { name: "administrator", ..skein },
            selection,
            ACCESS_ROUNDS,
            directory,
        );
    }

    if is_definitions {
        let memory_before = cluster.memory_megabytes("VmRSS:");
        let megabytes = skein.request(definitions::populate)? as f64 / 1e6;
        let added_megabytes: Vec<f64> = cluster
            .memory_megabytes("VmRSS:")
            .iter()
            .zip(memory_before)
            .map(|(memory_after, memory_before)| memory_after - memory_before)
            .collect();
        println!(
            "{} definitions of {megabytes:.0} MB in all add {added_megabytes:.0?} MB to the agents",
            definitions::COUNT
        );

        let settings = TestbedConfig::new("bench-plain", 3, directory.join("plain"));
        let plain_cluster = Skein::from_cluster(Cluster::form_untraced(settings, |_| Ok(()))?)?;
        let plain_server =
            Server { name: "without", store: &plain_cluster, endpoint: leader_endpoint(&plain_cluster)? };
        plain_server.request(workload::populate)?;

        return compare(&skein, &plain_server, selection, ACCESS_ROUNDS, directory);
    }

    let reference = peer::Peer::start(&directory.join("apiserver"))?;
    let peer = Server { name: peer::NAME, store: &reference.etcd, endpoint: reference.endpoint.clone() };
    peer.request(workload::populate)?;

    compare(&skein, &peer, selection, ROUNDS, directory)
}

fn compare(
    skein: &Server<'_, Skein>,
    peer: &Server<'_, impl System + Sync>,
    (operations, client_counts): Selection,
    Rounds { count: rounds, length }: Rounds,
    directory: &Path,
) -> Result<(), BenchError> {
    table::print_header(peer.name);

    for (name, operation) in operations {
        for &clients in &client_counts {
            skein.measure_round(operation, clients, WARM_UP)?;
            peer.measure_round(operation, clients, WARM_UP)?;

            let disk = operation.is_write().then_some(directory);
            table::Row { name, clients, rounds, disk }.compare(
                &|| skein.measure_round(operation, clients, length),
                peer.name,
                Some(&|| peer.measure_round(operation, clients, length)),
            )?;
        }
    }

    Ok(())
}

/// The named operations, and the client counts to measure each with.
type Selection = (Vec<(&'static str, Operation)>, Vec<usize>);

fn parse(arguments: &[String]) -> Result<Selection, BenchError> {
    let mut names = Vec::new();
    let mut clients = Vec::new();
    for argument in arguments {
        match argument.parse::<NonZeroUsize>() {
            Ok(count) => clients.push(count.get()),
            Err(_) if OPERATIONS.iter().any(|(name, _)| name == argument) => names.push(argument.as_str()),
            Err(_) => return Err(BenchError::Unknown(format!("api {argument}"))),
        }
    }

    let operations = OPERATIONS.into_iter().filter(|(name, _)| names.is_empty() || names.contains(name));
    Ok((operations.collect(), if clients.is_empty() { CLIENTS.to_vec() } else { clients }))
}

fn leader_endpoint(cluster: &Skein) -> Result<Endpoint, BenchError> {
    let mut tls = rustls::ClientConfig::clone(&cluster.access.tls);
    tls.alpn_protocols = vec![client::ALPN.to_vec()];
    let address = SocketAddr::new(cluster.host(cluster.leader()?).address().into(), cluster.access.port);
    Ok(Endpoint { address, tls: Arc::new(tls), authorization: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_select_operations_and_client_counts() {
        let parsed = |line: &str| parse(&line.split_whitespace().map(String::from).collect::<Vec<_>>());
        assert_eq!(parsed("").unwrap(), (OPERATIONS.to_vec(), vec![1, 16]));
        assert_eq!(parsed("watch 4 get").unwrap(), (vec![OPERATIONS[0], OPERATIONS[3]], vec![4]));

        for invalid in ["0", "start"] {
            assert!(matches!(parsed(invalid), Err(BenchError::Unknown(_))), "{invalid}");
        }
    }
}
