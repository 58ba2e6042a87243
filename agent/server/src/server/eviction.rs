//! The pod `eviction` subresource: translates an Eviction into delete options for `agent_objects::objects`.

use agent_objects::objects::Objects;
use agent_objects::objects::delete::DeleteOptions;
use api::Object;
use api::document::Document;
use api::errors::ApiError;
use api::webhooks::Operation;
use hyper::Request;
use hyper::body::Incoming;
use serde_json::json;

use super::connect;
use super::http::{self, Reply};
use super::path::{Query, Resource};
use super::resources::target;
use super::write_options::is_dry_deletion;

/// Handles a POST of an `Eviction` (policy/v1).
pub async fn handle(objects: &Objects, resource: &Resource, request: Request<Incoming>) -> Reply {
    let query = Query::parse(request.uri().query());
    let media_type = http::content_type(&request);
    let eviction = Document::from_body(&media_type, &http::body(request).await?)?.value;
    let name = resource.name.as_deref().unwrap_or_default();
    let named_pod = eviction["metadata"]["name"].as_str().unwrap_or_default();

    // Some clients omit the fields that the path already has.
    let is_other_kind = eviction["kind"].as_str().is_some_and(|kind| kind != "Eviction");
    if is_other_kind || (!named_pod.is_empty() && named_pod != name) {
        return Err(ApiError::BadRequest(format!("this path requires an Eviction for the pod \"{name}\"")));
    }

    let mut options = DeleteOptions::from_body(&eviction["deleteOptions"]);
    options.dry_run = is_dry_deletion(&query, &eviction["deleteOptions"])?;
    options.evicts = true;

    let mut body = Object(eviction.clone());
    body.set(&["apiVersion"], "policy/v1".into());
    body.set(&["kind"], "Eviction".into());
    body.edit_meta().name().set(name);
    body.edit_meta().namespace().set(target(resource, name).namespace);

    connect::run_webhooks(objects, resource, Operation::Create, body.0, options.dry_run).await?;
    objects.delete(target(resource, name), &options).await?;

    let status =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(http::json(201, &status))
}
