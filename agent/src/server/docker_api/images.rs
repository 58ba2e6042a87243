//! Docker's routes for images. They act on the cluster's images, through the handlers of skein's own API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::images::registry::Key;
use api::Object;
use api::errors::ApiError;
use api::kinds::KINDS;
use api::typed::Image;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use container::image;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::{Frame, Incoming};
use raft_store::View;
use serde_json::{Value, json};

use super::{Call, Failure, Outcome, empty, invalid, no_route, ok, unsupported};
use crate::clock;
use crate::objects::guards;
use crate::server::http::{self, Answer, Reply};
use crate::server::skein_api::images as own;

/// How long a list waits for an image's configuration, which another node may hold.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(2);

/// Clients recognize a missing image by these words.
fn failure(error: ApiError) -> Failure {
    match error {
        ApiError::NotFound { name, .. } => Failure(404, format!("No such image: {name}")),
        error => error.into(),
    }
}

pub(super) fn one(view: &View, name: &str) -> Outcome<Object> {
    own::one(view, name).map_err(failure)
}

fn parsed(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_default()
}

/// The document in a response of skein's own API.
pub(super) async fn document(reply: Reply) -> Outcome<Value> {
    let body = reply.map_err(failure)?.into_body().collect().await;
    let body = body.map_err(|error| failure(ApiError::Internal(error.to_string())))?;
    Ok(parsed(&body.to_bytes()))
}

/// Translates a response of which each frame is a line of JSON.
pub(super) fn translated(
    answer: Answer,
    mut translate: impl FnMut(Value) -> Vec<Value> + Send + Sync + 'static,
) -> Answer {
    let body = answer.into_body().map_frame(move |frame| {
        let messages = translate(parsed(&frame.into_data().unwrap_or_default()));
        Frame::data(messages.iter().map(|message| format!("{message}\r\n")).collect::<String>().into())
    });
    http::stream("application/json", body.boxed())
}

/// A header with JSON in base64, or null.
pub(super) fn header(request: &Request<Incoming>, name: &str) -> Value {
    let text = request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
    parsed(
        &URL_SAFE_NO_PAD
            .decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_"))
            .unwrap_or_default(),
    )
}

/// Converts Docker's credentials, by registry.
pub(super) fn keys(all: &Value) -> Vec<Key> {
    Key::of_config(json!({"auths": all}).to_string().as_bytes()).unwrap_or_default()
}

fn keys_for(request: &Request<Incoming>, image: &str) -> Vec<Key> {
    let registry = api::reference::Reference::parse(image).map(|reference| reference.registry().to_string());
    keys(&json!({registry.unwrap_or_default(): header(request, "x-registry-auth")}))
}

/// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`, from two parameters.
pub(super) fn with_tag(call: &Call, name: &str) -> String {
    match call.text("tag") {
        Some(tag) => format!("{name}{}{tag}", if tag.contains(':') { '@' } else { ':' }),
        None => name.into(),
    }
}

pub(super) async fn route(call: &Call, method: &str, rest: &[&str], request: Request<Incoming>) -> Outcome {
    let (images, objects) = (&call.server.images, &call.server.images.objects);
    let details = async |name: &[&str]| {
        own::details(images, &call.view().await?, &name.join("/")).await.map_err(failure)
    };
    match (method, rest) {
        ("GET", ["json"]) => list(call).await,
        ("GET", ["search"]) => Err(unsupported("searching registries")),
        ("GET", ["get"]) => {
            own::save(images, &call.query.all("names").collect::<Vec<_>>().join(",")).await.map_err(failure)
        }
        ("GET", [name @ .., "get"]) => own::save(images, &name.join("/")).await.map_err(failure),
        ("GET", [name @ .., "json"]) => ok(&image::inspect(&details(name).await?)),
        ("GET", [name @ .., "history"]) => ok(&json!(image::history(&details(name).await?))),
        ("POST", ["create"]) => pull(call, &request).await,
        ("POST", ["prune"]) => prune(call).await,
        ("POST", ["load"]) => {
            let loaded = Object(document(own::load(images, None, request).await).await?);
            let names = loaded
                .list("/items")
                .iter()
                .map(|one| image::familiar_name(one["spec"]["reference"].as_str().unwrap_or("")));
            let lines =
                names.map(|name| format!("{}\r\n", json!({"stream": format!("Loaded image: {name}\n")})));
            Ok(http::text(200, "application/json", lines.collect::<String>().into()))
        }
        ("POST", [name @ .., "tag"]) => {
            own::tag(objects, &name.join("/"), &with_tag(call, call.text("repo").unwrap_or("")))
                .await
                .map_err(failure)?;
            empty(201)
        }
        ("POST", [name @ .., "push"]) => {
            let name = with_tag(call, &name.join("/"));
            let progress = own::push(images, &name, keys_for(&request, &name)).await.map_err(failure)?;
            Ok(translated(progress, |line| image::transfer_messages(&line, "Pushing")))
        }
        ("DELETE", [_, ..]) => match remove(call, &rest.join("/"), call.is_set("force")).await {
            Err(Failure(400, why)) => Err(Failure(409, why)),
            removed => ok(&json!(removed?)),
        },
        _ => Err(no_route()),
    }
}

async fn pull(call: &Call, request: &Request<Incoming>) -> Outcome {
    let name = with_tag(
        call,
        call.text("fromImage").ok_or_else(|| unsupported("importing a file system as an image"))?,
    );
    check_platform(call)?;
    let progress =
        own::pull(&call.server.images, &name, true, keys_for(request, &name)).await.map_err(failure)?;
    Ok(translated(progress, |line| image::transfer_messages(&line, "Downloading")))
}

pub(super) fn check_platform(call: &Call) -> Outcome<()> {
    let own = format!("linux/{}", api::ARCHITECTURE);
    match call.text("platform").filter(|platform| *platform != "linux" && !platform.starts_with(&own)) {
        Some(other) => Err(invalid(format!(
            "platform {other} is not supported: this node is {own}, and skein does not emulate"
        ))),
        None => Ok(()),
    }
}

pub(super) async fn login(call: &Call, credentials: Value) -> Outcome {
    let server = credentials["serveraddress"].as_str().filter(|text| !text.is_empty()).unwrap_or("docker.io");
    let host = server.rsplit("://").next().and_then(|rest| rest.split('/').next()).unwrap_or(server);
    let registry = if host.ends_with(".docker.io") { "docker.io" } else { host };
    let checked = own::login(
        &call.server.objects,
        &call.server.passwords,
        registry,
        keys(&json!({registry: credentials})),
    );
    checked.await.map_err(|error| Failure(401, error.to_string()))?;
    ok(&json!({"Status": "Login Succeeded", "IdentityToken": ""}))
}

async fn remove(call: &Call, name: &str, force: bool) -> Outcome<Vec<Value>> {
    let removed = Object(document(own::remove(&call.server.images.objects, name, force).await).await?);
    let untagged = removed
        .list("/untagged")
        .iter()
        .filter_map(Value::as_str)
        .map(|name| json!({"Untagged": image::familiar_name(name)}));
    Ok(untagged.chain(removed.0["deleted"].as_str().map(|id| json!({"Deleted": id}))).collect())
}

/// The records of each image's names.
pub(super) fn by_id(view: &View) -> BTreeMap<String, Vec<Value>> {
    let mut all: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for record in guards::all(view, Image::KIND, None) {
        all.entry(record.text("/spec/digest").into()).or_default().push(record.0.clone());
    }
    all
}

/// The newest first.
pub(super) async fn summaries(call: &Call, view: &View) -> Vec<Value> {
    let rows = by_id(view).into_iter().map(|(id, names)| async move {
        let details =
            tokio::time::timeout(CONFIG_TIMEOUT, own::details(&call.server.images, view, &id)).await;
        image::summary(&names, &details.ok().and_then(Result::ok).unwrap_or_default().config)
    });
    let mut rows = futures_util::future::join_all(rows).await;
    rows.sort_by_key(|row| std::cmp::Reverse(row["Created"].as_i64()));
    rows
}

async fn list(call: &Call) -> Outcome {
    let wanted = call.filters(&["dangling", "label", "reference"])?;
    let mut rows = summaries(call, &call.view().await?).await;
    // As in Docker, a row then has only the matching names.
    for row in rows.iter_mut().filter(|_| wanted.has("reference")) {
        let matches = |name: &Value| {
            wanted
                .values("reference")
                .any(|value| image::matches(&json!({"RepoTags": [name]}), "reference", value))
        };
        for field in ["RepoTags", "RepoDigests"] {
            row[field].as_array_mut().into_iter().for_each(|names| names.retain(matches));
        }
    }
    rows.retain(|row| wanted.hold(|field, value| image::matches(row, field, value)));
    ok(&json!(rows))
}

/// Images that a pod or workload on any node refers to are kept.
async fn prune(call: &Call) -> Outcome {
    let (wanted, view) = (call.filters(&["dangling", "label", "label!", "until"])?, call.view().await?);
    let mut used = BTreeSet::new();
    for kind in KINDS.iter().filter(|kind| image::HAVE_PODS.contains(&kind.kind)) {
        guards::all(&view, kind, None).iter().for_each(|object| image::add_used(object, &mut used));
    }
    let (records, rows) =
        (by_id(&view).into_values().flatten().collect::<Vec<_>>(), summaries(call, &view).await);
    let is_all = wanted.values("dangling").any(|value| matches!(value, "false" | "0"));
    let (mut removed, mut freed) = (Vec::new(), 0);
    for record in image::unused(&records, &used, is_all).0 {
        // Without its labels, a filter cannot tell whether to spare it.
        let labels = rows
            .iter()
            .find(|row| row["Id"] == record["spec"]["digest"])
            .and_then(|row| row["Labels"].as_object());
        if labels.is_some_and(|labels| wanted.allow_pruning(labels, record, clock::agreed())) {
            let steps = remove(call, record["spec"]["reference"].as_str().unwrap_or(""), false).await?;
            freed += record["spec"]["size"]
                .as_u64()
                .filter(|_| steps.iter().any(|step| step["Deleted"].is_string()))
                .unwrap_or(0);
            removed.extend(steps);
        }
    }
    ok(&json!({"ImagesDeleted": removed, "SpaceReclaimed": freed}))
}
