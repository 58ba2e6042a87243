//! Authenticates to the servers that a registry redirects to. Each gets an anonymous token of its own. The
//! registry's credentials and tokens are never sent to them, or to the token services that they name.

use std::collections::BTreeSet;

use http_client::Redirected;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderName};
use hyper::{Response, StatusCode};

use super::{Registry, RegistryCall, RegistryError, Server, challenge, origin};

/// The number of other servers that may ask for a token during one request.
const MAX_CHALLENGES: usize = 4;

impl Registry {
    /// Sends a request, and answers the challenges of other servers. A 401 response in the result is always that
    /// of `server` itself, for which `authorization` is meant.
    pub(super) async fn send(
        &self,
        server: &Server,
        url: &str,
        call: &RegistryCall<'_>,
        authorization: Option<String>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let own_origin = origin(&server.host.base);

        // An upload may continue on another server.
        let mut headers: Vec<(HeaderName, String)> = call.headers.to_vec();
        if origin(url) == own_origin {
            headers.extend(server.host.headers.iter().cloned());
            headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
        }

        let mut challengers = BTreeSet::new();
        loop {
            let tokens = server.anonymous_tokens.lock().clone();
            let response = server
                .http
                .send_with_tokens(call.method, url, headers.clone(), &call.payload, &tokens)
                .await?;

            let redirected = response.extensions().get::<Redirected>();
            let responder = redirected.map_or(origin(url), |Redirected(origin)| origin).to_owned();
            if response.status() != StatusCode::UNAUTHORIZED || responder == own_origin {
                return Ok(response);
            }

            let is_first_challenge = challengers.insert(responder.clone());
            let token = if is_first_challenge && challengers.len() <= MAX_CHALLENGES {
                self.anonymous_token(server, &response).await?
            } else {
                None
            };
            let Some(token) = token else {
                return Err(RegistryError::RedirectDenied { registry: self.name.clone(), to: responder });
            };
            server.anonymous_tokens.lock().insert(responder, token);
        }
    }

    /// The `Authorization` value for a 401 response, or `None` if it takes credentials.
    async fn anonymous_token(
        &self,
        server: &Server,
        response: &Response<Incoming>,
    ) -> Result<Option<String>, RegistryError> {
        let Some(challenge) = challenge::from_headers(response.headers()) else { return Ok(None) };

        match self.authorization(server, &challenge, None).await {
            Err(error) if error.is_denial() => Ok(None),
            result => result,
        }
    }
}
