//! Lets a Service take over the node ports of one that the same run prunes, as after a rename.

use api::typed::Service;
use serde_json::Value;

use super::ApplySet;
use super::plan::Live;
use crate::client::ClientError;
use crate::commands::CommandError;
use crate::commands::kubernetes::apply::Applier;
use crate::commands::kubernetes::files::Object;
use crate::commands::kubernetes::resources;
use crate::output;

/// Whether an object was refused because another Service has one of its node ports.
pub fn is_conflict(object: &Object, error: &ClientError) -> bool {
    object.kind == Service::KIND
        && error.code() == Some(422)
        && error.to_string().contains("port is already allocated")
}

fn node_ports(service: &Value) -> impl Iterator<Item = i64> {
    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    ports.filter_map(|port| port["nodePort"].as_i64()).chain(service["spec"]["healthCheckNodePort"].as_i64())
}

fn without_node_ports(service: &Object) -> Object {
    let mut value = service.value.clone();
    if let Some(spec) = value["spec"].as_object_mut() {
        spec.remove("healthCheckNodePort");
    }
    for port in value["spec"]["ports"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        port.remove("nodePort");
    }

    Object { value, ..service.clone() }
}

impl ApplySet<'_> {
    /// Applies the `blocked` Services, or prints why that fails. Returns whether all were applied. Their ports are freed
    /// only if the run `may_prune`.
    pub async fn take_over_ports(
        &mut self,
        applier: &mut Applier,
        blocked: Vec<(Object, ClientError)>,
        may_prune: bool,
    ) -> Result<bool, CommandError> {
        if blocked.is_empty() {
            return Ok(true);
        }

        let may_prune = may_prune && self.gap.is_none();

        // No Service is deleted for one that is invalid in another way.
        let mut trials = Vec::new();
        for (service, _) in blocked.iter().filter(|_| may_prune) {
            match applier.as_dry_run().apply(self.client, &without_node_ports(service)).await {
                Ok(applied) => {
                    self.keep(service.kind, &applied);
                    trials.push(applied);
                }
                Err(error) => output::error(&format!("{}: {error}", service.source)),
            }
        }

        let holders = if trials.len() == blocked.len() { self.pruned_holders(&blocked).await? } else { None };
        let Some(holders) = holders else {
            for (service, error) in &blocked {
                output::error(&format!("{}: {error}", service.source));
            }
            return Ok(false);
        };

        // A dry run lists them with the other objects that it would prune.
        for holder in holders.iter().filter(|_| !self.is_dry_run) {
            self.delete(holder).await?;
        }

        for ((service, _), trial) in blocked.iter().zip(trials) {
            let title = resources::title(service.kind, &service.name);
            if self.is_dry_run {
                println!(
                    "{title} {} (dry run)",
                    if trial.before.is_some() { "configured" } else { "created" }
                );
            } else {
                println!("{title} {}", applier.apply(self.client, service).await?.outcome());
            }
        }

        Ok(true)
    }

    /// The obsolete Services that have the ports. `None` if a blocked Service has no such predecessor.
    async fn pruned_holders(
        &self,
        blocked: &[(Object, ClientError)],
    ) -> Result<Option<Vec<Live>>, CommandError> {
        let holds_port_of = |live: &Live, service: &Object| {
            live.kind == Service::KIND
                && node_ports(&live.object.0)
                    .any(|port| node_ports(&service.value).any(|wanted| wanted == port))
        };

        let mut holders = self.read_and_plan().await?.pruned;
        holders.retain(|live| blocked.iter().any(|(service, _)| holds_port_of(live, service)));

        let is_freed =
            |(service, _): &(Object, ClientError)| holders.iter().any(|live| holds_port_of(live, service));
        Ok(blocked.iter().all(is_freed).then_some(holders))
    }
}
