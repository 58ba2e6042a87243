//! Docker's volumes. Lists and removals leave out those of other nodes, and claims that were created in other ways.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::containers::{self, ANONYMOUS, VOLUME, names};
use api::kinds::KINDS;
use api::typed::PersistentVolumeClaim;
use container::create::VolumeRequest;
use container::{filters, image, inspect, labels};
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::{Value, json};

use super::{Call, Failure, NAMESPACE, Outcome, body, empty, invalid, no_route, ok, target};
use crate::clock;
use crate::objects::delete::DeleteOptions;
use crate::objects::guards;
use crate::server::http;
use crate::store::shared_object;

/// How long a removal waits for the volume's name to become free.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maps each claim that a pod or workload refers to, to one of them.
fn users(view: &View) -> BTreeMap<String, String> {
    let kinds = KINDS.iter().filter(|kind| image::HAVE_PODS.contains(&kind.kind));
    let objects: Vec<_> = kinds.flat_map(|kind| guards::all(view, kind, Some(NAMESPACE))).collect();
    let claims = objects
        .iter()
        .flat_map(|one| inspect::claims(&one.0).map(|claim| (claim.into(), names::shown(&one.0).into())));
    claims.collect()
}

fn is_elsewhere(call: &Call, volume: &Value) -> bool {
    volume["Node"] != "" && volume["Node"] != call.node()
}

/// Each claim with its description.
pub(super) fn own(call: &Call, view: &View) -> Vec<(Arc<Object>, Value)> {
    let claims = guards::all(view, PersistentVolumeClaim::KIND, Some(NAMESPACE)).into_iter();
    let claims = claims.filter(|claim| containers::said(claim, VOLUME).is_some() && !claim.is_deleting());
    claims
        .map(|claim| (claim.clone(), call.scope().volume(view, claim.name())))
        .filter(|(_, volume)| !is_elsewhere(call, volume))
        .collect()
}

fn described(call: &Call, view: &View, name: &str) -> Outcome<Value> {
    let found = names::of_object(name).map(|claim| call.scope().volume(view, &claim)).unwrap_or_default();
    Some(found).filter(Value::is_object).ok_or_else(|| Failure(404, format!("get {name}: no such volume")))
}

pub(super) async fn route(call: &Call, method: &str, rest: &[&str], request: Request<Incoming>) -> Outcome {
    match (method, rest) {
        ("GET", []) => list(call, &call.view().await?),
        ("GET", [name]) => ok(&described(call, &call.view().await?, name)?),
        ("POST", ["create"]) => create(call, body(request).await?).await,
        ("POST", ["prune"]) => prune(call).await,
        ("DELETE", [name]) => match remove(call, name).await {
            Err(Failure(404, _)) if call.is_set("force") => empty(204),
            removed => removed.and(empty(204)),
        },
        _ => Err(no_route()),
    }
}

fn list(call: &Call, view: &View) -> Outcome {
    let (wanted, users) = (call.filters(&["dangling", "driver", "label", "name"])?, users(view));
    let shown = own(call, view).into_iter().filter(|(claim, _)| {
        wanted.hold(|field, value| match field {
            "dangling" => users.contains_key(claim.name()) != matches!(value, "true" | "1"),
            "driver" => value == "local",
            "label" => filters::has_label(&labels::of(&claim.0), value),
            _ => filters::is_named(names::shown(&claim.0), value),
        })
    });
    ok(&json!({"Volumes": shown.map(|(_, volume)| volume).collect::<Value>(), "Warnings": []}))
}

async fn create(call: &Call, request: Value) -> Outcome {
    if !matches!(request["Driver"].as_str(), None | Some("" | "local")) {
        return Err(invalid("volume drivers are not supported: use the driver local, which can mount NFS"));
    }
    let given = request["Name"].as_str().filter(|name| !name.is_empty());
    let name = given.map_or_else(|| containers::anonymous_name(clock::random_u64), String::from);
    let labels = request["Labels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or(""))).collect();
    let options = request["DriverOpts"].as_object().into_iter().flatten();
    let options = options.map(|(key, value)| (key.clone(), value.as_str().unwrap_or("").into())).collect();
    let volume = VolumeRequest { name, is_anonymous: given.is_none(), labels, options };
    call.scope().provide(&call.view().await?, &volume, call.node()).await?;
    Ok(http::json(201, &described(call, &call.view().await?, &volume.name)?))
}

pub(super) async fn remove(call: &Call, name: &str) -> Outcome<()> {
    let view = call.view().await?;
    let volume = described(call, &view, name)?;
    let Some((claim, _)) = own(call, &view).into_iter().find(|(_, own)| own["Name"] == volume["Name"]) else {
        return Err(Failure(
            409,
            format!("volume {name} belongs to another node or to a workload: use 'skein volume rm {name}'"),
        ));
    };
    if let Some(user) = users(&view).get(claim.name()) {
        return Err(Failure(409, format!("remove {name}: volume is in use by {user}")));
    }
    let (kind, options) = (
        PersistentVolumeClaim::KIND,
        DeleteOptions { uid: Some(claim.uid().into()), ..DeleteOptions::default() },
    );
    let key = target(kind, &claim).key();
    let mut changes = call.server.cluster.store.subscribe().key(key.clone());
    call.objects(kind).delete(target(kind, &claim), &options).await?;
    let gone = async {
        while changes
            .view()
            .get(key.as_bytes())
            .and_then(shared_object)
            .is_some_and(|now| now.uid() == claim.uid())
            && changes.changed().await.is_ok()
        {}
    };
    // The removal continues after a timeout.
    let _ = tokio::time::timeout(REMOVAL_TIMEOUT, gone).await;
    Ok(())
}

async fn prune(call: &Call) -> Outcome {
    let (wanted, view, mut removed) =
        (call.filters(&["all", "label", "label!"])?, call.view().await?, Vec::new());
    let is_all = wanted.values("all").any(|value| matches!(value, "true" | "1"));
    for (claim, _) in own(call, &view) {
        if (is_all || containers::said(&claim, VOLUME) == Some(ANONYMOUS))
            && wanted.allow_pruning(&labels::of(&claim.0), &claim.0, clock::agreed())
        {
            match remove(call, claim.name()).await {
                Ok(()) => removed.push(names::shown(&claim.0).to_string()),
                Err(Failure(404 | 409, _)) => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    ok(&json!({"VolumesDeleted": removed, "SpaceReclaimed": 0}))
}
