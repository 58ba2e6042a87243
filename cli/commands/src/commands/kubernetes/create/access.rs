//! `skein create` for service accounts, role bindings and tokens.

use api::typed::{ClusterRole, ServiceAccount};
use clap::Args;
use serde_json::{Value, json};

use super::{CommandError, CommonOptions, Scope};
use crate::client::{Client, escape};
use crate::commands::durations;

#[derive(Debug, Args)]
pub struct Binding {
    /// Name of the new resource.
    name: String,
    /// User to grant the role to.
    #[arg(long)]
    user: Vec<String>,
    /// Group to grant the role to.
    #[arg(long)]
    group: Vec<String>,
    /// Service account to grant the role to.
    #[arg(long, value_name = "NAMESPACE:NAME", value_parser = service_account)]
    serviceaccount: Vec<Value>,
    #[command(flatten)]
    common: CommonOptions,
}

fn service_account(text: &str) -> Result<Value, &'static str> {
    match text.split(':').collect::<Vec<_>>()[..] {
        [namespace, name] if !namespace.is_empty() && !name.is_empty() => {
            Ok(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}))
        }
        _ => Err("expected NAMESPACE:NAME, such as default:builder"),
    }
}

impl Binding {
    pub fn object(self, kind: &str, role_kind: &str, role: &str) -> (CommonOptions, Value) {
        let reference =
            |kind: &str, name: &str| json!({"apiGroup": ClusterRole::ID.group, "kind": kind, "name": name});
        let users = self.user.iter().map(|name| reference("User", name));
        let groups = self.group.iter().map(|name| reference("Group", name));
        let subjects: Vec<Value> = users.chain(groups).chain(self.serviceaccount).collect();
        let role = reference(role_kind, role);

        (
            self.common,
            json!({"kind": kind, "metadata": {"name": self.name}, "roleRef": role, "subjects": subjects}),
        )
    }
}

#[derive(Debug, Args)]
pub struct Token {
    /// Name of the service account.
    name: String,
    /// Lifetime of the token, at least 10m. The default is one hour.
    #[arg(long, value_parser = durations::seconds)]
    duration: Option<u64>,
    /// Recipient that should accept the token, instead of this cluster's API.
    #[arg(long)]
    audience: Vec<String>,
    #[command(flatten)]
    scope: Scope,
}

impl Token {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let accounts = ServiceAccount::KIND.path(Some(&escape(&self.scope.namespace)));
        let spec = json!({"audiences": self.audience, "expirationSeconds": self.duration});
        let token_request: Value =
            client.post(&format!("{accounts}/{}/token", escape(&self.name)), &json!({"spec": spec})).await?;
        println!("{}", token_request["status"]["token"].as_str().unwrap_or(""));
        Ok(())
    }
}
