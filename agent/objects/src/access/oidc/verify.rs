//! Decides whether an ID token is valid, and which user it stands for. This module does no I/O.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, KeyAlgorithm};
use jsonwebtoken::{Algorithm, DecodingKey, Header, Validation};
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use super::configuration::{Authenticator, PrefixedClaim};
use super::crypto;
use crate::access::User;
use crate::access::credentials::MAX_NAME_BYTES;

const MAX_TOKEN_BYTES: usize = 32 << 10;
const MAX_GROUPS: usize = 512;
/// How far the provider's clock may be ahead. Expiry has no such tolerance.
const NOT_BEFORE_LEEWAY_S: f64 = 300.0;

/// Why a token of a configured provider is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the token's header is malformed, or names an unsupported algorithm")]
    Header,
    #[error("the token was not signed with any of the provider's keys")]
    Signature,
    #[error("the token has expired, or has no expiry")]
    Expired,
    #[error("the token is not valid yet")]
    Early,
    #[error("the token is for another audience")]
    Audience,
    #[error("the token's claim {0:?} is missing, or has a value that is not allowed")]
    Claim(String),
    #[error("the token's key is unknown, and this node has no leader to ask: see 'skein cluster status'")]
    Unconfirmed,
}

impl Rejection {
    /// For an administrator. It names only claims of the configuration or the standard, and no values.
    pub fn with_advice(&self) -> String {
        let advice = match self {
            Rejection::Header => "let the provider sign with RS256, PS256, ES256 or EdDSA",
            Rejection::Early => "check the provider's clock",
            Rejection::Audience => "list the client ID in issuer.audiences",
            Rejection::Claim(claim) if claim == "email_verified" => {
                "let the provider verify addresses, or take the username from another claim"
            }
            Rejection::Claim(_) => "check the client's scopes, and what the provider puts in the ID token",
            Rejection::Signature | Rejection::Expired | Rejection::Unconfirmed => return self.to_string(),
        };

        format!("{self}: {advice}")
    }
}

/// Why the user of a valid token may lack groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LostGroups {
    #[error(
        "a group was skipped, because its name is too long or has surrounding spaces or control characters: rename it"
    )]
    Skipped,
    #[error(
        "the token has _claim_names instead of groups, so the user has none: let the provider send fewer groups"
    )]
    Distributed,
    #[error(
        "the token lacks the claim for groups: if the user has any, let the provider put them in the ID token"
    )]
    Absent,
}

/// A token whose claims are not trustworthy yet.
pub struct Token<'a> {
    text: &'a str,
    issuer: String,
    claims: Map<String, Value>,
}

impl<'a> Token<'a> {
    /// `None` unless it is a JWT with an issuer.
    pub fn read(text: &'a str) -> Option<Token<'a>> {
        if text.len() > MAX_TOKEN_BYTES {
            return None;
        }

        let claims: Map<String, Value> = jsonwebtoken::dangerous::insecure_decode_claims(text).ok()?;
        let issuer = claims.get("iss")?.as_str()?.into();
        Some(Token { text, issuer, claims })
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    pub fn verify(&self, authenticator: &Authenticator, keys: &[Jwk], now_s: i64) -> Result<User, Rejection> {
        let header = jsonwebtoken::decode_header(self.text).map_err(|_| Rejection::Header)?;
        if !crypto::supports(header.alg) {
            return Err(Rejection::Header);
        }

        // Before the signature, so that an old token of a retired key causes no refresh.
        self.check_lifetime(now_s as f64)?;
        self.check_signature(&header, authenticator, keys)?;

        for rule in &authenticator.claim_validation_rules {
            if self.claims.get(&rule.claim).and_then(Value::as_str) != Some(&rule.required_value) {
                return Err(Rejection::Claim(rule.claim.clone()));
            }
        }

        self.user(authenticator)
    }

    /// The library would use this machine's clock, which may be wrong.
    fn check_lifetime(&self, now_s: f64) -> Result<(), Rejection> {
        if self.claims.get("exp").and_then(Value::as_f64).is_none_or(|expires_s| expires_s <= now_s) {
            return Err(Rejection::Expired);
        }

        let has_begun =
            |time: &Value| time.as_f64().is_some_and(|from_s| from_s <= now_s + NOT_BEFORE_LEEWAY_S);
        if self.claims.get("nbf").is_none_or(has_begun) { Ok(()) } else { Err(Rejection::Early) }
    }

    /// Also checks the issuer and the audience. A key or a key's URL in the header is never used.
    fn check_signature(
        &self,
        header: &Header,
        authenticator: &Authenticator,
        keys: &[Jwk],
    ) -> Result<(), Rejection> {
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["iss", "aud"]);
        validation.set_issuer(&[&authenticator.issuer.url]);
        validation.set_audience(&authenticator.issuer.audiences);
        validation.validate_exp = false;

        crypto::install();
        for key in keys.iter().filter_map(|key| candidate(key, header.alg, header.kid.as_deref())) {
            let Err(error) = jsonwebtoken::decode::<IgnoredAny>(self.text, &key, &validation) else {
                return Ok(());
            };

            match error.into_kind() {
                ErrorKind::InvalidSignature => {}
                ErrorKind::InvalidAudience => return Err(Rejection::Audience),
                ErrorKind::InvalidIssuer => return Err(Rejection::Claim("iss".into())),
                ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
                    return Err(Rejection::Claim(claim));
                }
                _ => return Err(Rejection::Header),
            }
        }

        Err(Rejection::Signature)
    }

    fn user(&self, authenticator: &Authenticator) -> Result<User, Rejection> {
        let mappings = &authenticator.claim_mappings;
        let mut user = User::default();

        let username = &mappings.username;
        user.name = name(&username.claim, &username.prefix, self.claim(&username.claim))?;

        // At some providers, anyone can enter any address.
        if username.claim == "email" && self.claims.get("email_verified").is_some_and(|value| *value != true)
        {
            return Err(Rejection::Claim("email_verified".into()));
        }

        if let Some(groups) = &mappings.groups {
            user.groups = self.groups(groups)?;
        }
        if let Some(uid) = &mappings.uid {
            user.uid = name(&uid.claim, "", self.claim(&uid.claim))?;
        }

        Ok(user)
    }

    fn groups(&self, mapping: &PrefixedClaim) -> Result<Vec<String>, Rejection> {
        let values = self.values(&mapping.claim);
        if values.len() > MAX_GROUPS {
            return Err(Rejection::Claim(mapping.claim.clone()));
        }

        let kept = values.iter().filter(|value| !is_skipped_group(mapping, value));
        kept.map(|value| name(&mapping.claim, &mapping.prefix, value)).collect()
    }

    /// For a token that has been verified.
    pub fn lost_groups(&self, authenticator: &Authenticator) -> Option<LostGroups> {
        let mapping = authenticator.claim_mappings.groups.as_ref()?;
        if self.claim(&mapping.claim).is_null() {
            let is_distributed = self.claim("_claim_names").get(&mapping.claim).is_some();
            return Some(if is_distributed { LostGroups::Distributed } else { LostGroups::Absent });
        }

        let has_skipped = self.values(&mapping.claim).iter().any(|value| is_skipped_group(mapping, value));
        has_skipped.then_some(LostGroups::Skipped)
    }

    /// A claim that is a list or a single value.
    fn values(&self, name: &str) -> &[Value] {
        match self.claim(name) {
            Value::Null => &[],
            Value::Array(values) => values,
            value => std::slice::from_ref(value),
        }
    }

    fn claim(&self, name: &str) -> &Value {
        self.claims.get(name).unwrap_or(&Value::Null)
    }
}

/// The key, if a token with this algorithm and key ID may have been signed with it.
fn candidate(key: &Jwk, algorithm: Algorithm, key_id: Option<&str>) -> Option<DecodingKey> {
    let has_id = key_id.is_none() || key.common.key_id.as_deref() == key_id;
    let allows_algorithm =
        key.common.key_algorithm.is_none_or(|named| named == KeyAlgorithm::from(algorithm));
    if !has_id || !allows_algorithm {
        return None;
    }

    DecodingKey::from_jwk(key).ok().filter(|key| key.family() == algorithm.family())
}

/// A group with an unusable name is left out, never trimmed into another. What is no name at all is still an error.
fn is_skipped_group(mapping: &PrefixedClaim, value: &Value) -> bool {
    value.as_str().is_some_and(|text| !text.is_empty())
        && name(&mapping.claim, &mapping.prefix, value).is_err()
}

/// Names reach extension servers in HTTP headers, which would lose surrounding spaces and so yield another name.
fn name(claim: &str, prefix: &str, value: &Value) -> Result<String, Rejection> {
    let text = value.as_str().unwrap_or("");
    let is_valid = !text.is_empty()
        && prefix.len() + text.len() <= MAX_NAME_BYTES
        && text.trim() == text
        && !text.contains(char::is_control);

    if is_valid { Ok(format!("{prefix}{text}")) } else { Err(Rejection::Claim(claim.into())) }
}
