//! `skein network`: docker's words for the cluster's networks, and the check of every machine's kernel.
//!
//! Decides how a network looks in docker's form. Ranges are the agent's to choose.

use std::process::ExitCode;

use api::Object;
use api::network::{ALIASES, DEFAULT, NAME, NETWORK, Network as Range, is_name};
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Map, Value, json};

use super::template::Template;
use super::{CommandError, pods, words};
use crate::client::Client;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum Network {
    /// Make a network over all machines. Its containers know each other by name, and no others.
    #[command(after_help = "Example: skein network create shop")]
    Create(Create),
    /// List networks.
    #[command(visible_alias = "list")]
    Ls {
        /// Ids alone.
        #[arg(short, long)]
        quiet: bool,
        /// name=PART or label=KEY=VALUE
        #[arg(short, long)]
        filter: Vec<String>,
        /// For example '{{.Name}}'.
        #[arg(long)]
        format: Option<String>,
    },
    /// Show networks with their containers.
    Inspect {
        #[arg(required = true)]
        names: Vec<String>,
        /// For example '{{json .Containers}}'.
        #[arg(short, long)]
        format: Option<String>,
    },
    /// Remove networks that nothing is in.
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        names: Vec<String>,
        /// One that is not there is no error.
        #[arg(short, long)]
        force: bool,
    },
    /// Remove all networks that nothing is in.
    Prune {
        /// Do not ask.
        #[arg(short, long)]
        force: bool,
    },
    /// Compare every machine's kernel with the cluster's state, and name each difference.
    Check,
}

#[derive(Debug, Args)]
pub struct Create {
    name: String,
    /// Its addresses, for example 10.50.0.0/16; else a free range is picked.
    #[arg(long)]
    subnet: Option<String>,
    /// Its VXLAN id; else a free one is picked.
    #[arg(long)]
    vni: Option<u32>,
    /// KEY=VALUE
    #[arg(long)]
    label: Vec<String>,
    /// Both mean the same here: every network spans all machines.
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
                let (all, pods) = (words::all(client, "networks").await?, words::all(client, "pods").await?);
                let found = names.iter().map(|name| Ok(described(find(&all, name)?, &pods)));
                let found = found.collect::<Result<Vec<Value>, CommandError>>()?;
                match format.filter(|format| format != "json") {
                    Some(format) => fill(&format, &found)?,
                    None => output::print(&output::json(&json!(found))),
                }
            }
            Network::Rm { names, force } => {
                let (all, mut code) = (words::all(client, "networks").await?, ExitCode::SUCCESS);
                for name in names.iter().filter(|name| !force || find(&all, name).is_ok()) {
                    if let Err(error) =
                        async { words::remove(client, "networks", find(&all, name)?.name()).await }.await
                    {
                        output::error(&error);
                        code = ExitCode::FAILURE;
                    }
                }
                return Ok(code);
            }
            Network::Prune { force } => {
                if force || output::is_confirmed("This will remove all networks that nothing is in.")? {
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
        let path = words::kind("networks")?.path(None);
        let made =
            Object(client.ask(Method::POST, &path, "application/json", body.into_bytes()).await?.value);
        if let Some(range) = Range::of(&made).filter(|range| range.block_size > 24) {
            let (machines, each) = (range.machines(), (1 << (32 - range.block_size)) - 3);
            output::warn(&format!(
                "{} has room for {machines} machines with {each} containers each",
                range.cidr
            ));
        }
        println!("{}", pods::id(&made.0));
        Ok(())
    }
}

/// Puts a new pod into the network that `--network` means, under these further names.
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
            let instead = "'skein network create NAME' makes a network that other containers cannot reach";
            return Err(CommandError::Usage(format!("there is no --network {word} here: {instead}")));
        }
        Some(word) => json!(find(&words::all(client, "networks").await?, word)?.name()),
    };
    Ok(())
}

/// By its name, or by its id as lists show it.
fn find<'a>(all: &'a [Object], word: &str) -> Result<&'a Object, CommandError> {
    let by_id = || all.iter().find(|network| word.len() >= 12 && pods::id(&network.0).starts_with(word));
    all.iter().find(|network| network.name() == word).or_else(by_id).ok_or_else(|| {
        CommandError::Usage(format!(
            "network {word} not found: 'skein network ls' lists them, 'skein network create {word}' makes it"
        ))
    })
}

async fn list(client: &Client, filters: &[String], format: Option<String>) -> Result<(), CommandError> {
    let mut all = words::all(client, "networks").await?;
    for filter in filters {
        match filter.splitn(3, '=').collect::<Vec<_>>()[..] {
            ["name", part] => all.retain(|network| format!("^{}$", network.name()).contains(part)),
            ["label", key] => all.retain(|network| network.label(key).is_some()),
            ["label", key, value] => all.retain(|network| network.label(key) == Some(value)),
            _ => return Err(CommandError::Usage(format!("--filter {filter:?}: name and label are known"))),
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
    let cidr = Range::of(network).unwrap_or_default().cidr;
    let running = pods.iter().filter(|pod| !matches!(pod.text("/status/phase"), "Succeeded" | "Failed"));
    let containers = running.filter_map(|pod| {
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
        "IPAM": {"Driver": "default", "Config": [{"Subnet": cidr.to_string()}]}, "VNI": network.int("/spec/vni"),
        "Containers": containers.collect::<Value>(), "Labels": network.labels().cloned().unwrap_or_default(),
    })
}

/// The agent says which are in use.
async fn prune(client: &Client) -> Result<(), CommandError> {
    for network in words::all(client, "networks").await? {
        match words::remove(client, "networks", network.name()).await {
            Err(CommandError::Client(error)) if error.code() == Some(403) => {}
            done => done?,
        }
    }
    Ok(())
}

async fn check(client: &Client) -> Result<ExitCode, CommandError> {
    let mut code = ExitCode::SUCCESS;
    for machine in Object(client.get("/skein/v1/network/check").await?).list("/machines") {
        let machine = Object(machine.clone());
        let (name, differences) = (machine.text("/name"), machine.list("/differences"));
        match differences.is_empty() {
            true => println!("{name}: as it should be"),
            false => code = ExitCode::FAILURE,
        }
        differences.iter().filter_map(Value::as_str).for_each(|difference| println!("{name}: {difference}"));
    }
    Ok(code)
}
