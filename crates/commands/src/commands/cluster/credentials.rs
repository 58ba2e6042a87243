//! `skein credential`: lists and revokes the certificates of `skein kubeconfig` and of CertificateSigningRequests.

use api::skein_v1::{CredentialInfo, CredentialList, Endpoint, LEGACY_CREDENTIALS};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::docker::containers;
use crate::output;

/// The user of an administrator's credential.
const ADMIN_USER: &str = "skein-admin";

#[derive(Debug, Subcommand)]
pub enum Credential {
    /// List the credentials that are valid.
    #[command(visible_alias = "list")]
    Ls {
        /// List only this user's credentials.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Output format.
        #[arg(short, long, value_parser = ["json", "yaml"])]
        output: Option<String>,
    },
    /// Revoke credentials and close their connections.
    Revoke {
        /// Credential IDs. 'legacy' revokes all kubeconfigs that were issued before cluster version 5.
        #[arg(required_unless_present = "user", value_name = "ID")]
        ids: Vec<String>,
        /// Revoke all credentials of this user.
        #[arg(long, value_name = "NAME", conflicts_with = "ids")]
        user: Option<String>,
    },
}

impl Credential {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Credential::Ls { user, output: format } => {
                let list = list(client, &Endpoint::ListCredentials.path(), user.as_deref()).await?;
                match format.as_deref() {
                    Some("json") => output::raw(&output::json(&json!(list))),
                    Some(_) => output::raw(&output::yaml(&json!(list))),
                    None => output::print(&table(&list)),
                }

                Ok(())
            }
            Credential::Revoke { mut ids, user } => {
                if let Some(user) = user {
                    // A credential may only seem expired, to a clock that is ahead.
                    let list =
                        list(client, &Endpoint::ListCredentials.with_query("expired=true"), Some(&user))
                            .await?;
                    ids.extend(list.items.into_iter().map(|credential| credential.id));
                    if list.accepts_legacy {
                        ids.push(LEGACY_CREDENTIALS.into());
                    }

                    if ids.is_empty() {
                        let message =
                            format!("user {user} has no credentials: list them with 'skein credential ls'");
                        return Err(CommandError::NotFound(message));
                    }
                }

                let mut failures = Vec::new();
                for id in ids {
                    match client.delete::<Value>(&Endpoint::RevokeCredential(&id).path()).await {
                        Ok(_) => println!("credential {id} revoked"),
                        Err(ClientError::Api { code: 404, object: Some(_), .. }) => {
                            failures.push(CommandError::NotFound(format!(
                                "credential {id} not found: list them with 'skein credential ls'"
                            )))
                        }
                        Err(error) => failures.push(explain_old_agent(error)),
                    }
                }

                containers::report_failures(failures)
            }
        }
    }
}

/// Explains the response of an agent that lacks these routes.
pub fn explain_old_agent(error: ClientError) -> CommandError {
    match error {
        ClientError::Api { code: 404, object: None, .. } => CommandError::Failed(
            "the agent is too old for revocable credentials: upgrade the cluster with 'skein upgrade FILE'"
                .into(),
        ),
        error => error.into(),
    }
}

async fn list(client: &Client, path: &str, user: Option<&str>) -> Result<CredentialList, CommandError> {
    let mut list: CredentialList = client.fetch(path).await.map_err(explain_old_agent)?;
    list.items.retain(|credential| user.is_none_or(|user| credential.user == user));
    list.accepts_legacy &= user.is_none_or(|user| user == ADMIN_USER);
    Ok(list)
}

fn table(list: &CredentialList) -> String {
    let time = |seconds: i64| jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string();
    let row = |CredentialInfo { id, user, groups, issued_by, created, expires }: &CredentialInfo| {
        let groups = if groups.is_empty() { "<none>".into() } else { groups.join(",") };
        vec![id.clone(), user.clone(), groups, issued_by.clone(), time(*created), time(*expires)]
    };

    let mut rows: Vec<Vec<String>> = Vec::new();
    if list.accepts_legacy {
        let legacy = [LEGACY_CREDENTIALS, ADMIN_USER, "system:masters", "root", "<unknown>", "<unknown>"];
        rows.push(legacy.map(String::from).into());
    }
    rows.extend(list.items.iter().map(row));

    output::layout(&["ID", "USER", "GROUPS", "ISSUED BY", "CREATED", "EXPIRES"].map(String::from), &rows)
}
