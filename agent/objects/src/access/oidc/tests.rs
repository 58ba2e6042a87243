//! Tests configurations, key sets and tokens, which are signed here with ring.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as P256, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

use super::keys::{FetchError, key_set_url, signing_keys};
use super::refresh::with_outcome;
use super::verify::LostGroups;
use super::*;

const URL: &str = "https://login.example";
const NOW_S: i64 = 1_800_000_000;

fn document() -> Value {
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{
            "issuer": {"url": URL, "audiences": ["skein"]},
            "claimValidationRules": [{"claim": "hd", "requiredValue": "example"}],
            "claimMappings": {
                "username": {"claim": "email", "prefix": "oidc:"},
                "groups": {"claim": "groups", "prefix": "oidc:"},
                "uid": {"claim": "sub"},
            },
        }],
    })
}

/// Applies a JSON merge patch, in which null removes a field.
fn patched(mut value: Value, patch: &Value) -> Value {
    let Some(fields) = patch.as_object() else { return patch.clone() };
    for (name, change) in fields {
        let old = value.as_object_mut().and_then(|old| old.remove(name));
        if !change.is_null() {
            value[name] = patched(old.unwrap_or_default(), change);
        }
    }

    value
}

fn claims(patch: &Value) -> Value {
    let claims = json!({
        "iss": URL, "aud": "skein", "exp": NOW_S + 1, "sub": "7", "email": "ann@example", "groups": ["dev"], "hd": "example",
    });
    patched(claims, patch)
}

fn unsigned(header: &Value, claims: &Value) -> String {
    [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".")
}

struct Signer {
    id: &'static str,
    pair: EcdsaKeyPair,
}

impl Signer {
    fn new(id: &'static str) -> Signer {
        let random = clock::secure_random();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&P256, &random).unwrap();
        Signer { id, pair: EcdsaKeyPair::from_pkcs8(&P256, pkcs8.as_ref(), &random).unwrap() }
    }

    fn jwk(&self) -> Value {
        // The first byte marks an uncompressed point.
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.id, "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)})
    }

    fn sign_with_header(&self, header: &Value, claims: &Value) -> String {
        let message = unsigned(header, claims);
        let signature = self.pair.sign(&clock::secure_random(), message.as_bytes()).unwrap();
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    fn sign(&self, patch: &Value) -> String {
        self.sign_with_header(&json!({"alg": "ES256", "kid": self.id}), &claims(patch))
    }
}

fn key_set(keys: &[Value]) -> Vec<Jwk> {
    signing_keys(json!({"keys": keys}).to_string().as_bytes()).unwrap()
}

fn verify(keys: &[Value], token: &str) -> Result<User, Rejection> {
    let configuration = Configuration::from_document(&document()).unwrap();
    Token::read(token).unwrap().verify(&configuration.jwt[0], &key_set(keys), NOW_S)
}

#[test]
fn every_name_from_a_token_has_the_prefix() {
    let signer = Signer::new("a");
    let user = |patch: Value| verify(&[signer.jwk()], &signer.sign(&patch)).unwrap();

    let expected = User {
        name: "oidc:ann@example".into(),
        uid: "7".into(),
        groups: vec!["oidc:dev".into()],
        ..User::default()
    };
    assert_eq!(user(json!({})), expected);
    assert_eq!(user(json!({"aud": ["other", "skein"], "groups": "dev", "nbf": NOW_S + 300})), expected);
    assert!(user(json!({"groups": null, "email_verified": true})).groups.is_empty());

    let pretender = user(json!({"email": "system:serviceaccount:a:b", "groups": ["system:masters"]}));
    assert_eq!(pretender.groups, ["oidc:system:masters"]);
    assert!(!pretender.is_admin() && pretender.as_service_account().is_none());
}

#[test]
fn wrong_claims_are_rejected() {
    let signer = Signer::new("a");
    let claim = |name: &str| Rejection::Claim(name.into());

    for (patch, expected) in [
        (json!({"iss": "https://login.example/"}), claim("iss")),
        (json!({"aud": "other"}), Rejection::Audience),
        (json!({"aud": []}), Rejection::Audience),
        (json!({"aud": null}), claim("aud")),
        (json!({"exp": NOW_S}), Rejection::Expired),
        (json!({"exp": null}), Rejection::Expired),
        (json!({"exp": "9999999999"}), Rejection::Expired),
        (json!({"nbf": NOW_S + 301}), Rejection::Early),
        (json!({"nbf": "0"}), Rejection::Early),
        (json!({"hd": "other"}), claim("hd")),
        (json!({"hd": null}), claim("hd")),
        (json!({"email_verified": false}), claim("email_verified")),
        (json!({"email_verified": "false"}), claim("email_verified")),
        (json!({"email": null}), claim("email")),
        (json!({"email": 1}), claim("email")),
        (json!({"email": "ann@example "}), claim("email")),
        (json!({"email": "a\nb"}), claim("email")),
        (json!({"email": "a".repeat(249)}), claim("email")),
        (json!({"groups": ["dev", ""]}), claim("groups")),
        (json!({"groups": [["dev"]]}), claim("groups")),
        (json!({"groups": vec!["g"; 513]}), claim("groups")),
        (json!({"sub": null}), claim("sub")),
    ] {
        assert_eq!(verify(&[signer.jwk()], &signer.sign(&patch)), Err(expected), "{patch}");
    }
}

#[test]
fn only_the_providers_key_with_its_own_algorithm_verifies() {
    let signer = Signer::new("a");
    let stranger = Signer::new("a");
    let keys = [Signer::new("0").jwk(), signer.jwk()];
    let claims = claims(&json!({}));
    let with_header = |header: Value| verify(&keys, &signer.sign_with_header(&header, &claims));

    assert!(with_header(json!({"alg": "ES256"})).is_ok(), "without an ID, every key is tried");
    for algorithm in ["ES384", "RS256", "EdDSA"] {
        assert_eq!(with_header(json!({"alg": algorithm, "kid": "a"})), Err(Rejection::Signature));
    }
    assert_eq!(with_header(json!({"alg": "ES256", "kid": "0"})), Err(Rejection::Signature));
    assert_eq!(with_header(json!({"alg": "HS256", "kid": "a"})), Err(Rejection::Header));
    assert_eq!(with_header(json!({"alg": "ES256", "crit": ["x"], "x": 1})), Err(Rejection::Header));

    let without_signature = format!("{}.", unsigned(&json!({"alg": "none"}), &claims));
    assert_eq!(verify(&keys, &without_signature), Err(Rejection::Header));

    let with_own_key = stranger.sign_with_header(&json!({"alg": "ES256", "jwk": stranger.jwk()}), &claims);
    assert_eq!(verify(&keys, &with_own_key), Err(Rejection::Signature));

    let for_other_algorithm = patched(signer.jwk(), &json!({"alg": "ES384"}));
    assert_eq!(verify(&[for_other_algorithm], &signer.sign(&json!({}))), Err(Rejection::Signature));

    assert!(Token::read(&signer.sign(&json!({"padding": "x".repeat(32 << 10)}))).is_none());
}

#[test]
fn key_set_keeps_only_public_signing_keys() {
    let [a, b] = ["a", "b"].map(|id| Signer::new(id).jwk());
    let keys = key_set(&[
        patched(b.clone(), &json!({"x5c": ["AAAA"], "d": "AAAA", "use": "sig"})),
        patched(a.clone(), &json!({"use": "enc"})),
        patched(a.clone(), &json!({"alg": "ECDH-ES"})),
        patched(a.clone(), &json!({"crv": "P-521"})),
        patched(a.clone(), &json!({"x": "?"})),
        json!({"kty": "oct", "k": "AAAA"}),
        json!(7),
        a.clone(),
    ]);
    assert_eq!(json!(keys), json!([a, b]));

    assert!(matches!(signing_keys(b"{}"), Err(FetchError::KeySet)));
    let many_keys = json!({"keys": vec![a; 33]}).to_string();
    assert!(matches!(signing_keys(many_keys.as_bytes()), Err(FetchError::TooManyKeys)));
}

#[test]
fn metadata_must_name_the_issuer_and_an_https_url() {
    let read = |issuer: &str, uri: &str| {
        key_set_url(json!({"issuer": issuer, "jwks_uri": uri}).to_string().as_bytes(), URL)
    };

    assert_eq!(read(URL, "https://keys.example/a?b").unwrap(), "https://keys.example/a?b");
    assert!(matches!(read(URL, "http://keys.example"), Err(FetchError::Metadata)));
    assert!(matches!(read("https://other.example", URL), Err(FetchError::OtherIssuer(_))));
}

#[test]
fn unsafe_and_unsupported_configurations_are_refused() {
    let username = |prefix: &str| json!({"claimMappings": {"username": {"prefix": prefix}}});
    let issuer = |patch: Value| json!({"issuer": patch});
    let key = agent_cluster::identity::pki::new_key().unwrap();

    for (patch, expected) in [
        (username(""), "jwt[0].claimMappings.username: needs a prefix with a colon"),
        (username("sys"), "needs a prefix with a colon"),
        (username("system:x:"), "reserved"),
        (username("local:"), "reserved"),
        (username(" system:"), "no spaces"),
        (json!({"claimMappings": {"groups": {"prefix": null}}}), "groups: needs a prefix"),
        (json!({"claimMappings": {"groups": {"prefix": "skein:"}}}), "reserved"),
        (json!({"claimMappings": {"groups": {"expression": "claims.roles"}}}), "unknown field `expression`"),
        (json!({"userValidationRules": []}), "unknown field `userValidationRules`"),
        (issuer(json!({"url": "http://login.example"})), "issuer.url: must start with https://"),
        (issuer(json!({"url": crate::access::tokens::claims::ISSUER})), "service account"),
        (issuer(json!({"url": format!("{URL}/.well-known/openid-configuration")})), "remove /.well-known"),
        (issuer(json!({"discoveryURL": "http://login.example"})), "issuer.discoveryURL"),
        (issuer(json!({"certificateAuthority": "/etc/ca.crt"})), "PEM text"),
        (issuer(json!({"certificateAuthority": key})), "PEM text"),
        (issuer(json!({"audiences": "skein"})), "jwt[0].issuer.audiences: invalid type"),
        (issuer(json!({"audiences": []})), "needs the client ID"),
        (issuer(json!({"audiences": ["a", "b"]})), "MatchAny"),
    ] {
        let mut document = document();
        document["jwt"][0] = patched(document["jwt"][0].take(), &patch);

        let error = Configuration::from_document(&document).unwrap_err().to_string();
        assert!(error.contains(expected), "{patch}: {error}");
    }

    // The rule for prefixes relies on this.
    assert!(api::names::problem(api::typed::User::KIND.name_form, "oidc:ann").is_some());
}

#[test]
fn empty_jwt_field_is_named() {
    let mut document = document();
    document["jwt"] = Value::Null;

    let error = Configuration::from_document(&document).unwrap_err().to_string();
    assert!(error.contains("jwt: must be a list"), "{error}");
}

#[test]
fn two_issuers_cannot_assert_the_same_names() {
    let with_second = |url: &str, username: &str, groups: &str| {
        let mut document = document();
        let mappings = json!({"username": {"prefix": username}, "groups": {"prefix": groups}});
        let second =
            patched(document["jwt"][0].clone(), &json!({"issuer": {"url": url}, "claimMappings": mappings}));
        document["jwt"].as_array_mut().unwrap().push(second);

        Configuration::from_document(&document).map_err(|error| error.to_string())
    };

    assert!(with_second("https://ci.example", "ci:", "ci:").is_ok());
    assert!(with_second(URL, "ci:", "ci:").unwrap_err().contains("listed twice"));
    assert!(with_second("https://ci.example", "oidc:ci:", "ci:").unwrap_err().contains("overlaps"));
    assert!(with_second("https://ci.example", "ci:", "oidc:").unwrap_err().contains("overlaps"));
}

#[test]
fn refresh_writes_only_changes_and_keeps_the_keys_in_an_outage() {
    let configuration = Configuration::from_document(&document()).unwrap();
    let issuer = configuration.jwt[0].issuer.clone();
    let [old, new] = ["old", "new"].map(|id| key_set(&[Signer::new(id).jwk()]));
    let fetched =
        |keys: &[Jwk]| Provider { keys: keys.to_vec(), scopes: vec!["email".into()], problem: None };
    let providers = [(URL.into(), fetched(&old))].into();
    let settings = Settings { configuration, providers };
    assert_eq!(serde_json::from_value::<Settings>(json!(settings)).unwrap(), settings);

    assert_eq!(with_outcome(settings.clone(), &issuer, &old, &Ok(fetched(&old))), None);

    let in_outage = with_outcome(settings, &issuer, &old, &Err(FetchError::Timeout)).unwrap();
    assert!(in_outage.providers[URL].keys == old && in_outage.providers[URL].problem.is_some());
    assert_eq!(with_outcome(in_outage.clone(), &issuer, &old, &Err(FetchError::KeySet)), None);

    let rotated = with_outcome(in_outage, &issuer, &old, &Ok(fetched(&new))).unwrap();
    assert_eq!(rotated.providers[URL], fetched(&new));
    assert_eq!(with_outcome(rotated.clone(), &issuer, &old, &Ok(fetched(&old))), None, "a slow fetch");

    let mut earlier_issuer = issuer;
    earlier_issuer.certificate_authority = "another".into();
    assert_eq!(with_outcome(rotated, &earlier_issuer, &new, &Ok(fetched(&old))), None);
}

#[test]
fn lost_groups_grant_nothing_and_are_reported() {
    let signer = Signer::new("a");
    let configuration = Configuration::from_document(&document()).unwrap();

    for (patch, groups, loss) in [
        (json!({"groups": []}), "", None),
        (
            json!({"groups": ["dev", "Sales ", "a\nb", "g".repeat(249)]}),
            "oidc:dev",
            Some(LostGroups::Skipped),
        ),
        (json!({"groups": null, "_claim_names": {"groups": "src1"}}), "", Some(LostGroups::Distributed)),
        (json!({"groups": null}), "", Some(LostGroups::Absent)),
    ] {
        let token = signer.sign(&patch);
        assert_eq!(verify(&[signer.jwk()], &token).unwrap().groups.join(","), groups);
        assert_eq!(Token::read(&token).unwrap().lost_groups(&configuration.jwt[0]), loss);
    }
}

#[test]
fn only_useful_scopes_are_kept() {
    assert_eq!(
        keys::scopes(br#"{"scopes_supported": ["admin", "groups", 7, "email"]}"#),
        ["email", "groups"]
    );
    assert!(keys::scopes(br#"{"scopes_supported": "email"}"#).is_empty());
}
