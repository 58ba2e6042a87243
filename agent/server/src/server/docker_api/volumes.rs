//! Docker's routes for volumes.

use api::errors::ApiError;
use hyper::Request;
use hyper::body::Incoming;
use serde_json::{Value, json};
use tracing::debug;

use super::{Call, Failure, Outcome, empty_response, json_ok, no_route, read_json, removed_or_failure};
use crate::docker::volumes;
use crate::server::http;

/// Clients recognize a missing volume by these words.
fn to_failure(error: ApiError) -> Failure {
    match error {
        ApiError::NotFound { name, .. } => Failure(404, format!("get {name}: no such volume")),
        error => error.into(),
    }
}

/// Clients expect a `Mountpoint` as soon as a volume exists.
async fn inspect(call: &Call, name: &str) -> Outcome<Value> {
    let cx = call.context();
    let view = call.view().await?;

    // A volume can be inspected without a quorum.
    if let Err(error) = volumes::provide_directory(cx, &view, name).await {
        debug!(volume = name, %error, "cannot provide a directory");
    }

    volumes::inspect(cx, &call.server.cluster.store.view(), name).map_err(to_failure)
}

pub(super) async fn route(call: &Call, method: &str, rest: &[&str], request: Request<Incoming>) -> Outcome {
    let cx = call.context();
    match (method, rest) {
        ("GET", []) => {
            let volumes = volumes::list(cx, &call.view().await?, &call.filters(&volumes::FILTERS)?);
            json_ok(&json!({"Volumes": volumes, "Warnings": []}))
        }
        ("GET", [name]) => json_ok(&inspect(call, name).await?),
        ("POST", ["create"]) => {
            let name = volumes::create(cx, read_json(request).await?).await?;
            Ok(http::json(201, &inspect(call, &name).await?))
        }
        ("POST", ["prune"]) => {
            let filters = call.filters(&["all", "label", "label!"])?;
            let include_named = filters.values("all").any(|value| matches!(value, "true" | "1"));

            let pruned = volumes::prune(cx, &filters, include_named).await?;
            json_ok(&json!({"VolumesDeleted": removed_or_failure(pruned.volumes)?, "SpaceReclaimed": 0}))
        }
        ("DELETE", [name]) => match volumes::remove(cx, name).await {
            Ok(()) => empty_response(204),
            Err(ApiError::NotFound { .. }) if call.is_flag_set("force") => empty_response(204),
            Err(error) => Err(to_failure(error)),
        },
        _ => Err(no_route()),
    }
}
