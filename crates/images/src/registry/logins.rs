//! The format of a node's registry logins, and of a credential helper's response.
//!
//! No error repeats a value, because any of them may be a misplaced password.

use api::reference::{OWN_REGISTRY, Reference};
use serde::Deserialize;
use toml::{Table, Value};

use super::credentials::{Credential, TOKEN_USER};

const KEYS: [&str; 6] = ["registry", "namespaces", "username", "password", "identity_token", "helper"];
const ALL_NAMESPACES: &str = "*";

/// The contents of one file.
#[derive(Clone)]
pub struct Login {
    /// The host and port of a registry or a mirror. It has no wildcards, so a pod's author cannot choose the host.
    pub server: String,
    /// Empty for all repositories.
    path_prefix: String,
    pub namespaces: Vec<String>,
    pub source: LoginSource,
}

#[derive(Clone)]
pub enum LoginSource {
    Stored(Account),
    /// The name after `docker-credential-`.
    Helper(String),
}

/// A username with its password or token.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct Account {
    #[serde(rename = "Username", alias = "username")]
    username: String,
    #[serde(rename = "Secret", alias = "secret")]
    secret: String,
}

/// Why a file is not a login.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    #[error("line {line} is not valid TOML: write each setting once, as key = 'value'")]
    Syntax { line: usize },
    #[error("the key {0:?} is unknown: use {keys}", keys = KEYS.join(", "))]
    UnknownKey(String),
    #[error("{0} must be a non-empty string in quotes")]
    NotText(&'static str),
    #[error("set registry to HOST[:PORT][/PATH] as in an image's name, without a scheme, tag or wildcard")]
    Registry,
    #[error("nodes need no login for the built-in registry: remove the file")]
    OwnRegistry,
    #[error("set namespaces to a list of names, such as [\"default\"], or to [\"*\"] for all")]
    Namespaces,
    #[error("set either username and password, or identity_token, or helper")]
    Source,
    #[error("set helper to the part of the program's name after docker-credential-, such as \"ecr-login\"")]
    Helper,
}

impl Login {
    pub fn parse(text: &str) -> Result<Login, LoginError> {
        let table: Table = toml::from_str(text).map_err(|error: toml::de::Error| {
            let offset = error.span().map_or(0, |span| span.start);
            LoginError::Syntax { line: 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count() }
        })?;
        if let Some(key) = table.keys().find(|key| !KEYS.contains(&key.as_str())) {
            return Err(LoginError::UnknownKey(key.chars().take(20).collect()));
        }

        let scope = string(&table, "registry")?.ok_or(LoginError::Registry)?.trim_end_matches('/');
        let (host, path_prefix) = scope.split_once('/').unwrap_or((scope, ""));
        let server = match host {
            "index.docker.io" | "registry-1.docker.io" => "docker.io",
            OWN_REGISTRY => return Err(LoginError::OwnRegistry),
            host => host,
        };

        // A name without a host would be taken for a repository of Docker Hub.
        let example = Reference::parse(&format!("{scope}/image")).map_err(|_| LoginError::Registry)?;
        if ![host, server].contains(&example.registry()) {
            return Err(LoginError::Registry);
        }

        Ok(Login {
            server: server.into(),
            path_prefix: path_prefix.into(),
            namespaces: namespaces(&table).ok_or(LoginError::Namespaces)?,
            source: source(&table)?,
        })
    }

    /// Whether a pod of this namespace may use it for this repository of this server.
    pub fn applies_to(&self, namespace: &str, server: &str, path: &str) -> bool {
        let is_named = self.namespaces.iter().any(|name| name == namespace || name == ALL_NAMESPACES);
        let is_below = |rest: &str| self.path_prefix.is_empty() || rest.is_empty() || rest.starts_with('/');

        is_named
            && self.server == server
            && path.strip_prefix(self.path_prefix.as_str()).is_some_and(is_below)
    }
}

impl Account {
    /// From the output of `docker-credential-NAME get`.
    pub fn from_helper_output(output: &[u8]) -> Option<Account> {
        let account: Account = serde_json::from_slice(output).ok()?;
        (!account.secret.is_empty()).then_some(account)
    }

    /// A credential that the client sends only to these servers.
    pub fn credential(&self, base_urls: &[String]) -> Credential {
        Credential::for_servers(base_urls, &self.username, &self.secret)
    }
}

fn string<'a>(table: &'a Table, key: &'static str) -> Result<Option<&'a str>, LoginError> {
    match table.get(key) {
        None => Ok(None),
        Some(Value::String(text)) if !text.is_empty() => Ok(Some(text)),
        Some(_) => Err(LoginError::NotText(key)),
    }
}

fn namespaces(table: &Table) -> Option<Vec<String>> {
    let values = table.get("namespaces")?.as_array().filter(|values| !values.is_empty())?;
    let is_valid = |name: &&str| *name == ALL_NAMESPACES || api::names::is_label(name);

    values.iter().map(|value| value.as_str().filter(is_valid).map(String::from)).collect()
}

fn source(table: &Table) -> Result<LoginSource, LoginError> {
    let username = string(table, "username")?;
    let password = string(table, "password")?;
    let identity_token = string(table, "identity_token")?;
    let helper = string(table, "helper")?;

    let stored = |username: &str, secret: &str| {
        LoginSource::Stored(Account { username: username.into(), secret: secret.into() })
    };

    match (username, password, identity_token, helper) {
        (Some(username), Some(password), None, None) => Ok(stored(username, password)),
        (None, None, Some(token), None) => Ok(stored(TOKEN_USER, token)),
        (None, None, None, Some(name)) if is_helper_name(name) => Ok(LoginSource::Helper(name.into())),
        (None, None, None, Some(_)) => Err(LoginError::Helper),
        _ => Err(LoginError::Source),
    }
}

fn is_helper_name(name: &str) -> bool {
    !name.starts_with("docker-credential-")
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str =
        "registry = 'r.test:5000/team'\nnamespaces = ['shop']\nusername = 'jane'\npassword = 'hunter2'\n";

    #[test]
    fn login_applies_only_to_its_namespaces_server_and_path() {
        let login = Login::parse(VALID).unwrap();

        for (namespace, server, path, expected) in [
            ("shop", "r.test:5000", "team/app", true),
            ("shop", "r.test:5000", "team", true),
            ("shop", "r.test:5000", "teams/app", false),
            ("shop", "r.test", "team/app", false),
            ("shop", "r.test.5000", "team/app", false),
            ("shop-2", "r.test:5000", "team/app", false),
        ] {
            assert_eq!(login.applies_to(namespace, server, path), expected, "{namespace} {server}/{path}");
        }
    }

    #[test]
    fn file_from_windows_with_an_alias_of_docker_hub_is_accepted() {
        let text = "\u{feff}registry = 'index.docker.io/'\r\nnamespaces = ['*']\r\nhelper = 'pass'\r\n";
        assert!(Login::parse(text).unwrap().applies_to("any", "docker.io", "library/nginx"));
    }

    #[test]
    fn mistakes_are_named_without_their_values() {
        for (from, to, expected) in [
            ("'hunter2'", "hunter2", LoginError::Syntax { line: 4 }),
            ("'hunter2'", "1234", LoginError::NotText("password")),
            ("password", "pasword", LoginError::UnknownKey("pasword".into())),
            ("r.test", "https://r.test", LoginError::Registry),
            ("r.test", "jane:hunter2@r.test", LoginError::Registry),
            ("r.test", "*.test", LoginError::Registry),
            ("r.test:5000/", "", LoginError::Registry),
            ("team", "team/app:1", LoginError::Registry),
            ("r.test:5000", OWN_REGISTRY, LoginError::OwnRegistry),
            ("namespaces = ['shop']", "", LoginError::Namespaces),
            ("['shop']", "[]", LoginError::Namespaces),
            ("shop", "shop-*", LoginError::Namespaces),
            ("username", "helper", LoginError::Source),
            ("username = 'jane'\npassword = 'hunter2'", "helper = '/bin/x'", LoginError::Helper),
        ] {
            assert_eq!(Login::parse(&VALID.replace(from, to)).err(), Some(expected), "{to}");
        }
    }

    #[test]
    fn helper_may_return_an_identity_token() {
        let account = Account::from_helper_output(br#"{"Username": "<token>", "Secret": "long"}"#).unwrap();

        assert_eq!(account.credential(&[]).identity(), Some("long"));
        assert!(Account::from_helper_output(br#"{"Username": "", "Secret": ""}"#).is_none());
    }
}
