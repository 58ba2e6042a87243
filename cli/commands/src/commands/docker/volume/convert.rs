//! `skein volume convert`. A conversion is a move into a new PersistentVolume, which the agents carry out.

use api::containers::names;
use api::replication;
use api::skein_v1::{ConversionRequest, Endpoint, MovePhase, VolumeMove};
use clap::Args;

use super::moves;
use crate::client::Client;
use crate::commands::CommandError;

#[derive(Debug, Args)]
pub struct Convert {
    /// Volume name.
    name: String,
    /// The new storage class, such as replicated or local-path.
    #[arg(long, required_unless_present = "cancel")]
    class: Option<String>,
    /// The new size, such as 10G. Required to replicate a local volume.
    #[arg(long, value_parser = docker_compat::size::volume_bytes)]
    size: Option<u64>,
    /// Return once the conversion has started. Run the command again to follow it.
    #[arg(short, long)]
    detach: bool,
    /// Cancel the volume's conversion. The volume stays as it is.
    #[arg(long, conflicts_with_all = ["class", "size", "detach"])]
    cancel: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Convert {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Convert { name, class, size, detach, cancel, namespace } = self;
        let claim = names::of_object(&name).map_err(CommandError::Failed)?;
        let running_move = moves::find_running_move(client, &namespace, &claim).await?;
        let running_conversion = running_move.filter(|record| record.conversion.is_some());

        if cancel {
            return cancel_conversion(client, running_conversion, &name).await;
        }

        let class = class.unwrap_or_default();
        let is_same = |record: &VolumeMove| {
            record.conversion.as_ref().is_some_and(|conversion| {
                conversion.class == class
                    && size.is_none_or(|size| replication::rounded_size(size) == conversion.size)
            })
        };
        let record = match running_conversion.filter(is_same) {
            Some(record) => record,
            None => {
                let request =
                    ConversionRequest { namespace, claim: claim.clone(), class: class.clone(), size };
                start(client, &request).await?
            }
        };

        println!("Volume {name} is being converted to the class {class} on {}.", record.to);
        eprintln!(
            "This continues if the command is interrupted. To cancel: skein volume convert --cancel -n {} {claim}",
            record.namespace
        );

        if detach { Ok(()) } else { moves::follow(client, &record).await }
    }
}

async fn start(client: &Client, request: &ConversionRequest) -> Result<VolumeMove, CommandError> {
    Ok(client.post(&Endpoint::ConvertVolume.path(), request).await?)
}

async fn cancel_conversion(
    client: &Client,
    running: Option<VolumeMove>,
    name: &str,
) -> Result<(), CommandError> {
    let running =
        running.ok_or_else(|| CommandError::NotFound(format!("volume {name} is not being converted")))?;
    let ended: VolumeMove = client.delete(&Endpoint::CancelVolumeMove(&running.id).path()).await?;
    if ended.phase == MovePhase::Moved {
        return Err(CommandError::Failed(format!("volume {name} has just been converted")));
    }

    println!("Cancelled. Volume {name} is unchanged.");
    Ok(())
}
