//! `skein network`: Docker-style commands for networks, and a check of every node's kernel network state.
//!
//! Formats networks as Docker does. The agent allocates their subnets.

use std::process::ExitCode;

use api::Object;
use api::network::Network as Range;
use api::skein_v1::{NetworkCheck, NodeDifferences};
use clap::{Args, Subcommand};
use container::labels;
use hyper::Method;
use serde_json::{Value, json};

use super::template::Template;
use super::{CommandError, pods, resources};
use crate::client::Client;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum Network {
    /// Create an isolated network that spans all nodes. Its containers resolve each other by name.
    Create(Create),
    /// Connect a container to a network. It keeps running.
    Connect {
        #[command(flatten)]
        member: Member,
        /// Another name for the container in this network.
        #[arg(long)]
        alias: Vec<String>,
        /// A fixed IPv4 address in the network's subnet.
        #[arg(long, value_name = "ADDRESS")]
        ip: Option<String>,
    },
    /// Disconnect a container from a network. It keeps running.
    Disconnect {
        #[command(flatten)]
        member: Member,
        /// Accepted for compatibility; a stopped container can always be disconnected.
        #[arg(short, long)]
        force: bool,
    },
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
pub struct Member {
    /// Network name.
    network: String,
    /// Container name or ID.
    container: String,
    /// Namespace of the container.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

#[derive(Debug, Args)]
pub struct Create {
    /// Network name.
    name: String,
    /// Subnet in CIDR notation, such as 10.50.0.0/16 [default: a free range].
    #[arg(long)]
    subnet: Option<String>,
    /// An address in the subnet at which containers reach their node.
    #[arg(long, value_name = "ADDRESS", requires = "subnet")]
    gateway: Option<String>,
    /// Containers cannot connect to anything outside the network.
    #[arg(long)]
    internal: bool,
    /// VXLAN network identifier [default: a free one].
    #[arg(long)]
    vni: Option<u32>,
    /// Set a label: KEY=VALUE.
    #[arg(long)]
    label: Vec<String>,
    /// Network driver, bridge or overlay; both create a network that spans all nodes.
    #[arg(short, long)]
    driver: Option<String>,
    #[arg(long, hide = true)]
    attachable: bool,
    #[arg(long, hide = true)]
    ipv6: bool,
    #[arg(long, hide = true)]
    ip_range: Option<String>,
    #[arg(short, long, hide = true)]
    opt: Vec<String>,
}

impl Network {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        match self {
            Network::Create(create) => create.run(client).await?,
            Network::Connect { member, alias, ip } => {
                rewire(
                    client,
                    member,
                    "connect",
                    json!({"Aliases": alias, "IPAMConfig": {"IPv4Address": ip}}),
                )
                .await?
            }
            Network::Disconnect { member, force: _ } => {
                rewire(client, member, "disconnect", Value::Null).await?
            }
            Network::Ls { quiet, filter, format } => {
                list(client, &filter, format.or(quiet.then(|| "{{.ID}}".into()))).await?
            }
            Network::Inspect { names, format } => {
                let (all, pods) =
                    (resources::all(client, "networks").await?, resources::all(client, "pods").await?);
                let found =
                    names.iter().map(|name| Ok(container::network::inspect(find(&all, name)?, &pods)));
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
        let config = json!({"Subnet": self.subnet, "Gateway": self.gateway, "IPRange": self.ip_range});
        let request = json!({
            "Name": self.name, "Driver": self.driver, "Internal": self.internal, "EnableIPv6": self.ipv6, "VNI": self.vni,
            "IPAM": {"Config": [config]}, "Labels": labels::parse(&self.label), "Options": labels::parse(&self.opt),
        });
        let (network, warnings) = container::network::create(request).map_err(CommandError::Usage)?;
        warnings.iter().for_each(|warning| output::warn(warning));
        let body = network.0.to_string();
        let path = format!("{}?fieldValidation=Strict", resources::kind("networks")?.path(None));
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

fn find<'a>(all: &'a [Object], word: &str) -> Result<&'a Object, CommandError> {
    container::network::find(all, word).map_err(CommandError::NotFound)
}

/// Asks the agent to connect or disconnect a container.
async fn rewire(client: &Client, member: Member, verb: &str, settings: Value) -> Result<(), CommandError> {
    let pod = Object(pods::found(client, &member.namespace, &member.container).await?);
    let path = format!("/skein/v1/containers/{}/{}/{verb}", pod.namespace(), pod.name());
    let body = json!({"Network": member.network, "EndpointConfig": settings}).to_string();
    let answer = client.ask(Method::POST, &path, "application/json", body.into_bytes()).await?.value;
    answer["Warnings"].as_array().into_iter().flatten().filter_map(Value::as_str).for_each(output::warn);
    Ok(())
}

async fn list(client: &Client, filters: &[String], format: Option<String>) -> Result<(), CommandError> {
    let mut all = resources::all(client, "networks").await?;
    for filter in filters {
        match filter.splitn(3, '=').collect::<Vec<_>>()[..] {
            ["name", part] => all.retain(|network| format!("^{}$", network.name()).contains(part)),
            ["label", key] => all.retain(|network| labels::of(&network.0).contains_key(key)),
            ["label", key, value] => {
                all.retain(|network| labels::of(&network.0).get(key).is_some_and(|found| found == value))
            }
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
