//! `skein prune` and `skein system prune`: remove stopped containers and unused data.
//!
//! Pods that belong to a workload are never removed.

use api::skein_v1::Endpoint;
use clap::{Args, Subcommand};
use docker_compat::filters::{Filters, PRUNE_FIELDS};

use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::docker::operations::{call_endpoint, filter_query, report_pruned};
use crate::commands::docker::{disk_usage, images, volume};
use crate::output;

#[derive(Debug, Args)]
pub struct Prune {
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    force: bool,
    /// Filter by label=KEY or label=KEY=VALUE.
    #[arg(long)]
    filter: Vec<String>,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum System {
    /// Show what holds the space of images, and what is kept for whom.
    Df(disk_usage::Df),
    /// Remove stopped containers and unused dangling images.
    Prune {
        /// Remove all images that no pod, workload or kept revision uses, not only dangling ones.
        #[arg(short, long)]
        all: bool,
        /// Also remove unused anonymous volumes.
        #[arg(long)]
        volumes: bool,
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
        /// Namespace to use.
        #[arg(short = 'n', long, default_value = "default")]
        namespace: String,
    },
}

impl Prune {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        // A mistake is reported before the prompt.
        Filters::parse(&self.filter, &PRUNE_FIELDS).map_err(CommandError::Failed)?;
        if !self.force && !output::is_confirmed("This will remove all stopped containers, on all nodes.")? {
            return Ok(());
        }

        let query = filter_query(&self.filter);
        let pruned = call_endpoint(client, Endpoint::PruneContainers(&self.namespace), &query, None).await?;
        report_pruned(pruned, Some("Deleted Containers:"), |id: &String| println!("{id}"))
    }
}

impl System {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let (all, volumes, force, namespace) = match self {
            System::Df(df) => return df.run(client).await,
            System::Prune { all, volumes, force, namespace } => (all, volumes, force, namespace),
        };

        let warning = format!(
            "This will remove, on all nodes:\n  - all stopped containers\n  - unused images{}{}",
            if all { "" } else { " without a tag" },
            if volumes { "\n  - unused anonymous volumes" } else { "" }
        );

        if !force && !output::is_confirmed(&warning)? {
            return Ok(());
        }

        Prune { force: true, filter: Vec::new(), namespace: namespace.clone() }.run(client).await?;
        if volumes {
            volume::prune(client, &namespace, false, &[]).await?;
        }

        images::Prune { all, force: true }.run(client).await
    }
}
