//! `skein volume repair`. The volume's primary does the work; this only asks for it, and reports the outcome.

use api::replication::RepairOutcome;
use api::skein_v1::{Endpoint, ReplicatedVolume};
use clap::Args;

use super::replicated::{self, POLL_INTERVAL, Progress};
use crate::client::Client;
use crate::commands::CommandError;
use crate::output;

#[derive(Debug, Args)]
pub struct Repair {
    /// Volume name.
    name: String,
    /// Repair the volume. Without it, only explain what would happen.
    #[arg(short = 'y', long)]
    yes: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Repair {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Repair { name, yes, namespace } = self;
        let volume = replicated::get(client, &namespace, &name).await?;
        if !yes {
            return Err(CommandError::Failed(format!(
                "nothing was changed. Volume {name} is {}. A repair kills its containers, and may shorten or remove damaged files in both copies. To proceed, add --yes",
                volume.status()
            )));
        }

        let path = Endpoint::RepairVolume(&volume.volume).path();
        let _: Vec<ReplicatedVolume> = client.post(&path, &()).await?;

        let mut progress = Progress::default();
        loop {
            let volume = replicated::poll_one(client, &volume).await?;
            let node = &volume.record.primary.node;
            let Some(repair) = &volume.record.repair else {
                return Err(CommandError::Failed(
                    "the request was lost in a restore: run the command again".into(),
                ));
            };
            if let Some(outcome) = &repair.outcome {
                return report(outcome, &name, &volume);
            }

            let step = if volume.is_down(node) { "Waiting for" } else { "Checking the file system on" };
            progress.show(format!("{step} {node}. This continues if the command is interrupted"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn report(outcome: &RepairOutcome, name: &str, volume: &ReplicatedVolume) -> Result<(), CommandError> {
    let node = &volume.record.primary.node;
    let log = format!("{}.replica/repair.log in the volume directory of {node}", volume.volume);

    match outcome {
        RepairOutcome::Clean => println!("The file system of volume {name} needed no correction."),
        RepairOutcome::Corrected => println!("Repaired volume {name}. The changes are listed in {log}."),
        RepairOutcome::Failed(reason) => {
            return Err(CommandError::Failed(format!(
                "volume {name} was not repaired on {node}: {}",
                output::one_line(reason)
            )));
        }
    }

    Ok(())
}
