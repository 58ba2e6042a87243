//! Registry authentication. A token is requested with a username and password, or with the refresh token from
//! an earlier login. The refresh token is sent only to the token service that the registry names.

use http_client::Payload;
use hyper::Method;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use serde::Deserialize;

use super::challenge::Challenge;
use super::http;
use super::{Credential, MAX_RESPONSE_BYTES, Registry, RegistryError, Server, encode_query_value};

#[derive(Default, Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

impl Registry {
    /// The `Authorization` value for a challenge, or `None` if `credential` cannot satisfy it.
    pub(super) async fn authorization(
        &self,
        server: &Server,
        challenge: &Challenge,
        credential: Option<&Credential>,
    ) -> Result<Option<String>, RegistryError> {
        let Challenge::Bearer { realm, service, scope } = challenge else {
            return Ok(credential
                .filter(|credential| credential.identity().is_none())
                .map(Credential::basic_authorization));
        };
        if server.host.base.starts_with("https://") && !realm.starts_with("https://") {
            return Err(self.invalid_response("refusing to send credentials over plain HTTP"));
        }

        let scopes = self.scopes(scope.as_deref());
        let service = service.iter().map(|service| format!("service={}", encode_query_value(service)));
        let response = if let Some(identity) = credential.and_then(Credential::identity) {
            let form = [
                "grant_type=refresh_token".into(),
                "client_id=skein".into(),
                format!("refresh_token={}", encode_query_value(identity)),
                format!("scope={}", encode_query_value(&scopes.join(" "))),
            ];

            let form = form.into_iter().chain(service).collect::<Vec<_>>().join("&");
            let headers = vec![(CONTENT_TYPE, "application/x-www-form-urlencoded".into())];
            server.http.send(&Method::POST, realm, headers, &Payload::Secret(form.as_bytes())).await?
        } else {
            let scopes = scopes.iter().map(|scope| format!("scope={}", encode_query_value(scope)));
            let query = scopes.chain(service).collect::<Vec<_>>().join("&");
            let url = format!("{realm}{}{query}", if realm.contains('?') { '&' } else { '?' });
            let headers = credential
                .map(|credential| (AUTHORIZATION, credential.basic_authorization()))
                .into_iter()
                .collect();
            server.http.send(&Method::GET, &url, headers, &Payload::Empty).await?
        };

        let response = self.error_for_status(server, response, "token").await?;
        let bytes = http::read_to_end(response.into_body(), realm, MAX_RESPONSE_BYTES).await?;
        let token: Token = serde_json::from_slice(&bytes).unwrap_or_default();
        let token = token
            .token
            .or(token.access_token)
            .filter(|token| token.bytes().all(|byte| byte.is_ascii_graphic()));
        let token = token
            .ok_or_else(|| self.invalid_response(&format!("the token service {realm} returned no token")))?;

        Ok(Some(format!("Bearer {token}")))
    }
}
