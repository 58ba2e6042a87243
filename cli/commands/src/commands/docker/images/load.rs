//! `skein load`: uploads an image archive from a file or standard input.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use api::reference::Reference;
use api::skein_v1::{Endpoint, LoadedImages};
use bytes::Bytes;
use clap::Args;
use http_body_util::BodyExt;
use http_body_util::channel::Channel;
use hyper::Method;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{familiar_name, text, transfer};
use crate::client::{Client, ClientError, decode, escape, read_json, request_builder, spawn};
use crate::commands::CommandError;
use crate::output;

#[derive(Debug, Args)]
pub struct Load {
    /// Archive from 'docker save', 'podman save' or 'skopeo copy' [default: standard input].
    file: Option<PathBuf>,
    /// Read the archive from this file.
    #[arg(short, long, value_name = "FILE", conflicts_with = "file")]
    input: Option<PathBuf>,
    /// Name for the image, overriding any name in the archive.
    #[arg(long)]
    name: Option<String>,
    /// Print only image names.
    #[arg(short, long)]
    quiet: bool,
}

impl Load {
    /// Prints the same output as Docker.
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let prefix = if self.quiet { "" } else { "Loaded image: " };
        for image in self.load(client).await? {
            println!("{prefix}{}", familiar_name(text(&image, "/spec/reference")));
        }
        Ok(())
    }

    /// Also prints the nodes that have the image, as `skein image` does.
    pub async fn run_with_holders(self, client: &Client) -> Result<(), CommandError> {
        if self.quiet {
            return self.run(client).await;
        }

        for image in self.load(client).await?.iter() {
            println!("{}", describe_with_holders(image));
        }

        Ok(())
    }

    async fn load(self, client: &Client) -> Result<Vec<Value>, CommandError> {
        // Validate the name before uploading a large archive.
        if let Some(Err(reason)) = self.name.as_deref().map(Reference::parse) {
            return Err(CommandError::Failed(format!("--name is not a valid image name: {reason}")));
        }

        let path = self.file.or(self.input).filter(|path| path != Path::new("-"));
        let mut archive = open(path.as_deref()).await?;
        let source = path.unwrap_or_else(|| "standard input".into());
        let file_error = |cause| CommandError::File { path: source.clone(), cause };

        let mut buffer = vec![0u8; 256 << 10];
        let mut count = archive.read(&mut buffer).await.map_err(file_error)?;
        if count == 0 {
            return Err(CommandError::Failed(format!("{}: the archive is empty", source.display())));
        }

        // The archive can be read only once, so first wait until the agent has started.
        client.get("/version").await?;

        let size = std::fs::metadata(&source).ok().filter(std::fs::Metadata::is_file).map(|file| file.len());
        let width = transfer::terminal().filter(|_| !self.quiet && size.is_some()).map(|(width, _)| width);

        let (mut sender, body) = Channel::<Bytes, std::io::Error>::new(8);
        spawn(async move {
            let mut sent_bytes = 0;
            let mut shown_percent = 0;
            let size = size.unwrap_or(0);
            while count > 0 && sender.send_data(Bytes::copy_from_slice(&buffer[..count])).await.is_ok() {
                sent_bytes += count as u64;
                let percent = sent_bytes * 100 / size.max(1);
                if let Some(width) = width.filter(|_| percent > shown_percent) {
                    output::raw(&format!(
                        "\r\x1b[2KLoading {}",
                        transfer::progress_bar(sent_bytes, size, width)
                    ));
                    shown_percent = percent;
                }

                count = match archive.read(&mut buffer).await {
                    Ok(count) => count,
                    Err(error) => return sender.abort(error),
                };
            }
        });

        let query = self.name.map(|name| format!("name={}", escape(&name))).unwrap_or_default();
        let request =
            request_builder(Method::POST, &Endpoint::LoadImages.with_query(&query)).body(body.boxed());
        let response = client.send(request.map_err(|error| ClientError::Broken(error.to_string()))?).await;

        if width.is_some() {
            output::raw("\r\x1b[2K");
        }

        let images = decode::<LoadedImages>(read_json(response?.into_body()).await?)?.items;
        for image in images.iter() {
            transfer::warn_about_platform(client, image);
        }

        Ok(images)
    }
}

/// Describes the loaded image and the nodes that hold it.
fn describe_with_holders(image: &Value) -> String {
    let holders = image["status"]["holders"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let holders: Vec<&str> = holders.collect();
    let reference = text(image, "/spec/reference");
    let digest = text(image, "/spec/digest");
    format!("loaded {reference} ({digest}) on {}", holders.join(", "))
}

async fn open(path: Option<&Path>) -> Result<Box<dyn AsyncRead + Send + Unpin>, CommandError> {
    let Some(path) = path else {
        if std::io::stdin().is_terminal() {
            let message = "no archive specified: use 'skein load FILE', or a pipe such as 'docker save IMAGE | skein load'";
            return Err(CommandError::Failed(message.into()));
        }
        return Ok(Box::new(tokio::io::stdin()));
    };

    let file = tokio::fs::File::open(path).await;
    Ok(Box::new(file.map_err(|cause| CommandError::File { path: path.into(), cause })?))
}
