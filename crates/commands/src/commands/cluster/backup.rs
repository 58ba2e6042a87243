//! `skein backup`: backups of the cluster state, images and volumes to a restic repository.
//!
//! The agents run restic. These commands only pass on the credentials, wait and print.

mod repository;
pub mod volumes;

use std::process::ExitCode;
use std::time::Duration;

use api::skein_v1::{
    BackupChange, BackupContents, BackupResult, BackupRun, BackupStatus, BackupSummary, ClusterRestore,
    Endpoint,
};
use clap::Subcommand;
use portable::clock;
use serde::Serialize;
use serde_json::{Value, json};

use super::recovery;
use crate::client::{self, Client, ClientError};
use crate::commands::{CommandError, Output};
use crate::output;
use repository::Repository;

/// Why a node leaves the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) enum Departure {
    Retired,
    Stolen,
}

/// A warning for a node that is about to leave, if the repository is one of its directories.
pub(super) async fn repository_warning(client: &Client, name: &str, departure: Departure) -> Option<String> {
    let BackupStatus { repository, node, .. } = client.fetch(&Endpoint::BackupStatus.path()).await.ok()?;
    let path = repository.filter(|_| node.as_deref() == Some(name))?;

    let advice = match departure {
        Departure::Retired => {
            "before you retire the machine, copy that directory to another node, and run 'skein backup configure' there"
        }
        Departure::Stolen => {
            "the backups are with the thief. Run 'skein backup configure --repository' with a new repository and a new password"
        }
    };
    Some(format!("the backup repository {path} is on \"{name}\": {advice}"))
}

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long the cluster may be unavailable before a command stops waiting.
const UNAVAILABLE_TIMEOUT_MS: u64 = 60_000;
/// The exit code for a partial backup, as restic has it.
const EXIT_PARTIAL: u8 = 3;

#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Set the repository, the schedule or the number of backups to keep. A missing repository is created.
    Configure {
        #[command(flatten)]
        repository: Repository,
        /// The node that has the repository's directory [default: this node].
        #[arg(long, requires = "location")]
        node: Option<String>,
        /// Interval between backups, such as 30m, 6h or 1d, or "off" [default at first: 1d].
        #[arg(long, value_name = "INTERVAL")]
        every: Option<String>,
        /// Number of backups to keep, 1 to 1000 [default at first: 7].
        #[arg(long, value_name = "COUNT")]
        keep: Option<u64>,
    },
    /// Stop making backups, and forget the repository and its credentials. The backups in it are kept.
    Disable,
    /// Show the settings, the last backup's problems and the volumes that wait for their data.
    Status {
        #[command(flatten)]
        output: Output,
    },
    /// Make a backup now. Exits with 3 if it lacks some volumes or images.
    Create {
        /// Print the backup's ID without waiting for it.
        #[arg(short, long)]
        detach: bool,
    },
    /// List the backups. With --repository, this works on a machine that is in no cluster.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        repository: Repository,
        #[command(flatten)]
        output: Output,
    },
    /// Show the volumes and images in a backup, and what it lacks.
    Inspect {
        /// The backup's ID.
        id: String,
        #[command(flatten)]
        output: Output,
    },
    /// Remove backups. The next backup frees their space.
    #[command(visible_alias = "remove")]
    Rm {
        /// The backups' IDs.
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Create a new cluster from a backup, with this machine as its first node. The machine must not be in a cluster.
    Restore {
        /// The backup's ID [default: the newest].
        id: Option<String>,
        #[command(flatten)]
        repository: Repository,
        /// Node name. Volumes return to the node with their former node's name [default: the hostname].
        #[arg(long)]
        name: Option<String>,
    },
}

impl Backup {
    pub async fn run(self, client: &Client) -> Result<ExitCode, CommandError> {
        match self {
            Backup::Configure { repository, node, every, keep } => {
                let change = BackupChange { repository: repository.read()?, node, every, keep };
                let status: BackupStatus = client.put(&Endpoint::ConfigureBackups.path(), &change).await?;
                for warning in status.warnings.iter() {
                    output::warn(warning);
                }

                print_settings(&status);
                if change.repository.is_some() {
                    println!(
                        "\nKeep the repository's location, password and credentials outside the cluster: a restore needs them."
                    );
                }
            }
            Backup::Disable => {
                client.delete::<Value>(&Endpoint::DisableBackups.path()).await?;
                println!("Backups are disabled. The repository is unchanged.");
            }
            Backup::Status { output } => {
                print_in_format(&client.fetch(&Endpoint::BackupStatus.path()).await?, &output, print_status)
            }
            Backup::Create { detach } => return create(client, detach).await,
            Backup::Ls { repository, output } => {
                let backups: Vec<BackupSummary> = match repository.read()? {
                    Some(repository) => client.post(&Endpoint::SearchBackups.path(), &repository).await?,
                    None => client.fetch(&Endpoint::ListBackups.path()).await?,
                };
                print_in_format(&backups, &output, |backups| print_list(backups));
            }
            Backup::Inspect { id, output } => print_in_format(
                &client.fetch(&Endpoint::InspectBackup(&id).path()).await?,
                &output,
                print_contents,
            ),
            Backup::Rm { ids } => {
                for id in ids {
                    client.delete::<Value>(&Endpoint::RemoveBackup(&id).path()).await?;
                    println!("{id}");
                }
            }
            Backup::Restore { id, repository, name } => {
                let no_repository = || {
                    CommandError::Failed("name the repository with --repository. For a file of 'skein snapshot save', use 'skein snapshot restore'".into())
                };
                let request = ClusterRestore {
                    repository: repository.read()?.ok_or_else(no_repository)?,
                    backup: id,
                    name,
                };
                restore(client, &request).await?;
            }
        }

        Ok(ExitCode::SUCCESS)
    }
}

fn print_in_format<T: Serialize>(value: &T, output: &Output, print: impl Fn(&T)) {
    match output.format {
        Some(output::Format::Yaml) => output::raw(&output::yaml(&json!(value))),
        Some(output::Format::Json) => output::raw(&output::json(&json!(value))),
        _ => print(value),
    }
}

fn format_size(bytes: u64) -> String {
    api::tables::bytes(i64::try_from(bytes).unwrap_or(i64::MAX))
}

fn print_lines(label: &str, lines: &[String]) {
    for line in lines {
        println!("{label:<12}{}", output::one_line(line));
    }
}

fn print_settings(status: &BackupStatus) {
    let Some(repository) = &status.repository else {
        return println!("Backups are not configured: run 'skein backup configure'.");
    };

    println!(
        "Repository: {repository}{}",
        status.node.as_ref().map_or(String::new(), |node| format!(" on {node}"))
    );

    let every =
        recovery::format_interval(status.every_s).map_or("off".into(), |every| format!("every {every}"));
    println!("Schedule:   {every}; the last {} are kept", status.keep);
}

fn print_status(status: &BackupStatus) {
    print_settings(status);
    print_lines("Running:", status.running.as_slice());
    print_lines("Queued:", status.queued.as_slice());

    if let Some(BackupRun { id, started, ended, result, problems, warnings }) = &status.last {
        let duration = api::duration::human(ended.as_second() - started.as_second());
        println!("Last:       {id}, {} after {duration}", result.as_str());
        print_lines("Problem:", problems);
        print_lines("Warning:", warnings);
    }

    if let Some(time) = status.health.last_success {
        println!("Succeeded:  {time:.0}");
    }
    if status.health.overdue {
        println!("Problem:    a backup is overdue");
    }

    for (claim, node) in &status.restoring {
        println!("Restoring:  volume {claim} on {node}, once that node has joined and is ready");
    }
}

fn print_list(backups: &[BackupSummary]) {
    let row = |BackupSummary { id, cluster, time, result, bytes }: &BackupSummary| {
        vec![
            id.clone(),
            format!("{time:.0}"),
            result.as_str().into(),
            format_size(*bytes),
            format!("{cluster:.8}"),
        ]
    };
    let headers = ["ID", "FINISHED", "RESULT", "SIZE", "CLUSTER"].map(String::from);
    output::print(&output::layout(&headers, &backups.iter().map(row).collect::<Vec<_>>()));
}

fn print_contents(contents: &BackupContents) {
    println!(
        "Backup:     {}\nCluster:    {}\nState of:   {:.0}",
        contents.id, contents.cluster, contents.time
    );
    print_lines("Image:", &contents.images);
    print_lines("Left out:", &contents.left_out);
    print_lines("Problem:", &contents.problems());
    print_lines("Warning:", &contents.warnings);

    let rows = contents.volumes.iter().map(|volume| {
        let copy = volume.copy.as_ref();
        let copy = copy.map(|copy| {
            [format!("{:.0}", copy.time), format_size(copy.bytes), format!("{:.8}", copy.snapshot)]
        });

        [
            vec![volume.claim.clone(), volume.node.clone()],
            copy.unwrap_or(["<none>"; 3].map(String::from)).into(),
        ]
        .concat()
    });

    let headers = ["VOLUME", "NODE", "SAVED", "SIZE", "SNAPSHOT"].map(String::from);
    output::print(&format!("\n{}", output::layout(&headers, &rows.collect::<Vec<_>>())));
}

/// Polls the status until `is_done`, also through a change of the leader.
async fn wait_for(
    client: &Client,
    is_done: impl Fn(&BackupStatus) -> bool,
) -> Result<BackupStatus, CommandError> {
    let mut last_response_ms = clock::millis();
    let is_transient = |error: &ClientError| error.code().is_none_or(|code| code >= 500);
    loop {
        match client.poll(&Endpoint::BackupStatus.path()).await.and_then(client::decode) {
            Ok(status) if is_done(&status) => return Ok(status),
            Ok(_) => last_response_ms = clock::millis(),
            Err(error)
                if is_transient(&error) && clock::millis() - last_response_ms < UNAVAILABLE_TIMEOUT_MS => {}
            Err(error) => {
                return Err(CommandError::Failed(format!("{error}. See 'skein backup status'")));
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn create(client: &Client, detach: bool) -> Result<ExitCode, CommandError> {
    let response: Value = client.post(&Endpoint::CreateBackup.path(), &()).await?;
    let id = response["id"].as_str().unwrap_or("");

    if detach {
        println!("{id}");
        return Ok(ExitCode::SUCCESS);
    }

    eprintln!("Waiting for backup {id}. It continues if you stop this command.");
    let has_ended =
        |status: &BackupStatus| ![&status.queued, &status.running].contains(&&Some(id.to_string()));
    let Some(run) = wait_for(client, has_ended).await?.last.filter(|run| run.id == id) else {
        return Err(CommandError::Failed(format!(
            "the result of backup {id} is unknown: see 'skein backup ls'"
        )));
    };

    for warning in run.warnings.iter() {
        output::warn(&output::one_line(warning));
    }

    if run.result == BackupResult::Failed {
        return Err(CommandError::Failed(format!(
            "backup {id} failed: {}",
            output::one_line(&run.problems.concat())
        )));
    }

    println!("Backup {id} is {}.", run.result.as_str());
    print_lines("Problem:", &run.problems);
    Ok(if run.result == BackupResult::Partial { EXIT_PARTIAL.into() } else { ExitCode::SUCCESS })
}

async fn restore(client: &Client, request: &ClusterRestore) -> Result<(), CommandError> {
    eprintln!("Restoring the cluster state and the images. This can take a long time.");
    let restored: super::SetupResponse = client.post(&Endpoint::RestoreBackup.path(), request).await?;
    println!(
        "Backup {} of cluster {} restored, with {} objects.",
        restored.backup,
        restored.from,
        restored.objects.unwrap_or(0)
    );

    for (note, _) in restored.images.iter().flat_map(|images| images.notes()) {
        output::warn(&note);
    }

    super::print_created(&restored);
    let BackupStatus { restoring, .. } = client.fetch(&Endpoint::BackupStatus.path()).await?;
    if !restoring.is_empty() {
        println!(
            "Each of these volumes is restored once a node of its name has joined, and its pods wait until then:\n"
        );

        let rows: Vec<_> = restoring.into_iter().map(|(claim, node)| vec![claim, node]).collect();
        output::print(&output::layout(&["VOLUME", "NODE"].map(String::from), &rows));
        println!(
            "\nFollow them with 'skein backup status'. For another node: 'skein volume restore NAME --node NODE'."
        );
    }

    Ok(())
}
