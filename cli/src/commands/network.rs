//! `skein network`: Docker-style commands for networks, and a check of every node's kernel network state.
//!
//! Formats networks as Docker does. The agent allocates their subnets.

use std::process::ExitCode;

use api::Object;
use api::network::{ALIASES, DEFAULT, NAME, NETWORK, Network as Range, is_name};
use api::skein_v1::{NetworkCheck, NodeDifferences};
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Map, Value, json};

use super::template::Template;
use super::{CommandError, pods, resources};
use crate::client::Client;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum Network {
    /// Create an isolated network that spans all nodes. Its containers resolve each other by name.
    Create(Create),
    /// List networks.
    #[command(visible_alias = "list")]
    Ls {
        /// Print only IDs.
        #[arg(short, long)]
        quiet: bool,
        /// Filter by name=SUBSTRING or label=KEY=VALUE.
        #[arg(short, long)]
        filter: Vec<String>,
        /// Format the output with a Go template, such as '{{.Name}}'.
        #[arg(long)]
        format: Option<String>,
    },
    /// Show details of networks and their containers.
    Inspect {
        /// Network names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Format the output with a Go template, such as '{{json .Containers}}'.
        #[arg(short, long)]
        format: Option<String>,
    },
    /// Remove networks that are not in use.
    #[command(visible_alias = "remove")]
    Rm {
        /// Network names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Do not fail if a network does not exist.
        #[arg(short, long)]
        force: bool,
    },
    /// Remove all unused networks.
    Prune {
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
    },
    /// Compare each node's kernel network configuration with the cluster state, and report differences.
    Check,
}

#[derive(Debug, Args)]
pub struct Create {
    /// Network name.
    name: String,
    /// Subnet in CIDR notation, such as 10.50.0.0/16 [default: a free range].
    #[arg(long)]
    subnet: Option<String>,
    /// VXLAN network identifier [default: a free one].
    #[arg(long)]
    vni: Option<u32>,
    /// Set a label: KEY=VALUE.
    #[arg(long)]
    label: Vec<String>,
    /// Network driver; both values create a network that spans all nodes.
    #[arg(short, long, value_parser = ["overlay", "bridge"])]
    driver: Option<String>,
    #[arg(long, hide = true)]
    attachable: bool,
}

impl Network {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        match self {
            Network::Create(create) => create.run(client).await?,
            Network::Ls { quiet, filter, format } => {
                list(client, &filter, format.or(quiet.then(|| "{{.ID}}".into()))).await?
            }
            Network::Inspect { names, format } => {
                let (all, pods) =
                    (resources::all(client, "networks").await?, resources::all(client, "pods").await?);
                let found = names.iter().map(|name| Ok(described(find(&all, name)?, &pods)));
                let found = found.collect::<Result<Vec<Value>, CommandError>>()?;
                match format.filter(|format| format != "json") {
                    Some(format) => fill(&format, &found)?,
                    None => output::raw(&output::json(&json!(found))),
                }
            }
            Network::Rm { names, force } => {
                let (all, mut code) = (resources::all(client, "networks").await?, ExitCode::SUCCESS);
                for name in names.iter().filter(|name| !force || find(&all, name).is_ok()) {
                    if let Err(error) =
                        async { resources::remove(client, "networks", find(&all, name)?.name()).await }.await
                    {
                        output::error(&error);
                        code = ExitCode::FAILURE;
                    }
                }
                return Ok(code);
            }
            Network::Prune { force } => {
                if force || output::is_confirmed("This will remove all unused networks.")? {
                    prune(client).await?;
                }
            }
            Network::Check => return check(client).await,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Create {
    async fn run(self, client: &Client) -> Result<(), CommandError> {
        let pairs = self.label.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
        let labels: Map<String, Value> = pairs.map(|(key, value)| (key.into(), json!(value))).collect();
        let given = [("cidr", json!(self.subnet)), ("vni", json!(self.vni))];
        let spec: Value = given.into_iter().filter(|(_, value)| !value.is_null()).collect();
        let body = json!({"metadata": {"name": self.name, "labels": labels}, "spec": spec}).to_string();
        let path = resources::kind("networks")?.path(None);
        let made =
            Object(client.ask(Method::POST, &path, "application/json", body.into_bytes()).await?.value);
        if let Some(range) = Range::of(&made).filter(|range| range.block_size > 24) {
            let (machines, each) = (range.machines(), (1 << (32 - range.block_size)) - 3);
            output::warn(&format!(
                "{} has addresses for {machines} nodes with {each} containers each",
                range.cidr
            ));
        }
        println!("{}", pods::id(&made.0));
        Ok(())
    }
}

/// Assigns a new pod to the network that `--network` selects, with these aliases.
pub async fn place(
    client: &Client,
    pod: &mut Value,
    word: Option<&str>,
    aliases: &[String],
) -> Result<(), CommandError> {
    if let Some(wrong) = aliases.iter().find(|alias| !is_name(alias)) {
        return Err(CommandError::Usage(format!("--network-alias {wrong:?} {NAME}")));
    }
    if !aliases.is_empty() {
        pod["metadata"]["annotations"][ALIASES] = json!(aliases.join(","));
    }
    pod["metadata"]["annotations"][NETWORK] = match word {
        None | Some("host") => return Ok(()),
        Some("bridge" | DEFAULT) => json!(DEFAULT),
        Some(word) if word == "none" || word.starts_with("container:") => {
            let instead =
                "'skein network create NAME' creates a network that is isolated from other containers";
            return Err(CommandError::Usage(format!("--network {word} is not supported: {instead}")));
        }
        Some(word) => match super::if_allowed(resources::all(client, "networks").await)? {
            Some(all) => json!(find(&all, word)?.name()),
            None => json!(word),
        },
    };
    Ok(())
}

/// Finds a network by name, or by its ID as shown in lists.
fn find<'a>(all: &'a [Object], word: &str) -> Result<&'a Object, CommandError> {
    let by_id = || all.iter().find(|network| word.len() >= 12 && pods::id(&network.0).starts_with(word));
    all.iter().find(|network| network.name() == word).or_else(by_id).ok_or_else(|| {
        CommandError::NotFound(format!(
            "network {word} not found: list networks with 'skein network ls', or create it with 'skein network create {word}'"
        ))
    })
}

async fn list(client: &Client, filters: &[String], format: Option<String>) -> Result<(), CommandError> {
    let mut all = resources::all(client, "networks").await?;
    for filter in filters {
        match filter.splitn(3, '=').collect::<Vec<_>>()[..] {
            ["name", part] => all.retain(|network| format!("^{}$", network.name()).contains(part)),
            ["label", key] => all.retain(|network| network.label(key).is_some()),
            ["label", key, value] => all.retain(|network| network.label(key) == Some(value)),
            _ => return Err(CommandError::Usage(format!("invalid --filter {filter:?}: use name or label"))),
        }
    }
    let rows = all.iter().map(|network| {
        let (id, vni) = (format!("{:.12}", pods::id(&network.0)), network.int("/spec/vni").to_string());
        [&id, network.name(), "overlay", "cluster", network.text("/spec/cidr"), &vni]
            .map(String::from)
            .to_vec()
    });
    let Some(format) = format else {
        let titles = ["NETWORK ID", "NAME", "DRIVER", "SCOPE", "SUBNET", "VNI"].map(String::from);
        output::print(&output::layout(&titles, &rows.collect::<Vec<_>>()));
        return Ok(());
    };
    let fields = ["ID", "Name", "Driver", "Scope", "Subnet", "VNI"];
    fill(&format, &rows.map(|row| fields.into_iter().zip(row).collect()).collect::<Vec<Value>>())
}

fn fill(format: &str, all: &[Value]) -> Result<(), CommandError> {
    let template = Template::parse(if format == "json" { "{{json .}}" } else { format })?;
    all.iter().try_for_each(|one| template.fill(one).map(|line| println!("{line}")))
}

fn described(network: &Object, pods: &[Object]) -> Value {
    let cidr = Range::of(network).map(|range| range.cidr);
    let running = pods.iter().filter(|pod| !matches!(pod.text("/status/phase"), "Succeeded" | "Failed"));
    let containers = running.filter_map(|pod| {
        let cidr = cidr?;
        let address = pod.text("/status/podIP").parse().ok().filter(|address| cidr.contains(*address))?;
        let shown = json!({
            "Name": pod.annotation(api::containers::NAME).unwrap_or(pod.name()), "Namespace": pod.namespace(), "Node": pod.text("/spec/nodeName"),
            "IPv4Address": format!("{address}/{}", cidr.length()),
        });
        Some((pods::id(&pod.0), shown))
    });
    json!({
        "Name": network.name(), "Id": pods::id(&network.0), "Created": network.text("/metadata/creationTimestamp"),
        "Scope": "cluster", "Driver": "overlay", "EnableIPv6": false, "Internal": false, "Attachable": true,
        "IPAM": {"Driver": "default", "Config": [{"Subnet": network.text("/spec/cidr")}]}, "VNI": network.int("/spec/vni"),
        "Containers": containers.collect::<Value>(), "Labels": network.labels().cloned().unwrap_or_default(),
    })
}

/// The agent determines which networks are in use.
async fn prune(client: &Client) -> Result<(), CommandError> {
    for network in resources::all(client, "networks").await? {
        match resources::remove(client, "networks", network.name()).await {
            Err(CommandError::Client(error)) if error.code() == Some(403) => {}
            done => done?,
        }
    }
    Ok(())
}

async fn check(client: &Client) -> Result<ExitCode, CommandError> {
    let mut code = ExitCode::SUCCESS;
    for NodeDifferences { name, differences } in
        client.fetch::<NetworkCheck>("/skein/v1/network/check").await?.nodes
    {
        match differences.is_empty() {
            true => println!("{name}: matches the cluster state"),
            false => code = ExitCode::FAILURE,
        }
        differences.iter().for_each(|difference| println!("{name}: {difference}"));
    }
    Ok(code)
}
