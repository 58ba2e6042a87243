//! Requests for the agent's volume, network and prune operations, which agents of earlier releases lack.

use agent::docker::Pruned;
use api::errors::ApiError;
use api::skein_v1::Endpoint;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::{Client, ClientError, decode, escape};
use crate::commands::CommandError;
use crate::output;

/// Sends a request to an endpoint, and prints its warnings.
pub async fn call<T: DeserializeOwned>(
    client: &Client,
    endpoint: Endpoint<'_>,
    query: &str,
    body: Option<Value>,
) -> Result<T, CommandError> {
    let path = endpoint.with_query(query);
    let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
    let response =
        client.ask(endpoint.method(), &path, "application/json", body).await.map_err(needs_new_agent)?;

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
pub fn report<T>(pruned: Pruned<T>, heading: Option<&str>, print: impl Fn(&T)) -> Result<(), CommandError> {
    if let Some(heading) = heading
        && !pruned.removed.is_empty()
    {
        println!("{heading}");
    }
    for removed in &pruned.removed {
        print(removed);
    }

    match pruned.failure {
        Some(failure) => Err(CommandError::Incomplete(failure.message)),
        None => Ok(()),
    }
}

/// Recognizes the responses of released agents to a route that they lack. These have no machine-readable reason.
pub fn needs_new_agent(error: ClientError) -> CommandError {
    let is_unknown_route = match &error {
        ClientError::Api { code: 404, message, .. } => {
            message == "404 page not found" || *message == ApiError::NoSuchPath.to_string()
        }
        // An unknown route requires every permission.
        ClientError::Api { code: 403, message, .. } => message.contains(r#"cannot * resource "*""#),
        _ => false,
    };

    if is_unknown_route { CommandError::OlderAgent } else { error.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_agent_is_told_apart_from_a_missing_object_or_permission() {
        for (code, message, is_older) in [
            (404, "404 page not found", true),
            (404, "the server could not find the requested resource", true),
            (
                403,
                r#"*.* is forbidden: User "ann" cannot * resource "*" in API group "*" at the cluster scope"#,
                true,
            ),
            (404, r#"persistentvolumeclaims "data" not found"#, false),
            (403, r#"pods is forbidden: User "ann" cannot list resource "pods""#, false),
        ] {
            let error = needs_new_agent(ClientError::Api { code, message: message.into(), object: None });
            assert_eq!(matches!(error, CommandError::OlderAgent), is_older, "{message}");
        }
    }
}
