//! Reads and writes one object of a stack.

use std::time::Duration;

use api::Object;
use api::stacks::FIELD_MANAGER;
use api::typed::{Deployment, Pod};
use docker_compat::stack::SERVICE;
use hyper::Method;
use serde_json::Value;

use crate::client::ClientError;
use crate::commands::CommandError;
use crate::commands::docker::stack::{DeployedStack, kind_of, waiting};
use crate::commands::kubernetes::apply::Applied;
use crate::commands::kubernetes::{resources, rollout};
use crate::output;

/// The result of a write, and the server's warnings.
pub type Sent = (Value, Vec<String>);

impl DeployedStack<'_> {
    pub(super) async fn get_stored(self, object: &Object) -> Result<Option<Object>, CommandError> {
        match self.client.get(&resources::path(kind_of(object)?, self.namespace, object.name())).await {
            Err(ClientError::Api { code: 404, .. }) => Ok(None),
            response => Ok(Some(Object(response?))),
        }
    }

    pub(super) async fn try_out(self, object: &Object) -> Result<Sent, CommandError> {
        self.send_with(object, "&dryRun=All").await
    }

    pub(super) async fn send(self, object: &Object) -> Result<Sent, CommandError> {
        self.send_with(object, "").await
    }

    async fn send_with(self, object: &Object, query: &str) -> Result<Sent, CommandError> {
        let path = resources::path(kind_of(object)?, self.namespace, object.name());
        let path = format!("{path}?fieldManager={FIELD_MANAGER}&force=true&fieldValidation=Strict{query}");
        let response =
            self.client.request_json(Method::PATCH, &path, api::managed::MEDIA_TYPE, object.to_vec()).await?;

        Ok((response.value, response.warnings.to_vec()))
    }

    /// A Job is replaced if it has failed or its pod differs, and so runs again.
    pub(super) async fn replaces_job(self, stored: &Object, object: &Object) -> bool {
        let is_immutable =
            |error: CommandError| matches!(error, CommandError::Client(error) if error.code() == Some(422));

        object.kind() == "Job"
            && (waiting::has_condition(stored, "Failed")
                || self.try_out(object).await.is_err_and(is_immutable))
    }

    pub(super) async fn apply(self, object: &Object) -> Result<Applied, CommandError> {
        let mut before = self.get_stored(object).await?;
        if let Some(stored) = &before
            && self.replaces_job(stored, object).await
        {
            self.delete(stored).await?;
            before = None;
        }

        let (after, warnings) = self.send(object).await?;
        for warning in &warnings {
            output::warn(warning);
        }

        let applied = Applied { before: before.map(|before| before.0), after };
        println!("{} {}", resources::title(kind_of(object)?, object.name()), applied.outcome());
        Ok(applied)
    }

    /// Begins to stop a Deployment's pods. From then on, the cluster lets nothing start on their volumes before they
    /// have stopped.
    pub(super) async fn stop(self, workload: &Object, timeout: Duration) -> Result<(), CommandError> {
        rollout::set_replicas(self.client, Deployment::KIND, self.namespace, workload.name(), 0).await?;

        let is_running = |pod: &Object| {
            pod.label(SERVICE) == workload.label(SERVICE) && !pod.is_deleting() && !Pod::of(pod).has_ended()
        };
        let deletion = async {
            while self.list_owned(&[Pod::KIND]).await?.iter().any(is_running) {
                tokio::time::sleep(waiting::POLL_INTERVAL).await;
            }
            Ok(())
        };

        tokio::time::timeout(timeout, deletion).await.unwrap_or_else(|_| {
            Err(CommandError::Timeout(format!("{} did not begin to stop: deploy again", workload.name())))
        })
    }
}
