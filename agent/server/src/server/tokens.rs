//! Tokens in HTTP: bearer authentication and TokenReview, and the TokenRequests and issuer discovery of service accounts.

use agent_cluster::clock;
use agent_cluster::keyring::Ring;
use agent_cluster::keyring::token_key::ALGORITHM;
use agent_objects::access::oidc::{self, Oidc};
use agent_objects::access::tokens::Tokens;
use agent_objects::access::tokens::claims::{Claims, ISSUER, Reference};
use agent_objects::access::tokens::issue::{self, BoundKind, TokenSpec};
use agent_objects::access::tokens::verify::Rejection;
use agent_objects::access::{AUTHENTICATED, User};
use agent_objects::objects::{self, FieldValidation, Freshness, Objects};
use api::document::Document;
use api::errors::ApiError;
use api::kinds::{Kind, TOKEN_REQUEST};
use api::service_accounts::DEFAULT_LIFETIME_S;
use api::typed::{BoundObjectReference, TokenRequest, TokenReview};
use api::{Object, duration};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, SEC_WEBSOCKET_PROTOCOL};
use hyper::{Method, Request};
use jiff::SignedDuration;
use serde_json::json;
use tracing::debug;

use super::http::{self, HttpResponse, Reply};
use super::path::Resource;
use super::resources;

/// Browsers cannot set headers on a WebSocket, so they append the token to this subprotocol, in base64.
const TOKEN_SUBPROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// The user of the connection if there is one, and otherwise that of the bearer token. Removes the token from the
/// request, so that a proxy does not pass it on.
pub async fn authenticate(
    tokens: &Tokens,
    oidc: &Oidc,
    connection_user: Option<User>,
    headers: &mut HeaderMap,
) -> Result<User, ApiError> {
    let header = headers.remove(AUTHORIZATION);
    let subprotocol = take_subprotocol(headers);

    if let Some(user) = connection_user {
        return Ok(user);
    }

    let token =
        header.as_ref().and_then(bearer_token).or(subprotocol.as_deref()).ok_or(ApiError::Unauthorized)?;
    match identify(tokens, oidc, token, vec![ISSUER.into()]).await {
        Ok((user, _)) => Ok(user),
        Err(refusal) if refusal.is_unconfirmed() => Err(ApiError::Unavailable(refusal.to_string())),
        Err(refusal) => {
            debug!(%refusal, "rejected a token");
            Err(ApiError::Unauthorized)
        }
    }
}

/// Why a token identifies nobody.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error(transparent)]
    ServiceAccount(#[from] Rejection),
    #[error(transparent)]
    Provider(#[from] oidc::verify::Rejection),
}

impl Refusal {
    /// Whether another node may accept the token.
    fn is_unconfirmed(&self) -> bool {
        matches!(
            self,
            Refusal::ServiceAccount(Rejection::Unconfirmed)
                | Refusal::Provider(oidc::verify::Rejection::Unconfirmed)
        )
    }
}

/// The user of a token, and those of the audiences for which it is valid.
async fn identify(
    tokens: &Tokens,
    oidc: &Oidc,
    token: &str,
    mut audiences: Vec<String>,
) -> Result<(User, Vec<String>), Refusal> {
    let user = if let Some(result) = oidc.verify(token).await {
        // A provider's token is for the API alone.
        audiences.retain(|audience| audience == ISSUER);
        result?
    } else {
        let verified_token = tokens.verify(token).await?;
        audiences.retain(|audience| verified_token.is_for(audience));
        verified_token.user.clone()
    };

    if audiences.is_empty() { Err(Rejection::Audience.into()) } else { Ok((user, audiences)) }
}

fn bearer_token(header: &HeaderValue) -> Option<&str> {
    let (scheme, token) = str::from_utf8(header.as_bytes()).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn subprotocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(SEC_WEBSOCKET_PROTOCOL).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Whether a WebSocket request carries a token, valid or not.
pub fn is_in_subprotocol(headers: &HeaderMap) -> bool {
    subprotocols(headers).any(|name| name.starts_with(TOKEN_SUBPROTOCOL_PREFIX))
}

fn take_subprotocol(headers: &mut HeaderMap) -> Option<String> {
    let encoded_token = subprotocols(headers).find_map(|name| name.strip_prefix(TOKEN_SUBPROTOCOL_PREFIX))?;
    let token = URL_SAFE_NO_PAD.decode(encoded_token).ok().and_then(|bytes| String::from_utf8(bytes).ok());

    let other_protocols: Vec<&str> =
        subprotocols(headers).filter(|name| !name.starts_with(TOKEN_SUBPROTOCOL_PREFIX)).collect();
    match HeaderValue::from_str(&other_protocols.join(", "))
        .ok()
        .filter(|other_protocols| !other_protocols.is_empty())
    {
        Some(other_protocols) => headers.insert(SEC_WEBSOCKET_PROTOCOL, other_protocols),
        None => headers.remove(SEC_WEBSOCKET_PROTOCOL),
    };
    token
}

async fn read_object(
    kind: &Kind,
    validation: FieldValidation,
    request: Request<Incoming>,
) -> Result<(Object, Vec<String>), ApiError> {
    let media_type = http::content_type(&request);
    objects::decoded(kind, Document::from_body(&media_type, &http::body(request).await?)?, validation)
}

/// Handles a TokenRequest, the `token` subresource of a service account.
pub async fn request(objects: &Objects, resource: &Resource, request: Request<Incoming>) -> Reply {
    let options = super::write_options::WriteRequest::from_request(objects, resource, &request)?.options;
    let (mut body, warnings) = read_object(&TOKEN_REQUEST, options.field_validation, request).await?;
    let spec = token_spec(resource, &body)?;

    let operation = api::webhooks::Operation::Create;
    super::connect::run_webhooks(objects, resource, operation, body.0.clone(), options.dry_run).await?;

    let view = objects.view(Freshness::Linearizable).await?;
    let now = clock::agreed();

    // Nothing is stored, so a dry run is no different.
    let token = issue::issue(&objects.keys, &view, &spec).await?;

    let claims = Claims::unverified(&token);
    if let (Some(caller), Some(id)) = (&objects.caller, claims.as_ref().and_then(Claims::credential_id)) {
        caller.notes().annotations.insert("authentication.kubernetes.io/issued-credential-id".into(), id);
    }

    let mut edit = TokenRequest::edit(&mut body);
    edit.metadata().name().set(&spec.account);
    edit.metadata().namespace().set(&spec.namespace);
    edit.metadata().uid().set(&claims.map(|claims| claims.user().uid).unwrap_or_default());
    edit.metadata().creation_timestamp().set(&duration::rfc3339(now));
    edit.spec().audiences().set_json(spec.audiences);
    edit.spec().expiration_seconds().set(spec.lifetime_s);

    // Kubernetes shows an absent reference as null.
    edit.spec().bound_object_ref().json_mut();

    let expires = duration::rfc3339(now + SignedDuration::from_secs(spec.lifetime_s));
    body.set(&["status"], json!({"token": token, "expirationTimestamp": expires}));
    Ok(http::with_warnings(http::json(201, &body.0), &warnings))
}

fn token_spec(resource: &Resource, body: &Object) -> Result<TokenSpec, ApiError> {
    let target = resources::target(resource, resource.name.as_deref().unwrap_or_default());
    let differs = |body_value: &str, path_value: &str| !body_value.is_empty() && body_value != path_value;
    if differs(body.name(), target.name) || differs(body.namespace(), target.namespace) {
        let why = "the name and namespace of a TokenRequest must be those of its service account";
        return Err(ApiError::BadRequest(why.into()));
    }

    let spec = TokenRequest::of(body).spec();
    Ok(TokenSpec {
        namespace: target.namespace.into(),
        account: target.name.into(),
        audiences: audiences_or_default(spec.audiences()),
        lifetime_s: spec.expiration_seconds().unwrap_or(DEFAULT_LIFETIME_S),
        bound_to: Some(spec.bound_object_ref()).filter(|object| object.exists()).map(bound_to).transpose()?,
    })
}

fn bound_to(object: BoundObjectReference<'_>) -> Result<(BoundKind, Reference), ApiError> {
    let mut kinds = [BoundKind::Pod, BoundKind::Secret, BoundKind::Node].into_iter();
    match kinds.find(|kind| kind.kind().kind == object.kind() && !object.api_version().contains('/')) {
        Some(kind) => Ok((kind, Reference { name: object.name().into(), uid: object.uid().into() })),
        None => Err(ApiError::BadRequest(format!(
            "cannot bind a token to a {:?} of {:?}: use a Pod, Secret or Node of \"v1\"",
            object.kind(),
            object.api_version()
        ))),
    }
}

/// The given audiences, or the API's if there are none.
fn audiences_or_default<'a>(audiences: impl Iterator<Item = &'a str>) -> Vec<String> {
    let audiences: Vec<String> = audiences.map(String::from).collect();
    if audiences.is_empty() { vec![ISSUER.into()] } else { audiences }
}

/// Handles a TokenReview.
pub async fn review(tokens: &Tokens, oidc: &Oidc, kind: &Kind, request: Request<Incoming>) -> Reply {
    if request.method() != Method::POST {
        return http::refuse(request, ApiError::MethodNotAllowed).await;
    }

    let (mut review, _) = read_object(kind, FieldValidation::Ignore, request).await?;
    let spec = TokenReview::of(&review).spec();
    if spec.token().is_empty() {
        return Err(ApiError::BadRequest("a TokenReview requires spec.token".into()));
    }

    let status = match identify(tokens, oidc, spec.token(), audiences_or_default(spec.audiences())).await {
        Ok((user, audiences)) => {
            let user = user.with_group(AUTHENTICATED).info();
            json!({"authenticated": true, "user": user, "audiences": audiences})
        }
        Err(error) if error.is_unconfirmed() => return Err(ApiError::Unavailable(error.to_string())),
        Err(error) => json!({"user": {}, "error": error.to_string()}),
    };

    review.set(&["status"], status);
    Ok(http::json(201, &review.0))
}

/// `/.well-known/openid-configuration`.
pub fn issuer() -> HttpResponse {
    let document = json!({
        "issuer": ISSUER, "jwks_uri": format!("{ISSUER}/openid/v1/jwks"), "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": [ALGORITHM],
    });
    http::json(200, &document)
}

/// `/openid/v1/jwks`.
pub async fn keys(objects: &Objects) -> Reply {
    let ring = Ring::from_view(&objects.view(Freshness::Any).await?);
    let keys: Vec<_> = ring.iter().flat_map(Ring::accepted_token_keys).map(|key| key.jwk()).collect();
    Ok(http::text(200, "application/jwk-set+json", json!({"keys": keys}).to_string().into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_taken_out_of_the_subprotocols() {
        let mut headers = HeaderMap::new();
        for value in
            [format!("v5.channel.k8s.io, {TOKEN_SUBPROTOCOL_PREFIX}YS5i"), "v4.channel.k8s.io".into()]
        {
            headers.append(SEC_WEBSOCKET_PROTOCOL, value.parse().unwrap());
        }

        assert!(is_in_subprotocol(&headers));
        assert_eq!(take_subprotocol(&mut headers).as_deref(), Some("a.b"));
        assert_eq!(subprotocols(&headers).collect::<Vec<_>>(), ["v5.channel.k8s.io", "v4.channel.k8s.io"]);
        assert_eq!(take_subprotocol(&mut headers), None);
    }
}
