//! Docker's Engine API, on a socket for root. It shows this node's containers in the namespace `default`.
//!
//! This file routes requests and defines errors. The handlers use the same code as skein's own API.

mod archive;
mod build;
mod buildkit;
mod containers;
mod exec;
mod images;
mod import;
mod lifecycle;
mod networks;
mod plugin;
mod readers;
pub mod socket;
mod streams;
mod system;
mod terminals;
pub(crate) mod top;
mod transfers;
mod update;
mod volumes;

use std::sync::Arc;

use agent_cluster::client_limits::Resource;
use agent_objects::access::{Attributes, Caller};
use agent_objects::objects::{Freshness, Objects, Target};
use api::Object;
use api::errors::ApiError;
use api::kinds::Kind;
use docker_compat::filters::Filters;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::{Method, Request, StatusCode};
use raft_store::View;
use runtime::ids::{ContainerName, PodUid};
use serde_json::{Value, json};

use super::audit::Entry;
use super::client_connection::Protocol;
use super::http::{self, HttpResponse};
use super::limits::{self, Ticket};
use super::path::{Query, unescape};
use super::skein_api::new_containers::ContainerApi;
use super::{ApiServer, User, request_span};
use crate::docker::{self, Context, Pruned, Scope};

const NAMESPACE: &str = "default";
/// The minor API versions that are accepted. All get the responses of the newest.
const MINOR_VERSIONS: std::ops::RangeInclusive<u32> = 24..=44;
const API_VERSION: &str = "1.44";

/// An error, as a status code and a message.
#[derive(Debug)]
struct Failure(u16, String);
type Outcome<T = HttpResponse> = Result<T, Failure>;

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        match error {
            ApiError::Conflict { why, .. } => Failure(409, why),
            ApiError::Invalid { .. } => invalid(error.to_string()),
            error => Failure(error.code_and_reason().0, error.to_string()),
        }
    }
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure(400, message.into())
}

fn unsupported(what: &str) -> Failure {
    Failure(501, format!("skein does not support {what}: see docs/run/compose.md"))
}

fn json_ok(body: &Value) -> Outcome {
    Ok(http::json(200, body))
}

fn empty_response(code: u16) -> Outcome {
    Ok(http::plain(code, ""))
}

/// What a prune has removed. Docker's responses have no place for a partial result.
fn removed_or_failure<T>(pruned: Pruned<T>) -> Outcome<Vec<T>> {
    match pruned.failure {
        Some(failure) => Err(Failure(failure.code, failure.message)),
        None => Ok(pruned.removed),
    }
}

/// What outlives a request.
#[derive(Default)]
pub struct Sessions {
    terminals: terminals::Terminals,
    readers: readers::Readers,
    execs: exec::Execs,
}

/// One request, without its body.
#[derive(Clone)]
struct Call {
    server: Arc<ApiServer>,
    sessions: Arc<Sessions>,
    caller: Arc<Caller>,
    query: Arc<Query>,
}

impl Call {
    fn node(&self) -> &str {
        self.server.cluster.name()
    }

    fn container_api(&self) -> ContainerApi<'_> {
        ContainerApi { server: &self.server, caller: &self.caller, namespace: NAMESPACE }
    }

    fn context(&self) -> Context<'_> {
        Context {
            objects: &self.server.objects,
            caller: &self.caller,
            namespace: NAMESPACE,
            scope: Scope::Node(self.node()),
        }
    }

    fn writer(&self, kind: &'static Kind) -> Objects {
        self.context().writer(kind)
    }

    /// Without a quorum, reads show this node's last state, so that a proxy keeps its routes.
    async fn view(&self) -> Outcome<View> {
        match self.server.objects.view(Freshness::Linearizable).await {
            Err(_) => Ok(self.server.objects.view(Freshness::Any).await?),
            view => Ok(view?),
        }
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).filter(|text| !text.is_empty())
    }

    fn is_flag_set(&self, name: &str) -> bool {
        self.parameter(name)
            .is_some_and(|text| !matches!(text.to_lowercase().as_str(), "0" | "no" | "false" | "none"))
    }

    /// A parameter in JSON, or null.
    fn json_parameter(&self, name: &str) -> Outcome<Value> {
        let parse_result = self.parameter(name).map(serde_json::from_str).transpose();
        parse_result
            .map(Option::unwrap_or_default)
            .map_err(|error| invalid(format!("invalid parameter {name}: {error}")))
    }

    fn filters(&self, supported: &[&str]) -> Outcome<Filters> {
        Filters::of_request(&self.json_parameter("filters")?, supported).map_err(invalid)
    }

    /// A parameter in Unix seconds, with an optional fraction. Zero is none.
    fn time_parameter(&self, name: &str) -> Outcome<Option<jiff::Timestamp>> {
        let parse = |text| {
            docker_compat::filters::parse_time(text, agent_cluster::clock::wall())
                .ok_or_else(|| invalid(format!("invalid {name} {text:?}: use Unix seconds")))
        };
        Ok(self.parameter(name).map(parse).transpose()?.filter(|time| time.as_second() != 0))
    }

    /// This node's containers.
    fn containers(&self, view: &View) -> Vec<Arc<Object>> {
        docker::containers::list(self.context(), view)
    }

    async fn container(&self, name_or_id: &str) -> Outcome<Object> {
        let pods = docker::containers::candidates(self.context(), &self.view().await?, name_or_id);
        let matching_pod =
            docker_compat::lookup::find(pods.iter().map(|pod| &pod.0), name_or_id).map_err(invalid)?;
        matching_pod
            .map(|pod| Object(pod.clone()))
            .ok_or_else(|| Failure(404, format!("No such container: {name_or_id}")))
    }
}

fn target<'a>(kind: &'static Kind, object: &'a Object) -> Target<'a> {
    Target::of(kind, object)
}

/// The runtime's names for a container.
fn runtime_ids(pod: &Object) -> Outcome<(PodUid, ContainerName)> {
    let uid = PodUid::new(pod.uid()).map_err(|error| invalid(error.to_string()))?;
    let name = ContainerName::new(pod.text("/spec/containers/0/name"))
        .map_err(|error| invalid(error.to_string()))?;

    Ok((uid, name))
}

fn not_running(pod: &Object) -> Failure {
    Failure(409, format!("container {} is not running", api::containers::id(&pod.0)))
}

/// A JSON body. An empty one is an empty object.
async fn read_json(request: Request<Incoming>) -> Outcome<Value> {
    let bytes = http::body(request).await?;
    match serde_json::from_slice(if bytes.is_empty() { b"{}" } else { &bytes }) {
        Ok(fields @ Value::Object(_)) => Ok(fields),
        Ok(_) => Err(invalid("the request body must be a JSON object")),
        Err(error) => Err(invalid(format!("invalid JSON: {error}"))),
    }
}

/// Handles one request. Without a server, the error says why there is none.
pub fn handle(
    server: Result<Arc<ApiServer>, ApiError>,
    sessions: Arc<Sessions>,
    user: Option<User>,
    request: Request<Incoming>,
) -> super::listen::PendingResponse {
    Box::pin(handle_request(server, sessions, user, request))
}

async fn handle_request(
    server: Result<Arc<ApiServer>, ApiError>,
    sessions: Arc<Sessions>,
    user: Option<User>,
    request: Request<Incoming>,
) -> HttpResponse {
    let ticket = match (&user, counted_as(request.method(), request.uri().path())) {
        (Some(user), Some(resource)) => Ticket::new(Protocol::Docker, &user.name, resource, &request),
        _ => Ticket::default(),
    };

    let outcome = match (user, server) {
        (None, _) => Err(Failure(403, "only root may use this socket".into())),
        (_, Err(error)) => Err(error.into()),
        (Some(user), Ok(server)) => {
            let mut entry = Entry::begin(&server.audit, &request);
            let path = request.uri().path().to_string();
            if !matches!(*request.method(), Method::GET | Method::HEAD) || path.ends_with("/archive") {
                entry.describe(&Attributes::url(&request.method().as_str().to_lowercase(), &path));
            }

            request_span::record_user(&user);
            entry.user = Some(user.clone());

            let caller = Arc::new(Caller::new(user, server.authorizer.clone(), ticket.share().clone()));
            let call =
                Call { server, sessions, caller, query: Arc::new(Query::parse(request.uri().query())) };
            let outcome = ticket.run(request, |request| route(&call, &path, request)).await;
            let outcome = outcome.unwrap_or_else(|error| Err(error.into()));
            entry.code = Some(
                outcome.as_ref().map_or_else(|failure| failure.0, |response| response.status().as_u16()),
            );
            outcome
        }
    };

    let mut response = outcome.unwrap_or_else(|Failure(code, message)| {
        http::json(code, &json!({"message": docker_compat::wording::for_containers(&message)}))
    });
    for (name, value) in [("api-version", API_VERSION), ("ostype", "linux"), ("docker-experimental", "false")]
    {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    if response.status() == StatusCode::TOO_MANY_REQUESTS {
        http::set_retry_after(&mut response);
    }

    ticket.attach(response)
}

/// What a request counts as in its user's share. The health check is exempt.
fn counted_as(method: &Method, path: &str) -> Option<Resource> {
    let parts = path_segments(path).unwrap_or_default();
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    match parts.as_slice() {
        ["_ping"] => None,
        ["events"] | ["containers", _, "wait" | "stats"] => Some(Resource::Watches),
        ["exec", _, "start"] | ["containers", _, "logs" | "attach" | "archive" | "export"] => {
            Some(Resource::Streams)
        }
        _ => Some(limits::short_request(method)),
    }
}

/// The segments of a path after its version.
fn path_segments(path: &str) -> Outcome<Vec<String>> {
    let mut parts: Vec<String> = path.split('/').filter(|part| !part.is_empty()).map(unescape).collect();
    let Some(version) =
        parts.first().and_then(|first| first.strip_prefix('v')).filter(|rest| rest.contains('.'))
    else {
        return Ok(parts);
    };

    match version.strip_prefix("1.").and_then(|minor| minor.parse().ok()) {
        Some(minor) if MINOR_VERSIONS.contains(&minor) => Ok(parts.split_off(1)),
        Some(minor) if minor < *MINOR_VERSIONS.start() => Err(invalid(format!(
            "client version {version} is too old. Minimum supported API version is 1.{}",
            MINOR_VERSIONS.start()
        ))),
        _ => Err(invalid(format!(
            "client version {version} is too new. Maximum supported API version is {API_VERSION}"
        ))),
    }
}

async fn route(call: &Call, path: &str, request: Request<Incoming>) -> Outcome {
    if let Some(route) = plugin::route_of(request.method(), path) {
        return Ok(plugin::handle(call, route, request).await);
    }

    let parts = path_segments(path)?;
    let method = request.method().clone();
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    match (method.as_str(), parts.as_slice()) {
        ("GET" | "HEAD", ["_ping"]) => Ok(system::ping()),
        ("GET", ["version"]) => json_ok(&system::version(call)),
        ("GET", ["info"]) => system::info(call).await,
        ("GET", ["events"]) => system::events(call),
        ("GET", ["system", "df"]) => system::disk_usage(call).await,
        ("POST", ["auth"]) => images::login(call, read_json(request).await?).await,
        ("POST", ["build"]) => build::run(call, request).await,
        ("POST", ["build", "prune"]) => build::prune(call).await,
        (_, ["grpc" | "session"]) => Err(buildkit::refusal(501)),
        ("GET", ["containers", buildkit::DEFAULT_BUILDER, "json"])
            if let Err(refusal) = buildkit::require_default_builder(call).await =>
        {
            Err(refusal)
        }
        ("POST", ["commit"]) => build::commit(call, read_json(request).await?).await,
        ("GET", ["containers", "json"]) => json_ok(&json!(containers::list(call).await?)),
        ("POST", ["containers", "create"]) => lifecycle::create(call, read_json(request).await?).await,
        ("POST", ["containers", "prune"]) => lifecycle::prune(call).await,
        ("GET", ["containers", name_or_id, "json"]) => {
            let peer = request.extensions().get().copied();
            containers::inspect_for(call, name_or_id, peer).await
        }
        (method, ["containers", name_or_id, verb @ ..]) => {
            route_container(call, method, &call.container(name_or_id).await?, verb, request).await
        }
        ("POST", ["exec", id, "start"]) => exec::start(call, id, request).await,
        ("POST", ["exec", id, "resize"]) => streams::resize(call, id),
        ("GET", ["exec", id, "json"]) => exec::inspect(call, id),
        (method, ["images", rest @ ..]) => images::route(call, method, rest, request).await,
        (method, ["networks", rest @ ..]) => networks::route(call, method, rest, request).await,
        (method, ["volumes", rest @ ..]) => volumes::route(call, method, rest, request).await,
        (method, ["plugins", rest @ ..]) => system::plugins(method, rest),
        (_, ["swarm", "init" | "join"]) => Err(unsupported("Swarm")),
        (_, ["swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", ..]) => {
            Err(system::no_swarm())
        }
        (_, ["distribution", ..]) => Err(unsupported("/distribution")),
        _ => Err(no_route()),
    }
}

fn no_route() -> Failure {
    Failure(404, "page not found".into())
}

async fn route_container(
    call: &Call,
    method: &str,
    pod: &Object,
    verb: &[&str],
    request: Request<Incoming>,
) -> Outcome {
    match (method, verb) {
        ("GET", ["top"]) => top::list_processes(call, pod).await,
        ("GET", ["stats"]) => containers::stats(call, pod),
        ("GET", ["changes"]) => build::changes(call, pod).await,
        ("GET", ["logs"]) => streams::logs(call, pod).await,
        ("POST", ["attach"]) => streams::attach(call, pod, request).await,
        ("POST", ["resize"]) => streams::resize_container(call, pod).await,
        ("POST", ["exec"]) => exec::create(call, pod, read_json(request).await?).await,
        ("GET" | "HEAD", ["archive"]) => archive::read(call, pod, method == "GET").await,
        ("PUT", ["archive"]) => archive::write(call, pod, request).await,
        ("GET", ["export"]) => archive::export(call, pod).await,
        ("POST", ["update"]) => update::update(call, pod, read_json(request).await?).await,
        ("POST", ["wait"]) => lifecycle::wait(call, pod),
        ("POST", ["rename"]) => {
            call.container_api().rename(pod.name(), call.parameter("name").unwrap_or("")).await?;
            empty_response(204)
        }
        ("POST", [verb @ ("start" | "stop" | "restart" | "kill" | "pause" | "unpause")]) => {
            lifecycle::perform_action(call, pod, verb).await
        }
        ("DELETE", []) if call.is_flag_set("link") => Err(unsupported("removing links")),
        ("DELETE", []) => lifecycle::remove(call, pod, call.is_flag_set("force"), call.is_flag_set("v"))
            .await
            .and(empty_response(204)),
        (_, ["checkpoints", ..]) => Err(unsupported("checkpoints")),
        _ => Err(no_route()),
    }
}
