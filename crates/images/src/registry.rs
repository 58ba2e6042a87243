//! A client for OCI and Docker registries. It selects the server and the manifest for each architecture.
//! Blobs are streamed to the caller, which must verify them.

mod challenge;
mod credentials;
mod failure;
mod hosts;
mod http;
pub mod logins;
mod push;
mod redirects;
mod retry_after;
mod tags;
mod tokens;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::reference::Reference;
use http_client::{HttpClient, MIN_WINDOW_BYTES, Payload, Tokens};
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, RANGE};
use hyper::{Method, Response, StatusCode};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::manifest::{self, Index};
use crate::{Digest, Manifest, ManifestError, platform};
pub use credentials::Credential;
pub use hosts::{HostsConfigError, LoginTarget, login_targets, mirrors};
use hosts::{RegistryHost, load_hosts};
pub use push::{Blob, PushOutcome};

/// The directory of this node's per-registry configuration.
pub const CONFIG_DIRECTORY: &str = "/etc/skein/certs.d";

const MAX_RESPONSE_BYTES: u64 = 1 << 20;
const MAX_INDEX_DEPTH: usize = 4;
/// Consecutive connection failures after which a blob transfer fails.
const MAX_FAILURES: u32 = 5;
/// The base retry delay, which doubles with each failure.
const RETRY_DELAY_MS: u64 = if cfg!(test) { 1 } else { 200 };

/// Why a registry request failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("registry {registry} has no {what}: check the image name and tag")]
    NotFound { registry: String, what: String },
    #[error(
        "registry {registry} requires authentication for {path} (unauthorized), or the image does not exist: for 'skein pull', \
         run 'skein login {registry}'; for a pod, add a pull secret to its imagePullSecrets (create one with 'skein create \
         secret docker-registry')"
    )]
    Anonymous { registry: String, path: String },
    #[error(
        "registry {registry} denied access to {path} with the credentials from 'skein login' or the pod's imagePullSecrets \
         (unauthorized), or the image does not exist"
    )]
    Unauthorized { registry: String, path: String },
    #[error(
        "registry {registry} requires authentication to push {path} (unauthorized): run 'skein login {registry}' first"
    )]
    AnonymousPush { registry: String, path: String },
    #[error(
        "registry {registry} does not allow the logged-in user to push {path} (denied): check the image name"
    )]
    PushDenied { registry: String, path: String },
    #[error("registry {registry} rejected the username and password (unauthorized)")]
    InvalidCredentials { registry: String },
    #[error(
        "registry {registry} redirects to {to}, which denies anonymous access (unauthorized). Credentials never follow a \
         redirect: check the image name, or name that server in the image and log in to it"
    )]
    RedirectDenied { registry: String, to: String },
    #[error("cannot push to registry {registry}: no server in its hosts.toml has the capability \"push\"")]
    NoPushServer { registry: String },
    #[error("cannot resolve registry host {host}: {reason}")]
    Unresolved { host: String, reason: String },
    #[error("registry {server} is unreachable: {reason}")]
    Unreachable { server: String, reason: String },
    #[error("registry {server} returned {status}: {message}{}", retry_after::retry_after_suffix(.retry_after))]
    Status { server: String, status: StatusCode, message: String, retry_after: Option<Duration> },
    #[error("invalid response from registry {server}: {reason}")]
    InvalidResponse { server: String, reason: String },
    #[error("registry {registry} has no {path} for the platform of any node (linux/{platform})")]
    WrongPlatform { registry: String, path: String, platform: String },
    #[error(
        "{server} returned 403 Forbidden: {message}; check whether a proxy, a firewall or that server blocks this node"
    )]
    Blocked { server: String, message: String },
    #[error("{denial}; the registry's reason: {message}")]
    Explained { denial: Box<RegistryError>, message: String },
    #[error("{variable} in the agent's environment is not a supported proxy URL: use http://HOST:PORT")]
    Proxy { variable: &'static str },
    #[error("cannot load the registry certificates: {reason}")]
    Certificates { reason: String },
    #[error(transparent)]
    HostsConfig(#[from] HostsConfigError),
    #[error("registry {registry} returned an unusable manifest: {source}")]
    Manifest { registry: String, source: ManifestError },
    #[error("{last_error}; its mirror was tried first: {mirror}")]
    Mirrored { mirror: Box<RegistryError>, last_error: Box<RegistryError> },
}

impl RegistryError {
    /// Whether any other node would get the same error.
    pub fn is_same_on_every_node(&self) -> bool {
        matches!(
            self.last_error(),
            Self::NotFound { .. }
                | Self::Anonymous { .. }
                | Self::Unauthorized { .. }
                | Self::AnonymousPush { .. }
                | Self::PushDenied { .. }
                | Self::InvalidCredentials { .. }
                | Self::RedirectDenied { .. }
                | Self::WrongPlatform { .. }
                | Self::Manifest { .. }
                | Self::Status { retry_after: Some(_), .. }
        )
    }

    /// Whether the image does not exist. Registries give the same response for one that the user may not see.
    pub fn is_missing(&self) -> bool {
        matches!(self.last_error(), Self::NotFound { .. }) || self.is_denial()
    }

    /// Whether the registry or one of its mirrors refused access.
    pub fn includes_denial(&self) -> bool {
        match self {
            Self::Mirrored { mirror, last_error } => mirror.includes_denial() || last_error.includes_denial(),
            Self::Blocked { .. } => true,
            error => error.is_denial(),
        }
    }

    /// The registry's `Retry-After` delay, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        if let Self::Status { retry_after: delay, .. } = self.last_error() { *delay } else { None }
    }

    /// The underlying error from the last server, without mirror errors or explanations.
    fn last_error(&self) -> &RegistryError {
        if let Self::Mirrored { last_error: last, .. } | Self::Explained { denial: last, .. } = self {
            last.last_error()
        } else {
            self
        }
    }

    /// Whether the error may be temporary, so that a blob download should be retried.
    fn is_retryable(&self) -> bool {
        matches!(self.last_error(), Self::Unreachable { .. } | Self::Status { retry_after: None, .. })
    }

    /// Whether the status is that of an overloaded or restarting server.
    fn is_transient(&self) -> bool {
        matches!(self.last_error(), Self::Status { status, retry_after: None, .. } if matches!(status.as_u16(), 408 | 429 | 500 | 502..=504))
    }

    fn is_denial(&self) -> bool {
        matches!(
            self.last_error(),
            Self::Anonymous { .. }
                | Self::Unauthorized { .. }
                | Self::AnonymousPush { .. }
                | Self::PushDenied { .. }
        )
    }
}

/// An image's manifest for one architecture.
#[derive(Debug)]
pub struct ResolvedImage {
    /// The architecture that it was selected for, if it comes from an index.
    pub architecture: Option<String>,
    pub manifest: Digest,
    pub document: Vec<u8>,
    /// The digest of the index that the reference resolves to, if it is an index.
    pub index: Option<Digest>,
    /// Configuration and layers with their sizes.
    pub blobs: Vec<(Digest, u64)>,
}

/// A client for one image in a registry.
pub struct Registry {
    name: String,
    path: String,
    /// Tag or digest.
    tag_or_digest: String,
    digest: Option<String>,
    servers: Vec<Server>,
    /// Whether this client is used for pushing.
    is_for_push: bool,
    /// Other repositories in the registry that blobs may be mounted from.
    mount_sources: BTreeSet<String>,
}

/// A request that can be repeated with different credentials.
struct RegistryCall<'a> {
    method: &'a Method,
    /// The part of the URL path after the repository.
    subpath: &'a str,
    headers: &'a [(HeaderName, String)],
    payload: Payload<'a>,
}

struct Server {
    host: RegistryHost,
    http: HttpClient,
    /// The credentials for this server. They are tried in order, followed by anonymous access.
    credentials: Vec<Credential>,
    /// The last `Authorization` value that the server accepted.
    accepted_authorization: Mutex<Option<String>>,
    /// The tokens of the servers that this one has redirected to.
    anonymous_tokens: Mutex<Tokens>,
}

#[derive(Clone)]
struct Document {
    digest: Digest,
    bytes: Vec<u8>,
    media_type: String,
}

impl Registry {
    /// `config_directory` holds the `hosts.toml` files.
    pub fn new(
        reference: &Reference,
        config_directory: &Path,
        credentials: &[Credential],
    ) -> Result<Registry, RegistryError> {
        Registry::with_hosts(reference, load_hosts(config_directory, reference.registry())?, credentials)
    }

    fn with_hosts(
        reference: &Reference,
        hosts: Vec<RegistryHost>,
        credentials: &[Credential],
    ) -> Result<Registry, RegistryError> {
        let name = reference.registry().to_string();
        let path = reference.path().to_string();

        let mut servers = Vec::new();
        for host in hosts {
            let http = http::client(&host.tls)?;
            let authority = if host.is_mirror { host.authority() } else { &name };
            let credentials = credentials
                .iter()
                .filter(|credential| {
                    credential.is_for_server(&host.base) || credential.applies_to(authority, &path)
                })
                .cloned()
                .collect();
            servers.push(Server {
                host,
                http,
                credentials,
                accepted_authorization: Mutex::default(),
                anonymous_tokens: Mutex::default(),
            });
        }

        let digest = reference.digest().map(String::from);
        let tag_or_digest = digest.clone().unwrap_or_else(|| reference.tag().into());
        Ok(Registry {
            name,
            path,
            tag_or_digest,
            digest,
            servers,
            is_for_push: false,
            mount_sources: BTreeSet::new(),
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether any of the credentials are for this image.
    pub fn has_credentials(&self) -> bool {
        self.servers.iter().any(|server| !server.credentials.is_empty())
    }

    /// The digest of the manifest or index that the reference currently resolves to.
    pub async fn digest(&self) -> Result<Digest, RegistryError> {
        let subpath = format!("manifests/{}", self.tag_or_digest);
        let digest_header = match self.request(&Method::HEAD, &subpath, &accept_header(), true).await {
            Ok(response) => response.headers().get("docker-content-digest").cloned(),
            // Only the response to a GET has a body with the reason.
            Err(error) if error.is_denial() => None,
            Err(error) => return Err(error),
        };

        match digest_header.and_then(|digest| digest.to_str().ok()?.parse().ok()) {
            Some(digest) => Ok(digest),
            None => Ok(self.fetch_document(&self.tag_or_digest).await?.digest),
        }
    }

    /// The manifests for those of the architectures that the image's index offers, or its only manifest. Never empty.
    pub async fn find(&self, architectures: &[String]) -> Result<Vec<ResolvedImage>, RegistryError> {
        let root = self.fetch_document(&self.tag_or_digest).await?;
        if self.digest.as_ref().is_some_and(|digest| *digest != root.digest.to_string()) {
            return Err(self.invalid_response("the manifest does not match the requested digest"));
        }

        let mut images = Vec::new();
        for architecture in architectures {
            match self.follow_indexes(root.clone(), architecture).await? {
                Some(image) if image.index.is_none() => return Ok(vec![image]),
                image => images.extend(image),
            }
        }

        if images.is_empty() {
            let registry = self.name.clone();
            let path = self.path.clone();
            return Err(RegistryError::WrongPlatform {
                registry,
                path,
                platform: architectures.join(", linux/"),
            });
        }

        Ok(images)
    }

    /// Follows indexes to the manifest for an architecture.
    async fn follow_indexes(
        &self,
        mut document: Document,
        architecture: &str,
    ) -> Result<Option<ResolvedImage>, RegistryError> {
        let mut index = None;
        let unusable = |source| RegistryError::Manifest { registry: self.name.clone(), source };
        for _ in 0..MAX_INDEX_DEPTH {
            let Some(Index { manifests }) = as_index(&document).map_err(unusable)? else {
                let manifest = Manifest::parse(&document.digest, &document.bytes).map_err(unusable)?;
                let blobs = manifest.blobs().map(|blob| (blob.digest, blob.size)).collect();
                let architecture = index.map(|_| architecture.into());
                let Document { digest: manifest, bytes: document, .. } = document;
                return Ok(Some(ResolvedImage { architecture, manifest, document, index, blobs }));
            };

            let Some(&next) = platform::candidates(&manifests, architecture).first() else { return Ok(None) };
            index = index.or(Some(document.digest));
            document = self.fetch_document(&next.digest.to_string()).await?;

            if document.digest != next.digest {
                return Err(self.invalid_response("the manifest does not match the digest in the index"));
            }
        }

        Err(self.invalid_response("the indexes are nested too deeply"))
    }

    /// Streams a blob to `to`, resuming after connection failures. Stops early if the receiver is dropped.
    pub async fn download_blob(
        &self,
        digest: &Digest,
        size: u64,
        to: &mpsc::Sender<Bytes>,
        progress: &AtomicU64,
    ) -> Result<(), RegistryError> {
        let mut received = 0;
        let mut failures = 0;
        while received < size && !to.is_closed() {
            let start = received;
            let failure = self.download_blob_from((digest, size), &mut received, to, progress).await.err();

            // A transfer that still makes progress starts the count again.
            failures = if received - start >= MIN_WINDOW_BYTES { 0 } else { failures + 1 };

            match failure {
                Some(error) if error.is_retryable() => {
                    if failures >= MAX_FAILURES {
                        return Err(error);
                    }
                    tokio::time::sleep(Duration::from_millis(RETRY_DELAY_MS << failures)).await;
                }
                Some(error) => return Err(error),
                None if failures >= MAX_FAILURES => return Err(self.invalid_response("a blob is truncated")),
                None => {}
            }
        }

        Ok(())
    }

    async fn download_blob_from(
        &self,
        (digest, size): (&Digest, u64),
        received: &mut u64,
        to: &mpsc::Sender<Bytes>,
        progress: &AtomicU64,
    ) -> Result<(), RegistryError> {
        let range = (*received > 0).then(|| (RANGE, format!("bytes={received}-")));
        let response =
            self.request(&Method::GET, &format!("blobs/{digest}"), range.as_slice(), false).await?;

        // A server without range support restarts from the beginning, so skip the bytes already received.
        let mut to_skip = if response.status() == StatusCode::PARTIAL_CONTENT { 0 } else { *received };
        let mut body = http::rate_checked(response.into_body(), &self.name);
        while let Some(mut bytes) = body.next_chunk().await? {
            let skipped = to_skip.min(bytes.len() as u64);
            to_skip -= skipped;

            let bytes = bytes.split_off(usize::try_from(skipped).unwrap_or(usize::MAX));
            *received += bytes.len() as u64;

            if *received > size {
                return Err(self.invalid_response(&format!(
                    "{digest} is larger than the {size} bytes declared in the manifest"
                )));
            }

            progress.store(*received, Ordering::Relaxed);
            if !bytes.is_empty() && to.send(bytes).await.is_err() {
                return Ok(());
            }
        }

        Ok(())
    }

    async fn fetch_document(&self, tag_or_digest: &str) -> Result<Document, RegistryError> {
        let response =
            self.request(&Method::GET, &format!("manifests/{tag_or_digest}"), &accept_header(), true).await?;
        let media_type = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let media_type = media_type.unwrap_or_default().to_string();
        let bytes = http::read_to_end(response.into_body(), &self.name, manifest::MAX_DOCUMENT_BYTES).await?;
        Ok(Document { digest: Digest::of(&bytes), bytes, media_type })
    }

    /// Retries after a short `Retry-After`, and a manifest request also after a transient error. Blob downloads have their own retries.
    async fn request(
        &self,
        method: &Method,
        subpath: &str,
        headers: &[(HeaderName, String)],
        is_resolving: bool,
    ) -> Result<Response<Incoming>, RegistryError> {
        for attempt in 1..=retry_after::MAX_WAITS {
            let response = self.request_from_any_server(method, subpath, headers, is_resolving).await;
            match response.as_ref().err().and_then(RegistryError::retry_after) {
                Some(pause) if pause <= retry_after::MAX_WAIT => tokio::time::sleep(pause).await,
                _ if is_resolving && response.as_ref().is_err_and(RegistryError::is_transient) => {
                    tokio::time::sleep(Duration::from_millis(RETRY_DELAY_MS << attempt)).await;
                }
                _ => return response,
            }
        }

        self.request_from_any_server(method, subpath, headers, is_resolving).await
    }

    /// Tries each server in order. If all fail, returns the last error together with the mirrors' errors.
    async fn request_from_any_server(
        &self,
        method: &Method,
        subpath: &str,
        headers: &[(HeaderName, String)],
        is_resolving: bool,
    ) -> Result<Response<Incoming>, RegistryError> {
        let mut last_failure = None;
        let is_capable =
            |server: &&Server| server.host.can_pull && (server.host.can_resolve || !is_resolving);
        for server in self.servers.iter().filter(is_capable) {
            match self.request_from(server, method, subpath, headers).await {
                Ok(response) => return Ok(response),
                // A mirror need not have every image, so its "not found" is not reported.
                Err(error) => match last_failure
                    .filter(|earlier_error| !matches!(earlier_error, RegistryError::NotFound { .. }))
                {
                    Some(mirror) => {
                        last_failure = Some(RegistryError::Mirrored {
                            mirror: Box::new(mirror),
                            last_error: error.into(),
                        });
                    }
                    None => last_failure = Some(error),
                },
            }
        }

        Err(last_failure
            .unwrap_or_else(|| self.invalid_response("its hosts.toml lists no server to pull from")))
    }

    async fn request_from(
        &self,
        server: &Server,
        method: &Method,
        subpath: &str,
        headers: &[(HeaderName, String)],
    ) -> Result<Response<Incoming>, RegistryError> {
        let mut query = self.namespace_query(server);
        if subpath.contains('?') {
            query = query.replacen('?', "&", 1);
        }

        let url = format!("{}/{}/{subpath}{query}", server.host.base, self.path);
        let call = RegistryCall { method, subpath, headers, payload: Payload::Empty };
        self.request_with_auth(server, &url, &call).await
    }

    /// The `ns` query parameter that tells a mirror which upstream registry is meant.
    fn namespace_query(&self, server: &Server) -> String {
        if server.host.is_mirror { format!("?ns={}", self.name) } else { String::new() }
    }

    async fn request_with_auth(
        &self,
        server: &Server,
        url: &str,
        call: &RegistryCall<'_>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let last_authorization = server.accepted_authorization.lock().clone();
        let response = self.send(server, url, call, last_authorization).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return self.error_for_status(server, response, call.subpath).await;
        }

        let Some(challenge) = challenge::from_headers(response.headers()) else {
            return Err(self.error_from_response(server, response, call.subpath).await);
        };

        // A user may have several credentials for one registry. The first denial is the most specific.
        let mut denial = None;
        for credential in server.credentials.iter().map(Some).chain([None]) {
            let attempt = async {
                let Some(authorization) = self.authorization(server, &challenge, credential).await? else {
                    return Ok(None);
                };

                let response = self.send(server, url, call, Some(authorization.clone())).await?;
                if !matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                    *server.accepted_authorization.lock() = Some(authorization);
                }

                self.error_for_status(server, response, call.subpath).await.map(Some)
            };

            match attempt.await {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {}
                Err(error) if error.is_denial() || matches!(error, RegistryError::Blocked { .. }) => {
                    denial.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }

        Err(denial.unwrap_or_else(|| self.denial_error(server)))
    }

    /// Turns an unsuccessful response into an error.
    async fn error_for_status(
        &self,
        server: &Server,
        response: Response<Incoming>,
        subpath: &str,
    ) -> Result<Response<Incoming>, RegistryError> {
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self.error_from_response(server, response, subpath).await)
        }
    }

    fn invalid_response(&self, reason: &str) -> RegistryError {
        RegistryError::InvalidResponse { server: self.name.clone(), reason: reason.into() }
    }
}

fn accept_header() -> Vec<(HeaderName, String)> {
    let kinds =
        [manifest::OCI_INDEX, manifest::DOCKER_INDEX, manifest::OCI_MANIFEST, manifest::DOCKER_MANIFEST];
    vec![(ACCEPT, kinds.join(", "))]
}

/// `None` if the document is not an index.
fn as_index(document: &Document) -> Result<Option<Index>, ManifestError> {
    #[derive(Deserialize)]
    struct Kind {
        #[serde(default, rename = "mediaType")]
        media_type: String,
        manifests: Option<serde::de::IgnoredAny>,
    }

    let malformed = |source| ManifestError::Malformed { digest: document.digest, source };
    let kind: Kind = serde_json::from_slice(&document.bytes).map_err(malformed)?;
    let media_type = if kind.media_type.is_empty() { &document.media_type } else { &kind.media_type };
    if kind.manifests.is_none()
        && ![manifest::OCI_INDEX, manifest::DOCKER_INDEX].contains(&media_type.as_str())
    {
        return Ok(None);
    }

    serde_json::from_slice(&document.bytes).map(Some).map_err(malformed)
}

/// The scheme, host and port of a URL.
fn origin(url: &str) -> &str {
    // The third slash is the first one after `://`.
    let end = url.match_indices('/').nth(2).map_or(url.len(), |(at, _)| at);
    &url[..end]
}

/// Percent-encodes the value of a query parameter.
fn encode_query_value(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~')
        .remove(b':')
        .remove(b'/')
        .remove(b',');

    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests;
