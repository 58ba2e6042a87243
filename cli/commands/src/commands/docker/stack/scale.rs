//! `skein stack scale`: sets the replicas of a stack's services. It checks all of them before it changes one.

use api::Object;
use api::containers::sandbox;
use api::typed::Deployment;
use clap::Args;
use docker_compat::stack::SERVICE;

use super::{Named, find_service};
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::kubernetes::rollout::set_replicas;

#[derive(Debug, Args)]
pub struct Scale {
    #[command(flatten)]
    named: Named,
    /// Services, named as in the Compose file, each with its number of replicas.
    #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = Change::parse)]
    changes: Vec<Change>,
}

#[derive(Debug, Clone)]
struct Change {
    service: String,
    replicas: i32,
}

impl Change {
    fn parse(text: &str) -> Result<Change, String> {
        let invalid = || "expected SERVICE=REPLICAS, such as web=3".to_string();
        let (service, count) = text.split_once('=').ok_or_else(invalid)?;
        let replicas = count.parse().ok().filter(|replicas| *replicas >= 0).ok_or_else(invalid)?;

        Ok(Change { service: service.into(), replicas })
    }
}

impl Scale {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let deployed = self.named.in_cluster(client);
        let workloads = deployed.workloads().await?;

        for (name, replicas) in plan(deployed.name, &workloads, &self.changes)? {
            set_replicas(client, Deployment::KIND, deployed.namespace, name, replicas).await?;
        }

        Ok(())
    }
}

/// The name of each Deployment to scale, with its replicas.
fn plan<'a>(
    stack: &str,
    workloads: &'a [Object],
    changes: &[Change],
) -> Result<Vec<(&'a str, i32)>, CommandError> {
    let mut steps = Vec::new();
    for Change { service, replicas } in changes {
        let workload = find_service(stack, workloads, service)?;
        if let Some(host) = workload.label(SERVICE).filter(|host| host != service) {
            return Err(CommandError::Failed(format!(
                "service {service} runs in the pods of {host}: scale that service"
            )));
        }
        if steps.iter().any(|(name, _)| *name == workload.name()) {
            return Err(CommandError::InvalidValue(format!("service {service} is given twice")));
        }
        if let Some(reason) = obstacle(workload, *replicas) {
            return Err(CommandError::Failed(format!("service {service} cannot be scaled: {reason}")));
        }

        steps.push((workload.name(), *replicas));
    }

    Ok(steps)
}

fn obstacle(workload: &Object, replicas: i32) -> Option<&'static str> {
    let pod = Object(workload.0["spec"]["template"].clone());
    let has_address = sandbox::attached(&pod).iter().any(|attachment| attachment.endpoint.address.is_some());

    match workload.kind() {
        "DaemonSet" => Some("it is global, and runs once on each node"),
        "Job" => Some("it is a job, so change its replicas in the Compose file and deploy again"),
        _ if has_address && replicas > 1 => Some("replicas cannot share its ipv4_address"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use api::containers::sandbox::{Endpoint, Sandbox};
    use serde_json::json;

    use super::*;

    fn workload(kind: &str, service: &str, address: Option<[u8; 4]>) -> Object {
        let endpoint =
            Endpoint { network: "back".into(), address: address.map(Into::into), ..Endpoint::default() };
        let mut pod = Object(json!({"metadata": {}, "spec": {}}));
        Sandbox::default().store_with(&mut pod, Some(vec![endpoint]));

        let metadata = json!({"name": format!("shop-{service}"), "labels": {SERVICE: service}});
        Object(json!({"kind": kind, "metadata": metadata, "spec": {"template": pod.0}}))
    }

    fn outcome(line: &str) -> String {
        let workloads = [
            workload("Deployment", "web", None),
            workload("Deployment", "dns", Some([10, 50, 0, 53])),
            workload("DaemonSet", "agent", None),
            workload("Job", "migrate", None),
        ];
        let changes: Vec<Change> = line.split(' ').map(|text| Change::parse(text).unwrap()).collect();

        plan("shop", &workloads, &changes)
            .map_or_else(|error| error.to_string(), |steps| format!("{steps:?}"))
    }

    #[test]
    fn one_refused_service_prevents_all_changes() {
        assert_eq!(outcome("web=3 dns=0"), r#"[("shop-web", 3), ("shop-dns", 0)]"#);

        for (line, expected) in [
            ("web=3 wbe=1", "has no service wbe: its services are agent, dns, migrate, web"),
            ("web=3 web=1", "given twice"),
            ("web=3 dns=2", "ipv4_address"),
            ("web=3 agent=2", "global"),
            ("web=3 migrate=2", "a job"),
        ] {
            assert!(outcome(line).contains(expected), "{line}: {}", outcome(line));
        }
    }

    #[test]
    fn replicas_are_a_number_from_zero() {
        assert!(["web", "web=", "web=-1", "web=many"].iter().all(|text| Change::parse(text).is_err()));
    }
}
