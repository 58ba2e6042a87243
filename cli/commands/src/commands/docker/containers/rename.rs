//! `skein rename`: gives a container another name.

use clap::Args;

use super::{Action, request};
use crate::client::Client;
use crate::commands::{CommandError, pods};

#[derive(Debug, Args)]
pub struct Rename {
    /// Container name, ID or ID prefix.
    container: String,
    /// New name.
    name: String,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Rename {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let pod = pods::find_pod(client, &self.namespace, &self.container).await?;
        request(client, &pod, Action::Rename(&self.name)).await.map(drop)
    }
}
