//! `skein stack scale`: sets the replicas of a stack's services. It checks all of them before it changes one.

use std::io::{IsTerminal, stdin, stdout};

use api::Object;
use api::containers::sandbox;
use api::stacks::task::Task;
use api::typed::{Deployment, PersistentVolumeClaim, Workload};
use api::written::{self, Data};
use clap::Args;
use docker_compat::stack::{SERVICE, check_name, find};

use super::{DeployedStack, find_service};
use crate::client::Client;
use crate::commands::kubernetes::rollout::set_replicas;
use crate::commands::{CommandError, Scope, if_allowed};
use crate::output;

#[derive(Debug, Args)]
pub struct Scale {
    /// Stack name.
    #[arg(value_parser = parse_stack)]
    stack: String,
    #[command(flatten)]
    scope: Scope,
    /// Services, named as in the Compose file, each with its number of replicas.
    #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = Change::parse)]
    changes: Vec<Change>,
    /// Do not ask before several replicas write to one volume.
    #[arg(short, long)]
    yes: bool,
}

/// Swarm's form is `STACK_SERVICE=REPLICAS`.
fn parse_stack(text: &str) -> Result<String, String> {
    if !text.contains('=') {
        return check_name(text);
    }

    let (stack, change) = text.split_once('_').unwrap_or(("STACK", text));
    Err(format!("name the stack separately, as in 'skein stack scale {stack} {change}'"))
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
        let deployed = DeployedStack { client, namespace: &self.scope.namespace, name: &self.stack };
        let workloads = deployed.workloads().await?;
        let steps = plan(deployed.name, &workloads, &self.changes)?;

        for Change { service, replicas } in &self.changes {
            if let Some(data) = newly_shared(find_service(deployed.name, &workloads, service)?, *replicas) {
                let kind = PersistentVolumeClaim::KIND;
                let claims = if_allowed(deployed.list_owned(&[kind]).await)?.unwrap_or_default();
                let data = data.describe(|name| find(&claims, kind.kind, name).cloned());

                self.confirm(&format!(
                    "all {replicas} replicas of {service} will write to {data}, which corrupts the data of most databases"
                ))?;
            }
        }

        for (name, replicas) in steps {
            set_replicas(client, Deployment::KIND, deployed.namespace, name, replicas).await?;
        }

        Ok(())
    }

    /// Without a terminal, it only warns.
    fn confirm(&self, danger: &str) -> Result<(), CommandError> {
        if self.yes || !stdin().is_terminal() || !stdout().is_terminal() {
            output::warn(danger);
        } else if !output::is_confirmed(&format!("After this, {danger}."))? {
            return Err(CommandError::Failed("cancelled: nothing was scaled".into()));
        }

        Ok(())
    }
}

/// The data that gets its second writer. The volumes of a slot belong to one replica.
fn newly_shared(workload: &Object, replicas: i32) -> Option<Data<'_>> {
    let spec = Workload::of(workload).spec();
    if replicas <= 1 || spec.replicas() > 1 {
        return None;
    }

    let slot_volumes = Task::of_workload(workload).slot_volumes;
    written::by(spec.template().spec()).find(|data| match data {
        Data::Claim(name) => !slot_volumes.contains_key(*name),
        Data::Directory(path) => !path.contains("{{"),
    })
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
    fn only_the_second_writer_of_a_volume_is_reported() {
        let database = |replicas: i32, is_read_only: bool| {
            let spec = json!({
                "containers": [{"volumeMounts": [{"name": "data", "readOnly": is_read_only}]}],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "shop-data"}}],
            });
            Object(json!({"spec": {"replicas": replicas, "template": {"spec": spec}}}))
        };

        assert_eq!(newly_shared(&database(1, false), 2), Some(Data::Claim("shop-data")));
        assert_eq!(newly_shared(&database(0, false), 1), None);
        assert_eq!(newly_shared(&database(2, false), 3), None);
        assert_eq!(newly_shared(&database(1, true), 2), None);
    }

    #[test]
    fn swarms_form_is_answered_with_the_right_one() {
        assert!(parse_stack("shop_web=3").unwrap_err().contains("'skein stack scale shop web=3'"));
    }

    #[test]
    fn replicas_are_a_number_from_zero() {
        assert!(["web", "web=", "web=-1", "web=many"].iter().all(|text| Change::parse(text).is_err()));
    }
}
