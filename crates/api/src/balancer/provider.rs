//! Pools of floating addresses, which a hosting provider routes to one server at a time: their settings, the nodes'
//! server IDs, and the routes that the provider has confirmed.

use std::net::Ipv4Addr;

use serde_json::json;

use super::Mode;
use crate::Object;
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::typed::AddressPool;

/// On a Node: the ID by which providers know its server.
pub const SERVER_ID: &str = "skein.dev/server-id";
/// The key of the token in a pool's Secret.
pub const TOKEN_KEY: &str = "token";
/// The optional key of the certificates that replace the system's.
pub const CA_KEY: &str = "ca.crt";
/// The condition of a pool. If it is false, its reason is a [`Fault`].
pub const READY: &str = "ProviderReady";

/// The API that a provider speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProviderType {
    Hetzner,
    Webhook,
}

impl ProviderType {
    pub const NAMES: [&str; 2] = [ProviderType::Hetzner.as_str(), ProviderType::Webhook.as_str()];

    pub fn parse(text: &str) -> Option<ProviderType> {
        [ProviderType::Hetzner, ProviderType::Webhook].into_iter().find(|known| known.as_str() == text)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            ProviderType::Hetzner => "hetzner",
            ProviderType::Webhook => "webhook",
        }
    }

    /// The ID in the form in which the provider reports it. `None` if the provider cannot have such a server.
    pub fn server_id(self, text: &str) -> Option<ServerId> {
        match self {
            ProviderType::Hetzner => text.parse().ok().filter(|id| *id > 0).map(ServerId::Number),
            ProviderType::Webhook => (!text.is_empty()).then(|| ServerId::Name(text.into())),
        }
    }

    /// `None` also for a node that may hold no address at all.
    pub fn server_of(self, node: &Object) -> Option<ServerId> {
        if !super::may_hold_addresses(node) {
            return None;
        }

        self.server_id(node.annotation(SERVER_ID)?)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(untagged)]
pub enum ServerId {
    Number(u64),
    Name(String),
}

impl std::fmt::Display for ServerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ServerId::Number(number) => write!(f, "{number}"),
            ServerId::Name(name) => f.write_str(name),
        }
    }
}

/// A pool's `spec.provider`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provider {
    pub provider_type: ProviderType,
    /// The base URL. It has no default, so that a token goes only where an administrator has sent it.
    pub endpoint: String,
    /// In [`crate::network::SETTINGS_NAMESPACE`].
    pub secret_name: String,
}

impl Provider {
    /// `None` for a pool of another mode.
    pub fn of(pool: &Object) -> Option<Provider> {
        if Mode::of(pool) != Some(Mode::Provider) {
            return None;
        }

        let settings = AddressPool::of(pool).spec().provider();
        Some(Provider {
            provider_type: ProviderType::parse(settings.type_())?,
            endpoint: settings.endpoint().into(),
            secret_name: settings.secret_name().into(),
        })
    }

    pub fn to_json(&self) -> serde_json::Value {
        json!({"type": self.provider_type.as_str(), "endpoint": self.endpoint, "secretName": self.secret_name})
    }
}

/// Why a pool's addresses could not move now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    SecretUnusable,
    TokenRejected,
    ProviderUnavailable,
    RateLimited,
    AssignmentFailed,
    AddressUnknown,
}

impl Fault {
    pub fn parse(reason: &str) -> Option<Fault> {
        use Fault as F;

        let all = [F::SecretUnusable, F::TokenRejected, F::ProviderUnavailable];
        let mut all = all.into_iter().chain([F::RateLimited, F::AssignmentFailed, F::AddressUnknown]);
        all.find(|fault| fault.as_str() == reason)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Fault::SecretUnusable => "SecretUnusable",
            Fault::TokenRejected => "TokenRejected",
            Fault::ProviderUnavailable => "ProviderUnavailable",
            Fault::RateLimited => "RateLimited",
            Fault::AssignmentFailed => "AssignmentFailed",
            Fault::AddressUnknown => "AddressUnknown",
        }
    }
}

/// The addresses that the provider is known to route to a node, each with that node.
pub fn routes(pool: &Object) -> impl Iterator<Item = (Ipv4Addr, &str)> {
    let entries = AddressPool::of(pool).status().routes();
    entries.filter_map(|route| Some((route.address().parse().ok()?, route.node())))
}

pub fn routed_node(pool: &Object, address: Ipv4Addr) -> Option<&str> {
    routes(pool).find(|(routed, _)| *routed == address).map(|(_, node)| node)
}

/// Validates `spec.provider`.
pub fn check(pool: &Object) -> Vec<Cause> {
    let settings = AddressPool::of(pool).spec().provider();
    match (Mode::of(pool) == Some(Mode::Provider), settings.exists()) {
        (true, true) => {}
        (true, false) => return vec![Cause::required("spec.provider", "the mode \"provider\" needs it")],
        (false, true) => return vec![Cause::forbidden("spec.provider", "needs the mode \"provider\"")],
        (false, false) => return Vec::new(),
    }

    let mut causes = Vec::new();
    if ProviderType::parse(settings.type_()).is_none() {
        causes.push(Cause::not_supported("spec.provider.type", settings.type_(), &ProviderType::NAMES));
    }

    // The value is not quoted, because it may contain a password.
    if let Some(why) = endpoint_problem(settings.endpoint()) {
        causes.push(Cause::invalid("spec.provider.endpoint", &json!("..."), why));
    }

    if names::problem(NameForm::Subdomain, settings.secret_name()).is_some() {
        let why = "must be the name of a Secret in namespace kube-system, without the namespace";
        causes.push(Cause::invalid("spec.provider.secretName", &json!(settings.secret_name()), why));
    }

    causes
}

pub fn endpoint_problem(text: &str) -> Option<&'static str> {
    let is_http = |url: &http::Uri| {
        matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some_and(|host| !host.is_empty())
    };
    let Some(url) = text.parse::<http::Uri>().ok().filter(is_http) else {
        return Some("must be the base URL of the provider's API, starting with https:// or http://");
    };

    let has_login = url.authority().is_some_and(|authority| authority.as_str().contains('@'));
    (has_login || text.contains(['?', '#'])).then_some(
        "must have no login, query or fragment: viewers can read it, so put the token in the Secret",
    )
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::needs::{self, Thing};
    use crate::typed::Secret;

    fn pool(mode: &str, changes: &Value) -> Object {
        let mut provider =
            json!({"type": "hetzner", "endpoint": "https://api.test/v1", "secretName": "cloud"});
        json_patch::merge(&mut provider, changes);

        let mut spec = json!({"addresses": ["192.0.2.1"], "mode": mode});
        json_patch::merge(&mut spec, &json!({"provider": provider}));
        Object(json!({"apiVersion": "skein.dev/v1", "kind": "AddressPool", "spec": spec}))
    }

    #[test]
    fn provider_settings_are_validated() {
        for (mode, changes, field) in [
            ("provider", json!({}), ""),
            ("arp", Value::Null, ""),
            ("provider", Value::Null, "spec.provider"),
            ("routed", json!({}), "spec.provider"),
            ("provider", json!({"type": "other"}), "spec.provider.type"),
            ("provider", json!({"endpoint": null}), "spec.provider.endpoint"),
            ("provider", json!({"endpoint": "api.test"}), "spec.provider.endpoint"),
            ("provider", json!({"endpoint": "https://me:hunter2@api.test"}), "spec.provider.endpoint"),
            ("provider", json!({"endpoint": "https://api.test/?key=hunter2"}), "spec.provider.endpoint"),
            ("provider", json!({"secretName": null}), "spec.provider.secretName"),
            ("provider", json!({"secretName": "shop/cloud"}), "spec.provider.secretName"),
        ] {
            let causes = check(&pool(mode, &changes));

            assert_eq!(
                String::from_iter(causes.iter().map(|cause| cause.field.as_str())),
                field,
                "{changes}"
            );
            assert!(causes.iter().all(|cause| !cause.message.contains("hunter2")));
        }
    }

    #[test]
    fn provider_pool_needs_its_secret() {
        let things =
            Vec::from_iter(needs::of(&pool("provider", &json!({}))).into_iter().map(|need| need.thing));
        assert_eq!(things, [Thing::object(Secret::KIND, "kube-system", "cloud")]);
    }

    #[test]
    fn provider_decides_the_form_of_server_ids() {
        let ids = ["042", "0", "web-1", ""].map(|text| ProviderType::Hetzner.server_id(text));
        assert_eq!(ids, [Some(ServerId::Number(42)), None, None, None]);

        let ids = ["042", ""].map(|text| ProviderType::Webhook.server_id(text));
        assert_eq!(ids, [Some(ServerId::Name("042".into())), None]);
    }
}
