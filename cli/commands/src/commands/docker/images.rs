//! Docker-style image commands: `tag`, `rmi`, and the lookup and formatting that all image commands share.

mod inspect;
mod list;
mod load;
pub mod logins;
pub mod own;
mod prune;
mod save;
mod transfer;

use api::reference::Reference;
use api::skein_v1::{Endpoint, RemovedImage};
use clap::Args;
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, ClientError, escape};
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;
use crate::commands::needs::{self, Needed};
use crate::output;
pub use docker_compat::image::short_name;
use docker_compat::image::{familiar_name, familiar_parts};
pub use inspect::{History, Inspect, inspect_image};
pub use list::{Images, format_rows_with_titles};
pub use load::Load;
pub use logins::{Login, Logout};
pub use prune::Prune;
pub use save::Save;
pub use transfer::{Logins, Pull, Push, logins_for};

#[derive(Debug, Args)]
pub struct Tag {
    /// Name or ID of the source image.
    source: String,
    /// New name, as NAME:TAG.
    target: String,
}

#[derive(Debug, Args)]
pub struct Rmi {
    /// Image names or IDs.
    #[arg(required = true)]
    names: Vec<String>,
    /// Remove a tag even if a container uses the image, and its data even if a workload needs it; for an image ID, remove
    /// all of its tags.
    #[arg(short, long)]
    force: bool,
}

fn parse_reference(name: &str) -> Result<Reference, CommandError> {
    Reference::parse(name)
        .map_err(|reason| CommandError::Failed(format!("invalid image name {name:?}: {reason}")))
}

impl Tag {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        parse_reference(&self.target)?;

        let query = format!("from={}&name={}", escape(&self.source), escape(&self.target));
        let path = Endpoint::TagImage.with_query(&query);
        client
            .request_json(Method::POST, &path, "application/json", Vec::new())
            .await
            .map_err(explain_missing)?;
        Ok(())
    }
}

/// Ensures that the cluster has an image before a container needs it. Returns the reference for the pod, which
/// differs from `name` only for an image ID.
pub async fn ensure_present(
    client: &Client,
    name: &str,
    pull_policy: &str,
    quiet: bool,
    logins: Logins,
) -> Result<String, CommandError> {
    let list = client.get(&resources::kind("images")?.path(None)).await?;
    let mut images = list["items"].as_array().into_iter().flatten();
    let id = format!("sha256:{}", name.trim_start_matches("sha256:"));
    if let Some(image) =
        images.clone().find(|image| name.len() >= 12 && text(image, "/spec/digest").starts_with(&id))
    {
        return Ok(docker_compat::image::pinned_name(image));
    }

    let reference = parse_reference(name)?;
    let full_name = reference.to_string();
    let known = images.find(|image| {
        let digests = [text(image, "/spec/digest"), text(image, "/spec/index")];
        text(image, "/spec/reference") == full_name
            || reference.digest().is_some_and(|digest| digests.contains(&digest))
    });

    match pull_policy {
        "always" => {}
        _ if known.is_some() => {
            if let Some(image) = known {
                transfer::warn_about_platform(client, image);
            }
            return Ok(name.into());
        }
        "never" => {
            return Err(CommandError::NotFound(format!(
                "the cluster has no image {name}: pull it with 'skein pull {name}'"
            )));
        }
        _ if quiet => {}
        _ => eprintln!("Unable to find image '{}' in the cluster", familiar_name(&full_name)),
    }

    transfer::Pull::silently(client, name, logins).await.map(|()| name.into())
}

/// `REPOSITORY@DIGEST` for an image's name.
pub fn by_digest(name: &str, digest: &str) -> String {
    format!("{}@{digest}", familiar_parts(name).0)
}

/// Adds the remedy to the agent's error for a missing image.
fn explain_missing(error: ClientError) -> CommandError {
    match error {
        ClientError::Api { code: 404, object: Some(name), .. } => CommandError::NotFound(format!(
            "image {name:?} not found: list images with 'skein images', or add it with 'skein pull' or 'skein load'"
        )),
        error => error.into(),
    }
}

fn text<'a>(image: &'a Value, pointer: &str) -> &'a str {
    image.pointer(pointer).and_then(Value::as_str).unwrap_or("")
}

/// Aligns tab-separated columns.
fn align_columns(lines: &[String]) -> String {
    let cells = |line: &String| line.split('\t').map(String::from).collect::<Vec<_>>();
    let Some((titles, rows)) = lines.split_first() else { return String::new() };
    output::layout(&cells(titles), &rows.iter().map(cells).collect::<Vec<_>>())
}

impl Rmi {
    /// Prints Docker's output.
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        self.check_permission(client).await?;

        self.remove_each(client, |_, removed| {
            for reference in &removed.untagged {
                println!("Untagged: {}", familiar_name(reference));
            }

            if let Some(digest) = &removed.deleted {
                println!("Deleted: {digest}");
            }
        })
        .await
    }

    /// Prints the output of `skein image`, in the same format as for other objects.
    pub async fn run_as_object(self, client: &Client) -> Result<(), CommandError> {
        self.check_permission(client).await?;
        self.remove_each(client, |name, _| println!("image/{name} removed")).await
    }

    async fn check_permission(&self, client: &Client) -> Result<(), CommandError> {
        if own::is_allowed(client, "delete", "images").await? {
            return Ok(());
        }

        Err(CommandError::Failed(format!(
            "only an administrator, or a user who may delete images in the whole cluster, can remove an image, even your own: ask one to run 'skein rmi {}'",
            self.names.join(" ")
        )))
    }

    /// Continues with the other images if one cannot be removed.
    async fn remove_each(
        &self,
        client: &Client,
        print: impl Fn(&str, &RemovedImage),
    ) -> Result<(), CommandError> {
        let mut needed = Needed::default();
        for name in &self.names {
            let mut users = needs::users_of_image(client, name).await?;
            // A container is pinned to its image, and the cluster refuses to remove that.
            users.retain(|user| !user.title.starts_with("container "));
            needed.add(&format!("image {name}"), &users);
        }
        needed.confirm(self.force)?;

        let mut last_failure = None;
        for name in &self.names {
            let path =
                Endpoint::RemoveImage.with_query(&format!("name={}&force={}", escape(name), self.force));
            match client.delete(&path).await {
                Ok(removed) => print(name, &removed),
                Err(error) => {
                    if let Some(earlier_failure) = last_failure.replace(explain_missing(error)) {
                        output::error(&earlier_failure);
                    }
                }
            }
        }

        last_failure.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_shown_in_familiar_form() {
        for (reference, repository, tag) in [
            ("docker.io/library/nginx:1.27", "nginx", "1.27"),
            ("docker.io/team/app:latest", "team/app", "latest"),
            ("localhost:5000/app:2", "localhost:5000/app", "2"),
            ("localhost:5000/app@sha256:aa", "localhost:5000/app", "<none>"),
        ] {
            assert_eq!(familiar_parts(reference), (repository.into(), tag.into()));
        }
    }
}
