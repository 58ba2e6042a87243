//! Requests for the agent's volume, network and prune operations, which agents of earlier releases lack.

use api::skein_v1::Endpoint;
use api::skein_v1::pruning::Pruned;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::{Client, decode, escape};
use crate::commands::CommandError;
use crate::output;

/// Sends a request to an endpoint, and prints its warnings.
pub async fn call_endpoint<T: DeserializeOwned>(
    client: &Client,
    endpoint: Endpoint<'_>,
    query: &str,
    body: Option<Value>,
) -> Result<T, CommandError> {
    let path = endpoint.with_query(query);
    let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
    let response = match client.request_json(endpoint.method(), &path, "application/json", body).await {
        // Some callers can do without the endpoint, also for a user who gets 403.
        Err(error) if error.is_unknown_endpoint() => return Err(CommandError::OlderAgent),
        response => response?,
    };

    for warning in &response.warnings {
        output::warn(warning);
    }
    Ok(decode(response.value)?)
}

/// The values of `--filter` as query parameters.
pub fn filter_query(filters: &[String]) -> String {
    let parameters: Vec<String> = filters.iter().map(|filter| format!("filter={}", escape(filter))).collect();
    parameters.join("&")
}

/// Prints what a prune has removed, then returns the error that ended it, if any.
pub fn report_pruned<T>(
    pruned: Pruned<T>,
    heading: Option<&str>,
    print: impl Fn(&T),
) -> Result<(), CommandError> {
    if let Some(heading) = heading
        && !pruned.removed.is_empty()
    {
        println!("{heading}");
    }
    for removed in &pruned.removed {
        print(removed);
    }

    match pruned.failure {
        Some(failure) => Err(CommandError::Failed(failure.message)),
        None => Ok(()),
    }
}
