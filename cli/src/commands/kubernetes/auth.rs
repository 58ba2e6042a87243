//! `skein auth`: shows the caller's identity and permissions, as reported by the API.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::resources;
use crate::client::Client;
use crate::commands::{CommandError, Scope};
use crate::output;

#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Check whether an action is allowed; exits with 1 if it is not.
    CanI(CanI),
    /// Print your username and groups.
    Whoami,
}

#[derive(Debug, Args)]
pub struct CanI {
    /// API verb: get, list, watch, create, update, patch, delete or '*'.
    #[arg(required_unless_present = "list")]
    verb: Option<String>,
    /// KIND, KIND/NAME, '*' or a URL path such as /version.
    #[arg(value_name = "RESOURCE", required_unless_present = "list")]
    what: Option<String>,
    /// Subresource, such as log or scale.
    #[arg(long)]
    subresource: Option<String>,
    /// List all allowed actions.
    #[arg(long, conflicts_with = "verb")]
    list: bool,
    /// Print nothing; only set the exit code.
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    scope: Scope,
    /// Check the action in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

impl Auth {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        match self {
            Auth::Whoami => {
                let user =
                    &review(client, "authentication", "SelfSubjectReview", Value::Null).await?["userInfo"];
                println!("Username:  {}", user["username"].as_str().unwrap_or(""));
                println!("Groups:    {}", join_strings(&user["groups"]));
            }
            Auth::CanI(can_i) if can_i.list => {
                let spec = json!({"namespace": can_i.scope.namespace});
                let status = review(client, "authorization", "SelfSubjectRulesReview", spec).await?;
                let rules = ["resourceRules", "nonResourceRules"]
                    .into_iter()
                    .filter_map(|list| status[list].as_array());

                let fields = ["resources", "apiGroups", "resourceNames", "nonResourceURLs", "verbs"];
                let rows: Vec<Vec<String>> = rules
                    .flatten()
                    .map(|rule| fields.map(|field| join_strings(&rule[field])).into())
                    .collect();
                let headers = ["RESOURCES", "GROUPS", "NAMES", "PATHS", "VERBS"].map(String::from);
                output::print(&output::layout(&headers, &rows));
            }
            Auth::CanI(can_i) => {
                let status =
                    review(client, "authorization", "SelfSubjectAccessReview", can_i.spec(client).await?)
                        .await?;
                let is_allowed = status["allowed"] == true;

                match status["reason"].as_str() {
                    _ if can_i.quiet => {}
                    _ if is_allowed => println!("yes"),
                    Some(reason) => println!("no - {reason}"),
                    None => println!("no"),
                }

                return Ok(ExitCode::from(u8::from(!is_allowed)));
            }
        }

        Ok(ExitCode::SUCCESS)
    }
}

impl CanI {
    async fn spec(&self, client: &Client) -> Result<Value, CommandError> {
        let what = self.what.as_deref().unwrap_or("");
        let (word, name) = what.split_once('/').unwrap_or((what, ""));
        let (group, resource, is_namespaced) = match word {
            "" => return Ok(json!({"nonResourceAttributes": {"verb": self.verb, "path": what}})),
            "*" => ("*", "*", true),
            word => {
                let kind = resources::kind_in(&resources::discover(client, &[word.into()]).await?, word)?;
                (kind.group, kind.plural, kind.namespaced)
            }
        };

        let namespace = (is_namespaced && !self.all_namespaces).then_some(&self.scope.namespace);
        Ok(json!({"resourceAttributes": {
            "verb": self.verb, "group": group, "resource": resource, "subresource": self.subresource,
            "namespace": namespace, "name": name,
        }}))
    }
}

/// Submits a review and returns its status.
async fn review(client: &Client, group: &str, kind: &str, spec: Value) -> Result<Value, CommandError> {
    let version = format!("{group}.k8s.io/v1");
    let path = format!("/apis/{version}/{}s", kind.to_lowercase());
    let review = json!({"apiVersion": version, "kind": kind, "spec": spec});
    Ok(client.post::<Value>(&path, &review).await?["status"].take())
}

fn join_strings(list: &Value) -> String {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
}
