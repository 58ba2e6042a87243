//! `skein volume`: Docker-style volumes, implemented as PersistentVolumeClaims.
//!
//! Parses and prints. The operations are in `agent_server::docker`.

mod convert;
pub mod moves;
mod repair;
pub mod replicated;
mod resize;
mod verify;

use api::needs::Strength;
use api::skein_v1::Endpoint;
use api::skein_v1::pruning::PrunedVolumes;
use api::{Object, containers};
use clap::Subcommand;
use docker_compat::driver::Driver;
use serde_json::{Value, json};

use super::containers::{names, report_failures, show};
use super::images;
use super::operations::{call_endpoint, filter_query, report_pruned};
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::listing::{ListOutput, print_json};
use crate::commands::needs::{self, Needed};
use crate::output;

const DEFAULT_TABLE_FORMAT: &str = r"table {{.Driver}}\t{{.Name}}\t{{.Node}}\t{{.Used}}";
/// Used instead if a listed volume is replicated.
const REPLICATED_TABLE_FORMAT: &str =
    r"table {{.Driver}}\t{{.Name}}\t{{.Node}}\t{{.Secondary}}\t{{.State}}\t{{.Used}}";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Volume {
    /// Create a volume. It is placed on the node of the first container that uses it.
    Create {
        /// Volume name [default: generated].
        name: Option<String>,
        /// Set a label: KEY=VALUE.
        #[arg(long)]
        label: Vec<String>,
        /// Volume driver. 'replicated' keeps a copy on a second node.
        #[arg(short, long, value_parser = Driver::NAMES)]
        driver: Option<String>,
        /// The size of a replicated volume: --opt size=10G. Or an NFS export: --opt type=nfs --opt o=addr=SERVER --opt device=:/PATH.
        /// Or a directory of the node: --opt type=none --opt o=bind --opt device=/PATH.
        /// Or memory: --opt type=tmpfs --opt device=tmpfs --opt o=size=64m.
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
        #[arg(short, long, conflicts_with = "output")]
        quiet: bool,
        /// Filter by name=, label=, driver= or dangling=true (repeatable).
        #[arg(short, long)]
        filter: Vec<String>,
        /// Output format: 'json' or a Go template, such as '{{.Name}} {{.Mountpoint}}'.
        #[arg(long, conflicts_with = "output")]
        format: Option<String>,
        #[command(flatten)]
        output: ListOutput,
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
    /// Convert a volume to another storage class. Its pods are stopped briefly, and start again on the new volume.
    Convert(convert::Convert),
    /// Grow a volume while it is in use. Only replicated volumes enforce their size.
    Resize(resize::Resize),
    /// As a last resort, continue with a copy of a replicated volume that may lack recent writes.
    Promote(replicated::Promote),
    /// Check and repair the file system of a replicated volume. Its containers are killed first.
    Repair(repair::Repair),
    /// Compare the two copies of a replicated volume while it is in use. Fails if they differ.
    Verify(verify::Verify),
    /// Restore volumes from a backup. Their pods are stopped once the copy is complete, and start again on it.
    Restore(crate::commands::cluster::backup::volumes::Restore),
    /// Remove volumes and their data. The files of an NFS volume stay on the server, unless an external provisioner deletes them.
    #[command(visible_alias = "remove")]
    Rm {
        /// Volume names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Do not fail if a volume does not exist, and do not ask if a former replica has its data there.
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

/// Sends a request about one volume. The route has the name of its claim, which is what roles refer to.
async fn request(
    client: &Client,
    endpoint: for<'a> fn(&'a str, &'a str) -> Endpoint<'a>,
    namespace: &str,
    name: &str,
) -> Result<Value, CommandError> {
    let claim = names::of_object(name).map_err(CommandError::Failed)?;
    match call_endpoint(client, endpoint(namespace, &claim), "", None).await {
        Err(CommandError::Client(error)) if error.code() == Some(404) => Err(CommandError::NotFound(
            format!("no such volume: {name}; list volumes with 'skein volume ls'"),
        )),
        response => response,
    }
}

async fn remove(client: &Client, namespace: &str, name: &str) -> Result<Value, CommandError> {
    request(client, |namespace, claim| Endpoint::RemoveVolume(namespace, claim), namespace, name).await
}

/// The volumes that the cluster may remove although something needs them. It refuses those that a pod needs next.
async fn find_needed(client: &Client, namespace: &str, volumes: &[String]) -> Result<Needed, CommandError> {
    let mut needed = Needed::default();
    for volume in volumes {
        let Ok(claim) = names::of_object(volume) else { continue };
        let users =
            needs::users_of(client, api::typed::PersistentVolumeClaim::KIND, namespace, &claim).await?;

        if users.iter().all(|user| user.strength < Strength::Restart) {
            needed.add(&format!("volume {volume}"), &users);
        }
    }

    Ok(needed)
}

/// Fetches a volume, in Docker's format.
pub async fn inspect_volume(client: &Client, namespace: &str, name: &str) -> Result<Value, CommandError> {
    request(client, |namespace, claim| Endpoint::InspectVolume(namespace, claim), namespace, name).await
}

/// Removes the anonymous volumes of a container that no longer exists, except those that something else uses.
pub async fn remove_anonymous(client: &Client, namespace: &str, pod: &Object) -> Result<(), CommandError> {
    for name in containers::anonymous_claims(pod) {
        match remove(client, namespace, name).await {
            Ok(_) | Err(CommandError::NotFound(_)) => {}
            Err(CommandError::Client(error)) if error.code() == Some(409) => {}
            // The exit code of `run --rm` must stay that of the container.
            Err(error @ CommandError::OlderAgent) => output::warn(&format!("volume {name} is kept: {error}")),
            Err(error) => return Err(error),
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
    let query = format!("all={all}&{}", filter_query(filters));
    let pruned: PrunedVolumes =
        call_endpoint(client, Endpoint::PruneVolumes(namespace), &query, None).await?;

    report_pruned(pruned.volumes, Some("Deleted Volumes:"), |name| println!("{name}"))?;
    for kept in &pruned.kept_needed {
        eprintln!("Volume {} was kept for {}", kept.name, kept.users);
    }
    if pruned.kept_named > 0 {
        eprintln!("Unused named volumes were kept: remove them with 'skein volume prune --all'");
    }
    Ok(())
}

fn format_volumes(mut rows: Vec<Value>, format: Option<&str>) -> Result<String, CommandError> {
    let has_replicated = rows.iter().any(|row| row["Driver"] == Driver::Replicated.name());
    let table_format = if has_replicated { REPLICATED_TABLE_FORMAT } else { DEFAULT_TABLE_FORMAT };

    for row in &mut rows {
        row["Used"] = json!(describe_usage(&row["Status"]));
        if has_replicated {
            for column in ["Secondary", "State"] {
                row[column] = json!(row["Status"][column].as_str().unwrap_or(""));
            }
        }
        if format.is_none() {
            add_notes(row);
        }
    }

    images::format_rows_with_titles(
        format.unwrap_or(table_format),
        table_format,
        &rows,
        &[("NAME", "VOLUME NAME")],
    )
}

/// Empty until the volume has been measured.
fn describe_usage(status: &Value) -> String {
    let size = status["UsedBytes"].as_i64().map(api::tables::bytes).unwrap_or_default();

    match status["UsedPercent"].as_u64() {
        Some(percent) => format!("{size} ({percent}%)"),
        None => size,
    }
}

/// Adds what is being done to a volume to its columns in the default table.
fn add_notes(row: &mut Value) {
    let status = row["Status"].clone();
    let node = row["Node"].as_str().unwrap_or("").to_owned();

    if let Some(target) = status["MovingTo"].as_str() {
        let is_copied_in_place = target == node && status["Phase"].is_string();
        let note =
            if is_copied_in_place { "being converted or restored" } else { &format!("moving to {target}") };
        row["Node"] = json!(format!("{node} ({note})"));
    }

    let state = status["State"].as_str().unwrap_or("");
    if let Some(size) = status["GrowingTo"].as_str() {
        let has_problems = status["Problems"].as_array().is_some_and(|problems| !problems.is_empty());
        let verb = if has_problems { "cannot grow" } else { "growing" };
        row["State"] = json!(format!("{state} ({verb} to {size})"));
    } else if let Some(percent) = status["VerifiedPercent"].as_u64() {
        row["State"] = json!(format!("{state} (verifying, {percent}%)"));
    }
}

impl Volume {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Volume::Create { name, label, driver, opt, namespace } => {
                if let Some(name) = &name {
                    // The agent would take an empty name for none.
                    names::of_object(name).map_err(CommandError::Failed)?;
                }

                let labels = docker_compat::labels::parse(&label);
                let options = api::nfs::driver_options(&opt);
                let body = json!({"Name": name, "Labels": labels, "Driver": driver, "DriverOpts": options});

                let volume: Value =
                    call_endpoint(client, Endpoint::CreateVolume(&namespace), "", Some(body)).await?;
                println!("{}", volume["Name"].as_str().unwrap_or(""));
            }
            Volume::Ls { quiet, filter, format, output: list_output, namespace } => {
                let query = filter_query(&filter);
                let rows: Vec<Value> =
                    call_endpoint(client, Endpoint::ListVolumes(&namespace), &query, None).await?;

                if list_output.is_json() {
                    print_json(&rows);
                    return Ok(());
                }

                let format = if quiet { Some("{{.Name}}") } else { format.as_deref() };
                output::print(&format_volumes(rows, format)?);
            }
            Volume::Inspect { names, format, namespace } => {
                show(&names, format.as_deref(), async |name| inspect_volume(client, &namespace, name).await)
                    .await?;
            }
            Volume::Restore(command) => command.run(client).await?,
            Volume::Convert(command) => command.run(client).await?,
            Volume::Move(command) => command.run(client).await?,
            Volume::Resize(command) => command.run(client).await?,
            Volume::Repair(command) => command.run(client).await?,
            Volume::Verify(command) => command.run(client).await?,
            Volume::Promote(command) => command.run(client).await?,
            Volume::Rm { names, force, namespace } => {
                find_needed(client, &namespace, &names).await?.confirm(force)?;

                let mut failures = Vec::new();
                for name in names {
                    match remove(client, &namespace, &name).await {
                        Err(CommandError::NotFound(_)) if force => {}
                        Err(error) => failures.push(error),
                        Ok(_) => println!("{name}"),
                    }
                }

                report_failures(failures)?;
            }
            Volume::Prune { force, all, filter, namespace } => {
                let scope = if all { "" } else { " (anonymous ones only)" };
                let warning =
                    format!("This will remove unused volumes{scope}, with their data, on all nodes.");
                if force || output::is_confirmed(&warning)? {
                    prune(client, &namespace, all, &filter).await?;
                }
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_says_what_is_being_done_to_a_volume() {
        for (status, expected) in [
            (json!({"State": "Healthy", "VerifiedPercent": 7}), "Healthy (verifying, 7%)"),
            (json!({"UsedBytes": 5_000_000, "UsedPercent": 40}), "MB (40%)"),
            (json!({"MovingTo": "b", "Phase": "Copying"}), "a (moving to b)"),
            (json!({"MovingTo": "a", "Phase": "Copying"}), "a (being converted or restored)"),
            (json!({"State": "Healthy", "GrowingTo": "2Gi", "Problems": []}), "Healthy (growing to 2Gi)"),
            (
                json!({"State": "Healthy", "GrowingTo": "2Gi", "Problems": ["a: full"]}),
                "(cannot grow to 2Gi)",
            ),
        ] {
            let row = json!({"Driver": "replicated", "Name": "db", "Node": "a", "Status": status});
            let table = format_volumes(vec![row], None).unwrap();
            assert!(table.contains(expected), "{table}");
        }
    }

    #[test]
    fn the_table_gains_columns_only_if_a_volume_is_replicated() {
        let local = json!({"Driver": "local", "Name": "cache", "Node": "a"});
        let status = json!({"Secondary": "b", "State": "Healthy"});
        let replicated = json!({"Driver": "replicated", "Name": "db", "Node": "a", "Status": status});
        let words =
            |rows| format_volumes(rows, None).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");

        assert_eq!(words(vec![local.clone()]), "DRIVER VOLUME NAME NODE USED local cache a");
        assert_eq!(
            words(vec![local, replicated]),
            "DRIVER VOLUME NAME NODE SECONDARY STATE USED local cache a replicated db a b Healthy"
        );
    }
}
