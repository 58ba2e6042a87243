//! `skein volume verify`. The volume's nodes do the work; this only asks for it, and reports the outcome.

use api::replication::VerificationOutcome;
use api::skein_v1::{Endpoint, KeepRequest, ReplicatedVolume};
use clap::Args;

use super::replicated::{self, POLL_INTERVAL, Progress, with_problems};
use crate::client::Client;
use crate::commands::CommandError;
use crate::output;

#[derive(Debug, Args)]
pub struct Verify {
    /// Volume name.
    name: String,
    /// Once the copies are known to differ: keep the one on this node, and erase and rebuild the other.
    /// If it is the secondary, the volume and its pods move there first.
    #[arg(long, value_name = "NODE")]
    keep: Option<String>,
    /// Stop the running verification.
    #[arg(long, conflicts_with = "keep")]
    cancel: bool,
    /// Do not wait for the result.
    #[arg(short, long, conflicts_with_all = ["keep", "cancel"])]
    detach: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Verify {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let name = &self.name;
        let volume = replicated::get(client, &self.namespace, name).await?;

        if let Some(node) = &self.keep {
            return self.keep_copy(client, &volume, node).await;
        }
        if self.cancel {
            let path = Endpoint::CancelVolumeVerification(&volume.volume).path();
            let _: Vec<ReplicatedVolume> = client.delete(&path).await?;
            println!("Cancelled the verification of volume {name}.");
            return Ok(());
        }

        let path = Endpoint::VerifyVolume(&volume.volume).path();
        let _: Vec<ReplicatedVolume> = client.post(&path, &()).await?;
        if self.detach {
            println!("Volume {name} is being verified: see 'skein volume ls'.");
            return Ok(());
        }

        eprintln!(
            "This continues if the command is interrupted. To cancel: skein volume verify --cancel -n {} {name}",
            self.namespace
        );
        self.follow(client, &volume).await
    }

    async fn follow(&self, client: &Client, volume: &ReplicatedVolume) -> Result<(), CommandError> {
        let mut progress = Progress::default();

        loop {
            let volume = replicated::poll_one(client, volume).await?;
            let Some(verification) = &volume.record.verification else {
                return Err(CommandError::Failed(
                    "a copy was replaced meanwhile: run the command again".into(),
                ));
            };
            if let Some(outcome) = verification.outcome() {
                return self.report(outcome, &volume);
            }

            let percent = verification.percent_of(volume.record.file_system_size);
            let step = if volume.record.is_redundant() {
                "Comparing"
            } else {
                "Paused until both copies are in sync"
            };
            progress.show(with_problems(format!("{step}: {percent}%"), &volume.problems()));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn report(&self, outcome: &VerificationOutcome, volume: &ReplicatedVolume) -> Result<(), CommandError> {
        let Verify { name, namespace, .. } = self;
        let [primary, secondary] = volume.record.replicas().map(|replica| &replica.node);

        let failure = match (outcome, &volume.record.mismatch) {
            (VerificationOutcome::Complete, None) => {
                println!("The copies of volume {name} on {primary} and {secondary} are identical.");
                return Ok(());
            }
            (VerificationOutcome::Complete, Some(mismatch)) => format!(
                "{}. Neither was changed. Pods read the one on {primary}, and the other is on {secondary}. Check the data and both disks, then run 'skein volume verify -n {namespace} {name} --keep NODE'",
                mismatch.differences
            ),
            (VerificationOutcome::Cancelled, _) => "the verification was cancelled".into(),
            (VerificationOutcome::Failed(reason), _) => {
                format!("the copies could not be compared: {reason}. Correct that, and run the command again")
            }
        };

        Err(CommandError::Failed(format!("volume {name}: {}", output::one_line(&failure))))
    }

    async fn keep_copy(
        &self,
        client: &Client,
        volume: &ReplicatedVolume,
        node: &str,
    ) -> Result<(), CommandError> {
        let name = &self.name;

        // No pod is stopped for a choice that would be refused.
        if volume.record.primary.node != node {
            send_choice(client, volume, KeepRequest { node: node.into(), dry_run: true }).await?;
            replicated::move_to(client, volume, Some(node.into()), false).await?;
        }
        send_choice(client, volume, KeepRequest { node: node.into(), dry_run: false }).await?;

        let mut progress = Progress::default();
        loop {
            let volume = replicated::poll_one(client, volume).await?;
            let record = &volume.record;
            if record.primary.node != node || (record.mismatch.is_some() && !record.is_primary_chosen()) {
                return Err(CommandError::Failed(format!(
                    "volume {name} has failed over, which withdraws the choice: see 'skein volume inspect {name}'"
                )));
            }
            if record.mismatch.is_none() {
                println!(
                    "Kept the copy on {node}. Volume {name} has one copy until the second one is rebuilt."
                );
                return Ok(());
            }

            progress
                .show(with_problems("Waiting for a node to take the new copy".into(), &volume.problems()));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn send_choice(
    client: &Client,
    volume: &ReplicatedVolume,
    request: KeepRequest,
) -> Result<(), CommandError> {
    let path = Endpoint::KeepVolumeCopy(&volume.volume).path();
    let _: Vec<ReplicatedVolume> = client.post(&path, &request).await?;
    Ok(())
}
