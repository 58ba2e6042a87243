//! Docker's routes for networks.

use agent_cluster::store::get_shared;
use api::Object;
use api::containers::{lifecycle, names, sandbox};
use api::errors::ApiError;
use api::typed::{Network, Pod};
use docker_compat::network::Predefined;
use docker_compat::{filters, network};
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::{Value, json};

use super::{
    Call, Failure, Outcome, empty_response, invalid, json_ok, no_route, read_json, removed_or_failure, target,
};
use crate::docker::{endpoints, networks};
use crate::server::http;

/// Clients recognize a missing network by these words.
fn to_failure(error: ApiError) -> Failure {
    match error {
        ApiError::NotFound { name, .. } => Failure(404, format!("network {name} not found")),
        error => error.into(),
    }
}

pub(super) fn find(view: &View, name_or_id: &str) -> Outcome<Object> {
    networks::find(view, name_or_id).map_err(to_failure)
}

/// The warnings about the networks of a new container.
pub(super) fn warnings(view: &View, pod: &Object) -> Vec<String> {
    let warning = |name: &String| {
        let network = get_shared(view, Network::KIND, "", name)?;
        Some(format!("network {name}: {}", network.annotation(network::WARNINGS_ANNOTATION)?))
    };
    api::needs::networks(Pod::KIND, pod).iter().filter_map(warning).collect()
}

pub(super) async fn route(call: &Call, method: &str, rest: &[&str], request: Request<Incoming>) -> Outcome {
    let cx = call.context();
    match (method, rest) {
        ("GET", []) => {
            let filters = call.filters(&networks::FILTERS)?;
            json_ok(&networks::list(cx.scope, &call.view().await?, &filters).into())
        }
        ("GET", [name_or_id]) => {
            json_ok(&networks::inspect(cx.scope, &call.view().await?, name_or_id).map_err(to_failure)?)
        }
        ("POST", ["create"]) => {
            let created = networks::create(cx, read_json(request).await?).await?;
            let id = api::containers::id(&created.object.0);
            Ok(http::json(201, &json!({"Id": id, "Warning": created.warnings.join("; ")})))
        }
        ("POST", ["prune"]) => {
            let pruned = networks::prune(cx, &call.filters(&filters::PRUNE_FIELDS)?).await?;
            json_ok(&json!({"NetworksDeleted": removed_or_failure(pruned)?}))
        }
        ("DELETE", [name_or_id]) => {
            networks::remove(cx, name_or_id).await.map_err(to_failure)?;
            empty_response(204)
        }
        ("POST", [name_or_id, verb @ ("connect" | "disconnect")]) => {
            change_endpoint(call, name_or_id, verb, read_json(request).await?).await
        }
        _ => Err(no_route()),
    }
}

/// Updaters disconnect and connect every network that `inspect` shows. For these two, that changes nothing.
fn change_predefined(network: Predefined, container: &Object, verb: &str) -> Outcome {
    let name = names::display_name(&container.0);
    let mode = network.name();
    let is_running =
        Pod::of(container).status().container_statuses().any(|status| status.state().running().exists());

    if !network.has_member(container) {
        return Err(invalid(match verb {
            "connect" => {
                format!("container {name} cannot join network {mode}: recreate it with --network {mode}")
            }
            _ => format!("container {name} is not connected to network {mode}"),
        }));
    }
    if network == Predefined::Host && is_running {
        return Err(invalid(format!("container {name} uses the host's network: recreate it to change that")));
    }

    empty_response(200)
}

async fn change_endpoint(call: &Call, name_or_id: &str, verb: &str, request: Value) -> Outcome {
    let container = call.container(request["Container"].as_str().unwrap_or("")).await?;

    if let Some(network) = Predefined::find(name_or_id) {
        return change_predefined(network, &container, verb);
    }

    let network = find(&call.view().await?, name_or_id)?;
    let pod = target(Pod::KIND, &container);
    let objects = call.writer(Pod::KIND);

    if verb == "disconnect" {
        endpoints::disconnect(&objects, pod, network.name()).await?;
        return empty_response(200);
    }

    let is_member =
        sandbox::attached(&container).iter().any(|attached| attached.endpoint.network == network.name());
    if is_member && !lifecycle::is_unstarted(&container) {
        let name = names::display_name(&container.0);
        let network = docker_compat::engine::network_name(network.name());
        return Err(Failure(403, format!("container {name} is already connected to network {network}")));
    }

    // The response has no place for warnings.
    let settings = &request["EndpointConfig"];
    let mut connection = network::connection(network.name(), settings.clone()).map_err(invalid)?;
    if let Some(warning) = connection.warnings.pop() {
        return Err(invalid(warning));
    }

    endpoints::connect(&objects, pod, network.name(), settings.clone()).await?;
    empty_response(200)
}
