//! Pushes images and verifies logins. A blob is uploaded only if the registry does not have it and cannot
//! mount it from another repository.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use api::reference::Reference;
use http_client::{Payload, Redirected};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::{Method, Response, StatusCode, Uri};

use super::{
    Credential, MAX_FAILURES, RETRY_DELAY_MS, Registry, RegistryCall, RegistryError, Server, challenge,
    encode_query_value, load_hosts,
};
use crate::Digest;

/// A blob to push.
pub struct Blob<'a> {
    pub digest: Digest,
    pub size: u64,
    /// A repository in the same registry that may already have the blob, to mount it from.
    pub mount_from: Option<&'a str>,
    pub open: &'a (dyn Fn() -> io::Result<File> + Sync),
    /// The number of bytes sent so far.
    pub sent: &'a AtomicU64,
}

/// The outcome of pushing a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushOutcome {
    AlreadyExists,
    /// Mounted from this repository.
    Mounted(String),
    Uploaded,
}

impl Registry {
    /// Creates a client for the first server that accepts pushes. `mount_sources` are repositories to mount
    /// blobs from.
    pub fn for_push(
        reference: &Reference,
        config_directory: &Path,
        credentials: &[Credential],
        mount_sources: BTreeSet<String>,
    ) -> Result<Registry, RegistryError> {
        let mut hosts = load_hosts(config_directory, reference.registry())?;
        hosts.retain(|host| host.can_push);
        hosts.truncate(1);

        if hosts.is_empty() {
            return Err(RegistryError::NoPushServer { registry: reference.registry().into() });
        }

        Ok(Registry {
            is_for_push: true,
            mount_sources,
            ..Registry::with_hosts(reference, hosts, credentials)?
        })
    }

    /// The scopes to request for a token.
    pub(super) fn scopes(&self, challenge_scope: Option<&str>) -> Vec<String> {
        match challenge_scope {
            _ if self.path.is_empty() => Vec::new(),
            // Request push access even for an existence check, because an upload follows.
            _ if self.is_for_push => {
                let mount_sources = self.mount_sources.iter().map(|path| format!("repository:{path}:pull"));
                std::iter::once(format!("repository:{}:pull,push", self.path)).chain(mount_sources).collect()
            }
            None => vec![format!("repository:{}:pull", self.path)],
            Some(scope) => vec![scope.into()],
        }
    }

    /// Ensures that the registry has a blob. After a transient error, the upload restarts from the beginning.
    pub async fn push_blob(&self, blob: &Blob<'_>) -> Result<PushOutcome, RegistryError> {
        let mut failures = 0;
        loop {
            match self.push_once(blob).await {
                Err(error) if is_retryable(&error) && failures < MAX_FAILURES => {
                    failures += 1;
                    tokio::time::sleep(Duration::from_millis(RETRY_DELAY_MS << failures)).await;
                }
                result => return result,
            }
        }
    }

    async fn push_once(&self, blob: &Blob<'_>) -> Result<PushOutcome, RegistryError> {
        let subpath = format!("blobs/{}", blob.digest);
        match self.push_request(&Method::HEAD, &subpath, Payload::Empty, None).await {
            Ok(_) => return Ok(PushOutcome::AlreadyExists),
            Err(error @ (RegistryError::Unreachable { .. } | RegistryError::Unresolved { .. })) => {
                return Err(error);
            }
            // The registry may accept the upload even if it rejects the existence check.
            Err(_) => {}
        }

        // A registry that cannot mount the blob starts an upload session instead.
        let mut session = None;
        if let Some(repository) = blob.mount_from {
            let mount =
                format!("blobs/uploads/?mount={}&from={}", blob.digest, encode_query_value(repository));
            match self.push_request(&Method::POST, &mount, Payload::Empty, None).await {
                Ok(response) if response.status() == StatusCode::CREATED => {
                    return Ok(PushOutcome::Mounted(repository.into()));
                }
                response => session = response.ok(),
            }
        }

        let session = match session {
            Some(session) => session,
            None => self.push_request(&Method::POST, "blobs/uploads/", Payload::Empty, None).await?,
        };

        let server = self.server()?;
        let base: Uri = self.url(server, "").parse().map_err(|_| self.invalid_response("invalid URL"))?;
        let location = session
            .headers()
            .get(LOCATION)
            .and_then(|location| http_client::resolve_redirect(&base, location.to_str().ok()?));
        let location = location
            .ok_or_else(|| self.invalid_response("the upload response has no Location header"))?
            .to_string();

        let separator = if location.contains('?') { '&' } else { '?' };
        let url = format!("{location}{separator}digest={}", blob.digest);

        let payload = Payload::Blob { open: blob.open, size: blob.size, sent: blob.sent };
        let headers = [(CONTENT_TYPE, "application/octet-stream".to_string())];
        let call = RegistryCall { method: &Method::PUT, subpath: &subpath, headers: &headers, payload };
        self.request_with_auth(server, &url, &call).await?;

        Ok(PushOutcome::Uploaded)
    }

    /// Pushes a manifest under `digest` if given, or else under the image's tag. Its blobs must be pushed first.
    pub async fn push_manifest(
        &self,
        document: &[u8],
        media_type: &str,
        digest: Option<&Digest>,
    ) -> Result<(), RegistryError> {
        let name = digest.map_or_else(|| self.tag_or_digest.clone(), ToString::to_string);
        let subpath = format!("manifests/{name}");
        self.push_request(&Method::PUT, &subpath, Payload::Document(document), Some(media_type))
            .await
            .map(drop)
    }

    /// Verifies credentials with a registry. A registry that requires no authentication accepts any.
    pub async fn check_login(
        registry: &str,
        config_directory: &Path,
        credential: &Credential,
    ) -> Result<(), RegistryError> {
        let name = registry.to_string();
        let invalid =
            |reason: &str| RegistryError::InvalidResponse { server: name.clone(), reason: reason.into() };
        let reference =
            Reference::parse(&format!("{registry}/any")).map_err(|reason| invalid(&reason.to_string()))?;
        let mut hosts = load_hosts(config_directory, registry)?;
        hosts.retain(|host| !host.is_mirror);

        let client = Registry { path: String::new(), ..Registry::with_hosts(&reference, hosts, &[])? };
        let server = client.server()?;

        let url = format!("{}/", server.host.base);
        let send = |headers| {
            server.http.send(
                &Method::GET,
                &url,
                [server.host.headers.clone(), headers].concat(),
                &Payload::Empty,
            )
        };

        let response = send(Vec::new()).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return client.error_for_status(server, response, "").await.map(drop);
        }
        if let Some(Redirected(to)) = response.extensions().get() {
            return Err(RegistryError::RedirectDenied { registry: name.clone(), to: to.clone() });
        }

        let challenge = challenge::from_headers(response.headers())
            .ok_or_else(|| invalid("the response has no supported authentication challenge"))?;
        let to_login_error = |error: RegistryError| {
            if error.is_denial() {
                RegistryError::InvalidCredentials { registry: name.clone() }
            } else {
                error
            }
        };
        let authorization =
            client.authorization(server, &challenge, Some(credential)).await.map_err(to_login_error)?;
        let headers = authorization.map(|value| (hyper::header::AUTHORIZATION, value));
        let response = send(headers.into_iter().collect()).await?;

        client.error_for_status(server, response, "").await.map(drop).map_err(to_login_error)
    }

    fn server(&self) -> Result<&Server, RegistryError> {
        self.servers.first().ok_or_else(|| self.invalid_response("its hosts.toml lists no server"))
    }

    fn url(&self, server: &Server, subpath: &str) -> String {
        let query = self.namespace_query(server);
        let query = if subpath.contains('?') { query.replace('?', "&") } else { query };
        format!("{}/{}/{subpath}{query}", server.host.base, self.path)
    }

    async fn push_request(
        &self,
        method: &Method,
        subpath: &str,
        payload: Payload<'_>,
        content_type: Option<&str>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let headers: Vec<_> =
            content_type.map(|content_type| (CONTENT_TYPE, content_type.to_string())).into_iter().collect();
        let server = self.server()?;
        let call = RegistryCall { method, subpath, headers: &headers, payload };
        self.request_with_auth(server, &self.url(server, subpath), &call).await
    }
}

/// Whether a retry may succeed.
fn is_retryable(error: &RegistryError) -> bool {
    match error {
        RegistryError::Unreachable { .. } => true,
        RegistryError::Status { status, .. } => {
            status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
