//! The routes behind the CLI's volume, network and prune commands. They call [`crate::docker`] with the cluster as its
//! scope. Filters are repeated `filter=FIELD=VALUE` parameters.

use agent_disks::images::Images;
use agent_objects::objects::Target;
use api::errors::ApiError;
use api::typed::Pod;
use docker_compat::filters::{Filters, PRUNE_FIELDS};
use serde_json::{Value, json};

use crate::docker::{Context, containers, endpoints, images, networks, volumes};
use crate::server::http::{self, Reply};
use crate::server::path::Query;

fn filters(query: &Query, supported: &[&str]) -> Result<Filters, ApiError> {
    let texts: Vec<String> = query.all("filter").map(String::from).collect();
    Filters::parse(&texts, supported).map_err(ApiError::BadRequest)
}

pub async fn list_volumes(cx: Context<'_>, query: &Query) -> Reply {
    let filters = filters(query, &volumes::FILTERS)?;
    http::reply(200, &volumes::list(cx, &cx.linearizable_view().await?, &filters))
}

pub async fn inspect_volume(cx: Context<'_>, name: &str) -> Reply {
    http::reply(200, &volumes::inspect(cx, &cx.linearizable_view().await?, name)?)
}

pub async fn create_volume(cx: Context<'_>, request: Value) -> Reply {
    let name = volumes::create(cx, request).await?;
    http::reply(201, &json!({"Name": name}))
}

pub async fn remove_volume(cx: Context<'_>, name: &str) -> Reply {
    volumes::remove(cx, name).await?;
    http::reply(200, &json!({"Name": name}))
}

pub async fn prune_volumes(cx: Context<'_>, query: &Query) -> Reply {
    let filters = filters(query, &volumes::FILTERS)?;
    http::reply(200, &volumes::prune(cx, &filters, query.is_true("all")).await?)
}

pub async fn list_networks(cx: Context<'_>, query: &Query) -> Reply {
    let filters = filters(query, &networks::FILTERS)?;
    http::reply(200, &networks::list(cx.scope, &cx.linearizable_view().await?, &filters))
}

pub async fn inspect_network(cx: Context<'_>, query: &Query) -> Reply {
    http::reply(
        200,
        &networks::inspect(cx.scope, &cx.linearizable_view().await?, query.get("name").unwrap_or(""))?,
    )
}

pub async fn create_network(cx: Context<'_>, request: Value) -> Reply {
    let written = networks::create(cx, request).await?;
    Ok(http::with_warnings(http::json(201, &written.object.0), &written.warnings))
}

pub async fn remove_network(cx: Context<'_>, query: &Query) -> Reply {
    let name = networks::remove(cx, query.get("name").unwrap_or("")).await?;
    http::reply(200, &json!({"Name": name}))
}

pub async fn prune_networks(cx: Context<'_>, query: &Query) -> Reply {
    http::reply(200, &networks::prune(cx, &filters(query, &PRUNE_FIELDS)?).await?)
}

/// The request has the fields `Network` and, as in Docker, `EndpointConfig`.
pub async fn connect(cx: Context<'_>, name: &str, request: Value) -> Reply {
    let network = network_of(&request)?;
    let pod = Target { kind: Pod::KIND, namespace: cx.namespace, name };
    let warnings =
        endpoints::connect(&cx.writer(Pod::KIND), pod, network, request["EndpointConfig"].clone()).await?;
    http::reply(200, &json!({"Warnings": warnings}))
}

pub async fn disconnect(cx: Context<'_>, name: &str, request: Value) -> Reply {
    let network = network_of(&request)?;
    let pod = Target { kind: Pod::KIND, namespace: cx.namespace, name };
    endpoints::disconnect(&cx.writer(Pod::KIND), pod, network).await?;
    http::reply(200, &json!({"Warnings": []}))
}

fn network_of(request: &Value) -> Result<&str, ApiError> {
    request["Network"].as_str().ok_or_else(|| ApiError::BadRequest("the request names no network".into()))
}

pub async fn prune_containers(cx: Context<'_>, query: &Query) -> Reply {
    http::reply(200, &containers::prune(cx, &filters(query, &PRUNE_FIELDS)?).await?)
}

pub async fn prune_images(cx: Context<'_>, images: &Images, query: &Query) -> Reply {
    // No filters: those on labels would need the permission to inspect images.
    http::reply(200, &images::prune(cx, images, &Filters::default(), query.is_true("all")).await?)
}
