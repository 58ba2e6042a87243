//! Handles a request: routing, access checks, then the backend.

mod authenticate;
mod exchange;
mod response;

use std::net::{IpAddr, SocketAddrV4};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use api::ingress::proxies::TrustedProxies;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Version};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustls::sign::CertifiedKey;
use tokio::sync::Semaphore;

use crate::acme::CHALLENGE_PATH;
use crate::body::Upload;
use crate::entrance::{Entrance, Entrances};
use crate::filters::HeaderFilter;
use crate::headers::Client;
use crate::log::{Entry, Log};
use crate::matching::RequestKey;
use crate::routes::{BackendId, Routes};
use crate::table::{HostGroups, Table};
use crate::target;
use crate::upstream::{Dialer, Endpoints};
use authenticate::Protected;
use exchange::Exchange;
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

    pub fn set_entrances(&self, entrances: Entrances) {
        self.table_mut().entrances = entrances;
    }

    pub(crate) fn entrance_of(&self, destination: Option<SocketAddrV4>) -> Option<Entrance> {
        self.table().entrances.of(destination).cloned()
    }

    /// Whether the client's address has been released, or has changed its owner, since it connected.
    fn has_lost_entrance(&self, client: &Client) -> bool {
        client.destination.is_some()
            && self.table().entrances.of(client.destination) != Some(&client.entrance)
    }

    /// How a request would be handled, for comparing two proxies in tests.
    #[doc(hidden)]
    pub fn explain(&self, entrance: &Entrance, host: &str, port: u16, path: &str) -> String {
        let host_groups = self.table().select(host);
        let (head, ()) = Request::new(()).into_parts();

        let request = RequestKey { entrance, host, port, path, head: &head };
        let route = host_groups.find(&request).map(|found| {
            let endpoint_names = |backend: BackendId| -> Vec<Arc<str>> {
                let endpoints = found.group.ready_pool(backend).into_iter().flat_map(|pool| &pool.endpoints);
                endpoints.map(|endpoint| endpoint.name.clone()).collect()
            };
            let backends = found.route.handler.as_ref().map(|handler| {
                let canary = handler.canary.iter().map(|canary| canary.backend);
                handler
                    .split
                    .backends()
                    .chain(canary)
                    .chain(handler.auth_backend)
                    .map(endpoint_names)
                    .collect::<Vec<_>>()
            });

            format!("{} {backends:?}", found.route.owner)
        });

        let certificate = host_groups.certificate(entrance, port, host).map(|pair| pair.cert.clone());
        format!("{route:?} {} {certificate:?}", host_groups.has_tls())
    }

    /// Sets the pod blocks and own addresses of dead nodes. Requests waiting for a response from them are aborted.
    pub fn set_dead_blocks(&self, blocks: Vec<api::prefix::Ipv4Net>) {
        self.dialer.dead_blocks.send_replace(blocks);
    }

    #[cfg(test)]
    pub(crate) fn waiting_count(&self) -> usize {
        self.dialer.waiting_requests.count()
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

    pub(crate) fn certificate(
        &self,
        entrance: &Entrance,
        port: u16,
        server_name: &str,
    ) -> Option<Arc<CertifiedKey>> {
        self.table().select(server_name).certificate(entrance, port, server_name)
    }

    /// Whether the TLS handshake has selected another of a Gateway's listeners than the request's host does.
    fn is_misdirected(&self, client: &Client, host: &str, host_groups: &HostGroups<'_>) -> bool {
        let Some(server_name) = client.server_name.get().filter(|name| *name != host) else { return false };
        let Some((host_key, requested)) = host_groups.tls_listener(&client.entrance, client.port) else {
            return false;
        };

        let name_groups = self.table().select(server_name);
        let Some((name_key, connected)) = name_groups.tls_listener(&client.entrance, client.port) else {
            return false;
        };

        requested.detects_misdirection && requested.gateway == connected.gateway && host_key != name_key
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

        let body = Upload::new(body, version == Version::HTTP_2);
        let outcome = match authority {
            Some(authority) => {
                let trusted_headers = HeaderFilter::default();
                let mut exchange =
                    Exchange { head, body, authority, origin, client, dialer: &self.dialer, trusted_headers };
                self.route(&mut exchange, &mut entry).await
            }
            None => Err(BAD_REQUEST),
        };

        let mut response = outcome.unwrap_or_else(|status| {
            let should_close = [BAD_REQUEST, StatusCode::MISDIRECTED_REQUEST].contains(&status)
                && version != Version::HTTP_2;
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
        exchange: &mut Exchange<'_>,
        entry: &mut Entry,
    ) -> Result<Response<Source>, StatusCode> {
        let Exchange { head, authority, client, .. } = &*exchange;
        if client.flags.is_malformed.load(Relaxed) || head.method == Method::CONNECT {
            return Err(BAD_REQUEST);
        }

        if self.has_lost_entrance(client) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }

        let authority = authority.clone();
        let host = target::host(&authority);
        let path = target::canonical(head.uri.path()).ok_or(BAD_REQUEST)?;

        if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
            && let Some(key_authorization) = (self.challenges)(token).await
        {
            return Ok(Response::new(Source::Local(key_authorization.into())));
        }

        let host_groups = self.table().select(&host);
        let request_key =
            RequestKey { entrance: &client.entrance, host: &host, port: client.port, path: &path, head };
        let found = host_groups.find(&request_key);
        let is_for_ingress = found.as_ref().is_some_and(|found| found.route.is_from_ingress());
        if !is_for_ingress && self.is_misdirected(client, &host, &host_groups) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }

        let found = found.ok_or(StatusCode::NOT_FOUND)?;
        entry.counter = Some(found.route.counter.clone());

        let handler = found.route.handler.as_ref().map_err(|status| *status)?;
        if let Some(response) = exchange.check_access(&handler.settings, host_groups.has_tls()).await {
            return Ok(response);
        }

        let mut admission = None;
        if let Some(auth) = &handler.settings.auth {
            // Boxed, so that other requests do not carry its state.
            let protected = Protected { auth, found: &found, handler };
            let mut granted = match Box::pin(self.authenticate(exchange, protected, entry)).await {
                Ok(granted) => granted,
                Err(rejection) => return Ok(rejection),
            };

            exchange.trusted_headers = std::mem::take(&mut granted.identity);
            exchange.body.drop_trailers();
            admission = Some(granted);
        }

        let mut response = match &handler.settings.cors {
            Some(cors) => Box::pin(exchange.forward_with_cors(cors, &found, handler, entry)).await?,
            None => exchange.forward(&found, handler, entry).await?,
        };
        if let Some(admission) = admission {
            admission.set_cookies(response.status(), response.headers_mut());
        }

        Ok(response)
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proxy")
    }
}
