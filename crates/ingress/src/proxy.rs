//! Handles a request: routing, access checks, then the backend.

mod response;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use api::ingress::proxies::TrustedProxies;
use hyper::body::{Body, Incoming};
use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, HOST, HeaderValue, LOCATION, TRANSFER_ENCODING, UPGRADE,
    WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::Semaphore;

use crate::acme::CHALLENGE_PATH;
use crate::body::Upload;
use crate::headers::{self, Client};
use crate::log::{Entry, Log};
use crate::origin::Origin;
use crate::rewrite::{self, Rewritten};
use crate::routes::Routes;
use crate::settings::{Protocol, REQUEST_URI, Settings};
use crate::table::Table;
use crate::upstream::{Dialer, Endpoints};
use crate::{clock, target};
use response::{Download, Source, local_response};

const BAD_REQUEST: StatusCode = StatusCode::BAD_REQUEST;

/// Looks up the response for an ACME challenge token.
pub type Challenges =
    Box<dyn Fn(&str) -> Pin<Box<dyn Future<Output = Option<Vec<u8>>> + Send>> + Send + Sync>;

pub struct Proxy {
    table: RwLock<Table>,
    dialer: Dialer,
    challenges: Challenges,
    log: Arc<Log>,
    pub(crate) slots: Arc<Semaphore>,
}

impl Proxy {
    /// Creates a proxy without routes, limited to `clients` concurrent connections.
    pub fn new(dialer: Dialer, challenges: Challenges, clients: usize) -> Proxy {
        Proxy {
            table: Default::default(),
            dialer,
            challenges,
            log: Arc::default(),
            slots: Arc::new(Semaphore::new(clients)),
        }
    }

    /// Replaces groups of routes atomically. Each comes with its backends' endpoints, and no two may share a host.
    pub fn update(&self, removed: &[Arc<Routes>], added: Vec<(Arc<Routes>, Vec<Endpoints>)>) {
        self.table_mut().update(removed, added);
    }

    pub fn set_trusted_proxies(&self, proxies: TrustedProxies) {
        self.table_mut().proxies = proxies;
    }

    /// How a request would be handled, for comparing two proxies in tests.
    #[doc(hidden)]
    pub fn explain(&self, host: &str, path: &str) -> String {
        let host_groups = self.table().select(host);
        let route = host_groups.find(path).map(|(route, group)| {
            let pool = route.destination.as_ref().map(|(_, backend)| &group.pools[*backend].endpoints);
            (&route.owner, pool.map(|pool| pool.iter().map(|endpoint| &endpoint.name).collect::<Vec<_>>()))
        });
        format!(
            "{route:?} {} {:?}",
            host_groups.has_tls(),
            host_groups.certificate().map(|pair| pair.cert.clone())
        )
    }

    /// Sets the pod address blocks of dead nodes. Requests waiting for a response from them are aborted.
    pub fn set_dead_blocks(&self, blocks: Vec<api::prefix::Ipv4Net>) {
        self.dialer.dead_blocks.send_replace(blocks);
    }

    /// Waits for new access log lines, and returns all those since the last call.
    pub async fn take_log_lines(&self) -> Vec<u8> {
        self.log.take().await
    }

    /// Closes backend connections that have been idle for too long.
    pub fn sweep(&self) {
        let endpoints = self.table_mut().live_endpoints();
        for endpoint in &endpoints {
            endpoint.sweep();
        }
    }

    /// A trusted proxy must send the header: if it were optional, a client could send its own through the proxy.
    pub(crate) fn expects_proxy_protocol(&self, peer: IpAddr) -> bool {
        let proxies = &self.table().proxies;
        proxies.use_proxy_protocol && proxies.ranges.contains(peer)
    }

    fn table_mut(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write()
    }

    fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read()
    }

    pub(crate) async fn handle(
        &self,
        request: Request<Incoming>,
        client: &Arc<Client>,
    ) -> Response<Download> {
        let (head, body) = request.into_parts();
        let authority = target::authority(&head);
        let version = head.version;
        let is_head = head.method == Method::HEAD;

        let forwarded_origin = client.origin.forwarded(&head.headers, &self.table().proxies);
        let origin = forwarded_origin.as_ref().unwrap_or(&client.origin);
        let mut entry = Entry::begin(self.log.clone(), origin.address_text.clone(), &head, authority.clone());
        let mut response =
            self.route(head, body, authority, client, origin, &mut entry).await.unwrap_or_else(|status| {
                let should_close = status == BAD_REQUEST && version != Version::HTTP_2;
                local_response(status, should_close.then(|| (CONNECTION, HeaderValue::from_static("close"))))
            });

        if is_head && let Source::Local(text) = response.body_mut() {
            text.clear();
        }

        entry.status = response.status().as_u16();
        response.map(|source| Download { source, entry })
    }

    async fn route(
        &self,
        mut head: Parts,
        body: Incoming,
        authority: Option<HeaderValue>,
        client: &Arc<Client>,
        origin: &Origin,
        entry: &mut Entry,
    ) -> Result<Response<Source>, StatusCode> {
        let mut body = Upload::new(body, head.version == Version::HTTP_2);
        if client.flags.is_malformed.load(Relaxed) || head.method == Method::CONNECT {
            return Err(BAD_REQUEST);
        }

        let authority = authority.ok_or(BAD_REQUEST)?;
        let host = target::host(&authority);
        let path = target::canonical(head.uri.path()).ok_or(BAD_REQUEST)?;

        if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
            && let Some(key_authorization) = (self.challenges)(token).await
        {
            return Ok(Response::new(Source::Local(key_authorization.into())));
        }

        // Find the route, then check access and redirects.
        let host_groups = self.table().select(&host);
        let (route, group) = host_groups.find(&path).ok_or(StatusCode::NOT_FOUND)?;
        entry.owner = Some(route.owner.clone());

        let (settings, backend) = route.destination.as_ref().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        if !settings.admits(origin.address) {
            return Err(StatusCode::FORBIDDEN);
        }

        let wants_tls = !origin.is_https && settings.ssl_redirect.unwrap_or_else(|| host_groups.has_tls());
        let requested_authority = origin.authority.as_ref().unwrap_or(&authority);
        let https_host = wants_tls.then(|| target::host(requested_authority));
        if let Some((status, location)) = redirection(settings, https_host.as_deref(), &head.uri) {
            return Ok(local_response(status, Some((LOCATION, location))));
        }

        if let Some(users) = &settings.users
            && users.admit(head.headers.remove(AUTHORIZATION).as_ref()).await.is_none()
        {
            return Ok(local_response(
                StatusCode::UNAUTHORIZED,
                Some((WWW_AUTHENTICATE, users.challenge.clone())),
            ));
        }

        body.limit = settings.max_body_bytes;
        if body.size_hint().lower() > body.limit {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }

        if let Some(target) = &route.rewrite {
            let request =
                rewrite::Request { uri: &head.uri, authority: requested_authority, scheme: origin.scheme() };
            match rewrite::apply(target, route.pattern.as_ref(), &request).ok_or(BAD_REQUEST)? {
                Rewritten::Forward(uri) => head.uri = uri,
                Rewritten::Redirect(location) => {
                    return Ok(local_response(StatusCode::FOUND, Some((LOCATION, location))));
                }
            }
        }

        // Forward the request.
        headers::rewrite_for_backend(&mut head, authority.clone(), origin, settings);
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| head.headers.contains_key(UPGRADE));
        let pool = group
            .pools
            .get(*backend)
            .filter(|pool| !pool.endpoints.is_empty())
            .ok_or(StatusCode::SERVICE_UNAVAILABLE)?;

        let request = backend_request(head, body, pool.endpoints[0].protocol).ok_or(BAD_REQUEST)?;
        let (mut response, _lease) = pool.forward(request, settings, &self.dialer, entry).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            client.flags.is_upgraded.store(upgrade.is_some(), Relaxed);
            let upgrade = upgrade.ok_or(StatusCode::BAD_GATEWAY)?;
            clock::spawn(tunnel(upgrade, hyper::upgrade::on(&mut response), client.clone()));
        } else {
            let is_chunked = response.headers().contains_key(TRANSFER_ENCODING);
            headers::remove_hop_by_hop(response.headers_mut(), |name| is_chunked && name == "content-length");
        }

        *response.version_mut() = Version::HTTP_11;
        Ok(response.map(|body| Source::Backend {
            body,
            _lease,
            idle_timeout: settings.idle_timeout,
            timer: None,
        }))
    }
}

/// The redirect for a request, if any. `https_host` is set if the request must be redirected to HTTPS.
fn redirection(
    settings: &Settings,
    https_host: Option<&str>,
    uri: &Uri,
) -> Option<(StatusCode, HeaderValue)> {
    if let Some(host) = https_host {
        let location = format!("https://{host}{}", uri.path_and_query()?);
        return Some((StatusCode::PERMANENT_REDIRECT, location.parse().ok()?));
    }

    if let Some(target) = &settings.permanent_redirect {
        let location = target.replace(REQUEST_URI, uri.path_and_query()?.as_str());
        return Some((StatusCode::MOVED_PERMANENTLY, location.parse().ok()?));
    }

    let root = settings.app_root.as_ref()?;
    (uri.path() == "/" && root != "/").then(|| (StatusCode::FOUND, root.clone()))
}

/// Converts the request to the backend's HTTP version.
fn backend_request(mut head: Parts, body: Upload, protocol: Protocol) -> Option<Request<Upload>> {
    let mut uri = Uri::builder().path_and_query(head.uri.path_and_query()?.clone());
    if protocol.http2 {
        uri = uri
            .scheme(if protocol.tls { "https" } else { "http" })
            .authority(head.headers.remove(HOST)?.as_bytes());
    } else if !body.is_end_stream() && !head.headers.contains_key(CONTENT_LENGTH) {
        head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }

    head.uri = uri.build().ok()?;
    head.version = Version::HTTP_11;
    Some(Request::from_parts(head, body))
}

/// Relays an upgraded connection. `_slot` holds the client's connection slot until it ends.
async fn tunnel(client: OnUpgrade, backend: OnUpgrade, _slot: Arc<Client>) {
    if let (Ok(client), Ok(backend)) = (client.await, backend.await) {
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
    }
}

impl ResolvesServerCert for Proxy {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.table().select(hello.server_name().unwrap_or("")).certificate()
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proxy")
    }
}
