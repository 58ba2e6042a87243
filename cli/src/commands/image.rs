//! `skein image`: the cluster's images.

use clap::Subcommand;
use serde_json::Value;

use super::{CommandError, Output, images, words};
use crate::client::Client;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub enum Image {
    /// Build an image of a Dockerfile.
    Build(Box<super::build::Build>),
    /// Load images from an archive; they are known to all machines afterwards.
    Load(images::Load),
    /// Write images into an archive.
    Save(images::Save),
    /// Get images from their registries.
    Pull(images::Pull),
    /// Give an image to the registry that its name names.
    Push(images::Push),
    /// Give an image a further name.
    Tag(images::Tag),
    /// List images.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        images: images::Images,
    },
    /// Show how an image was made.
    History(images::History),
    /// Show all that is known of images.
    Inspect(images::Inspect),
    /// Remove images by name.
    #[command(alias = "remove")]
    Rm(images::Rmi),
    /// Remove images that nothing uses.
    Prune(images::Prune),
}

impl Image {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            Image::Load(load) => load.run_with_holders(client).await,
            Image::Build(build) => build.run(client).await,
            Image::Save(save) => save.run(client).await,
            Image::Pull(pull) => pull.run(client).await,
            Image::Push(push) => push.run(client).await,
            Image::Tag(tag) => tag.run(client).await,
            Image::History(history) => history.run(client).await,
            Image::Inspect(inspect) => inspect.run(client).await,
            Image::Rm(rm) => rm.run_as_object(client).await,
            Image::Prune(prune) => prune.run(client).await,
            // Without a word of docker's the list says which machines hold them.
            Image::Ls { output, images } if images.is_plain() => {
                let path = words::kind("images")?.path(None);
                let text = match output.format {
                    Some(Format::Json) => output::json(&client.get(&path).await?),
                    Some(Format::Yaml) => output::yaml(&client.get(&path).await?),
                    Some(Format::Name) => names(&client.get(&path).await?),
                    format => output::table(&client.table(&path).await?, format == Some(Format::Wide), false),
                };
                output::print(&text);
                Ok(())
            }
            Image::Ls { images, .. } => images.run(client).await,
        }
    }
}

fn names(list: &Value) -> String {
    let images = list["items"].as_array().into_iter().flatten();
    images.map(|image| format!("image/{}\n", image["metadata"]["name"].as_str().unwrap_or(""))).collect()
}
