//! Registry credentials in the format of `docker login` and pull secrets, and matching them to a registry.
//! They must never be logged or displayed.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

/// A username and password, and the registry that they apply to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// A registry, optionally with a path prefix. `*` is a wildcard within one label of the host name.
    #[serde(rename = "place")]
    scope: String,
    user: String,
    password: String,
    /// An identity token, which some logins store instead of a password. It is used only to request access tokens.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    identity: String,
    /// For a node's login, in place of a scope: the base URLs of the only servers that get it.
    #[serde(skip)]
    base_urls: Vec<String>,
}

#[derive(Deserialize)]
struct Config {
    #[serde(default)]
    auths: BTreeMap<String, Entry>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
    #[serde(default)]
    auth: String,
    #[serde(default)]
    identitytoken: String,
}

/// The username with which a credential helper marks the password as an identity token.
pub(super) const TOKEN_USER: &str = "<token>";
/// A shorter secret may be part of an ordinary word, where a gap would reveal it.
const MIN_REDACTED_BYTES: usize = 6;

impl Credential {
    pub(super) fn for_servers(base_urls: &[String], user: &str, secret: &str) -> Credential {
        let (password, identity) = if user == TOKEN_USER { ("", secret) } else { (secret, "") };
        Credential {
            scope: String::new(),
            base_urls: base_urls.to_vec(),
            user: user.into(),
            password: password.into(),
            identity: identity.into(),
        }
    }

    /// Parses a `config.json`, as stored in a Secret of type `kubernetes.io/dockerconfigjson`.
    pub fn from_docker_config(json: &[u8]) -> Result<Vec<Credential>, serde_json::Error> {
        Ok(credentials(serde_json::from_slice::<Config>(json)?.auths))
    }

    /// Parses the legacy `.dockercfg` format.
    pub fn from_dockercfg(json: &[u8]) -> Result<Vec<Credential>, serde_json::Error> {
        Ok(credentials(serde_json::from_slice(json)?))
    }

    /// The `Authorization` header value for Basic authentication.
    pub fn basic_authorization(&self) -> String {
        format!("Basic {}", STANDARD.encode(format!("{}:{}", self.user, self.password)))
    }

    /// Removes the secrets from the message of a server that quotes its request.
    pub(super) fn redact(&self, message: String) -> String {
        let authorization = self.basic_authorization();
        let secrets =
            [authorization.trim_start_matches("Basic "), self.password.as_str(), self.identity.as_str()];

        secrets
            .into_iter()
            .filter(|secret| secret.len() >= MIN_REDACTED_BYTES)
            .fold(message, |message, secret| message.replace(secret, "[redacted]"))
    }

    pub(super) fn identity(&self) -> Option<&str> {
        (!self.identity.is_empty()).then_some(&self.identity)
    }

    pub(super) fn is_for_server(&self, base_url: &str) -> bool {
        self.base_urls.iter().any(|url| url == base_url)
    }

    /// Whether the credentials apply to this registry and repository path.
    pub fn applies_to(&self, registry: &str, path: &str) -> bool {
        let (host, prefix) = self.scope.split_once('/').unwrap_or((&self.scope, ""));
        let patterns = host.split(['.', ':']);
        let parts = registry.split(['.', ':']);
        let is_host = patterns.clone().count() == parts.clone().count()
            && patterns.zip(parts).all(|(pattern, part)| matches_wildcard(pattern, part));

        is_host
            && path
                .strip_prefix(prefix)
                .is_some_and(|rest| prefix.is_empty() || rest.is_empty() || rest.starts_with('/'))
    }
}

fn credentials(entries: BTreeMap<String, Entry>) -> Vec<Credential> {
    let mut credentials: Vec<Credential> =
        entries.into_iter().filter_map(|(scope, entry)| credential(&scope, entry)).collect();
    // Credentials for a path take precedence over those for a whole registry.
    credentials.sort_by_key(|credential| std::cmp::Reverse(credential.scope.len()));
    credentials
}

fn credential(scope: &str, entry: Entry) -> Option<Credential> {
    let mut user = entry.username;
    let mut password = entry.password;
    let mut identity = entry.identitytoken;
    if user == TOKEN_USER && identity.is_empty() {
        identity = std::mem::take(&mut password);
    }

    if user.is_empty() && identity.is_empty() {
        let user_and_password = String::from_utf8(STANDARD.decode(entry.auth.trim()).ok()?).ok()?;
        (user, password) =
            user_and_password.split_once(':').map(|(user, password)| (user.into(), password.into()))?;
    }

    let scope = scope.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    let scope = scope.strip_suffix("/v1").or_else(|| scope.strip_suffix("/v2")).unwrap_or(scope);
    let scope = match scope.split_once('/').unwrap_or((scope, "")) {
        ("index.docker.io" | "registry-1.docker.io", "") => "docker.io".into(),
        _ => scope.to_string(),
    };

    Some(Credential { scope, user, password, identity, base_urls: Vec::new() })
}

fn matches_wildcard(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == text,
        Some((before, after)) => {
            text.len() >= before.len() + after.len() && text.starts_with(before) && text.ends_with(after)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_secrets_are_redacted() {
        let credential = Credential::for_servers(&[], "jane", "hunter2");
        let message = format!("bad header {} (jane:hunter2)", credential.basic_authorization());

        assert_eq!(credential.redact(message), "bad header Basic [redacted] (jane:[redacted])");
    }

    #[test]
    fn credentials_are_found_for_their_registry_and_path() {
        let config = serde_json::json!({"auths": {
            "https://index.docker.io/v1/": {"username": "hub", "password": "1"},
            "r.io:5000": {"auth": STANDARD.encode("plain:with:colons")},
            "r.io:5000/team": {"username": "team", "password": "2"},
            "*.corp.io": {"username": "star", "password": "3"},
            "broken": {"auth": "?"},
            "identity.io": {"auth": STANDARD.encode("<token>:"), "identitytoken": "long"},
            "helper.io": {"username": "<token>", "password": "long"},
        }});

        let credentials = Credential::from_docker_config(config.to_string().as_bytes()).unwrap();
        for (registry, path, users) in [
            ("docker.io", "library/nginx", vec!["hub"]),
            ("r.io:5000", "team/app", vec!["team", "plain"]),
            ("r.io:5000", "teams/app", vec!["plain"]),
            ("r.io", "team/app", vec![]),
            ("a.corp.io", "x", vec!["star"]),
            ("a.b.corp.io", "x", vec![]),
            ("broken", "x", vec![]),
        ] {
            let matching_users = credentials
                .iter()
                .filter(|credential| credential.applies_to(registry, path))
                .map(|credential| credential.user.as_str());
            assert_eq!(matching_users.collect::<Vec<_>>(), users, "{registry}/{path}");
        }

        let port_credential = credentials.iter().find(|credential| credential.user == "plain").unwrap();
        assert_eq!(
            port_credential.basic_authorization(),
            format!("Basic {}", STANDARD.encode("plain:with:colons"))
        );

        for scope in ["identity.io", "helper.io"] {
            let credential = credentials.iter().find(|credential| credential.applies_to(scope, "x")).unwrap();
            assert_eq!(credential.identity(), Some("long"), "{scope}");
        }

        assert_eq!(port_credential.identity(), None);
        assert!(Credential::from_docker_config(b"{").is_err());
        assert_eq!(Credential::from_dockercfg(br#"{"a.io": {"username": "u"}}"#).unwrap().len(), 1);
    }
}
