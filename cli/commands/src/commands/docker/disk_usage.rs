//! `skein system df`: what holds the space of images, and what is kept for whom.

use api::skein_v1::Endpoint;
use api::skein_v1::disk_usage::{DiskUsage, Kept, Share};
use clap::Args;

use crate::client::Client;
use crate::commands::listing::ListOutput;
use crate::commands::{CommandError, Scope};
use crate::output;

#[derive(Debug, Args)]
pub struct Df {
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    output: ListOutput,
}

impl Df {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let usage: DiskUsage = client.fetch(&Endpoint::DiskUsage(&self.scope.namespace).path()).await?;

        self.output.print(&usage, || tables(&usage));
        Ok(())
    }
}

fn tables(DiskUsage { shares, kept }: &DiskUsage) -> String {
    let size = |bytes: u64| api::tables::bytes(bytes.cast_signed());
    let share_row = |Share { purpose, count, bytes }: &Share| {
        vec![purpose.title().into(), count.to_string(), size(*bytes), purpose.remedy().unwrap_or("-").into()]
    };
    let kept_row = |Kept { title, bytes, users }: &Kept| {
        vec![title.clone(), bytes.map_or("-".into(), size), users.clone()]
    };

    let rows: Vec<Vec<String>> = shares.iter().map(share_row).collect();
    let mut text = output::layout(&["TYPE", "TOTAL", "SIZE", "REMOVED BY"].map(String::from), &rows);

    if !kept.is_empty() {
        let rows: Vec<Vec<String>> = kept.iter().map(kept_row).collect();
        text.push('\n');
        text.push_str(&output::layout(&["KEPT", "SIZE", "FOR"].map(String::from), &rows));
    }

    text
}
