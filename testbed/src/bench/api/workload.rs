//! The API benchmark's requests and the checks of their responses. Every client has its own connection and
//! one request in flight.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use tokio::task::JoinSet;

use super::super::store::load::RoundResult;
use super::client::{Body, Client, Endpoint, RequestError};
use crate::clock;

const VALUE_BYTES: usize = 256;
/// The namespace that gets and lists read, and the number of its ConfigMaps.
const READ_NAMESPACE: &str = "bench-read";
const READ_OBJECT_COUNT: usize = 1000;
const WATCHER_COUNT: usize = 100;
/// ConfigMaps are named `NAME_PREFIX`, client, `-`, sequence number.
const NAME_PREFIX: &str = "bench-";
/// The ConfigMap that is created after all others, and ends the watches.
const LAST_OBJECT: &str = "bench-last";
/// The ConfigMap that a cluster's controllers add to every namespace. The checks skip it.
const ROOT_CA: &str = "kube-root-ca.crt";
/// For populating a server, or for one round.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Numbers the namespaces of the rounds that write.
static NEXT_NAMESPACE: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Get,
    List,
    Create,
    /// The round lasts until every watcher has received every object.
    WatchedCreate,
}

impl Operation {
    pub fn is_write(self) -> bool {
        matches!(self, Operation::Create | Operation::WatchedCreate)
    }
}

#[derive(Deserialize)]
struct ConfigMap<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    data: Data<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    /// Empty for a list.
    #[serde(default)]
    name: &'a str,
    resource_version: &'a str,
}

#[derive(Deserialize)]
struct Data<'a> {
    #[serde(default)]
    value: &'a str,
}

#[derive(Deserialize)]
struct List<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    items: Vec<ConfigMap<'a>>,
}

#[derive(Deserialize)]
struct Event<'a> {
    r#type: &'a str,
    object: ConfigMap<'a>,
}

/// Creates the objects that gets and lists read.
pub async fn populate(endpoint: &Endpoint) -> Result<(), RequestError> {
    with_timeout(async {
        let client = Client::connect(endpoint).await?;
        create_namespace(&client, READ_NAMESPACE).await?;

        for sequence in 0..READ_OBJECT_COUNT {
            create(&client, &collection_path(READ_NAMESPACE), &name(0, sequence)).await?;
        }
        Ok(())
    })
    .await
}

/// Measures one round. Connections and watches are opened before it starts.
pub async fn round(
    endpoint: &Endpoint,
    operation: Operation,
    clients: usize,
    length: Duration,
) -> Result<RoundResult, RequestError> {
    with_timeout(async {
        let setup_client = Client::connect(endpoint).await?;
        let mut namespace = READ_NAMESPACE.to_owned();
        if operation.is_write() {
            namespace = format!("bench-{}", NEXT_NAMESPACE.fetch_add(1, Ordering::Relaxed));
            create_namespace(&setup_client, &namespace).await?;
        }

        let path = collection_path(&namespace);
        let mut watchers = JoinSet::new();
        if operation == Operation::WatchedCreate {
            let empty_list = setup_client.get(&path).await?;
            let version = serde_json::from_slice::<List>(&empty_list)?.metadata.resource_version;
            for _ in 0..WATCHER_COUNT {
                let client = Client::connect(endpoint).await?;
                let body = open_watch(&client, &path, version).await?;
                let progress = Progress::new(clients, version);
                clock::spawn_in(&mut watchers, watch(client, path.clone(), body, progress));
            }
        }

        let mut connections = Vec::new();
        for _ in 0..clients {
            connections.push(Client::connect(endpoint).await?);
        }

        let start = clock::now();
        let mut tasks = JoinSet::new();
        for (number, client) in connections.into_iter().enumerate() {
            clock::spawn_in(&mut tasks, run_client(client, number, operation, path.clone(), start + length));
        }

        let mut latencies = Vec::new();
        let mut requests_per_client = vec![0; clients];
        while let Some(result) = tasks.join_next().await {
            let (number, client_latencies) = result??;
            requests_per_client[number] = client_latencies.len();
            latencies.extend(client_latencies);
        }

        if !watchers.is_empty() {
            create(&setup_client, &path, LAST_OBJECT).await?;
        }

        while let Some(events_per_client) = watchers.join_next().await {
            expect_equal("events per client", &requests_per_client, &events_per_client??)?;
        }

        let elapsed = start.elapsed();
        latencies.sort_unstable();
        Ok(RoundResult::from_latencies(&latencies, 0, elapsed))
    })
    .await
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, RequestError>>) -> Result<T, RequestError> {
    tokio::time::timeout(TIMEOUT, work).await.map_err(|_| RequestError::Timeout(TIMEOUT))?
}

/// One client's loop. Returns its number, and the latency of each request in microseconds.
async fn run_client(
    client: Client,
    number: usize,
    operation: Operation,
    path: String,
    deadline: Instant,
) -> Result<(usize, Vec<u32>), RequestError> {
    let mut latencies = Vec::new();
    while clock::now() < deadline {
        let sequence = latencies.len();
        let start = clock::now();

        match operation {
            Operation::Get => {
                // The primes spread the clients' reads over the objects.
                let name = name(0, (sequence * 37 + number * 101) % READ_OBJECT_COUNT);
                check_object(&client.get(&format!("{path}/{name}")).await?, &name)?;
            }
            Operation::List => check_list(&client.get(&path).await?)?,
            Operation::Create | Operation::WatchedCreate => {
                create(&client, &path, &name(number, sequence)).await?;
            }
        }

        latencies.push(start.elapsed().as_micros() as u32);
    }

    Ok((number, latencies))
}

fn collection_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps")
}

fn name(client: usize, sequence: usize) -> String {
    format!("{NAME_PREFIX}{client}-{sequence}")
}

async fn create_namespace(client: &Client, name: &str) -> Result<(), RequestError> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    client.create("/api/v1/namespaces", namespace.to_string()).await.map(drop)
}

async fn create(client: &Client, path: &str, name: &str) -> Result<(), RequestError> {
    let data = json!({"value": "x".repeat(VALUE_BYTES)});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    check_object(&client.create(path, object.to_string()).await?, name)
}

fn expect_equal<T: PartialEq + Debug>(what: &str, expected: T, received: T) -> Result<(), RequestError> {
    if expected == received {
        return Ok(());
    }

    Err(RequestError::Mismatch {
        expected: format!("{what} {expected:?}"),
        received: format!("{received:?}"),
    })
}

fn check_object(body: &[u8], name: &str) -> Result<(), RequestError> {
    let object: ConfigMap = serde_json::from_slice(body)?;
    expect_equal(
        "name and value length",
        (name, VALUE_BYTES),
        (object.metadata.name, object.data.value.len()),
    )
}

fn check_list(body: &[u8]) -> Result<(), RequestError> {
    let mut list: List = serde_json::from_slice(body)?;
    list.items.retain(|item| item.metadata.name != ROOT_CA);
    let complete_count = list.items.iter().filter(|item| item.data.value.len() == VALUE_BYTES).count();
    expect_equal(
        "items and complete items",
        (READ_OBJECT_COUNT, READ_OBJECT_COUNT),
        (list.items.len(), complete_count),
    )
}

async fn open_watch(client: &Client, path: &str, version: &str) -> Result<Body, RequestError> {
    client.stream(&format!("{path}?watch=true&resourceVersion={version}")).await
}

/// Reads events up to the last object, and returns their number per client. A server may close the watch of a
/// slow reader, so it is resumed, as Kubernetes clients do.
async fn watch(
    client: Client,
    path: String,
    mut body: Body,
    mut progress: Progress,
) -> Result<Vec<usize>, RequestError> {
    let mut buffer = Vec::new();
    while !progress.finished {
        if body.read(&mut buffer).await? {
            progress.consume(&mut buffer)?;
        } else {
            buffer.clear();
            body = open_watch(&client, &path, &progress.version).await?;
        }
    }

    Ok(progress.received)
}

/// What one watcher has received. Each client's objects must arrive exactly once, and in order.
struct Progress {
    received: Vec<usize>,
    version: String,
    finished: bool,
}

impl Progress {
    fn new(clients: usize, version: &str) -> Progress {
        Progress { received: vec![0; clients], version: version.to_owned(), finished: false }
    }

    /// Checks the complete lines in the buffer, and removes them.
    fn consume(&mut self, buffer: &mut Vec<u8>) -> Result<(), RequestError> {
        let complete_length =
            buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |position| position + 1);
        for event in serde_json::Deserializer::from_slice(&buffer[..complete_length]).into_iter::<Event>() {
            let event = event.map_err(|_| RequestError::Mismatch {
                expected: "ConfigMap events".into(),
                received: String::from_utf8_lossy(buffer).into_owned(),
            })?;
            self.record(&event)?;
        }

        buffer.drain(..complete_length);
        Ok(())
    }

    fn record(&mut self, event: &Event) -> Result<(), RequestError> {
        let Metadata { name, resource_version } = event.object.metadata;
        resource_version.clone_into(&mut self.version);

        if name == ROOT_CA {
            return Ok(());
        }

        expect_equal(
            "event type and value length",
            ("ADDED", VALUE_BYTES),
            (event.r#type, event.object.data.value.len()),
        )?;

        if name == LAST_OBJECT {
            self.finished = true;
            return Ok(());
        }

        let numbers = name.strip_prefix(NAME_PREFIX).and_then(|rest| rest.split_once('-'));
        let next_sequence = numbers.and_then(|(client, sequence)| {
            self.received
                .get_mut(client.parse::<usize>().ok()?)
                .filter(|next_sequence| sequence.parse() == Ok(**next_sequence))
        });
        let mismatch =
            || RequestError::Mismatch { expected: "a client's next object".into(), received: name.into() };
        *next_sequence.ok_or_else(mismatch)? += 1;

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn object(name: &str) -> Value {
        json!({"metadata": {"name": name, "resourceVersion": "7"}, "data": {"value": "x".repeat(VALUE_BYTES)}})
    }

    fn added(names: &[&str]) -> Vec<u8> {
        let line =
            |name: &&str| format!("{}\n", json!({"type": "ADDED", "object": object(name)})).into_bytes();
        names.iter().flat_map(line).collect()
    }

    #[test]
    fn events_are_counted_across_chunk_boundaries() {
        let mut progress = Progress::new(2, "1");
        let mut buffer = Vec::new();
        for chunk in added(&["bench-0-0", ROOT_CA, "bench-1-0", "bench-0-1", LAST_OBJECT]).chunks(100) {
            assert!(!progress.finished);
            buffer.extend(chunk);
            progress.consume(&mut buffer).unwrap();
        }

        assert_eq!((progress.finished, &*progress.received, &*progress.version), (true, &[2, 1][..], "7"));
    }

    #[test]
    fn watch_rejects_unexpected_events() {
        let expiry_event = b"{\"type\":\"ERROR\",\"object\":{\"code\":410}}\n".to_vec();
        for mut events in
            [added(&["bench-0-1"]), added(&["bench-0-0"; 2]), added(&["bench-1-0"]), expiry_event]
        {
            assert!(matches!(Progress::new(1, "1").consume(&mut events), Err(RequestError::Mismatch { .. })));
        }
    }

    #[test]
    fn checks_reject_short_list_and_wrong_object() {
        let list = |count| json!({"metadata": {"resourceVersion": "7"}, "items": vec![object("a"); count]});
        assert!(check_list(list(READ_OBJECT_COUNT).to_string().as_bytes()).is_ok());
        assert!(check_list(list(READ_OBJECT_COUNT - 1).to_string().as_bytes()).is_err());
        assert!(check_object(object("a").to_string().as_bytes(), "a").is_ok());
        assert!(check_object(object("a").to_string().as_bytes(), "b").is_err());
    }
}
