//! Pushes images and verifies logins. A blob is uploaded only if the registry does not have it and cannot
//! mount it from another repository.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use api::reference::Reference;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::{Method, Response, StatusCode, Uri};

use super::http::{self, Payload, Redirected};
use super::{AGAIN_MS, BREAKS, Key, Question, Registry, RegistryError, Server, challenge, escaped, places};
use crate::Digest;

/// A blob to push.
pub struct Blob<'a> {
    pub digest: Digest,
    pub size: u64,
    /// A repository in the same registry that may already have the blob, to mount it from.
    pub perhaps_of: Option<&'a str>,
    pub open: &'a (dyn Fn() -> io::Result<File> + Sync),
    /// The number of bytes sent so far.
    pub sent: &'a AtomicU64,
}

/// The outcome of pushing a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sent {
    WasThere,
    /// Mounted from this repository.
    Mounted(String),
    Uploaded,
}

impl Registry {
    /// Creates a client for the first server that accepts pushes. `neighbours` are repositories to mount
    /// blobs from.
    pub fn to_push(
        reference: &Reference,
        configured: &Path,
        keys: &[Key],
        neighbours: BTreeSet<String>,
    ) -> Result<Registry, RegistryError> {
        let mut places = places(configured, reference.registry())?;
        places.retain(|place| place.pushes);
        places.truncate(1);

        if places.is_empty() {
            return Err(RegistryError::NothingPushed { registry: reference.registry().into() });
        }

        Ok(Registry { pushes: true, neighbours, ..Registry::of(reference, places, keys)? })
    }

    /// The scopes to request for a token.
    pub(super) fn scopes(&self, challenged: Option<&str>) -> Vec<String> {
        match challenged {
            _ if self.path.is_empty() => Vec::new(),
            // Request push access even for an existence check, because an upload follows.
            _ if self.pushes => {
                let neighbours = self.neighbours.iter().map(|path| format!("repository:{path}:pull"));
                std::iter::once(format!("repository:{}:pull,push", self.path)).chain(neighbours).collect()
            }
            None => vec![format!("repository:{}:pull", self.path)],
            Some(scope) => vec![scope.into()],
        }
    }

    /// Ensures that the registry has a blob. After a transient error, the upload restarts from the beginning.
    pub async fn push_blob(&self, blob: &Blob<'_>) -> Result<Sent, RegistryError> {
        let mut breaks = 0;
        loop {
            match self.push_once(blob).await {
                Err(error) if is_passing(&error) && breaks < BREAKS => {
                    breaks += 1;
                    tokio::time::sleep(Duration::from_millis(AGAIN_MS << breaks)).await;
                }
                done => return done,
            }
        }
    }

    async fn push_once(&self, blob: &Blob<'_>) -> Result<Sent, RegistryError> {
        let what = format!("blobs/{}", blob.digest);
        match self.tell(&Method::HEAD, &what, Payload::Nothing, None).await {
            Ok(_) => return Ok(Sent::WasThere),
            Err(error @ (RegistryError::Unreachable { .. } | RegistryError::Unresolved { .. })) => {
                return Err(error);
            }
            // The registry may accept the upload even if it rejects the existence check.
            Err(_) => {}
        }

        let mut begun = None;
        if let Some(other) = blob.perhaps_of {
            let mount = format!("blobs/uploads/?mount={}&from={}", blob.digest, escaped(other));
            match self.tell(&Method::POST, &mount, Payload::Nothing, None).await {
                Ok(answer) if answer.status() == StatusCode::CREATED => {
                    return Ok(Sent::Mounted(other.into()));
                }
                answer => begun = answer.ok(),
            }
        }

        let begun = match begun {
            Some(begun) => begun,
            None => self.tell(&Method::POST, "blobs/uploads/", Payload::Nothing, None).await?,
        };
        let server = self.server()?;

        let at: Uri = self.url(server, "").parse().map_err(|_| self.nonsense("invalid URL"))?;
        let place = begun.headers().get(LOCATION).and_then(|place| http::follow(&at, place.to_str().ok()?));
        let place =
            place.ok_or_else(|| self.nonsense("the upload response has no Location header"))?.to_string();
        let separator = if place.contains('?') { '&' } else { '?' };
        let url = format!("{place}{separator}digest={}", blob.digest);

        let payload = Payload::Blob { open: blob.open, size: blob.size, sent: blob.sent };
        let headers = [(CONTENT_TYPE, "application/octet-stream".to_string())];
        let question = Question { method: &Method::PUT, what: &what, headers: &headers, payload };
        self.ask_at(server, &url, &question).await?;

        Ok(Sent::Uploaded)
    }

    /// Pushes a manifest under `digest` if given, or else under the image's tag. Its blobs must be pushed first.
    pub async fn push_manifest(
        &self,
        document: &[u8],
        media_type: &str,
        digest: Option<&Digest>,
    ) -> Result<(), RegistryError> {
        let name = digest.map_or_else(|| self.wanted.clone(), ToString::to_string);
        let what = format!("manifests/{name}");
        self.tell(&Method::PUT, &what, Payload::Document(document), Some(media_type)).await.map(drop)
    }

    /// Verifies credentials with a registry. A registry that requires no authentication accepts any.
    pub async fn check_user(registry: &str, configured: &Path, key: &Key) -> Result<(), RegistryError> {
        let name = registry.to_string();
        let nonsense = |why: &str| RegistryError::Nonsense { at: name.clone(), why: why.into() };
        let reference =
            Reference::parse(&format!("{registry}/any")).map_err(|why| nonsense(&why.to_string()))?;
        let mut places = places(configured, registry)?;
        places.retain(|place| !place.is_mirror);

        let all = Registry { path: String::new(), ..Registry::of(&reference, places, &[])? };
        let server = all.server()?;

        let url = format!("{}/", server.place.base);
        let send = |headers| {
            server.http.send(
                &Method::GET,
                &url,
                [server.place.headers.clone(), headers].concat(),
                &Payload::Nothing,
            )
        };

        let answer = send(Vec::new()).await?;
        if answer.status() != StatusCode::UNAUTHORIZED {
            return all.checked(server, answer, "").await.map(drop);
        }
        if let Some(Redirected(to)) = answer.extensions().get() {
            return Err(RegistryError::RedirectDenied { registry: name.clone(), to: to.clone() });
        }

        let challenge = challenge::of(answer.headers())
            .ok_or_else(|| nonsense("the response has no supported authentication challenge"))?;
        let refused = |error: RegistryError| {
            if error.is_denial() { RegistryError::NoSuchUser { registry: name.clone() } } else { error }
        };
        let authorization = all.authorization(server, &challenge, Some(key)).await.map_err(refused)?;
        let headers = authorization.map(|value| (hyper::header::AUTHORIZATION, value));
        let answer = send(headers.into_iter().collect()).await?;

        all.checked(server, answer, "").await.map(drop).map_err(refused)
    }

    fn server(&self) -> Result<&Server, RegistryError> {
        self.servers.first().ok_or_else(|| self.nonsense("its hosts.toml lists no server"))
    }

    fn url(&self, server: &Server, what: &str) -> String {
        let whose = self.whose(server);
        let whose = if what.contains('?') { whose.replace('?', "&") } else { whose };
        format!("{}/{}/{what}{whose}", server.place.base, self.path)
    }

    async fn tell(
        &self,
        method: &Method,
        what: &str,
        payload: Payload<'_>,
        kind: Option<&str>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let headers: Vec<_> = kind.map(|kind| (CONTENT_TYPE, kind.to_string())).into_iter().collect();
        let server = self.server()?;
        let question = Question { method, what, headers: &headers, payload };
        self.ask_at(server, &self.url(server, what), &question).await
    }
}

/// Whether a retry may succeed.
fn is_passing(error: &RegistryError) -> bool {
    match error {
        RegistryError::Unreachable { .. } => true,
        RegistryError::Refused { status, .. } => {
            status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
