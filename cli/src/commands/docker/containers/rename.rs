//! `skein rename`: gives a container another name.

use clap::Args;

use super::request;
use crate::client::{Client, escape};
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
        let pod = pods::found(client, &self.namespace, &self.container).await?;
        request(client, &pod, &format!("rename?name={}", escape(&self.name))).await.map(drop)
    }
}
