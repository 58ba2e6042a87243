//! `skein volume restore`.

use api::containers::names;
use api::skein_v1::{BackupStatus, Endpoint, RestoringVolume, VolumeRestore, VolumeRestoring};
use clap::Args;

use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::docker::volume::moves;
use crate::output;

#[derive(Debug, Args)]
pub struct Restore {
    /// Volume names. A volume that does not exist is created.
    #[arg(required = true)]
    names: Vec<String>,
    /// The backup's ID [default: the newest that has the volume].
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// The node to restore it to [default: its own].
    #[arg(long)]
    node: Option<String>,
    /// Restore the data of this other volume, given as NAME or NAMESPACE/NAME.
    #[arg(long, value_name = "VOLUME")]
    from: Option<String>,
    /// Do not prompt before the current data is replaced.
    #[arg(short, long)]
    yes: bool,
    /// Return once the restore has started.
    #[arg(short, long)]
    detach: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

fn describe(RestoringVolume { claim, backup, copy, .. }: &RestoringVolume) -> String {
    format!(
        "volume {claim} to its state of {:.0} (backup {backup}, {})",
        copy.time,
        super::format_size(copy.bytes)
    )
}

impl Restore {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Restore { names, backup, node, from, yes, detach, namespace } = self;
        let claim = |name: &String| names::of_object(name).map_err(CommandError::Failed);
        let claims = names.iter().map(claim).collect::<Result<_, _>>()?;
        let from = from.map(|from| if from.contains('/') { Ok(from) } else { claim(&from) }).transpose()?;

        let mut request = VolumeRestore { namespace, claims, from, backup, node, dry_run: true };
        let mut shown_warnings = Vec::new();
        if !yes {
            let VolumeRestoring { volumes, warnings, .. } =
                client.post(&Endpoint::RestoreVolumes.path(), &request).await?;
            for warning in &warnings {
                output::warn(warning);
            }
            shown_warnings = warnings;

            let replaced_volumes: Vec<_> =
                volumes.iter().filter(|volume| volume.replaces).map(describe).collect();
            let warning =
                format!("This resets {}. The current data is deleted.", replaced_volumes.join(" and "));
            if !replaced_volumes.is_empty() && !output::is_confirmed(&warning)? {
                return Err(CommandError::Failed(
                    "nothing was restored. To proceed without a prompt, add --yes".into(),
                ));
            }

            // A backup that ends meanwhile must not take the place of the confirmed one.
            if let [first, rest @ ..] = volumes.as_slice()
                && rest.iter().all(|other| other.backup == first.backup)
            {
                request.backup = Some(first.backup.clone());
            }
        }

        request.dry_run = false;
        let VolumeRestoring { volumes, replacement, warnings } =
            client.post(&Endpoint::RestoreVolumes.path(), &request).await?;
        for volume in volumes.iter() {
            println!("Restoring {}.", describe(volume));
        }
        for warning in warnings.iter().filter(|warning| !shown_warnings.contains(warning)) {
            output::warn(warning);
        }

        if let Some(record) = replacement.as_ref().filter(|record| record.abandons_source) {
            let from = &record.from;
            println!(
                "The old data stays on {from}: delete it there when you no longer need it. If {from} still has a StatefulSet's pod, make sure that it is off, then run 'skein node confirm-dead {from}'."
            );

            for moved in record.volumes.iter().filter(|moved| moved.is_from_replicated()) {
                println!(
                    "The old copies of {} are kept as the PersistentVolume {}.",
                    moved.claim, moved.volume
                );
            }
        }

        if detach {
            return Ok(());
        }
        if let Some(record) = &replacement {
            moves::follow(client, record).await?;
        }

        for RestoringVolume { claim, .. } in volumes.iter().filter(|volume| !volume.replaces) {
            eprintln!(
                "Waiting for the data. Failed attempts are repeated, and shown by 'skein describe pvc {claim}'."
            );

            let label = format!("{}/{claim}", request.namespace);
            let is_done = |status: &BackupStatus| {
                status.restoring.iter().all(|(waiting_claim, _)| *waiting_claim != label)
            };
            super::wait_for(client, is_done).await?;
            println!("Volume {claim} is restored.");
        }

        Ok(())
    }
}
