//! The options of server-side apply, and the migration of an object from client-side apply.

use api::errors::Reason;
use api::kinds::Kind;
use api::managed::{self, client_side};
use clap::Args;
use hyper::Method;
use serde_json::json;

use crate::client::{ApiResponse, Client, ClientError, escape};

const MIGRATION_ATTEMPTS: usize = 5;

#[derive(Debug, Clone, Args, Default, PartialEq)]
pub struct Ownership {
    /// Let the cluster merge the manifests and track who owns each field.
    #[arg(long)]
    pub server_side: bool,
    /// Take over fields that other managers own, instead of failing.
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
    /// Name of the manager that owns the applied fields [default: kubectl with --server-side, else skein-apply].
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    field_manager: Option<String>,
}

impl Ownership {
    /// Server-side applies use kubectl's manager, so that both tools can manage the same object.
    fn manager(&self) -> &str {
        self.field_manager.as_deref().unwrap_or(if self.server_side {
            client_side::KUBECTL
        } else {
            "skein-apply"
        })
    }

    pub fn query(&self) -> String {
        format!(
            "fieldManager={}{}",
            escape(self.manager()),
            if self.force_conflicts { "&force=true" } else { "" }
        )
    }

    /// Applies `body` to the object at `path`. Unless it is a dry run, the manager also inherits the fields of
    /// earlier client-side applies, so that it can remove them.
    pub async fn apply(
        &self,
        client: &Client,
        kind: &Kind,
        (path, query): (&str, &str),
        body: &str,
        is_dry_run: bool,
    ) -> Result<ApiResponse, ClientError> {
        let target = format!("{path}?{query}");
        let send = async || {
            client
                .request_json(Method::PATCH, &target, managed::MEDIA_TYPE, body.into())
                .await
                .map_err(with_remedy)
        };
        let mut response = send().await?;

        if is_dry_run {
            return Ok(response);
        }

        for attempt in 1..=MIGRATION_ATTEMPTS {
            let object = api::Object(response.value.clone());
            let Some(entries) = client_side::migrate(kind, &object, self.manager()) else { break };

            let patch =
                json!({"metadata": {"resourceVersion": object.resource_version(), "managedFields": entries}});
            match client
                .request_json(Method::PATCH, path, "application/merge-patch+json", patch.to_string().into())
                .await
            {
                Err(ClientError::Api { code: 409, .. }) if attempt < MIGRATION_ATTEMPTS => {}
                Err(error) => return Err(error),
                Ok(_) => {}
            }

            response = send().await?;
        }

        Ok(response)
    }
}

fn with_remedy(mut error: ClientError) -> ClientError {
    if let ClientError::Api { reason: Some(Reason::FieldManagerConflict), message, .. } = &mut error {
        message
            .push_str("\n  remove these fields from the manifest, or take them over with --force-conflicts");
    }

    error
}
