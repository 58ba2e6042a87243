//! `skein volume resize`: raises the size in a volume's claim. The controllers and the nodes do the rest.

use api::Object;
use api::containers::names;
use api::typed::{PersistentVolumeClaim, StorageClass};
use clap::Args;
use docker_compat::{driver, size};
use hyper::Method;
use serde_json::json;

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
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Resize {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let name = &self.name;
        let volume = super::inspect_volume(client, &self.namespace, name).await?;

        let claim_name = names::of_object(name).map_err(CommandError::Failed)?;
        let path = resources::path(PersistentVolumeClaim::KIND, &self.namespace, &claim_name);
        let claim = Object(client.get(&path).await?);

        let current_bytes = driver::requested_bytes(&claim.0);
        if self.size < current_bytes {
            return Err(CommandError::Failed(format!(
                "volume {name} has {}, and cannot shrink: copy its data to a smaller volume",
                size::quantity(current_bytes)
            )));
        }
        check_class(client, &claim).await?;

        let new_size = size::quantity(self.size);
        let patch = json!({"spec": {"resources": {"requests": {"storage": new_size}}}});
        client
            .request_json(Method::PATCH, &path, "application/merge-patch+json", patch.to_string().into())
            .await?;

        if self.size == current_bytes {
            println!("Volume {name} has {new_size} already.");
        } else if volume["Driver"] == driver::Driver::Replicated.name() {
            println!("Volume {name} is growing to {new_size}: see 'skein volume inspect {name}'.");
        } else {
            println!("Volume {name} now requests {new_size}. Only replicated volumes enforce their size.");
        }
        Ok(())
    }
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
