//! `skein image`: the subcommands that manage images.

use clap::Subcommand;
use serde_json::Value;

use super::images::{self, own};
use crate::client::Client;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, Output};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub enum Image {
    /// Build an image from a Dockerfile.
    Build(Box<super::build::Build>),
    /// Load images into the cluster from a tar archive.
    Load(images::Load),
    /// Save images to a tar archive.
    Save(images::Save),
    /// Pull images from a registry.
    Pull(images::Pull),
    /// Push an image to a registry.
    Push(images::Push),
    /// Add a tag to an image.
    Tag(images::Tag),
    /// List images.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        images: images::Images,
    },
    /// Show the history of an image.
    History(images::History),
    /// Show details of images.
    Inspect(images::Inspect),
    /// Remove images.
    #[command(alias = "remove")]
    Rm(images::Rmi),
    /// Remove unused images.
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
            // Without Docker-style arguments, the list shows which nodes hold each image.
            Image::Ls { output, images } if images.is_plain() => {
                let path = resources::kind("images")?.path(None);
                let text = match output.format {
                    Some(Format::Json) => output::json(&own::visible_images(client).await?),
                    Some(Format::Yaml) => output::yaml(&own::visible_images(client).await?),
                    Some(Format::Name) => names(&own::visible_images(client).await?),
                    None if !own::is_allowed(client, "list", "images").await? => {
                        return images.run(client).await;
                    }
                    format => {
                        output::table(&client.get_table(&path).await?, format == Some(Format::Wide), false)
                    }
                };

                output::raw(&text);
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
