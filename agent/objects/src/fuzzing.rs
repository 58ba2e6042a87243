//! Fuzz targets for tokens, the documents of identity providers, and admission policies.

mod admission;

use api::manifest::fuzzing::Target;

use crate::access::oidc::{self, configuration::Configuration};
use crate::access::tokens::claims::Claims;

pub const TARGETS: &[Target] = &[
    ("service-account-token", account_tokens, check_account_token),
    ("id-token", id_tokens, check_id_token),
    ("provider-document", provider_documents, check_provider_document),
    ("admission-cel", admission::seeds, admission::check),
];

fn account_tokens() -> Vec<Vec<u8>> {
    use base64::Engine;
    let encode = |bytes: &[u8]| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes);
    let claims = Claims::of_secret("s", &api::Object(serde_json::json!({"metadata": {"name": "a"}})));
    let payload = serde_json::to_vec(&claims).unwrap_or_default();
    vec![[&br#"{"alg":"ES256"}"#[..], &payload, &[7; 64]].map(encode).join(".").into_bytes()]
}

/// The token of a Secret is decoded without a signature check.
fn check_account_token(bytes: &[u8]) -> Result<bool, String> {
    Ok(Claims::unverified(&String::from_utf8_lossy(bytes)).map(|claims| claims.user()).is_some())
}

const PROVIDER_URL: &str = "https://login.example";
const PROVIDER_KEYS: &[u8] = br#"{"keys": [
    {"kty": "RSA", "kid": "a", "alg": "RS256", "use": "sig", "n": "AMj3", "e": "AQAB"},
    {"kty": "EC", "crv": "P-256", "x": "AAAA", "y": "AAAA"},
    {"kty": "OKP", "crv": "Ed25519", "x": "AAAA"}
]}"#;

fn id_tokens() -> Vec<Vec<u8>> {
    use base64::Engine;
    let encode = |text: &str| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(text);
    let claims = serde_json::json!({"iss": PROVIDER_URL, "aud": "skein", "exp": 9, "sub": "a"}).to_string();

    let headers = [r#"{"alg":"RS256","kid":"a"}"#, r#"{"alg":"ES256"}"#, r#"{"alg":"EdDSA"}"#];
    headers.map(|header| [header, &claims, "signature"].map(encode).join(".").into_bytes()).into()
}

/// No input has a valid signature.
fn check_id_token(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);
    let Some(token) = oidc::verify::Token::read(&text) else { return Ok(false) };

    let document = serde_json::json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{
            "issuer": {"url": PROVIDER_URL, "audiences": ["skein"]},
            "claimMappings": {"username": {"claim": "sub", "prefix": "oidc:"}},
        }],
    });
    let configuration = Configuration::from_document(&document).map_err(|error| error.to_string())?;
    let keys = oidc::keys::signing_keys(PROVIDER_KEYS).map_err(|error| error.to_string())?;

    match token.verify(&configuration.jwt[0], &keys, 0) {
        Ok(user) => Err(format!("an unsigned token authenticates {}", user.name)),
        Err(_) => Ok(true),
    }
}

fn provider_documents() -> Vec<Vec<u8>> {
    let metadata =
        serde_json::json!({"issuer": PROVIDER_URL, "jwks_uri": PROVIDER_URL, "scopes_supported": ["email"]});
    vec![metadata.to_string().into(), PROVIDER_KEYS.into()]
}

fn check_provider_document(bytes: &[u8]) -> Result<bool, String> {
    // They become arguments of the users' credential plugin.
    let scopes = oidc::keys::scopes(bytes);
    if !scopes.iter().all(|scope| scope.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')) {
        return Err(format!("the scopes {scopes:?} are not plain words"));
    }

    let Ok(keys) = oidc::keys::signing_keys(bytes) else {
        return Ok(oidc::keys::key_set_url(bytes, PROVIDER_URL).is_ok());
    };

    match oidc::keys::signing_keys(serde_json::json!({"keys": keys}).to_string().as_bytes()) {
        Ok(stored_keys) if stored_keys == keys => Ok(true),
        _ => Err("the keys change when they are stored".into()),
    }
}
