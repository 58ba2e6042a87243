//! The API server: the Kubernetes API and skein's own, on port 6443 (TLS) and on a Unix socket for root.
//!
//! Authenticates, authorizes, audits and routes each request. Object semantics are in `agent_objects::objects`.

pub mod aggregation;
pub mod audit;
mod authentication;
mod binding;
pub(crate) mod certificates;
mod client_connection;
mod connect;
mod conversion;
mod decoded_size;
mod discovery;
pub mod docker_api;
mod eviction;
pub mod http;
mod impersonation;
pub mod kubelet;
mod limits;
pub mod listen;
pub(crate) mod lists;
mod local_pods;
mod metrics;
pub mod passwords;
pub mod path;
pub mod peer_requests;
mod permissions;
pub mod pod_streams;
pub(crate) mod proxy;
mod pull_access;
mod readiness;
pub mod registry;
mod relay;
mod request_span;
pub(crate) mod resources;
pub(crate) mod reviews;
pub mod skein_api;
pub mod store_stream;
mod tokens;
pub(crate) mod watch;
mod write_options;

use std::sync::Arc;

use agent_cluster::client_limits::Share;
use agent_cluster::cluster::Cluster;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::metrics::METRICS;
use agent_disks::images::Images;
use agent_members::members::lifecycle::Lifecycle;
use agent_members::members::removal;
use agent_members::recovery::Recovery;
use agent_network::network::FabricHandle;
use agent_objects::access::oidc::Oidc;
use agent_objects::access::tokens::Tokens;
use agent_objects::access::{AUTHENTICATED, Attributes, Authorizer, Caller};
use agent_objects::objects::{Freshness, Objects};
use agent_pods::builds::Builder;
use api::errors::{ApiError, Reason};
use api::skein_v1::Endpoint;
use api::tables;
use api::typed::Secret;
use hyper::body::Incoming;
use hyper::{Method, Request, StatusCode};

use crate::server::passwords::Passwords;
use crate::server::pod_streams::PodAccess;
pub use agent_objects::access::User;
use audit::{AuditLog, Entry};
use client_connection::{ClientConnection, Protocol};
use http::{HttpResponse, Reply};
use limits::Ticket;
use listen::Connection;
use path::{Query, Route};
use permissions::RequestInfo;

/// The handles of the API's handlers. Only the routers see all of them, and pass on those that a handler uses.
pub struct ApiServer {
    pub cluster: Arc<Cluster>,
    pub objects: Objects,
    pub keyring: KeyAccess,
    pub recovery: Arc<Recovery>,
    pub images: Arc<Images>,
    pub access: Arc<PodAccess>,
    pub backups: Arc<agent_storage::backups::Backups>,
    pub updater: Arc<agent_operations::stack_updates::Updater>,
    pub mover: Arc<agent_storage::volume_moves::Mover>,
    pub events: skein_api::containers::events::ContainerEvents,
    pub builder: Arc<Builder>,
    pub fabric: FabricHandle,
    pub monitor: Arc<agent_operations::monitor::Monitor>,
    pub inspector: Arc<agent_operations::problems::Inspector>,
    pub pings: Arc<agent_members::members::probe::Pings>,
    pub drills: Arc<agent_operations::drills::Drills>,
    pub passwords: Arc<Passwords>,
    pub credential: agent_cluster::identity::credential::Credential,
    pub authorizer: Authorizer,
    pub tokens: Tokens,
    pub oidc: Oidc,
    pub audit: AuditLog,
    pub lifecycle: Lifecycle,
}

/// Handles one request. `user` is that of the connection.
///
/// This crate's entry points are neither generic nor `async`: either kind would be compiled again in the calling
/// crate, which a release optimizes for size.
pub fn handle(
    server: Arc<ApiServer>,
    user: Option<User>,
    request: Request<Incoming>,
) -> listen::PendingResponse {
    Box::pin(respond(server, user, request))
}

async fn respond(server: Arc<ApiServer>, user: Option<User>, mut request: Request<Incoming>) -> HttpResponse {
    let path = request.uri().path().trim_end_matches('/').to_string();
    if let "/healthz" | "/livez" | "/readyz" = path.strip_suffix("/ping").unwrap_or(&path) {
        return readiness::handle(&server.cluster, &server.lifecycle, &path, request.uri().query()).await;
    }

    let start_time = agent_cluster::clock::monotonic();
    let mut entry = Entry::begin(&server.audit, &request);

    // Resolve the route. A custom kind's definition may not have reached this node yet.
    let mut target = discovery::route(&server.objects, &path);
    let has_credentials = user.is_some() || request.headers().contains_key(hyper::header::AUTHORIZATION);
    if has_credentials && discovery::needs_newest_definitions(request.method(), &path, &target) {
        let read_barrier = server.objects.view(Freshness::Linearizable).await;
        target = read_barrier.and_then(|_| discovery::route(&server.objects, &path));
    }

    // Classify the request before the handler consumes it.
    let info =
        RequestInfo::new(request.method(), &path, target.as_ref().ok(), &Query::parse(request.uri().query()));
    let [verb, resource] = info.metric_labels(target.as_ref().ok());
    let is_unknown_endpoint =
        matches!(&target, Ok(Route::Skein(route)) if Endpoint::parse(request.method(), route).is_none());

    let credential = Connection::credential_of(&request).filter(|_| user.is_some());
    let expiry_warning = credential.and_then(|credential| credential.warning(&server.cluster.store));

    // Root's socket is exempt from the limits, also when it impersonates.
    let is_on_socket = user.as_ref().is_some_and(|user| user.is_local);
    let identity = identify(&server, user, &mut request, &mut entry).await;
    let ticket = match &identity {
        Ok(user) if !is_on_socket => {
            let counted_as = limits::api_request(request.method(), &verb, target.as_ref().ok());
            Ticket::new(Protocol::Api, &user.name, counted_as, &request)
        }
        _ => Ticket::default(),
    };

    let share = ticket.share().clone();
    let handler = {
        let server = &*server;
        let info = &info;
        let entry = &mut entry;
        move |request: Request<Incoming>| async move {
            let method = request.method().clone();
            match admit(server, identity, share, info, target, &method, entry).await {
                Ok((caller, target)) => serve(server, &caller, target, request).await,
                Err(error) => http::refuse(request, error).await,
            }
        }
    };
    let reply = ticket.run(request, handler).await.flatten();

    let mut response = match reply {
        Ok(response) => response,
        // Paths that end in `z`, such as `/statusz`, get a Status like those of the built-in groups.
        Err(ApiError::NoSuchPath) if !path.ends_with('z') && !path::is_in_builtin_group(&path) => {
            let mut response = http::plain(404, "404 page not found\n");
            http::set_reason(&mut response, Reason::UnknownRoute);
            response
        }
        Err(error) => http::status(&error),
    };

    // An unknown endpoint requires every permission, so most users get 403 for it instead of 404.
    if is_unknown_endpoint && response.status() == StatusCode::FORBIDDEN {
        http::set_reason(&mut response, Reason::UnknownRoute);
    }

    entry.code = Some(response.status().as_u16());
    record_metrics(&verb, &resource, response.status(), agent_cluster::clock::monotonic() - start_time);

    ticket.attach(http::with_warnings(response, expiry_warning.as_slice()))
}

/// Runs the handler of an admitted request.
async fn serve(server: &ApiServer, caller: &Arc<Caller>, target: Route, request: Request<Incoming>) -> Reply {
    let reply = dispatch(server, caller, target, request).await;
    let warnings = std::mem::take(&mut caller.notes().warnings);
    let reply = match reply {
        Err(denial @ ApiError::Webhook { .. }) => Ok(http::status(&denial)),
        reply => reply,
    };

    reply.map(|response| http::with_warnings(response, &warnings))
}

fn record_metrics(verb: &str, resource: &str, status: StatusCode, duration: std::time::Duration) {
    METRICS.api_seconds.get_or_create(&[("verb", verb.into())]).observe(duration.as_secs_f64());

    // A proxied server may choose any status.
    let code = if status.canonical_reason().is_some() { status.as_str() } else { "other" };
    METRICS.count_api_request(verb, resource, code);
}

/// Authorizes a request. Every handler is behind this check.
async fn admit(
    server: &ApiServer,
    identity: Result<User, ApiError>,
    share: Share,
    info: &RequestInfo,
    route: Result<Route, ApiError>,
    method: &Method,
    entry: &mut Entry,
) -> Result<(Arc<Caller>, Route), ApiError> {
    let user = identity?;

    // Authorize, as the impersonated user if there is one.
    let permissions = info.permissions(route.as_ref().ok());
    require_permissions(server, &user, &permissions, entry).await?;

    let unrestricted_action = permissions::unrestricted_action(method, route.as_ref().ok());
    if let Some(permission) = permissions.first().or(unrestricted_action.as_ref())
        && audit::is_notable(permission)
        && !entry.is_status_poll()
    {
        entry.describe(permission);
    }

    let caller = Arc::new(Caller::new(user, server.authorizer.clone(), share));
    entry.caller = Some(caller.clone());
    Ok((caller, route?))
}

/// The authenticated user, or the one that it impersonates.
async fn identify(
    server: &ApiServer,
    connection_user: Option<User>,
    request: &mut Request<Incoming>,
    entry: &mut Entry,
) -> Result<User, ApiError> {
    if server.lifecycle.is_removed() && connection_user.as_ref().is_none_or(|user| !user.is_local) {
        return Err(ApiError::Unavailable(removal::REMOTE_ERROR.into()));
    }

    let connection_user = authentication::authenticate(connection_user);
    let is_unconfirmed =
        request.extensions().get().is_some_and(|connection: &Connection| connection.is_unconfirmed);
    let credential = Connection::credential_of(request);
    let headers = request.headers_mut();
    let mut user = match tokens::authenticate(&server.tokens, &server.oidc, connection_user, headers).await {
        Err(ApiError::Unauthorized) if is_unconfirmed => {
            return Err(ApiError::Unavailable(listen::UNCONFIRMED_MESSAGE.into()));
        }
        Err(ApiError::Unauthorized) => {
            return Err(credential
                .and_then(|credential| credential.expiry_error())
                .unwrap_or(ApiError::Unauthorized));
        }
        user => user?.with_group(AUTHENTICATED),
    };

    if let Some(connection) = request.extensions().get::<Connection>() {
        connection.mark_authenticated();
    }
    request_span::record_user(&user);
    entry.user = Some(user.clone());

    if let Some(impersonated) = impersonation::take_from_headers(request.headers_mut())? {
        require_permissions(server, &user, &impersonation::permissions(&impersonated), entry).await?;
        user = impersonation::with_implied_groups(impersonated);
        entry.impersonated = Some(user.clone());
    }

    Ok(user)
}

async fn require_permissions(
    server: &ApiServer,
    user: &User,
    permissions: &[Attributes<'_>],
    entry: &mut Entry,
) -> Result<(), ApiError> {
    for permission in permissions {
        if let Err(error) = server.authorizer.require(user, permission).await {
            entry.describe(permission);
            entry.code = Some(403);
            return Err(error);
        }
    }

    Ok(())
}

/// Serves a store stream for as long as its user may use one. The protocol has no errors, so a denial closes it.
pub(crate) async fn serve_store_stream<S>(
    server: &ApiServer,
    connection_user: Option<User>,
    connection: Connection,
    stream: S,
) where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let mut request = Request::new(());
    request.extensions_mut().insert(connection);

    let mut entry = Entry::begin(&server.audit, &request);
    let permission = permissions::store_stream();
    entry.describe(&permission);
    // The entry is written when it is dropped, so an early return records a failed login.
    entry.code = Some(401);

    let Some(user) = authentication::authenticate(connection_user).map(|user| user.with_group(AUTHENTICATED))
    else {
        return;
    };
    entry.user = Some(user.clone());

    if require_permissions(server, &user, &[permission], &mut entry).await.is_ok() {
        // The stream is audited like a protocol upgrade, at its start.
        entry.code = Some(101);
        drop(entry);

        let share = ClientConnection::default().share_of(Protocol::StoreStream, &user.name);
        tokio::select! {
            () = store_stream::serve(stream, server.cluster.store.clone(), share) => {}
            () = server.authorizer.until_denied(&user, &permission), if !user.is_admin() => {}
        }
    }
}

async fn dispatch(
    server: &ApiServer,
    caller: &Arc<Caller>,
    target: Route,
    request: Request<Incoming>,
) -> Reply {
    let accept = http::Accept::from_request(&request);
    let objects = &server.objects.on_behalf_of(caller);

    if server.lifecycle.is_removed() && matches!(target, Route::Resource(_) | Route::Aggregated(_)) {
        return http::refuse(request, ApiError::Unavailable(removal::ADVICE.into())).await;
    }

    // A node that cannot store changes follows in memory, which takes seconds to start. It may have missed the
    // revocation of the caller's access.
    if server.cluster.store.own_disk_fault().is_some()
        && needs_current_access(&caller.user, request.method(), &target)
        && let Err(error) = objects.view(Freshness::Linearizable).await
    {
        return http::refuse(request, error).await;
    }

    if let Route::Resource(resource) = &target {
        caller.notes().resource = Some((resource.kind, resource.subresource.clone().unwrap_or_default()));
        if let Err(error) = connect::admit(objects, resource, request.uri()).await {
            return http::refuse(request, error).await;
        }
    }

    match target {
        Route::Version => Ok(http::json(200, &api::discovery::version())),
        Route::Core
        | Route::Groups
        | Route::Group(_)
        | Route::GroupVersion(..)
        | Route::OpenApiIndex
        | Route::OpenApi(_) => discovery::handle(objects, &server.credential, target, accept).await,
        Route::Aggregated(remote) => {
            aggregation::handle(objects, &server.credential, &caller.user, &remote, request).await
        }
        Route::OpenApiV2 => discovery::open_api_v2(objects, request.headers(), accept).await,
        Route::Issuer => Ok(tokens::issuer()),
        Route::IssuerKeys => tokens::keys(objects).await,
        Route::Review(kind, _) if kind.kind == "TokenReview" => {
            tokens::review(&server.tokens, &server.oidc, kind, request).await
        }
        Route::Review(kind, namespace) => reviews::handle(kind, &namespace, caller, request).await,
        Route::Report(report) => {
            metrics::report(&server.monitor, server.cluster.name(), report, request).await
        }
        Route::Metrics(resource) => metrics::handle(&server.monitor, objects, resource, request).await,
        Route::Skein(rest) => skein_api::handle(server, caller, &rest, request).await,
        Route::Resource(resource) => {
            dispatch_resource(server, caller, objects, resource, accept, request).await
        }
    }
}

/// Other reads stay available, because monitoring needs them most on a faulty node.
fn needs_current_access(user: &User, method: &Method, target: &Route) -> bool {
    let is_remote_write = !user.is_local && !method.is_safe();
    let is_about_secrets = matches!(target, Route::Resource(resource) if resource.kind == Secret::KIND);

    is_remote_write || is_about_secrets
}

async fn dispatch_resource(
    server: &ApiServer,
    caller: &Caller,
    objects: &Objects,
    resource: path::Resource,
    accept: http::Accept,
    request: Request<Incoming>,
) -> Reply {
    match (request.method().clone(), resource.subresource.as_deref()) {
        (Method::GET, None) if local_pods::is_requested(&resource, request.uri().query()) => {
            let query = Query::parse(request.uri().query());
            local_pods::handle(&server.access, &resource, query).await
        }
        (Method::GET, Some("log")) => pod_streams::log(&server.access, &resource, request).await,
        (Method::GET | Method::POST, Some("exec" | "attach")) => {
            pod_streams::exec_or_attach(&server.access, &resource, request).await
        }
        (Method::GET | Method::POST, Some("portforward")) => {
            pod_streams::forward(&server.access, &resource, request).await
        }
        (Method::POST, Some("binding")) => binding::handle(objects, &resource, request).await,
        (Method::POST, Some("eviction")) => eviction::handle(objects, &resource, request).await,
        (Method::POST, Some("token")) => tokens::request(objects, &resource, request).await,
        (_, Some("log" | "exec" | "attach" | "portforward" | "binding" | "eviction" | "token")) => {
            http::refuse(request, ApiError::MethodNotAllowed).await
        }
        (_, Some("proxy")) if !resource.kind.namespaced => {
            metrics::node_proxy(&server.monitor, &resource, request).await
        }
        (_, Some("proxy")) => proxy::handle(objects, &resource, request).await,
        _ => match resource.kind.storage_version() {
            Some(storage_kind) => conversion::handle(objects, resource, storage_kind, accept, request).await,
            None => {
                let deprecation = objects.model(resource.kind).await?.deprecation();
                caller.notes().warnings.extend(deprecation);
                resources::handle(objects, resource, accept, request).await
            }
        },
    }
}

/// Parses `includeObject` of a table request.
pub fn parse_include_object(text: Option<&str>) -> tables::Include {
    match text {
        Some("None") => tables::Include::None,
        Some("Object") => tables::Include::Object,
        _ => tables::Include::Metadata,
    }
}
