//! A client for OCI and Docker registries. It selects the server and the manifest for each architecture.
//! Blobs are streamed to the caller, which must verify them.

mod challenge;
mod http;
mod keys;
mod pause;
mod places;
mod push;
mod redirects;
mod refusal;
mod resolver;
mod tokens;
mod way;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::reference::Reference;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, RANGE};
use hyper::{Method, Response, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::manifest::{self, Index};
use crate::{Digest, Manifest, ManifestError, platform};
pub use http::download;
use http::{Http, Payload, Tokens};
pub use keys::Key;
use places::{Place, places};
pub use places::{PlacesError, mirrors};
pub use push::{Blob, Sent};

/// The directory of this node's per-registry configuration.
pub const PLACES: &str = "/etc/skein/certs.d";

const ANSWER_MAX: u64 = 1 << 20;
const INDEX_DEPTH_MAX: usize = 4;
/// Consecutive connection failures after which a blob transfer fails.
const BREAKS: u32 = 5;
/// The base retry delay, which doubles with each failure.
const AGAIN_MS: u64 = if cfg!(test) { 1 } else { 200 };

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
    NoPusher { registry: String, path: String },
    #[error(
        "registry {registry} does not allow the logged-in user to push {path} (denied): check the image name"
    )]
    NotYours { registry: String, path: String },
    #[error("registry {registry} rejected the username and password (unauthorized)")]
    NoSuchUser { registry: String },
    #[error(
        "registry {registry} redirects to {to}, which denies anonymous access (unauthorized). Credentials never follow a \
         redirect: check the image name, or name that server in the image and log in to it"
    )]
    RedirectDenied { registry: String, to: String },
    #[error("cannot push to registry {registry}: no server in its hosts.toml has the capability \"push\"")]
    NothingPushed { registry: String },
    #[error("cannot resolve registry host {host}: {why}")]
    Unresolved { host: String, why: String },
    #[error("registry {at} is unreachable: {why}")]
    Unreachable { at: String, why: String },
    #[error("registry {at} returned {status}: {said}{}", pause::told(.pause))]
    Refused { at: String, status: StatusCode, said: String, pause: Option<Duration> },
    #[error("invalid response from registry {at}: {why}")]
    Nonsense { at: String, why: String },
    #[error("registry {registry} has no {path} for the platform of any node (linux/{platform})")]
    WrongPlatform { registry: String, path: String, platform: String },
    #[error(
        "{at} returned 403 Forbidden: {said}; check whether a proxy, a firewall or that server blocks this node"
    )]
    Blocked { at: String, said: String },
    #[error("{denial}; the registry's reason: {said}")]
    Explained { denial: Box<RegistryError>, said: String },
    #[error("{variable} in the agent's environment is not a supported proxy URL: use http://HOST:PORT")]
    Proxy { variable: &'static str },
    #[error("cannot load the registry certificates: {why}")]
    Authority { why: String },
    #[error(transparent)]
    Places(#[from] PlacesError),
    #[error("registry {registry} returned an unusable manifest: {source}")]
    Manifest { registry: String, source: ManifestError },
    #[error("{last}; its mirror was tried first: {mirror}")]
    Mirrored { mirror: Box<RegistryError>, last: Box<RegistryError> },
}

impl RegistryError {
    /// Whether any other node would get the same error.
    pub fn is_settled(&self) -> bool {
        matches!(
            self.last(),
            Self::NotFound { .. }
                | Self::Anonymous { .. }
                | Self::Unauthorized { .. }
                | Self::NoPusher { .. }
                | Self::NotYours { .. }
                | Self::NoSuchUser { .. }
                | Self::RedirectDenied { .. }
                | Self::WrongPlatform { .. }
                | Self::Manifest { .. }
                | Self::Refused { pause: Some(_), .. }
        )
    }

    /// The registry's `Retry-After` delay, if any.
    pub fn pause(&self) -> Option<Duration> {
        if let Self::Refused { pause, .. } = self.last() { *pause } else { None }
    }

    /// The underlying error from the last server, without mirror errors or explanations.
    fn last(&self) -> &RegistryError {
        if let Self::Mirrored { last, .. } | Self::Explained { denial: last, .. } = self {
            last.last()
        } else {
            self
        }
    }

    /// Whether the error may be temporary, so that a blob download should be retried.
    fn is_passing(&self) -> bool {
        matches!(self.last(), Self::Unreachable { .. } | Self::Refused { pause: None, .. })
    }

    /// Whether the status is that of an overloaded or restarting server.
    fn is_transient(&self) -> bool {
        matches!(self.last(), Self::Refused { status, pause: None, .. } if matches!(status.as_u16(), 408 | 429 | 500 | 502..=504))
    }

    fn is_denial(&self) -> bool {
        matches!(
            self.last(),
            Self::Anonymous { .. }
                | Self::Unauthorized { .. }
                | Self::NoPusher { .. }
                | Self::NotYours { .. }
        )
    }
}

/// An image's manifest for one architecture.
#[derive(Debug)]
pub struct Found {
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
    wanted: String,
    digest: Option<String>,
    servers: Vec<Server>,
    /// Whether this client is used for pushing.
    pushes: bool,
    /// Other repositories in the registry that blobs may be mounted from.
    neighbours: BTreeSet<String>,
}

/// A request that can be repeated with different credentials.
struct Question<'a> {
    method: &'a Method,
    /// The part of the URL path after the repository.
    what: &'a str,
    headers: &'a [(HeaderName, String)],
    payload: Payload<'a>,
}

struct Server {
    place: Place,
    http: Http,
    /// The credentials for this server. They are tried in order, followed by anonymous access.
    keys: Vec<Key>,
    /// The last `Authorization` value that the server accepted.
    taken: Mutex<Option<String>>,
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
    /// `configured` is the folder of `hosts.toml` files.
    pub fn new(reference: &Reference, configured: &Path, keys: &[Key]) -> Result<Registry, RegistryError> {
        Registry::of(reference, places(configured, reference.registry())?, keys)
    }

    fn of(reference: &Reference, places: Vec<Place>, keys: &[Key]) -> Result<Registry, RegistryError> {
        let name = reference.registry().to_string();
        let path = reference.path().to_string();

        let mut servers = Vec::new();
        for place in places {
            let http = Http::new(&place.tls)?;
            let whose = if place.is_mirror { place.authority() } else { &name };
            let keys = keys.iter().filter(|key| key.fits(whose, &path)).cloned().collect();
            servers.push(Server {
                place,
                http,
                keys,
                taken: Mutex::default(),
                anonymous_tokens: Mutex::default(),
            });
        }

        let digest = reference.digest().map(String::from);
        let wanted = digest.clone().unwrap_or_else(|| reference.tag().into());
        Ok(Registry { name, path, wanted, digest, servers, pushes: false, neighbours: BTreeSet::new() })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether any of the credentials are for this image.
    pub fn has_credentials(&self) -> bool {
        self.servers.iter().any(|server| !server.keys.is_empty())
    }

    /// The digest of the manifest or index that the reference currently resolves to.
    pub async fn digest(&self) -> Result<Digest, RegistryError> {
        let said =
            match self.ask(&Method::HEAD, &format!("manifests/{}", self.wanted), &accepted(), true).await {
                Ok(answer) => answer.headers().get("docker-content-digest").cloned(),
                // Only the response to a GET has a body with the reason.
                Err(error) if error.is_denial() => None,
                Err(error) => return Err(error),
            };

        match said.and_then(|digest| digest.to_str().ok()?.parse().ok()) {
            Some(digest) => Ok(digest),
            None => Ok(self.document(&self.wanted).await?.digest),
        }
    }

    /// The manifests for those of the architectures that the image's index offers, or its only manifest. Never empty.
    pub async fn find(&self, architectures: &[String]) -> Result<Vec<Found>, RegistryError> {
        let root = self.document(&self.wanted).await?;
        if self.digest.as_ref().is_some_and(|digest| *digest != root.digest.to_string()) {
            return Err(self.nonsense("the manifest does not match the requested digest"));
        }

        let mut all = Vec::new();
        for architecture in architectures {
            match self.follow(root.clone(), architecture).await? {
                Some(found) if found.index.is_none() => return Ok(vec![found]),
                found => all.extend(found),
            }
        }

        if all.is_empty() {
            let registry = self.name.clone();
            let path = self.path.clone();
            return Err(RegistryError::WrongPlatform {
                registry,
                path,
                platform: architectures.join(", linux/"),
            });
        }

        Ok(all)
    }

    /// Follows indexes to the manifest for an architecture.
    async fn follow(
        &self,
        mut document: Document,
        architecture: &str,
    ) -> Result<Option<Found>, RegistryError> {
        let mut index = None;
        let unusable = |source| RegistryError::Manifest { registry: self.name.clone(), source };
        for _ in 0..INDEX_DEPTH_MAX {
            let Some(Index { manifests }) = as_index(&document).map_err(unusable)? else {
                let manifest = Manifest::parse(&document.digest, &document.bytes).map_err(unusable)?;
                let blobs = manifest.blobs().map(|blob| (blob.digest, blob.size)).collect();
                let architecture = index.map(|_| architecture.into());
                let Document { digest: manifest, bytes: document, .. } = document;
                return Ok(Some(Found { architecture, manifest, document, index, blobs }));
            };

            let Some(&next) = platform::candidates(&manifests, architecture).first() else { return Ok(None) };
            index = index.or(Some(document.digest));
            document = self.document(&next.digest.to_string()).await?;

            if document.digest != next.digest {
                return Err(self.nonsense("the manifest does not match the digest in the index"));
            }
        }

        Err(self.nonsense("the indexes are nested too deeply"))
    }

    /// Streams a blob to `to`, resuming after connection failures. Stops early if the receiver is dropped.
    pub async fn blob(
        &self,
        digest: &Digest,
        size: u64,
        to: &mpsc::Sender<Bytes>,
        so_far: &AtomicU64,
    ) -> Result<(), RegistryError> {
        let mut got = 0;
        let mut breaks = 0;
        while got < size && !to.is_closed() {
            let before = got;
            let broke = self.blob_from((digest, size), &mut got, to, so_far).await.err();
            breaks = if got - before >= http::LEAST { 0 } else { breaks + 1 };

            match broke {
                Some(error) if error.is_passing() => {
                    if breaks >= BREAKS {
                        return Err(error);
                    }
                    tokio::time::sleep(Duration::from_millis(AGAIN_MS << breaks)).await;
                }
                Some(error) => return Err(error),
                None if breaks >= BREAKS => return Err(self.nonsense("a blob is truncated")),
                None => {}
            }
        }

        Ok(())
    }

    async fn blob_from(
        &self,
        (digest, size): (&Digest, u64),
        got: &mut u64,
        to: &mpsc::Sender<Bytes>,
        so_far: &AtomicU64,
    ) -> Result<(), RegistryError> {
        let range = (*got > 0).then(|| (RANGE, format!("bytes={got}-")));
        let answer = self.ask(&Method::GET, &format!("blobs/{digest}"), range.as_slice(), false).await?;

        // A server without range support restarts from the beginning, so skip the bytes already received.
        let mut known = if answer.status() == StatusCode::PARTIAL_CONTENT { 0 } else { *got };
        let mut body = http::Paced::new(answer.into_body(), &self.name);
        while let Some(mut bytes) = body.piece().await? {
            let skipped = known.min(bytes.len() as u64);
            known -= skipped;

            let bytes = bytes.split_off(usize::try_from(skipped).unwrap_or(usize::MAX));
            *got += bytes.len() as u64;

            if *got > size {
                return Err(self.nonsense(&format!(
                    "{digest} is larger than the {size} bytes declared in the manifest"
                )));
            }

            so_far.store(*got, Ordering::Relaxed);
            if !bytes.is_empty() && to.send(bytes).await.is_err() {
                return Ok(());
            }
        }

        Ok(())
    }

    async fn document(&self, wanted: &str) -> Result<Document, RegistryError> {
        let answer = self.ask(&Method::GET, &format!("manifests/{wanted}"), &accepted(), true).await?;
        let media_type = answer.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let media_type = media_type.unwrap_or_default().to_string();
        let bytes = http::whole(answer.into_body(), &self.name, manifest::DOCUMENT_MAX).await?;
        Ok(Document { digest: Digest::of(&bytes), bytes, media_type })
    }

    /// Retries after a short `Retry-After`, and a manifest request also after a transient error. Blob downloads have their own retries.
    async fn ask(
        &self,
        method: &Method,
        what: &str,
        headers: &[(HeaderName, String)],
        resolving: bool,
    ) -> Result<Response<Incoming>, RegistryError> {
        for attempt in 1..=pause::SAT_OUT {
            let answer = self.ask_each(method, what, headers, resolving).await;
            match answer.as_ref().err().and_then(RegistryError::pause) {
                Some(pause) if pause <= pause::SHORT => tokio::time::sleep(pause).await,
                _ if resolving && answer.as_ref().is_err_and(RegistryError::is_transient) => {
                    tokio::time::sleep(Duration::from_millis(AGAIN_MS << attempt)).await;
                }
                _ => return answer,
            }
        }

        self.ask_each(method, what, headers, resolving).await
    }

    /// Tries each server in order. If all fail, returns the last error together with the mirrors' errors.
    async fn ask_each(
        &self,
        method: &Method,
        what: &str,
        headers: &[(HeaderName, String)],
        resolving: bool,
    ) -> Result<Response<Incoming>, RegistryError> {
        let mut last = None;
        let able = |server: &&Server| server.place.pulls && (server.place.resolves || !resolving);
        for server in self.servers.iter().filter(able) {
            match self.ask_one(server, method, what, headers).await {
                Ok(answer) => return Ok(answer),
                // A mirror need not have every image, so its "not found" is not reported.
                Err(error) => match last.filter(|before| !matches!(before, RegistryError::NotFound { .. })) {
                    Some(mirror) => {
                        last = Some(RegistryError::Mirrored { mirror: Box::new(mirror), last: error.into() });
                    }
                    None => last = Some(error),
                },
            }
        }

        Err(last.unwrap_or_else(|| self.nonsense("its hosts.toml lists no server to pull from")))
    }

    async fn ask_one(
        &self,
        server: &Server,
        method: &Method,
        what: &str,
        headers: &[(HeaderName, String)],
    ) -> Result<Response<Incoming>, RegistryError> {
        let url = format!("{}/{}/{what}{}", server.place.base, self.path, self.whose(server));
        let question = Question { method, what, headers, payload: Payload::Nothing };
        self.ask_at(server, &url, &question).await
    }

    /// The `ns` query parameter that tells a mirror which upstream registry is meant.
    fn whose(&self, server: &Server) -> String {
        if server.place.is_mirror { format!("?ns={}", self.name) } else { String::new() }
    }

    async fn ask_at(
        &self,
        server: &Server,
        url: &str,
        question: &Question<'_>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let taken = server.taken.lock().clone();
        let answer = self.send(server, url, question, taken).await?;
        if answer.status() != StatusCode::UNAUTHORIZED {
            return self.checked(server, answer, question.what).await;
        }

        let Some(challenge) = challenge::of(answer.headers()) else {
            return Err(self.refusal(server, answer, question.what).await);
        };

        // A user may have several credentials for one registry. The first denial is the most specific.
        let mut denial = None;
        for key in server.keys.iter().map(Some).chain([None]) {
            let attempt = async {
                let Some(authorization) = self.authorization(server, &challenge, key).await? else {
                    return Ok(None);
                };

                let answer = self.send(server, url, question, Some(authorization.clone())).await?;
                if !matches!(answer.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                    *server.taken.lock() = Some(authorization);
                }

                self.checked(server, answer, question.what).await.map(Some)
            };

            match attempt.await {
                Ok(Some(answer)) => return Ok(answer),
                Ok(None) => {}
                Err(error) if error.is_denial() || matches!(error, RegistryError::Blocked { .. }) => {
                    denial.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }

        Err(denial.unwrap_or_else(|| self.denied(server)))
    }

    /// Turns an unsuccessful response into an error.
    async fn checked(
        &self,
        server: &Server,
        answer: Response<Incoming>,
        what: &str,
    ) -> Result<Response<Incoming>, RegistryError> {
        if answer.status().is_success() { Ok(answer) } else { Err(self.refusal(server, answer, what).await) }
    }

    fn nonsense(&self, why: &str) -> RegistryError {
        RegistryError::Nonsense { at: self.name.clone(), why: why.into() }
    }
}

fn accepted() -> Vec<(HeaderName, String)> {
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
    let said = if kind.media_type.is_empty() { &document.media_type } else { &kind.media_type };
    if kind.manifests.is_none() && ![manifest::OCI_INDEX, manifest::DOCKER_INDEX].contains(&said.as_str()) {
        return Ok(None);
    }

    serde_json::from_slice(&document.bytes).map(Some).map_err(malformed)
}

/// The scheme, host and port of a URL.
fn origin(url: &str) -> &str {
    let end = url.match_indices('/').nth(2).map_or(url.len(), |(at, _)| at);
    &url[..end]
}

/// Percent-encodes the value of a query parameter.
fn escaped(text: &str) -> String {
    let keep =
        |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b'~' | b':' | b'/' | b',');
    text.bytes().map(|b| if keep(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

#[cfg(test)]
mod tests;
