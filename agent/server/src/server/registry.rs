//! The HTTP API of the cluster's registry, on every node, for podman, docker, skopeo and
//! buildah.
//!
//! [`super::passwords`] controls access. The registry logic is in [`images::distribution`] and
//! `agent_disks::images`.

mod blobs;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use agent_cluster::client_limits::{Resource, Share};
use agent_cluster::identity::credential::Credential;
use agent_cluster::store;
use agent_cluster::store::own_disk::OwnDiskFault;
use agent_disks::images::Images;
use agent_members::members::lifecycle::Lifecycle;
use agent_objects::access::Attributes;
use agent_objects::objects::Freshness;
use api::errors::ApiError;
use api::fitness::Cause;
use api::skein_v1::{Endpoint, PATH_PREFIX};
use api::typed::Node;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{
    CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, LINK, LOCATION, WWW_AUTHENTICATE,
};
use hyper::{Method, Request, Response, StatusCode};
use images::Digest;
use images::distribution::{DistributionError, ManifestName, Operation, Page, Verb, referrer};
use raft_store::View;
use serde_json::{Value, json};
use tracing::warn;

use super::audit::{AuditLog, Entry};
use super::client_connection::Protocol;
use super::http::{self, HttpResponse};
use super::limits::{self, Ticket};
use super::listen::{self, Handler, ListenerOptions};
use super::passwords::{self, BadCredentials, Permission};
use super::path::{Query, unescape};
use super::skein_api::users;
use super::{User, request_span};
use crate::server::passwords::Passwords;

/// Interval for retrying a port that is in use.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Longest manifest, as the specification has it.
const MAX_MANIFEST_BYTES: usize = 4 << 20;
/// How long a client may take to send a manifest.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(120);
const DIGEST_HEADER: HeaderName = HeaderName::from_static("docker-content-digest");
const API_VERSION_HEADER: HeaderName = HeaderName::from_static("docker-distribution-api-version");

type Outcome = Result<HttpResponse, DistributionError>;

/// What the registry's handlers use.
pub struct Registry {
    pub images: Arc<Images>,
    pub passwords: Arc<Passwords>,
    pub lifecycle: Lifecycle,
    pub audit: AuditLog,
}

/// One request: its user and the current cluster state.
struct RegistryRequest<'a> {
    images: &'a Arc<Images>,
    user: Option<User>,
    share: Share,
    view: View,
}

/// Listens as soon as the port is free, until the process ends.
pub fn run(registry: Arc<Registry>, credential: Credential) -> BoxFuture<'static, ()> {
    Box::pin(listen_when_free(registry, credential))
}

async fn listen_when_free(registry: Arc<Registry>, credential: Credential) {
    let config = &registry.images.cluster.config;
    let mut has_warned = false;
    let listener = loop {
        match listen::Sockets::bind(config.registry_port, config.ipv6_addresses.as_ref()).await {
            Ok(listener) => break listener,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                warn!(%error, "this node does not serve the registry until its port is free; other nodes are not affected");
            }
            Err(_) => {}
        }

        tokio::time::sleep(BIND_RETRY_DELAY).await;
    };

    let handler_registry = registry.clone();
    let handler: Handler =
        Arc::new(move |user, request| Box::pin(handle(handler_registry.clone(), user, request)));
    let options = ListenerOptions::for_registry(handler, registry.images.cluster.store.clone());
    if let Err(error) = listen::serve_https(listener, &credential, options) {
        warn!(%error, "cannot serve the registry on this node");
    }
}

/// Handles one request. `certificate_user` is the user of the client's certificate.
pub async fn handle(
    registry: Arc<Registry>,
    certificate_user: Option<User>,
    request: Request<Incoming>,
) -> HttpResponse {
    if registry.lifecycle.is_removed() {
        drain(request).await;
        return error_response(
            "",
            &DistributionError::Unavailable(agent_members::members::removal::REMOTE_ERROR.into()),
        );
    }

    let is_unconfirmed =
        request.extensions().get().is_some_and(|connection: &listen::Connection| connection.is_unconfirmed);
    let mut entry = Entry::begin(&registry.audit, &request);

    let newest = newest_view(&registry.images).await;
    let may_be_stale = newest.is_none();
    let view = newest.unwrap_or_else(|| registry.images.cluster.store.view());

    let user = match certificate_user {
        Some(user) => Ok(Some(passwords::with_registry_role(&view, user))),
        None => registry.passwords.authenticate(&view, request.headers()).await,
    };

    let path = request.uri().path().to_string();
    let is_head = request.method() == Method::HEAD;
    let is_read = request.method().is_safe();

    let ticket = user.as_ref().map(|user| ticket_for(user.as_ref(), &request)).unwrap_or_default();
    let result = match user {
        Ok(user) => {
            if let Some(user) = &user {
                request_span::record_user(user);
            }
            entry.user.clone_from(&user);

            let context =
                RegistryRequest { images: &registry.images, user, share: ticket.share().clone(), view };
            let result = ticket.run(request, |request| route(&context, &mut entry, request)).await;
            result.unwrap_or_else(|error| Ok(limit_response(&error)))
        }
        Err(BadCredentials) => {
            entry.user = passwords::claimed_user(&view, request.headers());
            drain(request).await;
            Err(DistributionError::Unauthorized)
        }
    };

    let result = match result {
        Err(DistributionError::Unauthorized) if is_unconfirmed => {
            Err(DistributionError::Unavailable(listen::UNCONFIRMED_MESSAGE.into()))
        }
        Err(error) if may_be_stale && is_final_absence(&error, is_head) => {
            Err(DistributionError::Unavailable(format!(
                "{error}, but this node's state may be outdated: try another node, or see 'skein cluster status'"
            )))
        }
        result => result,
    };
    let mut response = result.unwrap_or_else(|error| error_response(&path, &error));
    entry.code = Some(response.status().as_u16());

    let labels = [
        ("access", if is_read { "read" } else { "write" }.into()),
        ("code", response.status().as_str().into()),
    ];
    agent_cluster::metrics::METRICS.registry_requests.get_or_create(&labels).inc();

    if is_head {
        // Over HTTP/2 a body would break the stream.
        *response.body_mut() = http::full_body("");
    }

    response.headers_mut().insert(API_VERSION_HEADER, HeaderValue::from_static("registry/2.0"));
    ticket.attach(response)
}

fn ticket_for(user: Option<&User>, request: &Request<Incoming>) -> Ticket {
    // Anonymous clients are told apart by their addresses.
    let address = request.extensions().get::<listen::Connection>().and_then(|connection| connection.peer);
    let name = match (user, address) {
        (Some(user), _) => user.name.clone(),
        (None, Some(address)) => format!("anonymous@{address}"),
        (None, None) => "anonymous".into(),
    };

    let query = Query::parse(request.uri().query());
    let operation =
        Operation::parse(request.method(), &unescape(request.uri().path()), |name| query.get(name));
    let resource = match operation {
        Ok(Operation::Blob { verb: Verb::Get, .. }) => Resource::Streams,
        _ => limits::short_request(request.method()),
    };

    // A manifest is held whole, and a blob chunk by chunk.
    let max_held_bytes = match operation {
        Ok(Operation::Manifest { verb: Verb::Put, .. }) => MAX_MANIFEST_BYTES,
        Ok(Operation::BeginUpload { .. } | Operation::Append { .. } | Operation::Finish { .. }) => {
            blobs::CHUNK_BYTES
        }
        _ => 0,
    };
    let body_bytes = request.body().size_hint().upper().unwrap_or(u64::MAX);

    let mut ticket = Ticket::new(Protocol::Registry, &name, resource, request);
    ticket.claim_body(body_bytes.min(max_held_bytes as u64));
    ticket
}

fn limit_response(error: &ApiError) -> HttpResponse {
    let errors = [json!({"code": "TOOMANYREQUESTS", "message": error.to_string(), "detail": null})];
    let mut response = http::json(error.code_and_reason().0, &json!({"errors": errors}));
    http::set_retry_after(&mut response);
    response
}

/// Whether a client concludes from the error that an image does not exist.
fn is_final_absence(error: &DistributionError, is_head: bool) -> bool {
    match error {
        DistributionError::NoRepository(_) | DistributionError::NoManifest { .. } => true,
        // A push asks with HEAD, and then only uploads the blob again.
        DistributionError::NoBlob(..) => !is_head,
        _ => false,
    }
}

/// `None` without a quorum, when the registry serves its local state. It waits for a quorum once, not for each blob.
async fn newest_view(images: &Images) -> Option<View> {
    let cluster = &images.cluster;
    let has_no_quorum = &images.catalog.has_no_quorum;
    if has_no_quorum.load(Relaxed) && cluster.store.leader().is_none() {
        return None;
    }

    let view = images.objects.view(Freshness::Linearizable).await;
    has_no_quorum.store(view.is_err(), Relaxed);
    view.ok()
}

async fn drain(request: Request<Incoming>) {
    let _ = http::refuse(request, ApiError::Unauthorized).await;
}

fn error_response(path: &str, error: &DistributionError) -> HttpResponse {
    let mut response = http::json(error.status().as_u16(), &error.body());
    let headers = response.headers_mut();
    match error {
        DistributionError::Unauthorized => {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"skein\""));
        }
        DistributionError::WrongOffset(size) => {
            headers.insert(LOCATION, header_value(path));
            blobs::set_range_header(headers, *size);
        }
        _ => {}
    }

    response
}

async fn route(context: &RegistryRequest<'_>, entry: &mut Entry, request: Request<Incoming>) -> Outcome {
    if let Some(rest) = request.uri().path().strip_prefix(PATH_PREFIX).map(String::from) {
        let (resource, name) = rest.split_once('/').unwrap_or((&rest, ""));
        entry.describe(&Attributes::resource("update", "skein.dev", resource).named("", name));
        return context.skein_route(&rest, request).await;
    }

    let query = Query::parse(request.uri().query());
    let operation =
        Operation::parse(request.method(), &unescape(request.uri().path()), |name| query.get(name));
    let operation = match operation {
        Ok(operation) => operation,
        Err(error) => {
            drain(request).await;
            // An anonymous client learns only how to log in.
            return Err(if context.user.is_none() { DistributionError::Unauthorized } else { error });
        }
    };

    // A push ends with its manifest, so uploads of layers are not logged.
    if let Operation::Manifest { verb: verb @ (Verb::Put | Verb::Delete), repository, .. }
    | Operation::Blob { verb: verb @ Verb::Delete, repository, .. } = &operation
    {
        let verb = if matches!(verb, Verb::Put) { "push" } else { "delete" };
        entry.describe(&Attributes::resource(verb, "skein.dev", "repositories").named("", repository));
    }

    if let Err(error) = context.authorize_operation(&operation).and_then(|()| context.check_disk(&operation))
    {
        drain(request).await;
        return Err(error);
    }

    match operation {
        Operation::Ping => Ok(http::json(200, &json!({}))),
        Operation::Repositories(page) => Ok(context.repositories(&page)),
        Operation::Tags { repository, page } => context.tags(&repository, &page),
        Operation::Referrers { repository, digest, artifact_type } => {
            context.referrers(&repository, &digest, artifact_type.as_deref()).await
        }
        Operation::Manifest { verb: Verb::Put, repository, name } => {
            context.put_manifest(&repository, &name, request).await
        }
        Operation::Manifest { verb: Verb::Delete, repository, name } => {
            context.images.delete_manifest(&repository, &name).await?;
            Ok(empty_response(StatusCode::ACCEPTED))
        }
        Operation::Manifest { verb, repository, name } => {
            context.get_manifest(verb, &repository, &name).await
        }
        operation => context.blobs(operation, request).await,
    }
}

fn empty_response(status: StatusCode) -> HttpResponse {
    let mut response = Response::new(http::full_body(""));
    *response.status_mut() = status;
    response
}

/// A header value from our own text, which is always valid.
fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""))
}

impl RegistryRequest<'_> {
    fn authorize_operation(&self, operation: &Operation) -> Result<(), DistributionError> {
        let (repository, permission) = match operation {
            Operation::Ping | Operation::Repositories(_) => {
                return if self.user.is_some() { Ok(()) } else { Err(DistributionError::Unauthorized) };
            }
            Operation::Tags { repository, .. }
            | Operation::Referrers { repository, .. }
            | Operation::Manifest { verb: Verb::Get | Verb::Head, repository, .. }
            | Operation::Blob { verb: Verb::Get | Verb::Head, repository, .. } => {
                (repository, Permission::Read)
            }
            Operation::Manifest { repository, .. }
            | Operation::Blob { repository, .. }
            | Operation::BeginUpload { repository, .. }
            | Operation::UploadStatus { repository, .. }
            | Operation::Append { repository, .. }
            | Operation::Finish { repository, .. }
            | Operation::Cancel { repository, .. } => (repository, Permission::Write),
        };

        self.authorize(repository, permission)
    }

    /// A push would hang with the disk. Only the leader's verdict counts, because a large push can itself delay a sync.
    fn check_disk(&self, operation: &Operation) -> Result<(), DistributionError> {
        let is_push = matches!(
            operation,
            Operation::BeginUpload { .. }
                | Operation::Finish { .. }
                | Operation::Manifest { verb: Verb::Put, .. }
        );
        if !is_push {
            return Ok(());
        }

        let node = store::get(&self.view, Node::KIND, "", self.images.cluster.name());
        if node.as_ref().and_then(Cause::of) == Some(Cause::StoreStalled) {
            return Err(DistributionError::Unavailable(OwnDiskFault::Hangs.to_string()));
        }
        Ok(())
    }

    fn authorize(&self, repository: &str, permission: Permission) -> Result<(), DistributionError> {
        if passwords::allows(&self.view, self.user.as_ref(), repository, permission) {
            return Ok(());
        }

        let Some(user) = &self.user else { return Err(DistributionError::Unauthorized) };
        let action = if permission == Permission::Read { "read" } else { "write to" };
        let name = &user.name;

        Err(DistributionError::Denied(format!(
            "{name} may not {action} {repository}: {name}'s own repositories are under {name}/, and others must be shared with 'skein repository share'"
        )))
    }

    /// What users do for themselves: share their repositories, and change their password.
    async fn skein_route(&self, rest: &str, request: Request<Incoming>) -> Outcome {
        let Some(user) = &self.user else {
            drain(request).await;
            return Err(DistributionError::Unauthorized);
        };

        let result = match Endpoint::parse(request.method(), rest) {
            Some(Endpoint::ShareRepository(repository)) => {
                users::share(&self.images.objects, Some(user), repository, request).await
            }
            Some(Endpoint::SetPassword(name)) if name == user.name || passwords::is_registry_admin(user) => {
                users::set_password(&self.images.objects, name, request).await
            }
            _ => http::refuse(request, ApiError::NoSuchPath).await,
        };

        Ok(result.unwrap_or_else(|error| http::status(&error)))
    }

    fn repositories(&self, page: &Page) -> HttpResponse {
        let may_read = |name: &str| self.authorize(name, Permission::Read).is_ok();
        let (names, has_more) =
            self.images.catalog.query(&self.view, |index| index.repositories(page, may_read));
        let next = next_page("/v2/_catalog", page, &names, has_more);
        page_response(&json!({"repositories": names}), next)
    }

    fn tags(&self, repository: &str, page: &Page) -> Outcome {
        let tag_page = self.images.catalog.query(&self.view, |index| {
            index.has_repository(repository).then(|| index.tags(repository, page))
        });
        let (tags, has_more) = tag_page.ok_or_else(|| DistributionError::NoRepository(repository.into()))?;
        let next = next_page(&format!("/v2/{repository}/tags/list"), page, &tags, has_more);

        Ok(page_response(&json!({"name": repository, "tags": tags}), next))
    }

    async fn get_manifest(&self, verb: Verb, repository: &str, name: &ManifestName) -> Outcome {
        let manifest = self.images.manifest(&self.view, repository, name).await?;
        let (digest, bytes) = manifest.ok_or_else(|| DistributionError::NoManifest {
            repository: repository.into(),
            reference: match name {
                ManifestName::Tag(tag) => tag.clone(),
                ManifestName::Digest(digest) => digest.to_string(),
            },
        })?;

        let document = images::distribution::Document::parse(&bytes, "")?;
        let size = bytes.len();

        let mut response = match verb {
            Verb::Head => empty_response(StatusCode::OK),
            _ => http::text(200, "", bytes),
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, header_value(&document.media_type));
        headers.insert(CONTENT_LENGTH, size.into());
        headers.insert(DIGEST_HEADER, header_value(&digest.to_string()));

        Ok(response)
    }

    async fn put_manifest(
        &self,
        repository: &str,
        name: &ManifestName,
        request: Request<Incoming>,
    ) -> Outcome {
        let media_type = http::content_type(&request);
        let body = Limited::new(request.into_body(), MAX_MANIFEST_BYTES).collect();
        let limit = if self.images.cluster.config.limits_clients { MANIFEST_TIMEOUT } else { Duration::MAX };
        let body = tokio::time::timeout(limit, body).await.map_err(|_| DistributionError::SizeMismatch)?;
        let bytes =
            body.map_err(|_| DistributionError::ManifestTooLarge(MAX_MANIFEST_BYTES as u64))?.to_bytes();
        let (digest, subject) = self.images.put_manifest(repository, name, &media_type, &bytes).await?;

        let mut response = empty_response(StatusCode::CREATED);
        let headers = response.headers_mut();
        headers.insert(LOCATION, header_value(&format!("/v2/{repository}/manifests/{digest}")));
        headers.insert(DIGEST_HEADER, header_value(&digest.to_string()));

        if let Some(subject) = subject {
            headers.insert(HeaderName::from_static("oci-subject"), header_value(&subject.to_string()));
        }

        Ok(response)
    }

    async fn referrers(&self, repository: &str, subject: &Digest, artifact_type: Option<&str>) -> Outcome {
        let images = self.images;
        let referrers = images.catalog.query(&self.view, |index| index.referrers(repository, subject));
        let mut descriptors: Vec<Value> = Vec::new();
        for digest in referrers.into_keys() {
            let name = ManifestName::Digest(digest);
            let manifest = images.manifest(&self.view, repository, &name).await?;
            descriptors.extend(manifest.and_then(|(_, bytes)| referrer(&bytes, artifact_type)));
        }

        let media_type = "application/vnd.oci.image.index.v1+json";
        let mut response =
            http::json(200, &json!({"schemaVersion": 2, "mediaType": media_type, "manifests": descriptors}));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));

        if artifact_type.is_some() {
            let name = HeaderName::from_static("oci-filters-applied");
            response.headers_mut().insert(name, HeaderValue::from_static("artifactType"));
        }

        Ok(response)
    }
}

fn page_response(body: &Value, next: Option<String>) -> HttpResponse {
    let mut response = http::json(200, body);
    if let Some(next) = next {
        response.headers_mut().insert(LINK, header_value(&format!("<{next}>; rel=\"next\"")));
    }
    response
}

fn next_page(path: &str, page: &Page, names: &[String], has_more: bool) -> Option<String> {
    if !has_more {
        return None;
    }

    let last = names.last()?;
    Some(format!("{path}?n={}&last={}", page.count?, last.replace('/', "%2F")))
}
