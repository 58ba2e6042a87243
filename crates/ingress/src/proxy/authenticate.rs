//! Sends the subrequest of forward authentication. Any failure rejects the client's request.

use api::gateway::{HTTP_PORT, HTTPS_PORT};
use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};

use super::Proxy;
use super::exchange::Exchange;
use super::response::{Source, explained_response, local_response};
use crate::auth::{Admission, AuthTarget, ForwardAuth, SUBREQUEST, Verdict};
use crate::body::Upload;
use crate::entrance::Entrance;
use crate::filters::Scheme;
use crate::log::Entry;
use crate::matching::RequestKey;
use crate::routes::Handler;
use crate::settings::Settings;
use crate::table::Found;
use crate::target;
use crate::template::Values;

/// A route that needs authentication.
pub struct Protected<'a> {
    pub auth: &'a ForwardAuth,
    pub found: &'a Found<'a>,
    pub handler: &'a Handler,
}

/// Why a subrequest got no response, as the client is told.
type Failure = &'static str;

const UNREACHABLE: Failure = "the authentication server is unavailable";
const LOOP: Failure = "the authentication server needs authentication itself";
const INVALID_URL: Failure =
    "the URL or the headers for the authentication server are invalid for this request";

impl Proxy {
    /// The error is the response for a request that is not admitted.
    #[expect(clippy::result_large_err, reason = "the caller returns the response at once")]
    pub(super) async fn authenticate(
        &self,
        request: &Exchange<'_>,
        protected: Protected<'_>,
        entry: &mut Entry,
    ) -> Result<Admission, Response<Source>> {
        let authority = request.requested_authority();
        let values = Values {
            head: &request.head,
            origin: request.origin,
            host: &target::host(authority),
            authority: authority.to_str().unwrap_or(""),
        };

        let response = self.ask(request, &protected, &values, entry).await.map_err(failure_response)?;

        match protected.auth.verdict(response.status(), response.headers(), &values) {
            Verdict::Admit(admission) => Ok(admission),
            Verdict::Reject(status, headers) => {
                let mut response = local_response(status, None);
                response.headers_mut().extend(headers);
                Err(response)
            }
            Verdict::Invalid(status) => {
                Err(failure_response(&format!("the authentication server responded with {status}")))
            }
        }
    }

    async fn ask(
        &self,
        request: &Exchange<'_>,
        protected: &Protected<'_>,
        values: &Values<'_>,
        entry: &mut Entry,
    ) -> Result<Response<Source>, Failure> {
        if request.head.headers.contains_key(&SUBREQUEST) {
            return Err(LOOP);
        }

        let subrequest = protected.auth.subrequest(values).ok_or(INVALID_URL)?;
        let mut exchange = Exchange {
            head: subrequest.head,
            body: Upload::default(),
            authority: request.authority.clone(),
            origin: request.origin,
            client: request.client,
            dialer: request.dialer,
            trusted_headers: subrequest.trusted_headers,
        };

        match &protected.auth.target {
            AuthTarget::Proxy { host, scheme } => {
                self.ask_own_route(exchange, host.as_ref(), *scheme, protected.found, entry).await
            }
            AuthTarget::Server { authority, .. } => {
                let backend = protected.handler.auth_backend.ok_or(UNREACHABLE)?;
                let pool = protected.found.group.ready_pool(backend).ok_or(UNREACHABLE)?;
                let settings = Settings { host: Some(authority.clone()), ..Settings::default() };

                exchange.rewrite_headers(&settings);
                exchange.send(pool, &settings, entry).await.map_err(|_| UNREACHABLE)
            }
        }
    }

    /// Routes a subrequest as if its client had sent it, without a connection.
    async fn ask_own_route(
        &self,
        exchange: Exchange<'_>,
        fixed_host: Option<&HeaderValue>,
        scheme: Option<Scheme>,
        protected: &Found<'_>,
        entry: &mut Entry,
    ) -> Result<Response<Source>, Failure> {
        let mut origin = exchange.origin.clone();
        origin.is_https = scheme.map_or(origin.is_https, |scheme| scheme == Scheme::Https);

        let authority = fixed_host.unwrap_or(&exchange.authority).clone();
        let host = target::host(&authority);
        let mut exchange = Exchange { origin: &origin, authority: authority.clone(), ..exchange };

        // A client that reaches a wildcard route can name any host. The routes of that host must not decide.
        let mut host_groups = self.table().select(&host);
        if fixed_host.is_none() {
            host_groups.start_at(protected.host_key);
        }

        let path = target::canonical(exchange.head.uri.path()).ok_or(INVALID_URL)?;
        let port = if origin.is_https { HTTPS_PORT } else { HTTP_PORT };
        let found = host_groups.find(&RequestKey {
            entrance: &Entrance::Shared,
            host: &host,
            port,
            path: &path,
            head: &exchange.head,
        });
        let found = found.ok_or("no route matches the URL of the authentication server")?;

        let handler = found.route.handler.as_ref().map_err(|_| UNREACHABLE)?;
        if handler.settings.auth.is_some() {
            return Err(LOOP);
        }

        // The subrequest does not leave the node, so it needs no redirect to HTTPS.
        if let Some(response) = exchange.check_access(&handler.settings, false).await {
            return Ok(response);
        }

        exchange.forward(&found, handler, entry).await.map_err(|_| UNREACHABLE)
    }
}

fn failure_response(explanation: &str) -> Response<Source> {
    explained_response(StatusCode::INTERNAL_SERVER_ERROR, explanation)
}
