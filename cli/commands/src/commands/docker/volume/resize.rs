//! `skein volume resize`: changes the size in a volume's claim. The controllers and the nodes do the rest.

use api::containers::names;
use api::replication::Status;
use api::skein_v1::ReplicatedVolume;
use api::typed::{PersistentVolumeClaim, StorageClass};
use api::{Object, replication};
use clap::Args;
use docker_compat::driver::{self, Driver};
use docker_compat::size;
use hyper::Method;
use serde_json::{Value, json};

use super::replicated::{self, POLL_INTERVAL, Progress};
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;

#[derive(Debug, Args)]
pub struct Resize {
    /// Volume name.
    name: String,
    /// The new size, such as 20G.
    #[arg(value_parser = size::volume_bytes)]
    size: u64,
    /// Do not wait until a replicated volume has grown.
    #[arg(short, long)]
    detach: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Resize {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let name = &self.name;
        super::inspect_volume(client, &self.namespace, name).await?;

        let claim_name = names::of_object(name).map_err(CommandError::Failed)?;
        let path = resources::path(PersistentVolumeClaim::KIND, &self.namespace, &claim_name);
        let claim = Object(client.get(&path).await?);
        let volume = find_if_permitted(client, &claim).await?;

        let requested_bytes = driver::requested_bytes(&claim.0);
        let current_bytes = match &volume {
            Some(volume) if replication::resize_error(&claim).is_some() => volume.record.size,
            _ => requested_bytes,
        };
        if self.size < current_bytes {
            let is_unused = PersistentVolumeClaim::of(&claim).spec().volume_name().is_empty();
            let remedy = if is_unused {
                "it has no data yet, so remove it and create it again"
            } else {
                "copy its data to a smaller volume"
            };

            return Err(CommandError::Failed(format!(
                "volume {name} has {}, and cannot shrink: {remedy}",
                size::quantity(current_bytes)
            )));
        }
        check_class(client, &claim).await?;

        let new_size = size::quantity(self.size);
        let patch = json!({"spec": {"resources": {"requests": {"storage": new_size}}}});
        client
            .request_json(Method::PATCH, &path, "application/merge-patch+json", patch.to_string().into())
            .await?;

        match volume {
            Some(volume) if !self.detach => {
                // The error of an earlier request stays until the leader has seen this one.
                let earlier_error =
                    if self.size == requested_bytes { None } else { replication::resize_error(&claim) };
                self.wait_for_growth(client, &volume, &path, earlier_error).await?;
                println!("Volume {name} has {new_size}.");
            }
            None if Driver::of(&claim.0, &Value::Null) == Driver::Local => {
                println!("Volume {name} requests {new_size}. Only replicated volumes enforce their size.");
            }
            _ => println!("Volume {name} requests {new_size}: see 'skein volume inspect {name}'."),
        }
        Ok(())
    }

    async fn wait_for_growth(
        &self,
        client: &Client,
        volume: &ReplicatedVolume,
        claim_path: &str,
        earlier_error: Option<&str>,
    ) -> Result<(), CommandError> {
        let mut progress = Progress::default();
        loop {
            let current = replicated::poll_one(client, volume).await?;
            if current.record.file_system_size >= self.size {
                return Ok(());
            }

            if current.record.size >= self.size {
                progress.show(describe_growth(&current));
            } else if let Ok(claim) = client.get(claim_path).await
                && let Some(reason) = replication::resize_error(&Object(claim))
                && Some(reason) != earlier_error
            {
                return Err(CommandError::Failed(format!(
                    "{reason}. It grows once there is space. To withdraw the request: skein volume resize -n {} {} {}",
                    self.namespace,
                    self.name,
                    size::quantity(current.record.size)
                )));
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The claim's volume, if it is replicated. Whoever may only edit the claim cannot follow its growth.
async fn find_if_permitted(
    client: &Client,
    claim: &Object,
) -> Result<Option<ReplicatedVolume>, CommandError> {
    match replicated::find(client, claim.namespace(), claim.name()).await {
        Err(CommandError::Client(error)) if error.code() == Some(403) => Ok(None),
        result => result,
    }
}

fn describe_growth(volume: &ReplicatedVolume) -> String {
    let step = match volume.status() {
        Status::Healthy | Status::Mismatched | Status::Full => "Growing".into(),
        Status::Degraded if volume.is_down(&volume.record.secondary.node) => {
            "The volume is 'Degraded', and grows once it is healthy, also if this command is interrupted. To replace the lost copy now, move the volume to a third node with 'skein volume move'".into()
        }
        status => format!(
            "The volume is '{status}', and grows once it is healthy, also if this command is interrupted"
        ),
    };

    replicated::with_problems(step, &volume.record.problems())
}

/// Fails if the claim's class would ignore a larger request.
async fn check_class(client: &Client, claim: &Object) -> Result<(), CommandError> {
    let name = PersistentVolumeClaim::of(claim).spec().storage_class_name().unwrap_or_default();
    if name.is_empty() {
        return Ok(());
    }

    let class = match client.get(&resources::path(StorageClass::KIND, "", name)).await {
        Err(error) if matches!(error.code(), Some(403 | 404)) => return Ok(()),
        response => Object(response?),
    };

    if StorageClass::of(&class).allow_volume_expansion() == Some(true) {
        Ok(())
    } else {
        Err(CommandError::Failed(format!(
            "the StorageClass {name} does not let its volumes grow: set allowVolumeExpansion in it"
        )))
    }
}
