//! `skein stack logs`: selects the pods of a stack's services for [`GroupLogs`].

use api::Object;
use api::stacks::task;
use api::typed::Pod;
use clap::Args;
use serde_json::json;

use super::{DeployedStack, Named, WORKLOAD_KINDS, find_service, resolve_qualified_name};
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::logs::GroupLogs;

#[derive(Debug, Args)]
pub struct Logs {
    #[command(flatten)]
    named: Named,
    /// Services, named as in the Compose file [default: all].
    services: Vec<String>,
    #[command(flatten)]
    group: GroupLogs,
}

impl Logs {
    pub async fn run(mut self, client: &Client) -> Result<(), CommandError> {
        let client = &client.with_local_fallback();

        if self.services.is_empty()
            && self.named.stack.contains('_')
            && self.named.in_cluster(client).list_owned(&WORKLOAD_KINDS).await?.is_empty()
            && let Some((stack, service)) =
                resolve_qualified_name(client, &self.named.scope.namespace, &self.named.stack).await?
        {
            self.named.stack = stack;
            self.services.push(service);
        }

        let deployed = self.named.in_cluster(client);
        let workloads = deployed.workloads().await?;
        for service in &self.services {
            find_service(deployed.name, &workloads, service)?;
        }

        self.group.print(client, &self.named.scope, async || self.pods(deployed).await).await
    }

    /// A pod is listed for each of its selected services, with only that container. `None` once the selected services
    /// have been removed.
    async fn pods(&self, deployed: DeployedStack<'_>) -> Result<Option<Vec<Object>>, CommandError> {
        let mut pods = Vec::new();
        for pod in deployed.list_owned(&[Pod::KIND]).await? {
            for (service, container) in task::services(&pod).iter().zip(pod.list("/spec/containers")) {
                if self.selects(service) {
                    let mut part = pod.clone();
                    part.set(&["spec", "containers"], json!([container]));
                    pods.push(part);
                }
            }
        }

        let exists = !pods.is_empty()
            || deployed
                .list_owned(&WORKLOAD_KINDS)
                .await?
                .iter()
                .flat_map(task::services)
                .any(|name| self.selects(&name));
        Ok(exists.then_some(pods))
    }

    fn selects(&self, service: &str) -> bool {
        self.services.is_empty() || self.services.iter().any(|name| name == service)
    }
}
