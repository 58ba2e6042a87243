//! Docker's networks. They span the cluster, and the default one is called `bridge`.

use api::Object;
use api::containers::sandbox::Sandbox;
use api::errors::ApiError;
use api::typed::{Network, Pod};
use container::{engine, filters, labels, network};
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::{Value, json};

use super::{Call, Failure, Outcome, body, empty, invalid, no_route, ok, target};
use crate::objects::delete::DeleteOptions;
use crate::objects::{WriteOptions, guards};
use crate::server::http;
use crate::server::skein_api::network::endpoints;

fn all(view: &View, kind: &api::Kind) -> Vec<Object> {
    guards::all(view, kind, None).iter().map(|one| (**one).clone()).collect()
}

fn described(network: &Object, pods: &[Object]) -> Value {
    let mut shown = network::inspect(network, pods);
    shown["Name"] = json!(engine::network_name(network.name()));
    shown
}

/// The warnings about the networks of a new container.
pub(super) fn warnings(view: &View, pod: &Object) -> Vec<String> {
    let own = Sandbox::of(pod).unwrap_or_default().endpoints(pod, api::network::DEFAULT);
    let used =
        all(view, Network::KIND).into_iter().filter(|one| own.iter().any(|own| own.network == one.name()));
    used.filter_map(|one| {
        Some(format!("network {}: {}", one.name(), api::containers::said(&one, network::WARNINGS)?))
    })
    .collect()
}

pub(super) async fn route(call: &Call, method: &str, rest: &[&str], request: Request<Incoming>) -> Outcome {
    let (view, objects) = (call.view().await?, call.objects(Network::KIND));
    let networks = all(&view, Network::KIND);
    let find = |word: &str| {
        network::find(&networks, word).map_err(|_| Failure(404, format!("network {word} not found")))
    };
    match (method, rest) {
        ("GET", []) => list(call, &networks),
        ("GET", [word]) => ok(&described(find(word)?, &all(&view, Pod::KIND))),
        ("POST", ["create"]) => {
            let (mut network, warnings) = network::create(body(request).await?).map_err(invalid)?;
            if !warnings.is_empty() {
                network.set_annotation(network::WARNINGS, &warnings.join("; "));
            }
            let created =
                objects.create(Network::KIND, "", network.0.into(), WriteOptions::default()).await?;
            Ok(http::json(
                201,
                &json!({"Id": api::containers::id(&created.object.0), "Warning": warnings.join("; ")}),
            ))
        }
        ("POST", ["prune"]) => prune(call, &networks).await,
        ("DELETE", [word]) => {
            objects.delete(target(Network::KIND, find(word)?), &DeleteOptions::default()).await?;
            empty(204)
        }
        ("POST", [word, verb @ ("connect" | "disconnect")]) => {
            let (request, name) = (body(request).await?, find(word)?.name());
            let pod = call.container(request["Container"].as_str().unwrap_or("")).await?;
            let (objects, pod) = (call.objects(Pod::KIND), target(Pod::KIND, &pod));
            if *verb == "disconnect" {
                endpoints::disconnect(&objects, pod, name).await?;
                return empty(200);
            }
            // The response has no place for warnings.
            let settings = &request["EndpointConfig"];
            if let Some(warning) = network::endpoint(name, settings.clone()).map_err(invalid)?.1.pop() {
                return Err(invalid(warning));
            }
            endpoints::connect(&objects, pod, name, settings.clone()).await?;
            empty(200)
        }
        _ => Err(no_route()),
    }
}

fn list(call: &Call, networks: &[Object]) -> Outcome {
    let wanted = call.filters(&["driver", "id", "label", "name", "type"])?;
    let shown = networks.iter().map(|network| described(network, &[])).filter(|shown| {
        let text = |field: &str| shown[field].as_str().unwrap_or("");
        wanted.hold(|field, value| match field {
            "driver" => matches!(value, "bridge" | "overlay"),
            "id" => text("Id").starts_with(value),
            "label" => shown["Labels"].as_object().is_some_and(|labels| filters::has_label(labels, value)),
            "name" => filters::is_named(text("Name"), value),
            _ => (value == "builtin") == (text("Name") == "bridge"),
        })
    });
    ok(&shown.collect())
}

async fn prune(call: &Call, networks: &[Object]) -> Outcome {
    let (wanted, mut removed) = (call.filters(&filters::OF_PRUNE)?, Vec::new());
    for network in networks
        .iter()
        .filter(|one| wanted.allow_pruning(&labels::of(&one.0), &one.0, crate::clock::agreed()))
    {
        match call
            .objects(Network::KIND)
            .delete(target(Network::KIND, network), &DeleteOptions::default())
            .await
        {
            Ok(_) => removed.push(network.name()),
            Err(error @ (ApiError::Unavailable(_) | ApiError::OutcomeUnknown(_))) => return Err(error.into()),
            // It is in use, or the default.
            Err(_) => {}
        }
    }
    ok(&json!({"NetworksDeleted": removed}))
}
