//! The load generator, shared by both systems: concurrent clients with one request in flight each, over one
//! connection per host.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::super::BenchError;
use super::{System, grpc, stream};
use crate::clock;

const VALUE_BYTES: usize = 256;
/// The number of distinct keys that are read.
const READ_KEY_COUNT: u64 = 1000;

static NEXT_ROUND: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Writes a new key each time.
    Put,
    /// Rewrites the same hundred keys per client, so the state stays small.
    Overwrite,
    /// A linearizable read.
    Read,
    /// A read of local state, which etcd calls serializable.
    Local,
}

/// A connection, shared by many clients.
#[derive(Clone)]
pub enum Client {
    Etcd(Box<grpc::Client>),
    Skein(stream::Client),
}

impl Client {
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match self {
            Client::Etcd(client) => client.put(key, value).await,
            Client::Skein(client) => client.put(key, value).await,
        }
    }

    /// Writes new keys in as few transactions as the system allows.
    pub async fn put_all(&self, objects: Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), String> {
        match self {
            Client::Etcd(client) => client.put_all(&objects).await,
            Client::Skein(client) => client.put_all(objects).await,
        }
    }

    /// Reads a key. Fails if it does not exist.
    pub async fn get(&self, key: &[u8], is_local: bool) -> Result<(), String> {
        let length = match self {
            Client::Etcd(client) => client.get(key, is_local).await?,
            Client::Skein(client) => client.get(key, is_local).await?,
        };
        if length >= VALUE_BYTES { Ok(()) } else { Err("the key was not found".into()) }
    }
}

/// How many rounds are measured, and how long each lasts.
#[derive(Debug, Clone, Copy)]
pub struct Rounds {
    pub count: usize,
    pub length: Duration,
}

/// The results of one round. Latencies are in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct RoundResult {
    pub rate: f64,
    pub p50: f64,
    pub p99: f64,
    pub failed: usize,
}

impl RoundResult {
    /// Computes the results from sorted latencies in microseconds.
    pub fn from_latencies(times: &[u32], failed: usize, length: Duration) -> RoundResult {
        let percentile =
            |share: usize| times.get(times.len() * share / 100).map_or(0.0, |us| f64::from(*us) / 1000.0);
        RoundResult {
            rate: times.len() as f64 / length.as_secs_f64(),
            p50: percentile(50),
            p99: percentile(99),
            failed,
        }
    }
}

impl fmt::Display for RoundResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = if self.failed > 0 { format!(", {} FAILED", self.failed) } else { String::new() };
        f.pad(&format!("{:.0}/s p50 {:.2} p99 {:.2} ms{failed}", self.rate, self.p50, self.p99))
    }
}

/// The round with the median rate, with the failures of all rounds.
pub fn median(mut rounds: Vec<RoundResult>) -> RoundResult {
    rounds.sort_by(|a, b| a.rate.total_cmp(&b.rate));
    let failed = rounds.iter().map(|round| round.failed).sum();
    rounds.get(rounds.len() / 2).map_or(RoundResult { rate: 0.0, p50: 0.0, p99: 0.0, failed }, |middle| {
        RoundResult { failed, ..*middle }
    })
}

/// Runs an async block on a thread in the external network's namespace.
pub fn run_outside<S: System, T: Send>(
    system: &S,
    action: impl AsyncFnOnce() -> Result<T, BenchError> + Send,
) -> Result<T, BenchError> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(action())
    };
    system.testbed().outside().within(run)?
}

/// Runs one round. Clients are assigned to hosts round-robin, starting with the leader.
pub fn round<S: System + Sync>(
    system: &S,
    workload: Workload,
    clients: usize,
    length: Duration,
) -> Result<RoundResult, BenchError> {
    let leader = system.leader()?;
    run_outside(system, async move || {
        let mut connections = Vec::new();
        for step in 0..clients.min(3) {
            connections.push(system.connect((leader + step) % 3).await?);
        }

        if matches!(workload, Workload::Read | Workload::Local) {
            create_keys_to_read(&connections[0]).await?;
        }

        let round = NEXT_ROUND.fetch_add(1, Ordering::Relaxed);
        let started_at = clock::now();
        let warm_up = length / 5;
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            let client = connections[number % connections.len()].clone();
            let requests = run_client(
                client,
                workload,
                (round, number as u64),
                started_at + warm_up,
                started_at + warm_up + length,
            );
            clock::spawn_in(&mut tasks, requests);
        }

        let mut times = Vec::new();
        let mut failed = 0;
        while let Some(outcome) = tasks.join_next().await {
            let result = outcome.map_err(std::io::Error::other)?;
            times.extend(result.latencies);
            failed += result.failed;

            if workload == Workload::Put {
                system.written_keys().fetch_add(result.succeeded, Ordering::Relaxed);
            }
        }

        times.sort_unstable();
        Ok(RoundResult::from_latencies(&times, failed, length))
    })
}

/// Measures one client's linearizable reads at `host` while other clients write through the leader.
pub fn reads_under_write_load<S: System + Sync>(
    system: &S,
    host: usize,
    writers: usize,
    length: Duration,
) -> Result<RoundResult, BenchError> {
    let leader = system.leader()?;
    run_outside(system, async move || {
        let writer = system.connect(leader).await?;
        let reader = system.connect(host).await?;
        create_keys_to_read(&writer).await?;

        let round = NEXT_ROUND.fetch_add(1, Ordering::Relaxed);
        let started_at = clock::now();
        let warm_up = length / 5;
        let from = started_at + warm_up;
        let until = started_at + warm_up + length;

        let mut tasks = JoinSet::new();
        for number in 0..writers {
            clock::spawn_in(
                &mut tasks,
                run_client(writer.clone(), Workload::Put, (round, number as u64), from, until),
            );
        }

        let ClientResult { latencies: mut times, failed, .. } =
            run_client(reader, Workload::Read, (round, 0), from, until).await;
        while tasks.join_next().await.is_some() {}
        times.sort_unstable();

        Ok(RoundResult::from_latencies(&times, failed, length))
    })
}

async fn create_keys_to_read(client: &Client) -> Result<(), BenchError> {
    for number in 0..READ_KEY_COUNT {
        client.put(&read_key(number), &[7; VALUE_BYTES]).await.map_err(std::io::Error::other)?;
    }
    Ok(())
}

fn read_key(number: u64) -> Vec<u8> {
    format!("stream/read/{:08}", number % READ_KEY_COUNT).into_bytes()
}

/// The results of one client.
#[derive(Default)]
struct ClientResult {
    /// Latencies in microseconds of the requests that completed in the measured period.
    latencies: Vec<u32>,
    failed: usize,
    /// Successful requests, including those during the warm-up.
    succeeded: u64,
}

/// One client's loop until `until`, measured from `from`.
async fn run_client(
    client: Client,
    workload: Workload,
    (round, number): (u64, u64),
    from: Instant,
    until: Instant,
) -> ClientResult {
    let mut result = ClientResult::default();
    let value: Arc<[u8]> = (0..VALUE_BYTES).map(|index| (index as u64 ^ number) as u8).collect();
    for counter in 0.. {
        let started_at = clock::now();
        let outcome = match workload {
            Workload::Put => {
                let key = format!("stream/{round:04}/{number:03}/{counter:08}");
                client.put(key.as_bytes(), &value).await
            }
            Workload::Overwrite => {
                let key = format!("stream/again/{number:03}/{:02}", counter % 100);
                client.put(key.as_bytes(), &value).await
            }
            Workload::Read | Workload::Local => {
                // The primes spread the clients' reads over the keys.
                client.get(&read_key(counter * 37 + number * 101), workload == Workload::Local).await
            }
        };

        let ended_at = clock::now();
        result.succeeded += u64::from(outcome.is_ok());

        if ended_at >= until {
            break;
        }

        match outcome {
            Ok(()) if ended_at >= from => result.latencies.push((ended_at - started_at).as_micros() as u32),
            Ok(()) => {}
            Err(error) => {
                tracing::debug!(why = %error, "a request failed");
                result.failed += 1;
            }
        }
    }

    result
}
