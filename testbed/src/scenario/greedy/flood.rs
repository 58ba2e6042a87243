//! One round of the greedy client's requests. It ignores `Retry-After`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;

use super::NAMESPACE;
use super::tally::{Counts, Requests};
use crate::bench::api::client::{Client, Endpoint, RequestError};
use crate::clock;

const REQUESTS_PER_CONNECTION: usize = 100;
/// For each node. Together, they carry more lists than a node lets one user queue.
const LIST_CONNECTIONS: usize = 6;
const WATCH_CONNECTIONS: usize = 10;
/// The node decodes every object and selects none, so a list costs it far more than the client.
const LIST_QUERY: &str = "fieldSelector=metadata.name%21%3Dabsent&labelSelector=absent";
/// Keeps the client from spinning on a node that fails at once, such as one with a wrong clock.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type SharedCounts = Arc<Mutex<Counts>>;

/// One node, with the credentials of each account.
pub struct Target {
    pub lister: Endpoint,
    pub watcher: Endpoint,
}

#[derive(Clone, Copy)]
enum Verb {
    List,
    Watch,
}

/// Floods the targets until `is_over`, and returns the counts of each. All tasks and connections end with it.
pub fn run(targets: &[Target], is_over: impl Fn() -> bool) -> io::Result<Vec<Counts>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let all_counts: Vec<SharedCounts> = targets.iter().map(|_| SharedCounts::default()).collect();

    runtime.block_on(async {
        for (target, counts) in targets.iter().zip(&all_counts) {
            for _ in 0..LIST_CONNECTIONS {
                clock::spawn(fill_connection(target.lister.clone(), Verb::List, counts.clone()));
            }
            for _ in 0..WATCH_CONNECTIONS {
                clock::spawn(fill_connection(target.watcher.clone(), Verb::Watch, counts.clone()));
            }
        }

        while !is_over() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });

    Ok(all_counts.iter().map(|counts| counts.lock().clone()).collect())
}

async fn fill_connection(endpoint: Endpoint, verb: Verb, counts: SharedCounts) {
    let client = match Client::connect(&endpoint).await {
        Ok(client) => Arc::new(client),
        Err(error) => {
            counts.lock().last_error = Some(error.to_string());
            return;
        }
    };

    for _ in 0..REQUESTS_PER_CONNECTION {
        match verb {
            Verb::List => clock::spawn(repeat_list(client.clone(), counts.clone())),
            Verb::Watch => clock::spawn(hold_watch(client.clone(), counts.clone())),
        }
    }
}

/// Ends when the connection breaks.
async fn repeat_list(client: Arc<Client>, counts: SharedCounts) {
    let path = config_maps_path(LIST_QUERY);

    loop {
        let result = list(&client, &path).await;
        record(&counts, Verb::List, result.as_ref().copied());

        match result {
            Ok(StatusCode::OK | StatusCode::TOO_MANY_REQUESTS) => {}
            Ok(_) => tokio::time::sleep(FAILURE_PAUSE).await,
            Err(_) => return,
        }
    }
}

async fn list(client: &Client, path: &str) -> Result<StatusCode, RequestError> {
    let (status, body) = client.start(path, None).await?;
    body.collect().await?;

    Ok(status)
}

/// Opens a watch, which begins with all objects, and never reads it.
async fn hold_watch(client: Arc<Client>, counts: SharedCounts) {
    let response = client.start(&config_maps_path("watch=true"), None).await;
    record(&counts, Verb::Watch, response.as_ref().map(|(status, _)| *status));

    // Dropping the response would cancel the watch.
    std::future::pending::<()>().await;
}

fn config_maps_path(query: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/configmaps?{query}")
}

fn record(counts: &Mutex<Counts>, verb: Verb, result: Result<StatusCode, &RequestError>) {
    let counts = &mut *counts.lock();
    let requests: &mut Requests = match verb {
        Verb::List => &mut counts.lists,
        Verb::Watch => &mut counts.watches,
    };

    match result {
        Ok(StatusCode::OK) => requests.served += 1,
        Ok(StatusCode::TOO_MANY_REQUESTS) => requests.refused += 1,
        failure => {
            requests.failed += 1;
            counts.last_error = Some(failure.map_or_else(ToString::to_string, |status| status.to_string()));
        }
    }
}
