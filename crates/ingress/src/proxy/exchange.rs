//! The steps of a request once its route is known: access checks, then the backend.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use hyper::body::Body;
use hyper::header::{AUTHORIZATION, HeaderValue, LOCATION, TRANSFER_ENCODING, UPGRADE, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;

use super::BAD_REQUEST;
use super::response::{Source, local_response};
use crate::body::Upload;
use crate::cors::Cors;
use crate::filters::{HeaderFilter, HeaderFilters, RequestedUrl};
use crate::forward::{Pool, backend_request};
use crate::headers::{self, Client};
use crate::log::Entry;
use crate::origin::Origin;
use crate::rewrite::{self, Rewritten};
use crate::routes::Handler;
use crate::settings::{Protocol, REQUEST_URI, Settings};
use crate::table::Found;
use crate::upstream::Dialer;
use crate::{clock, mirror, target};

/// A client's request, or the subrequest that authenticates it.
pub struct Exchange<'a> {
    pub head: Parts,
    pub body: Upload,
    /// The host and port that it is routed by.
    pub authority: HeaderValue,
    pub origin: &'a Origin,
    pub client: &'a Arc<Client>,
    pub dialer: &'a Dialer,
    /// Applied after the client's headers have been filtered, so that `Connection` cannot remove them.
    pub trusted_headers: HeaderFilter,
}

impl Exchange<'_> {
    /// The host and port as the client sent them to the first proxy.
    pub fn requested_authority(&self) -> &HeaderValue {
        self.origin.authority.as_ref().unwrap_or(&self.authority)
    }

    /// Checks source ranges and passwords. Returns the response if the request must not go further.
    pub async fn check_access(
        &mut self,
        settings: &Settings,
        host_has_tls: bool,
    ) -> Option<Response<Source>> {
        if !settings.admits(self.origin.address) {
            return Some(local_response(StatusCode::FORBIDDEN, None));
        }

        let wants_tls = !self.origin.is_https && settings.ssl_redirect.unwrap_or(host_has_tls);
        let https_host = wants_tls.then(|| target::host(self.requested_authority()));
        if let Some((status, location)) = redirection(settings, https_host.as_deref(), &self.head.uri) {
            return Some(local_response(status, Some((LOCATION, location))));
        }

        if let Some(users) = &settings.users
            && users.admit(self.head.headers.remove(AUTHORIZATION).as_ref()).await.is_none()
        {
            let challenge = (WWW_AUTHENTICATE, users.challenge.clone());
            return Some(local_response(StatusCode::UNAUTHORIZED, Some(challenge)));
        }

        None
    }

    /// Like [`Exchange::forward`]. Errors get the CORS headers too, or a script could not see their status.
    pub async fn forward_with_cors(
        &mut self,
        cors: &Cors,
        found: &Found<'_>,
        handler: &Handler,
        entry: &mut Entry,
    ) -> Result<Response<Source>, StatusCode> {
        if let Some(headers) = cors.preflight(&self.head) {
            let mut response = Response::new(Source::Local(Bytes::new()));
            *response.headers_mut() = headers;
            return Ok(response);
        }

        let origin = cors.allowed_origin(&self.head.headers);
        let mut response = match self.forward(found, handler, entry).await {
            Err(status) if status.is_server_error() => local_response(status, None),
            outcome => outcome?,
        };

        cors.apply(origin, response.headers_mut());
        Ok(response)
    }

    /// Applies the route's filters, and sends the request to one of its backends.
    pub async fn forward(
        &mut self,
        found: &Found<'_>,
        handler: &Handler,
        entry: &mut Entry,
    ) -> Result<Response<Source>, StatusCode> {
        let settings = &*handler.settings;
        self.body.limit = settings.max_body_bytes;
        if self.body.size_hint().lower() > self.body.limit {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }

        let mut response = match self.rewrite_url(found, handler)? {
            Some(redirect) => redirect,
            None => {
                let (pool, backend_filters) = self.choose_backend(found, handler)?;
                self.rewrite_headers(settings);
                mirror::start(&handler.mirrors, &self.head, &mut self.body, found.group, self.dialer);
                backend_filters.request.apply(&mut self.head.headers);

                let mut response = self.send(pool, settings, entry).await?;
                backend_filters.response.apply(response.headers_mut());
                response
            }
        };

        settings.headers.response.apply(response.headers_mut());
        Ok(response)
    }

    /// Changes the request's path, or returns a redirect.
    fn rewrite_url(
        &mut self,
        found: &Found<'_>,
        handler: &Handler,
    ) -> Result<Option<Response<Source>>, StatusCode> {
        let matched = &found.route.path;

        if let Some(redirect) = &handler.settings.redirect {
            let requested = RequestedUrl {
                scheme: self.origin.scheme(),
                host: &target::host(self.requested_authority()),
                listener_port: self.client.port,
                uri: &self.head.uri,
            };
            let location = redirect.location(&requested, matched).ok_or(BAD_REQUEST)?;
            return Ok(Some(local_response(redirect.status, Some((LOCATION, location)))));
        }

        if let Some(change) = &handler.settings.path {
            let target = change.apply(&self.head.uri, matched).ok_or(BAD_REQUEST)?;
            self.head.uri = Uri::builder().path_and_query(target).build().map_err(|_| BAD_REQUEST)?;
        }

        if let Some(target) = &handler.rewrite {
            let request = rewrite::Request {
                uri: &self.head.uri,
                authority: self.requested_authority(),
                scheme: self.origin.scheme().as_str(),
            };

            match rewrite::apply(target, matched.pattern.as_ref(), &request).ok_or(BAD_REQUEST)? {
                Rewritten::Forward(uri) => self.head.uri = uri,
                Rewritten::Redirect(location) => {
                    return Ok(Some(local_response(StatusCode::FOUND, Some((LOCATION, location)))));
                }
            }
        }

        Ok(None)
    }

    fn choose_backend<'b>(
        &self,
        found: &Found<'b>,
        handler: &'b Handler,
    ) -> Result<(&'b Pool, &'b HeaderFilters), StatusCode> {
        let (backend, filters) = handler.split.choose()?;

        // A canary without endpoints leaves its requests to the main backend.
        if let Some(canary) = &handler.canary
            && canary.takes(&self.head.headers)
            && let Some(pool) = found.group.ready_pool(canary.backend)
        {
            return Ok((pool, filters));
        }

        Ok((found.group.open_pool(backend).ok_or(StatusCode::SERVICE_UNAVAILABLE)?, filters))
    }

    pub fn rewrite_headers(&mut self, settings: &Settings) {
        headers::rewrite_for_backend(&mut self.head, self.authority.clone(), self.origin, settings);
        settings.headers.request.apply(&mut self.head.headers);
        self.trusted_headers.apply(&mut self.head.headers);
    }

    /// Takes the request out, with the client's upgrade if that is still allowed.
    fn take_request(&mut self, protocol: Protocol) -> Option<(Request<Upload>, Option<OnUpgrade>)> {
        let (empty_head, ()) = Request::new(()).into_parts();
        let mut head = std::mem::replace(&mut self.head, empty_head);

        let upgrade = head.extensions.remove::<OnUpgrade>();
        let upgrade = if head.headers.contains_key(UPGRADE) { upgrade } else { None };

        Some((backend_request(head, std::mem::take(&mut self.body), protocol)?, upgrade))
    }

    /// Sends the request as it is, once.
    pub async fn send(
        &mut self,
        pool: &Pool,
        settings: &Settings,
        entry: &mut Entry,
    ) -> Result<Response<Source>, StatusCode> {
        let (request, upgrade) = self.take_request(pool.protocol).ok_or(BAD_REQUEST)?;
        let client = self.client;
        let address = self.origin.address;

        let mut deadline = settings.total_timeout.map(|limit| Box::pin(tokio::time::sleep(limit)));
        let (mut response, _lease) = match &mut deadline {
            None => pool.forward(request, address, settings, self.dialer, &mut entry.endpoint).await?,
            // Boxed, so that other requests do not carry a second copy of its state.
            Some(deadline) => tokio::select! {
                outcome = Box::pin(pool.forward(request, address, settings, self.dialer, &mut entry.endpoint)) => outcome?,
                () = deadline => return Err(StatusCode::GATEWAY_TIMEOUT),
            },
        };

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
            deadline,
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

/// Relays an upgraded connection. `_slot` holds the client's connection slot until it ends.
async fn tunnel(client: OnUpgrade, backend: OnUpgrade, _slot: Arc<Client>) {
    if let (Ok(client), Ok(backend)) = (client.await, backend.await) {
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
    }
}
