//! `skein image prune`: removes unused images.

use std::collections::BTreeSet;

use api::Object;
use api::kinds::KINDS;
use api::skein_v1::RemovedImage;
use api::tables::bytes;
use clap::Args;
use container::image::{HAVE_PODS, add_used, unused};

use super::{familiar_name, text};
use crate::client::{Client, escape};
use crate::commands::{CommandError, resources};
use crate::output;

#[derive(Debug, Args)]
pub struct Prune {
    /// Remove all images that no pod or workload uses, not only dangling ones.
    #[arg(short, long)]
    pub all: bool,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub force: bool,
}

impl Prune {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let which =
            if self.all { "all images that no pod or workload uses" } else { "all unused dangling images" };
        if !self.force && !output::is_confirmed(&format!("This will remove {which}."))? {
            return Ok(());
        }
        let list = client.get(&resources::kind("images")?.path(None)).await?;
        let images = list["items"].as_array().map_or(&[][..], Vec::as_slice);
        let mut used = BTreeSet::new();
        for kind in KINDS.iter().filter(|kind| HAVE_PODS.contains(&kind.kind)) {
            let objects = Object(resources::list_if_served(client, &kind.path(None)).await?);
            objects.list("/items").iter().for_each(|one| add_used(&Object(one.clone()), &mut used));
        }
        let (unused, freed) = unused(images, &used, self.all);
        for image in &unused {
            let reference = text(image, "/spec/reference");
            let path = format!("/skein/v1/images?name={}", escape(reference));
            let RemovedImage { deleted, .. } = client.delete(&path).await?;
            println!("Untagged: {}", familiar_name(reference));
            if let Some(digest) = deleted {
                println!("Deleted: {digest}");
            }
        }
        println!("Total reclaimed space: {} per node", bytes(freed));
        Ok(())
    }
}
