//! `skein prune` and `skein system prune`: remove stopped containers and unused data.
//!
//! Pods that belong to a workload are never removed.

use clap::{Args, Subcommand};
use serde_json::Value;

use super::{delete, labels};
use crate::client::Client;
use crate::commands::run::{Status, status_of};
use crate::commands::{CommandError, images, pods, resources, volume};
use crate::output;
use container::filters::{Filters, has_label};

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
pub enum System {
    /// Remove stopped containers and unused dangling images.
    Prune {
        /// Remove all images that no pod or workload uses, not only dangling ones.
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
        let filters = Filters::parse(&self.filter, &["label"]).map_err(CommandError::Usage)?;
        if !self.force && !output::is_confirmed("This will remove all stopped containers, on all nodes.")? {
            return Ok(());
        }
        let list = client.get(&resources::kind("pods")?.path(Some(&self.namespace))).await?;
        let is_over = |pod: &&Value| {
            pods::is_container(pod)
                && matches!(status_of(pod), Status::Ended(_) | Status::Created)
                && filters.hold(|_, wanted| has_label(&labels(pod), wanted))
        };
        for (index, pod) in list["items"].as_array().into_iter().flatten().filter(is_over).enumerate() {
            delete(client, pod, false).await?;
            println!("{}{}", if index == 0 { "Deleted Containers:\n" } else { "" }, pods::id(pod));
        }
        Ok(())
    }
}

impl System {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let System::Prune { all, volumes, force, namespace } = self;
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
