//! `skein rollout prune`: removes earlier revisions, so that their images can go.

use api::skein_v1::Endpoint;
use api::skein_v1::pruning::Pruned;
use clap::Args;

use crate::client::Client;
use crate::commands::docker::operations::{call_endpoint, report_pruned};
use crate::commands::{CommandError, Scope};
use crate::output;

#[derive(Debug, Args)]
pub struct Prune {
    /// How many earlier revisions each workload keeps for a rollback.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    keep: u32,
    #[command(flatten)]
    scope: Scope,
    /// Prune in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    force: bool,
}

impl Prune {
    pub async fn run(&self, client: &Client) -> Result<(), CommandError> {
        let Prune { keep, scope, .. } = self;
        let (endpoint, place) = if self.all_namespaces {
            (Endpoint::PruneAllRevisions, "all namespaces".into())
        } else {
            (Endpoint::PruneRevisions(&scope.namespace), format!("namespace {}", scope.namespace))
        };

        let warning =
            format!("This will remove the earlier revisions of all workloads in {place}. Each keeps {keep}.");
        if !self.force && !output::is_confirmed(&warning)? {
            return Ok(());
        }

        let pruned: Pruned<String> = call_endpoint(client, endpoint, &format!("keep={keep}"), None).await?;
        let is_empty = pruned.removed.is_empty();
        report_pruned(pruned, Some("Deleted Revisions:"), |title| println!("{title}"))?;

        if is_empty {
            println!(
                "Nothing was removed. Revisions that have pods stay, and so does the target of an automatic rollback."
            );
        } else {
            println!("To remove their tagged images too, run 'skein image prune -a'.");
        }
        Ok(())
    }
}
