//! `skein image inspect` and `skein history`: show an image's configuration and history in Docker's format.

use api::duration::age;
use api::skein_v1::{Endpoint, ImageDetails};
use api::tables::bytes;
use clap::Args;
use docker_compat::image::inspect as to_docker_format;
use serde_json::{Value, json};

use super::list::{format_rows, id};
use super::{explain_missing, text};
use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::commands::docker::template::Template;
use crate::commands::listing::{ListOutput, print_json};
use crate::output;

const HISTORY_TABLE_FORMAT: &str =
    r"table {{.ID}}\t{{.CreatedSince}}\t{{.CreatedBy}}\t{{.Size}}\t{{.Comment}}";
/// The length to which a step's command is truncated without `--no-trunc`.
const COMMAND_CHARS: usize = 45;

#[derive(Debug, Args)]
pub struct Inspect {
    /// Image names or IDs.
    #[arg(required = true)]
    images: Vec<String>,
    /// Format the output with a Go template, such as '{{.Config.Env}}', '{{json .Config}}' or '{{index .RepoDigests
    /// 0}}'.
    #[arg(short, long)]
    format: Option<String>,
}

#[derive(Debug, Args)]
pub struct History {
    /// Image name or ID.
    image: String,
    /// Do not truncate the output.
    #[arg(long)]
    no_trunc: bool,
    /// Print only IDs.
    #[arg(short, long, conflicts_with = "output")]
    quiet: bool,
    /// Output format: 'json' or a Go template, such as '{{.CreatedBy}}' or 'table {{.Size}}\t{{.CreatedBy}}'.
    #[arg(long, conflicts_with = "output")]
    format: Option<String>,
    #[command(flatten)]
    output: ListOutput,
}

async fn fetch(client: &Client, image: &str) -> Result<ImageDetails, CommandError> {
    client
        .fetch(&Endpoint::InspectImage.with_query(&format!("name={}", escape(image))))
        .await
        .map_err(explain_missing)
}

/// Fetches an image, in Docker's format.
pub async fn inspect_image(client: &Client, name: &str) -> Result<Value, CommandError> {
    Ok(to_docker_format(&fetch(client, name).await?))
}

impl Inspect {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let template =
            self.format.as_deref().filter(|format| *format != "json").map(Template::parse).transpose()?;

        let mut images = Vec::new();
        for image in &self.images {
            images.push(to_docker_format(&fetch(client, image).await?));
        }

        match template {
            None => output::raw(&output::json(&json!(images))),
            Some(template) => {
                for image in &images {
                    output::raw(&(template.render(image)? + "\n"));
                }
            }
        }

        Ok(())
    }
}

impl History {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let response = fetch(client, &self.image).await?;
        let rows = steps(&response, portable::clock::wall(), self.no_trunc);

        if self.output.is_json() {
            print_json(&rows);
            return Ok(());
        }

        if self.quiet {
            for row in rows.iter() {
                println!("{}", row["ID"].as_str().unwrap_or(""));
            }
            return Ok(());
        }

        output::print(&format_rows(
            self.format.as_deref().unwrap_or(HISTORY_TABLE_FORMAT),
            HISTORY_TABLE_FORMAT,
            &rows,
        )?);
        Ok(())
    }
}

/// The image's build steps, newest first, each with the size of its layer.
fn steps(response: &ImageDetails, now: jiff::Timestamp, no_trunc: bool) -> Vec<Value> {
    let mut rows: Vec<Value> = docker_compat::image::steps(response)
        .into_iter()
        .map(|(step, size)| {
            let command = step["created_by"].as_str().unwrap_or("").replace(['\t', '\n'], " ");
            let created = step["created"].as_str();
            json!({
                "ID": "<missing>", "CreatedAt": created.unwrap_or(""), "CreatedBy": if no_trunc { command } else { truncate(&command) },
                "CreatedSince": created.map_or("N/A".into(), |created| format!("{} ago", age(Some(created), now))),
                "Size": bytes(size), "Comment": step["comment"].as_str().unwrap_or(""),
            })
        })
        .collect();

    rows.reverse();
    if let Some(newest) = rows.first_mut() {
        newest["ID"] = json!(id(text(&response.image, "/spec/digest"), no_trunc));
    }

    rows
}

fn truncate(command: &str) -> String {
    match command.char_indices().nth(COMMAND_CHARS) {
        Some(_) => command.chars().take(COMMAND_CHARS - 1).chain(['…']).collect(),
        None => command.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::decode;

    #[test]
    fn each_step_has_the_size_of_its_layer() {
        let response = json!({
            "image": {"spec": {"digest": "sha256:0123456789abcdef"}},
            "manifest": {"layers": [{"size": 1000}, {"size": 20}, {"size": 3}]},
            "config": {"history": [
                {"created_by": "ADD rootfs", "created": "2026-01-01T00:00:00Z"},
                {"created_by": "CMD [\"sh\"]", "empty_layer": true},
                {"created_by": format!("RUN {}", "x".repeat(60)), "comment": "c"},
            ]},
        });

        let rows = steps(&decode(response).unwrap(), "2026-01-03T00:00:00Z".parse().unwrap(), false);
        let column =
            |name: &str| rows.iter().map(|row| row[name].as_str().unwrap().to_string()).collect::<Vec<_>>();
        assert_eq!(column("Size"), ["3B", "20B", "0B", "1.0kB"]);
        assert_eq!(column("ID"), ["0123456789ab", "<missing>", "<missing>", "<missing>"]);
        assert_eq!(column("CreatedBy")[1].chars().count(), COMMAND_CHARS);
        assert_eq!(column("CreatedSince")[3], "2d ago");
    }

    #[test]
    fn an_image_is_described_with_all_its_names() {
        let name =
            |reference: &str| json!({"spec": {"reference": reference, "digest": "sha256:aa", "size": 7}});
        let response = json!({
            "image": name("docker.io/library/a:1"), "names": [name("docker.io/library/a:1"), name("r.io/b@sha256:aa")],
            "config": {"architecture": "amd64", "os": "linux", "config": {"Cmd": ["x"]}, "rootfs": {"diff_ids": ["sha256:bb"]}},
        });

        let inspected = to_docker_format(&decode(response).unwrap());
        assert_eq!((&inspected["Id"], &inspected["RepoTags"]), (&json!("sha256:aa"), &json!(["a:1"])));
        assert_eq!(inspected["RepoDigests"], json!(["a@sha256:aa", "r.io/b@sha256:aa"]));
        assert_eq!(inspected["RootFS"]["Layers"], json!(["sha256:bb"]));
    }
}
