//! Asks the admission webhooks about `exec`, `attach`, `portforward`, `proxy`, `eviction` and `token`,
//! whose bodies are not stored.

use api::errors::ApiError;
use api::webhooks::Operation;
use hyper::Uri;
use serde_json::{Value, json};

use super::path::{Query, Resource};
use crate::objects::{Objects, WriteOptions};

/// Does nothing for other subresources.
pub async fn admit(objects: &Objects, resource: &Resource, uri: &Uri) -> Result<(), ApiError> {
    match connect_options(resource, uri) {
        Some(options) => run_webhooks(objects, resource, Operation::Connect, options, false).await,
        None => Ok(()),
    }
}

pub async fn run_webhooks(
    objects: &Objects,
    resource: &Resource,
    operation: Operation,
    body: Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    // No transaction would notice a configuration that has not reached this node.
    if let Some(caller) = &objects.caller
        && objects.store.leader().is_some()
    {
        caller.authorizer.catch_up().await;
    }

    let model = objects.model(resource.kind).await?;
    let namespace = resource.namespace.as_deref().unwrap_or("");
    let view = objects.store.view();
    let name = resource.name.as_deref().unwrap_or("");

    objects
        .admission(&model, operation, namespace, WriteOptions { dry_run, ..WriteOptions::default() })
        .check_options(&view, name, body)
        .await
}

fn connect_options(resource: &Resource, uri: &Uri) -> Option<Value> {
    let subresource = resource.subresource.as_deref()?;
    let query = Query::parse(uri.query());
    let (name, mut options) = match subresource {
        "exec" => ("Exec", json!({"command": query.all("command").collect::<Vec<_>>()})),
        "attach" => ("Attach", json!({})),
        "portforward" => {
            let ports =
                query.all("ports").flat_map(|ports| ports.split(',')).filter_map(|port| port.parse().ok());
            ("PortForward", json!({"ports": ports.collect::<Vec<u16>>()}))
        }
        "proxy" => {
            // Skips the segments of `/api/v1[/namespaces/NAMESPACE]/KIND/NAME/proxy`, and the empty one before
            // them.
            let rest = uri.path().split('/').skip(if resource.kind.namespaced { 8 } else { 6 });
            ("Proxy", json!({"path": rest.flat_map(|part| ["/", part]).collect::<String>()}))
        }
        _ => return None,
    };

    if matches!(subresource, "exec" | "attach") {
        for stream in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|stream| query.is_true(stream))
        {
            options[stream] = true.into();
        }

        if let Some(container) = query.get("container") {
            options["container"] = container.into();
        }
    }

    options["apiVersion"] = "v1".into();
    options["kind"] = format!("{}{name}Options", resource.kind.kind).into();
    Some(options)
}
