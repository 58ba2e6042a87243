//! `skein volume`: Docker-style volumes, implemented as PersistentVolumeClaims.
//!
//! Sets the defaults of new volumes and finds unused ones. Claims that were created in other ways are never pruned.

pub mod moves;

use std::collections::BTreeMap;
use std::time::Duration;

use api::Object;
use api::containers::{self, ANONYMOUS, NAME, NAMED, VOLUME};
use api::kinds::KINDS;
use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use super::containers::{labels, names, outcome, show};
use super::{CommandError, images, resources};
use crate::client::{Client, ClientError};
use crate::output;
use container::filters::{Filters, has_label, is_named};

const TABLE: &str = r"table {{.Driver}}\t{{.Name}}\t{{.Node}}";
/// How often to poll for a claim's removal, and the interval.
const POLLS: usize = 250;
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Subcommand)]
pub enum Volume {
    /// Create a volume. It is placed on the node of the first container that uses it.
    Create {
        /// Volume name [default: generated].
        name: Option<String>,
        /// Set a label: KEY=VALUE.
        #[arg(long)]
        label: Vec<String>,
        /// Volume driver (only 'local').
        #[arg(short, long, value_parser = ["local"])]
        driver: Option<String>,
        /// Use an NFS export: --opt type=nfs --opt o=addr=SERVER --opt device=:/PATH.
        #[arg(short, long)]
        opt: Vec<String>,
        /// Namespace to use.
        #[arg(short = 'n', long, default_value = "default")]
        namespace: String,
    },
    /// List volumes.
    #[command(visible_alias = "list")]
    Ls {
        /// Print only volume names.
        #[arg(short, long)]
        quiet: bool,
        /// Filter by name=, label= or dangling=true (repeatable).
        #[arg(short, long)]
        filter: Vec<String>,
        /// Output format: 'json' or a Go template, such as '{{.Name}} {{.Mountpoint}}'.
        #[arg(long)]
        format: Option<String>,
        /// Namespace to use.
        #[arg(short = 'n', long, default_value = "default")]
        namespace: String,
    },
    /// Show details of volumes.
    Inspect {
        /// Volume names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Format the output with a Go template, such as '{{.Mountpoint}}'.
        #[arg(short, long)]
        format: Option<String>,
        /// Namespace to use.
        #[arg(short = 'n', long, default_value = "default")]
        namespace: String,
    },
    /// Move a volume to another node. Its pods are stopped briefly, and start again there.
    Move(moves::Move),
    /// Restore volumes from a backup. Their pods are stopped once the copy is complete, and start again on it.
    Restore(super::backup::volumes::Restore),
    /// Remove volumes and their data. The files of an NFS volume stay on the server.
    #[command(visible_alias = "remove")]
    Rm {
        /// Volume names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Do not fail if a volume does not exist.
        #[arg(short, long)]
        force: bool,
        /// Namespace to use.
        #[arg(short = 'n', long, default_value = "default")]
        namespace: String,
    },
    /// Remove unused anonymous volumes. PersistentVolumeClaims that were created in other ways are kept.
    Prune {
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
        /// Also remove unused named volumes.
        #[arg(short, long)]
        all: bool,
        /// Filter by label=KEY or label=KEY=VALUE.
        #[arg(long)]
        filter: Vec<String>,
        /// Namespace to use.
        #[arg(short = 'n', long, default_value = "default")]
        namespace: String,
    },
}

fn claims(namespace: &str) -> Result<String, CommandError> {
    Ok(resources::kind("persistentvolumeclaims")?.path(Some(namespace)))
}

fn path(namespace: &str, name: &str) -> Result<String, CommandError> {
    Ok(format!("{}/{}", claims(namespace)?, names::of_object(name).map_err(CommandError::Usage)?))
}

/// Creates a volume unless one with this name exists.
async fn make(
    client: &Client,
    namespace: &str,
    name: &str,
    sort: &str,
    labels: &[String],
    options: &api::nfs::DriverOptions,
) -> Result<(), CommandError> {
    let mut claim = containers::claim(&names::of_object(name).map_err(CommandError::Usage)?, sort);
    container::labels::store(&mut claim, container::labels::parse(labels));
    claim.set_annotation(NAME, name);
    api::nfs::request(&mut claim, options).map_err(CommandError::Usage)?;
    match client.ask(Method::POST, &claims(namespace)?, "application/json", claim.to_vec()).await {
        Err(error) if error.code() != Some(409) => Err(error.into()),
        Err(_) if !options.is_empty() => {
            api::nfs::check_existing(name, &found(client, namespace, name).await?, options)
                .map_err(CommandError::Conflict)
        }
        _ => Ok(()),
    }
}

async fn found(client: &Client, namespace: &str, name: &str) -> Result<Value, CommandError> {
    match client.get(&path(namespace, name)?).await {
        Err(error) if error.code() == Some(404) => {
            let message = format!("no such volume: {name}; list volumes with 'skein volume ls'");
            Err(ClientError::Api { code: 404, message, object: None }.into())
        }
        claim => Ok(claim?),
    }
}

/// Fetches a volume, in Docker's format.
pub async fn described_by(client: &Client, namespace: &str, name: &str) -> Result<Value, CommandError> {
    described(client, &found(client, namespace, name).await?).await
}

async fn described(client: &Client, claim: &Value) -> Result<Value, CommandError> {
    let volume = match claim["spec"]["volumeName"].as_str() {
        Some(name) => client
            .get(&resources::path(resources::kind("persistentvolumes")?, "", name))
            .await
            .unwrap_or_default(),
        None => Value::Null,
    };
    let (mut described, volume) = (container::inspect::volume(claim, &volume), Object(volume));
    if let Some(node) = volume.annotation(agent::volumes::MOVING_TO) {
        let phase = volume.annotation(agent::volumes::MOVE_PHASE);
        described["Status"] = serde_json::json!({"MovingTo": node, "Phase": phase});
    }
    Ok(described)
}

/// Maps each claim that a pod or workload references to one of its users.
struct Users(BTreeMap<String, String>);

impl Users {
    async fn of(client: &Client, namespace: &str) -> Result<Users, CommandError> {
        let mut users = BTreeMap::new();
        for kind in KINDS.iter().filter(|kind| images::HAVE_PODS.contains(&kind.kind)) {
            for object in
                super::resources::list_if_served(client, &kind.path(Some(namespace))).await?["items"]
                    .as_array()
                    .into_iter()
                    .flatten()
            {
                let what = if super::pods::is_container(object) { "container" } else { kind.singular };
                for claim in container::inspect::claims(object) {
                    users.entry(claim.into()).or_insert_with(|| format!("{what} {}", names::shown(object)));
                }
            }
        }
        Ok(Users(users))
    }

    fn one(&self, claim: &Value) -> Option<&String> {
        self.0.get(claim["metadata"]["name"].as_str()?)
    }

    /// A claim that was created in another way may be reused, as by a StatefulSet.
    fn is_dangling(&self, claim: &Value) -> bool {
        claim["metadata"]["annotations"][VOLUME].is_string() && self.one(claim).is_none()
    }
}

async fn listed(client: &Client, namespace: &str, filters: &[String]) -> Result<Vec<Value>, CommandError> {
    let filters = Filters::parse(filters, &["name", "label", "dangling"]).map_err(CommandError::Usage)?;
    let mut all = client.get(&claims(namespace)?).await?["items"].as_array().cloned().unwrap_or_default();
    let users = Users::of(client, namespace).await?;
    all.retain(|claim| {
        filters.hold(|field, wanted| match field {
            "name" => is_named(names::shown(claim), wanted),
            "label" => has_label(&labels(claim), wanted),
            _ if users.is_dangling(claim) => matches!(wanted, "true" | "1"),
            _ => matches!(wanted, "false" | "0"),
        })
    });
    Ok(all)
}

/// Removes a volume that nothing uses, and waits until its name is free.
async fn remove(client: &Client, namespace: &str, name: &str, users: &Users) -> Result<(), CommandError> {
    let (claim, path) = (found(client, namespace, name).await?, path(namespace, name)?);
    if let Some(user) = users.one(&claim) {
        return Err(CommandError::Conflict(format!(
            "volume {name} is in use by {user}: remove that before the volume"
        )));
    }
    client.ask(Method::DELETE, &path, "application/json", Vec::new()).await?;
    for _ in 0..POLLS {
        if !client.get(&path).await.is_ok_and(|now| now["metadata"]["uid"] == claim["metadata"]["uid"]) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Removes the anonymous volumes of a container that no longer exists, except those that something else uses.
pub async fn remove_anonymous(client: &Client, namespace: &str, pod: &Object) -> Result<(), CommandError> {
    let names: Vec<&str> = containers::anonymous_claims(pod).collect();
    if names.is_empty() {
        return Ok(());
    }
    let users = Users::of(client, namespace).await?;
    for name in names.into_iter().filter(|name| !users.0.contains_key(*name)) {
        match remove(client, namespace, name, &users).await {
            Err(CommandError::Client(error)) if error.code() == Some(404) => {}
            removed => removed?,
        }
    }
    Ok(())
}

pub async fn prune(
    client: &Client,
    namespace: &str,
    all: bool,
    filters: &[String],
) -> Result<(), CommandError> {
    let (claims, users) = (listed(client, namespace, filters).await?, Users::of(client, namespace).await?);
    let unused = claims.iter().filter(|claim| users.is_dangling(claim));
    let (going, named): (Vec<_>, Vec<_>) =
        unused.partition(|claim| all || claim["metadata"]["annotations"][VOLUME] == ANONYMOUS);
    if !going.is_empty() {
        println!("Deleted Volumes:");
    }
    for claim in going {
        remove(client, namespace, names::shown(claim), &users).await?;
        println!("{}", names::shown(claim));
    }
    if !named.is_empty() {
        eprintln!("Unused named volumes were kept: remove them with 'skein volume prune --all'");
    }
    Ok(())
}

impl Volume {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Volume::Create { name, label, opt, namespace, .. } => {
                let sort = if name.is_some() { NAMED } else { ANONYMOUS };
                let name =
                    name.unwrap_or_else(|| api::names::generate("volume-", ::agent::clock::random_u64()));
                make(client, &namespace, &name, sort, &label, &api::nfs::driver_options(&opt)).await?;
                println!("{name}");
            }
            Volume::Ls { quiet, filter, format, namespace } => {
                let mut rows = Vec::new();
                for claim in listed(client, &namespace, &filter).await? {
                    let mut row = described(client, &claim).await?;
                    if let (None, Some(target)) = (&format, row["Status"]["MovingTo"].as_str()) {
                        row["Node"] =
                            format!("{} (moving to {target})", row["Node"].as_str().unwrap_or("")).into();
                    }
                    rows.push(row);
                }
                let format = if quiet { "{{.Name}}" } else { format.as_deref().unwrap_or(TABLE) };
                output::print(&images::titled(format, TABLE, &rows, &[("NAME", "VOLUME NAME")])?);
            }
            Volume::Inspect { names, format, namespace } => {
                show(&names, format.as_deref(), async |name| described_by(client, &namespace, name).await)
                    .await?;
            }
            Volume::Restore(command) => command.run(client).await?,
            Volume::Move(command) => command.run(client).await?,
            Volume::Rm { names, force, namespace } => {
                let (users, mut failures) = (Users::of(client, &namespace).await?, Vec::new());
                for name in names {
                    match remove(client, &namespace, &name, &users).await {
                        Err(CommandError::Client(error)) if force && error.code() == Some(404) => {}
                        Err(error) => failures.push(error),
                        Ok(()) => println!("{name}"),
                    }
                }
                outcome(failures)?;
            }
            Volume::Prune { force, all, filter, namespace } => {
                let which = if all { "" } else { " (anonymous ones only)" };
                if force
                    || output::is_confirmed(&format!(
                        "This will remove unused volumes{which}, with their data, on all nodes."
                    ))?
                {
                    prune(client, &namespace, all, &filter).await?;
                }
            }
        }
        Ok(())
    }
}
