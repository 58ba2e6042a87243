//! `skein why`: prints the agent's diagnosis. Other commands ask for theirs through this module too.

pub mod report;
mod stack;

use std::process::ExitCode;

use api::skein_v1::{CLUSTER_RESOURCE, ClusterPart, Diagnosis, Endpoint, Health, Problems, diagnosed_kind};
use api::typed::{Namespace, Node};
use api::{Kind, Object};
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::error::if_allowed;
use super::kubernetes::{lookup, resources};
use super::{CommandError, Scope, pods};
use crate::client::{Client, decode, escape};
use crate::output;

/// Something is failing or degraded.
const EXIT_FAULT: u8 = 3;
/// Something is still starting, or could not be checked.
const EXIT_UNDECIDED: u8 = 4;

const USUAL_KINDS: &str = "deployment, pod, service, ingress, pvc, node, container or stack";
const STALE_WARNING: &str =
    "the node cannot reach a quorum, so this is based on its last known state: see 'skein cluster status'";

#[derive(Debug, Args)]
pub struct Why {
    /// The resource: KIND/NAME, KIND NAME or NAME; also container/NAME, stack/NAME, or a part such as cluster/backups. Without one, list the problems of the namespace.
    #[arg(value_name = "RESOURCE")]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    /// List the problems of all namespaces, of the nodes and of the cluster.
    #[arg(short = 'A', long, conflicts_with = "words")]
    all_namespaces: bool,
    /// Find what blocks the pod's connections to a Service. For one in another namespace, use SERVICE.NAMESPACE:PORT.
    #[arg(long, value_name = "SERVICE:PORT", requires = "words", value_parser = Destination::parse)]
    to: Option<Destination>,
    /// Output format.
    #[arg(short, long)]
    output: Option<Format>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    Json,
}

#[derive(Debug, Clone, PartialEq)]
struct Destination {
    service: String,
    namespace: Option<String>,
    port: String,
}

impl Destination {
    fn parse(text: &str) -> Result<Destination, String> {
        let invalid = || "expected SERVICE:PORT or SERVICE.NAMESPACE:PORT, such as db:5432".to_string();
        let (host, port) = text.split_once(':').ok_or_else(invalid)?;

        let labels: Vec<&str> = host.trim_end_matches('.').split('.').collect();
        let (service, namespace) = match labels[..] {
            [service] => (service, None),
            [service, namespace] | [service, namespace, "svc", ..] => (service, Some(namespace)),
            _ => return Err(invalid()),
        };

        let is_word =
            |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        if !is_word(service) || !is_word(port) || !namespace.is_none_or(is_word) {
            return Err(invalid());
        }
        Ok(Destination { service: service.into(), namespace: namespace.map(String::from), port: port.into() })
    }

    fn query(&self, own_namespace: &str) -> String {
        let namespace = self.namespace.as_deref().unwrap_or(own_namespace);
        format!("service={}&namespace={}&port={}", self.service, escape(namespace), self.port)
    }
}

impl Why {
    pub async fn run(mut self, client: &Client) -> Result<ExitCode, CommandError> {
        if let Some(pod) = self.pod_of_container(client).await? {
            self.words = vec![format!("pod/{pod}")];
        }

        let health = match (&self.to, self.kind_and_name()) {
            (Some(destination), _) => self.show(self.connection(client, destination).await?),
            (None, _) if self.words.is_empty() => self.list(client).await?,
            (None, Some(("stack" | "stacks", name))) => self.list_stack(client, name).await?,
            // Custom kinds have this name too.
            (None, Some((CLUSTER_RESOURCE, name))) if ClusterPart::from_name(name).is_some() => {
                self.show(client.fetch(&Endpoint::DiagnoseClusterWide(CLUSTER_RESOURCE, name).path()).await?)
            }
            (None, _) => self.show(self.object(client).await?),
        };

        Ok(match health {
            Health::Healthy => ExitCode::SUCCESS,
            Health::Degraded | Health::Failing => ExitCode::from(EXIT_FAULT),
            Health::Progressing | Health::Unknown => ExitCode::from(EXIT_UNDECIDED),
        })
    }

    fn kind_and_name(&self) -> Option<(&str, &str)> {
        match &self.words[..] {
            [word] => word.split_once('/'),
            [kind, name] => Some((kind, name)),
            _ => None,
        }
    }

    /// `None` unless the resource is a Docker-style container.
    async fn pod_of_container(&self, client: &Client) -> Result<Option<String>, CommandError> {
        let Some(("container" | "containers", name)) = self.kind_and_name() else { return Ok(None) };

        // A custom kind of this name takes precedence.
        if resources::resolve(client, &self.words).await.is_ok() {
            return Ok(None);
        }
        if name.is_empty() {
            return Err(CommandError::Failed(
                "specify container/NAME: 'skein ps -a' lists containers".into(),
            ));
        }

        match pods::find_pod(client, &self.scope.namespace, name).await {
            Ok(pod) => Ok(Some(Object(pod).name().into())),
            // Without a quorum, the pod cannot be read, but it has a diagnosis.
            Err(CommandError::Client(error)) if error.code() == Some(503) => {
                Ok(Some(api::containers::names::of_object(name).map_err(|_| error)?))
            }
            Err(error) => Err(error),
        }
    }

    async fn object(&self, client: &Client) -> Result<Diagnosis, CommandError> {
        let namespace = &self.scope.namespace;
        let targets =
            lookup::resolve(client, namespace, &self.words, is_usual).await.map_err(with_usual_kinds)?;
        let [(kind, Some(name))] = &targets[..] else {
            return Err(CommandError::Failed(
                "specify one object as KIND/NAME, or none to list the problems of the namespace".into(),
            ));
        };

        Ok(client.fetch(&format!("{}?logs=true", diagnosis_path(kind, namespace, name))).await?)
    }

    async fn connection(
        &self,
        client: &Client,
        destination: &Destination,
    ) -> Result<Diagnosis, CommandError> {
        let namespace = &self.scope.namespace;
        let word = match &self.words[..] {
            [word] => word.clone(),
            [kind, name] => format!("{kind}/{name}"),
            _ => return Err(CommandError::Failed("with --to, specify one pod or workload".into())),
        };

        let pod = pods::resolve_name(client, namespace, &word).await?;
        let path = Endpoint::DiagnoseConnection(namespace, &pod).with_query(&destination.query(namespace));
        Ok(client.fetch(&path).await?)
    }

    fn show(&self, diagnosis: Diagnosis) -> Health {
        self.print(&diagnosis, diagnosis.is_stale, || report::full(&diagnosis));
        diagnosis.health
    }

    async fn list(&self, client: &Client) -> Result<Health, CommandError> {
        let namespace = (!self.all_namespaces).then_some(self.scope.namespace.as_str());
        let endpoint = namespace.map_or(Endpoint::AllProblems, Endpoint::Problems);

        let list: Problems = client.fetch(&endpoint.path()).await?;
        if let Some(namespace) = namespace
            && list.problems.is_empty()
            && !list.is_stale
        {
            // A misspelled namespace has no problems either.
            if_allowed(client.get(&resources::path(Namespace::KIND, "", namespace)).await)?;
        }

        self.print(&list, list.is_stale, || report::list(&list, namespace));

        Ok(worst_health(&list))
    }

    async fn list_stack(&self, client: &Client, name: &str) -> Result<Health, CommandError> {
        let list = stack::problems(client, &self.scope.namespace, name).await?;
        self.print(&list, list.is_stale, || report::stack(&list, name));

        Ok(worst_health(&list))
    }

    fn print(&self, response: &impl Serialize, is_stale: bool, text: impl FnOnce() -> String) {
        if is_stale {
            output::warn(STALE_WARNING);
        }

        match self.output {
            Some(Format::Json) => output::raw(&output::json(&serde_json::json!(response))),
            None => output::print(&text()),
        }
    }
}

/// An older agent lists nothing for a lost quorum.
fn worst_health(list: &Problems) -> Health {
    let without_entries = if list.is_stale { Health::Failing } else { Health::Healthy };
    list.problems.first().map_or(without_entries, |problem| problem.health)
}

/// Replaces the list of all kinds, most of which cannot fail.
fn with_usual_kinds(error: CommandError) -> CommandError {
    match error {
        CommandError::UnknownKind { word, .. } if word == CLUSTER_RESOURCE => {
            let names = ClusterPart::ALL.map(ClusterPart::name).join(", ");
            CommandError::Failed(format!("name a part of the cluster as cluster/PART, with one of: {names}"))
        }
        CommandError::UnknownKind { word, .. } => CommandError::Failed(format!(
            "unknown kind \"{word}\": name a kind such as {USUAL_KINDS}, or omit the resource to list the problems of the namespace"
        )),
        other => other,
    }
}

/// Whether a kind is searched for a bare name, and whether other commands show its diagnosis.
fn is_usual(kind: &Kind) -> bool {
    kind.id() == Node::ID || diagnosed_kind(kind.plural).is_some_and(|known| known.id() == kind.id())
}

fn diagnosis_path(kind: &Kind, namespace: &str, name: &str) -> String {
    // Older agents know the usual kinds only without their group.
    let resource = if is_usual(kind) || kind.group.is_empty() {
        kind.plural.into()
    } else {
        format!("{}.{}", kind.plural, kind.group)
    };

    if kind.namespaced {
        Endpoint::Diagnose(namespace, &resource, name).path()
    } else {
        Endpoint::DiagnoseClusterWide(&resource, name).path()
    }
}

/// The diagnosis for a command that can do without it. `None` for other kinds, from an older agent, or on an error.
pub async fn ask(client: &Client, kind: &Kind, namespace: &str, name: &str) -> Option<Diagnosis> {
    if !is_usual(kind) {
        return None;
    }

    let response = client.poll(&diagnosis_path(kind, namespace, name)).await.ok()?;
    decode(response).ok()
}

/// Prints a warning for each fault of an object.
pub async fn warn_of_faults(client: &Client, kind: &Kind, namespace: &str, name: &str) {
    let Some(diagnosis) = ask(client, kind, namespace, name).await else { return };

    for cause in report::faults(&diagnosis) {
        output::warn(&report::one_line(cause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_kind_lists_only_the_usual_kinds() {
        let error = resources::kind("shelf").err().map(with_usual_kinds).unwrap().to_string();
        assert!(error.contains(USUAL_KINDS) && !error.contains("configmaps"), "{error}");
    }

    #[test]
    fn only_kinds_that_older_agents_do_not_know_have_a_group() {
        let path = |word| diagnosis_path(resources::kind(word).unwrap(), "shop", "a");

        assert_eq!(path("deploy"), "/skein/v1/diagnosis/shop/deployments/a");
        assert_eq!(path("node"), "/skein/v1/diagnosis/nodes/a");
        assert_eq!(path("hpa"), "/skein/v1/diagnosis/shop/horizontalpodautoscalers.autoscaling/a");
    }

    #[test]
    fn outdated_list_is_never_healthy() {
        let list = Problems { is_stale: true, ..Problems::default() };

        assert_eq!(worst_health(&list), Health::Failing);
        assert!(!report::list(&list, None).contains("No problems"));
    }

    #[test]
    fn destination_is_a_service_with_a_port() {
        let query = |text| Destination::parse(text).map(|destination| destination.query("own"));

        assert_eq!(query("db:5432").unwrap(), "service=db&namespace=own&port=5432");
        assert_eq!(query("db.shop:sql").unwrap(), "service=db&namespace=shop&port=sql");
        assert_eq!(query("db.shop.svc.cluster.local:80"), query("db.shop:80"));

        for text in ["db", "db:", ":80", "10.43.0.1:80", "a&b:80", "db..svc:80", "http://db:80"] {
            assert!(query(text).unwrap_err().starts_with("expected SERVICE:PORT"), "{text}");
        }
    }
}
