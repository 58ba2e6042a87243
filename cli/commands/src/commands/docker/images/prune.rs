//! `skein image prune`: removes unused images.

use api::skein_v1::Endpoint;
use api::skein_v1::pruning::PrunedImages;
use api::tables::bytes;
use clap::Args;

use super::familiar_name;
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::docker::operations::{call_endpoint, report_pruned};
use crate::output;

#[derive(Debug, Args)]
pub struct Prune {
    /// Remove all images that no pod, workload or kept revision uses, not only dangling ones.
    #[arg(short, long)]
    pub all: bool,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub force: bool,
}

impl Prune {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let scope = if self.all {
            "all images that no pod, workload or kept revision uses"
        } else {
            "all unused dangling images"
        };
        if !self.force && !output::is_confirmed(&format!("This will remove {scope}."))? {
            return Ok(());
        }

        let query = format!("all={}", self.all);
        let pruned: PrunedImages = call_endpoint(client, Endpoint::PruneImages, &query, None).await?;

        report_pruned(pruned.images, None, |image| {
            println!("Untagged: {}", familiar_name(&image.removed));
            if let Some(digest) = &image.deleted {
                println!("Deleted: {digest}");
            }
        })?;
        println!("Total reclaimed space: {} per node", bytes(pruned.reclaimed_bytes));
        Ok(())
    }
}
