//! `skein stack logs`: selects the pods of a stack's services for [`GroupLogs`].

use api::Object;
use api::typed::Pod;
use clap::Args;
use docker_compat::stack::SERVICE;

use super::{DeployedStack, Named, WORKLOAD_KINDS, find_service};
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
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let client = &client.with_local_fallback();
        let deployed = self.named.in_cluster(client);

        let workloads = deployed.workloads().await?;
        for service in &self.services {
            find_service(deployed.name, &workloads, service)?;
        }

        self.group.print(client, &self.named.scope, async || self.pods(deployed).await).await
    }

    /// `None` once the selected services have been removed.
    async fn pods(&self, deployed: DeployedStack<'_>) -> Result<Option<Vec<Object>>, CommandError> {
        let mut pods = deployed.list_owned(&[Pod::KIND]).await?;
        pods.retain(|pod| self.selects(pod));

        let exists = !pods.is_empty()
            || deployed.list_owned(&WORKLOAD_KINDS).await?.iter().any(|workload| self.selects(workload));
        Ok(exists.then_some(pods))
    }

    fn selects(&self, object: &Object) -> bool {
        self.services.is_empty() || self.services.iter().any(|service| object.label(SERVICE) == Some(service))
    }
}
