//! `skein stack`: runs a Compose file across the cluster. `docker_compat::stack` decides what its objects are.

mod deploy;
mod nodes;
mod project;
mod shipping;
mod waiting;

use std::collections::BTreeMap;

use api::Object;
use api::kinds::Kind;
use api::skein_v1::Endpoint;
use api::typed::{
    ConfigMap, DaemonSet, Deployment, Job, Network, PersistentVolumeClaim, Pod, Secret, Service,
};
use clap::{Args, Subcommand};
use docker_compat::stack::{SERVICE, STACK, check_name};
use hyper::Method;
use serde_json::{Value, json};

use super::operations;
use crate::client::{Client, ClientError};
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, Scope, if_allowed, namespace_flag, pods, why};
use crate::output;

const WORKLOAD_KINDS: [&Kind; 3] = [Deployment::KIND, DaemonSet::KIND, Job::KIND];
const FILE_KINDS: [&Kind; 2] = [Secret::KIND, ConfigMap::KIND];
/// The label of a network with the namespace of its stack.
const NAMESPACE_LABEL: &str = "skein.dev/stack-namespace";

#[derive(Debug, Subcommand)]
pub enum Stack {
    /// Create or update a stack from a Compose file.
    #[command(visible_alias = "up")]
    Deploy(deploy::Deploy),
    /// List stacks.
    #[command(visible_alias = "list")]
    Ls(Scope),
    /// List the services of a stack.
    Services(Named),
    /// List the pods of a stack.
    Ps(Named),
    /// Remove stacks. Their volumes are kept.
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Stack names.
        #[arg(required = true, value_parser = check_name)]
        stacks: Vec<String>,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, Args)]
pub struct Named {
    /// Stack name.
    #[arg(value_parser = check_name)]
    stack: String,
    #[command(flatten)]
    scope: Scope,
}

impl Stack {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Stack::Deploy(deploy) => deploy.run(client).await,
            Stack::Ls(scope) => ls(client, &scope.namespace).await,
            Stack::Services(named) => named.in_cluster(client).services().await,
            Stack::Ps(named) => named.in_cluster(client).ps().await,
            Stack::Rm { stacks, scope } => {
                for name in &stacks {
                    DeployedStack { client, namespace: &scope.namespace, name }.rm().await?;
                }
                Ok(())
            }
        }
    }
}

impl Named {
    fn in_cluster<'a>(&'a self, client: &'a Client) -> DeployedStack<'a> {
        DeployedStack { client, namespace: &self.scope.namespace, name: &self.stack }
    }
}

/// A stack in the cluster.
#[derive(Clone, Copy)]
struct DeployedStack<'a> {
    client: &'a Client,
    namespace: &'a str,
    name: &'a str,
}

async fn list(
    client: &Client,
    kinds: &[&Kind],
    namespace: &str,
    selector: Option<&str>,
) -> Result<Vec<Object>, ClientError> {
    let mut objects = Vec::new();
    for kind in kinds {
        for item in Object(client.get(&resources::list_path(kind, namespace, selector)).await?).list("/items")
        {
            let mut item = item.clone();
            item["apiVersion"] = json!(kind.api_version());
            item["kind"] = json!(kind.kind);
            objects.push(Object(item));
        }
    }

    Ok(objects)
}

fn kind_of(object: &Object) -> Result<&'static Kind, CommandError> {
    resources::kind(object.kind())
}

fn print_table(headers: &[&str], mut rows: Vec<Vec<String>>) {
    rows.sort();
    output::print(&output::layout(&Vec::from_iter(headers.iter().map(|header| header.to_string())), &rows));
}

/// How many of its pods are ready or have completed, and how many it should have.
fn pod_counts(workload: &Object) -> (i64, i64) {
    let (ready_path, desired_path) = match workload.kind() {
        "Job" => ("/status/succeeded", "/spec/completions"),
        "DaemonSet" => ("/status/numberReady", "/status/desiredNumberScheduled"),
        _ => ("/status/readyReplicas", "/spec/replicas"),
    };
    (workload.int(ready_path) + workload.int("/status/ready"), workload.int(desired_path))
}

async fn ls(client: &Client, namespace: &str) -> Result<(), CommandError> {
    let mut stacks: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for workload in list(client, &WORKLOAD_KINDS, namespace, Some(STACK)).await? {
        let (total, ready) = stacks.entry(workload.label(STACK).unwrap_or("").into()).or_default();
        let (running, desired) = pod_counts(&workload);
        *total += 1;
        *ready += usize::from(running >= desired);
    }

    let rows =
        stacks.into_iter().map(|(name, (total, ready))| vec![name, total.to_string(), ready.to_string()]);
    print_table(&["NAME", "SERVICES", "READY"], rows.collect());
    Ok(())
}

impl DeployedStack<'_> {
    async fn list_owned(self, kinds: &[&Kind]) -> Result<Vec<Object>, ClientError> {
        list(self.client, kinds, self.namespace, Some(&format!("{STACK}={}", self.name))).await
    }

    /// The networks that it created, if the user may list networks.
    async fn networks(self) -> Result<Vec<Object>, CommandError> {
        let mut networks = if_allowed(self.list_owned(&[Network::KIND]).await)?.unwrap_or_default();
        networks.retain(|network| {
            network.label(NAMESPACE_LABEL).is_none_or(|namespace| namespace == self.namespace)
        });
        Ok(networks)
    }

    fn not_found(self) -> CommandError {
        let scope = namespace_flag(self.namespace);
        CommandError::NotFound(format!(
            "stack {} not found: list stacks with 'skein stack ls{scope}'",
            self.name
        ))
    }

    async fn workloads(self) -> Result<Vec<Object>, CommandError> {
        Some(self.list_owned(&WORKLOAD_KINDS).await?)
            .filter(|all| !all.is_empty())
            .ok_or_else(|| self.not_found())
    }

    async fn services(self) -> Result<(), CommandError> {
        let stack_services = self.list_owned(&[Service::KIND]).await?;
        let rows = self.workloads().await?.into_iter().map(|workload| {
            let workload_services = stack_services.iter().filter(|service| service.name() == workload.name());
            let node_ports = workload_services
                .flat_map(|service| service.list("/spec/ports"))
                .map(|port| ("*:", port, "nodePort", "targetPort"));
            let host_ports = workload.list("/spec/template/spec/containers/0/ports").iter();

            let ports = node_ports.chain(host_ports.map(|port| ("", port, "hostPort", "containerPort"))).map(
                |(nodes, port, from, to)| {
                    format!(
                        "{nodes}{}->{}/{}",
                        port[from],
                        port[to],
                        port["protocol"].as_str().unwrap_or("").to_lowercase()
                    )
                },
            );

            let (running, desired) = pod_counts(&workload);
            vec![
                workload.label(SERVICE).unwrap_or("").into(),
                format!("{}/{}", workload.kind().to_lowercase(), workload.name()),
                format!("{running}/{desired}"),
                workload.text("/spec/template/spec/containers/0/image").into(),
                ports.collect::<Vec<_>>().join(", "),
            ]
        });

        print_table(&["SERVICE", "WORKLOAD", "REPLICAS", "IMAGE", "PORTS"], rows.collect());
        Ok(())
    }

    async fn ps(self) -> Result<(), CommandError> {
        let workloads = self.workloads().await?;
        let stack_pods = self.list_owned(&[Pod::KIND]).await?;

        let mut rows = Vec::new();
        for pod in &stack_pods {
            let problem = self.problem_of(Pod::KIND, pod, std::slice::from_ref(pod)).await;
            let state = match pod.text("/status/phase") {
                _ if pod.is_deleting() => "Terminating",
                "Running" if !waiting::has_condition(pod, "Ready") => "NotReady",
                phase => phase,
            };

            rows.push(vec![
                pod.label(SERVICE).unwrap_or("").into(),
                pod.name().into(),
                pod.text("/spec/nodeName").into(),
                state.into(),
                pod.int("/status/containerStatuses/0/restartCount").to_string(),
                output::one_line(&problem.unwrap_or_default()),
            ]);
        }

        print_table(&["SERVICE", "POD", "NODE", "STATE", "RESTARTS", "ERROR"], rows);

        for workload in &workloads {
            if stack_pods.iter().all(|pod| pod.label(SERVICE) != workload.label(SERVICE)) {
                self.explain_missing_pods(workload).await?;
            }
        }

        Ok(())
    }

    /// Prints nothing for a workload without a fault, such as one that is scaled to zero.
    async fn explain_missing_pods(self, workload: &Object) -> Result<(), CommandError> {
        let service = workload.label(SERVICE).unwrap_or(workload.name());
        let diagnosis = why::ask(self.client, kind_of(workload)?, self.namespace, workload.name()).await;
        let Some(diagnosis) = diagnosis else { return Ok(()) };

        for cause in why::report::faults(&diagnosis) {
            output::warn(&format!("service {service}: {}", why::report::one_line(cause)));
        }

        Ok(())
    }

    /// The worst fault of a workload or a pod. With an older agent, it is what the statuses of `its_pods` report.
    async fn problem_of(self, kind: &Kind, object: &Object, its_pods: &[Object]) -> Option<String> {
        match why::ask(self.client, kind, self.namespace, object.name()).await {
            Some(diagnosis) => why::report::faults(&diagnosis).next().map(|cause| cause.message.clone()),
            None => its_pods.iter().find_map(|pod| pods::startup_problem(&pod.0)),
        }
    }

    async fn delete(self, object: &Object) -> Result<(), CommandError> {
        let kind = kind_of(object)?;
        let path = resources::path(kind, self.namespace, object.name());
        let options = json!({"propagationPolicy": "Background"});
        match self
            .client
            .request_json(Method::DELETE, &path, "application/json", options.to_string().into())
            .await
        {
            Ok(_) | Err(ClientError::Api { code: 404, .. }) => {
                println!("{} deleted", resources::title(kind, object.name()))
            }
            Err(error) => return Err(error.into()),
        }

        Ok(())
    }

    /// Deletes networks once the stack's pods have left them. One that others use is kept.
    async fn delete_networks(self, networks: &[Object]) -> Result<(), CommandError> {
        for network in networks {
            self.wait_until_detached(network.name()).await?;
            if let Err(error) = self.delete_network(network).await {
                output::warn(&format!("network {} is kept: {error}", network.name()));
            }
        }

        Ok(())
    }

    async fn delete_network(self, network: &Object) -> Result<(), CommandError> {
        // By its ID, which spares a newer network with the same name.
        let query = format!("name={}", pods::id(&network.0));
        match operations::call_endpoint::<Value>(self.client, Endpoint::RemoveNetwork, &query, None).await {
            Ok(_) | Err(CommandError::Client(ClientError::Api { code: 404, .. })) => {
                println!("{} deleted", resources::title(Network::KIND, network.name()));
                Ok(())
            }
            Err(CommandError::OlderAgent) => self.delete(network).await,
            Err(error) => Err(error),
        }
    }

    async fn rm(self) -> Result<(), CommandError> {
        let objects = self.list_owned(&[&[Service::KIND], &WORKLOAD_KINDS[..], &FILE_KINDS].concat()).await?;
        let networks = self.networks().await?;
        if objects.is_empty() && networks.is_empty() {
            return Err(self.not_found());
        }

        for object in &objects {
            self.delete(object).await?;
        }

        self.delete_networks(&networks).await?;
        for claim in self.list_owned(&[PersistentVolumeClaim::KIND]).await? {
            let name = api::containers::names::display_name(&claim.0);
            let scope = namespace_flag(self.namespace);
            println!("volume {name} kept: 'skein volume rm {name}{scope}' deletes its data");
        }

        Ok(())
    }
}
