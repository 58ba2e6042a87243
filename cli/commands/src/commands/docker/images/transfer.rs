//! `skein pull` and `skein push`: transfer an image between the cluster and a registry.
//!
//! Progress is shown per layer: as bars on a terminal, and as one line per step otherwise.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use api::reference::Reference;
use api::skein_v1::{
    Endpoint, ImageDetails, LayerProgress, LayerStage, Mirrors, PulledImage, PushedImage, TransferEvent,
};
use api::tables::bytes;
use clap::Args;
pub use docker_compat::image::registry_digest as digest;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::Value;

use super::{explain_missing, familiar_name, logins, parse_reference, text};
use crate::client::{self, Client, ClientError, Lines, decode, escape, request_builder};
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;
use crate::output;

#[derive(Debug, Args)]
pub struct Pull {
    /// Image names; the default tag is 'latest'.
    #[arg(required = true)]
    names: Vec<String>,
    /// Print only the image name.
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Args)]
pub struct Push {
    /// Image name, including its registry; the default tag is 'latest'.
    name: String,
    /// Push all tags of the repository.
    #[arg(short, long)]
    all_tags: bool,
    /// Print only the image name.
    #[arg(short, long)]
    quiet: bool,
    #[arg(skip)]
    omits_name: bool,
}

/// Which registry logins a pull sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Logins {
    /// Those in this machine's files and credential helpers.
    Local,
    None,
}

impl Pull {
    /// Pulls silently, for commands that use standard output for something else.
    pub async fn silently(client: &Client, name: &str, source: Logins) -> Result<(), CommandError> {
        let credentials = match source {
            Logins::Local => logins(client, &parse_reference(name)?).await?,
            Logins::None => Vec::new(),
        };

        let path = Endpoint::PullImage.with_query(&format!("progress=true&name={}", escape(name)));
        let result = follow(client, &path, credentials, &mut Layers::new(PULL_LABELS, true)).await?;
        warn_about_platform(client, &result["image"]);
        Ok(())
    }

    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        for name in &self.names {
            let reference = parse_reference(name)?;
            if !self.quiet {
                if reference.digest().is_none() && !name.ends_with(&format!(":{}", reference.tag())) {
                    println!("Using default tag: {}", reference.tag());
                }

                println!(
                    "{}: Pulling from {}",
                    reference.digest().unwrap_or(reference.tag()),
                    reference.path()
                );
            }

            let path = Endpoint::PullImage.with_query(&format!("progress=true&name={}", escape(name)));
            let mut layers = Layers::new(PULL_LABELS, self.quiet);
            let result = follow(client, &path, logins(client, &reference).await?, &mut layers).await?;
            warn_about_platform(client, &result["image"]);

            if !self.quiet {
                let PulledImage { image, is_new } = decode(result)?;
                if is_new {
                    // The first two blobs are the manifest and the configuration.
                    let blobs = image["spec"]["blobs"].as_array().into_iter().flatten().skip(2);
                    layers.finish(blobs.filter_map(|blob| blob["digest"].as_str()));
                }

                println!("Digest: {}", digest(&image));
                if is_new {
                    println!("Status: Downloaded newer image for {name}")
                } else {
                    println!("Status: Image is up to date for {name}")
                }
            }

            println!("{reference}");
        }

        Ok(())
    }
}

pub fn warn_about_platform(client: &Client, image: &Value) {
    let spec = api::typed::ImageSpec::new(&image["spec"]);
    let architectures = spec.platforms().filter(|platform| !platform.digest().is_empty());
    let architectures: Vec<&str> = architectures.map(|platform| platform.architecture()).collect();

    // A node that joined later pulls its own version of an index.
    let may_follow = !spec.index().is_empty()
        && spec.platforms().all(|platform| platform.architecture() != api::ARCHITECTURE);
    if !client.is_remote()
        && !may_follow
        && !architectures.is_empty()
        && !architectures.contains(&api::ARCHITECTURE)
    {
        let name = spec.reference();
        let architectures = architectures.join(", ");
        crate::output::warn(&format!(
            "image {name} is for {architectures}, but this node is {}",
            api::ARCHITECTURE
        ));
    }
}

impl Push {
    pub fn new(name: String, quiet: bool) -> Push {
        Push { name, all_tags: false, quiet, omits_name: false }
    }

    /// One that prints nothing.
    pub fn silent(name: String) -> Push {
        Push { omits_name: true, ..Push::new(name, true) }
    }

    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let names = match self.all_tags {
            true => tags(client, &self.name).await?,
            // For an ID, the name is needed to select the credentials.
            false if self.name.bytes().all(|b| b.is_ascii_hexdigit()) => {
                let path = Endpoint::InspectImage.with_query(&format!("name={}", escape(&self.name)));
                let details: ImageDetails = client.fetch(&path).await.map_err(explain_missing)?;
                match details.names.len() {
                    1 => vec![text(&details.image, "/spec/reference").into()],
                    _ => vec![self.name.clone()],
                }
            }
            false => vec![self.name.clone()],
        };

        for name in names {
            self.push(client, &name).await?;
        }

        Ok(())
    }

    async fn push(&self, client: &Client, name: &str) -> Result<(), CommandError> {
        let reference = parse_reference(name)?;
        if !self.quiet {
            println!("The push refers to repository [{}/{}]", reference.registry(), reference.path());
        }

        let path = Endpoint::PushImage.with_query(&format!("name={}", escape(name)));
        let mut layers = Layers::new(PUSH_LABELS, self.quiet);
        let result = follow(client, &path, logins(client, &reference).await?, &mut layers).await?;

        if self.quiet {
            if !self.omits_name {
                println!("{reference}");
            }
            return Ok(());
        }

        let pushed: PushedImage = decode(result)?;
        layers.show(&pushed.layers);
        println!("{}: digest: {} size: {}", pushed.tag, pushed.digest, pushed.size);

        Ok(())
    }
}

/// The names of all images in a repository.
async fn tags(client: &Client, name: &str) -> Result<Vec<String>, CommandError> {
    let repository = parse_reference(name)?;
    if familiar_name(&repository.to_string()) == name {
        return Err(CommandError::Failed("a tag cannot be used with --all-tags".into()));
    }

    let list = client.get(&resources::kind("images")?.path(None)).await?;
    let references =
        list["items"].as_array().into_iter().flatten().map(|image| text(image, "/spec/reference"));
    let is_in_repository = |reference: &&str| {
        let Ok(candidate) = Reference::parse(reference) else { return false };
        candidate.digest().is_none()
            && (candidate.registry(), candidate.path()) == (repository.registry(), repository.path())
    };
    let mut found: Vec<String> = references.filter(is_in_repository).map(String::from).collect();
    found.sort();

    if found.is_empty() {
        Err(CommandError::NotFound(format!("no image found in repository {name}: add one with 'skein tag'")))
    } else {
        Ok(found)
    }
}

async fn logins(client: &Client, image: &Reference) -> Result<Vec<u8>, CommandError> {
    logins_for(client, std::slice::from_ref(image)).await
}

/// The credentials for the images' registries and for their mirrors.
pub async fn logins_for(client: &Client, images: &[Reference]) -> Result<Vec<u8>, CommandError> {
    let mut registries = Vec::new();
    for image in images {
        let path = Endpoint::Mirrors.with_query(&format!("name={}", escape(&image.to_string())));
        let Mirrors { mirrors } = match client.fetch(&path).await {
            // An older agent lacks this route, and a user who may only build lacks the permission.
            Err(ClientError::Api { code: 403 | 404, .. }) => Mirrors::default(),
            response => response?,
        };

        registries.push(image.registry().to_string());
        registries.extend(mirrors);
    }

    logins::credentials_for(registries.iter().map(String::as_str))
}

/// Sends the request, shows the layers' progress, and returns the result.
async fn follow(
    client: &Client,
    path: &str,
    logins: Vec<u8>,
    layers: &mut Layers,
) -> Result<Value, CommandError> {
    let make_request = || {
        let request = request_builder(Method::POST, path).header(CONTENT_TYPE, "application/json");
        request.body(client::full_body(logins.clone()))
    };
    let mut lines =
        Lines::new(client.send_with_retries(make_request).await.map_err(explain_missing)?.into_body());

    while let Some(line) = lines.next().await {
        let event = TransferEvent::deserialize(&line).unwrap_or_default();
        if let Some(status) = event.error
            && let Some(message) = status["message"].as_str()
        {
            let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());
            return Err(ClientError::Api {
                code: code.unwrap_or(500),
                message: message.into(),
                reason: None,
                object: None,
            }
            .into());
        }

        // A progress line has one field, and the result has several.
        if line.as_object().is_some_and(|fields| fields.len() > 1) {
            return Ok(line);
        }

        layers.show(&event.layers.unwrap_or_default());
    }

    Err(ClientError::Broken("the progress stream closed without a result".into()).into())
}

/// Formats the transferred size, with a bar if the line is wide enough.
pub fn progress_bar(transferred: u64, size: u64, width: usize) -> String {
    let format_size = |count: u64| bytes(i64::try_from(count).unwrap_or(i64::MAX));
    let filled_width =
        usize::try_from(transferred * BAR_WIDTH as u64 / size.max(1)).unwrap_or(0).min(BAR_WIDTH);
    let bar = format!("[{}>{}] ", "=".repeat(filled_width), " ".repeat(BAR_WIDTH - filled_width));
    format!(
        "{}{}/{}",
        if width > BAR_WIDTH + 50 { &bar } else { "" },
        format_size(transferred),
        format_size(size)
    )
}

/// The columns and lines of standard output, if it is a terminal whose lines can be redrawn.
pub fn terminal() -> Option<(usize, usize)> {
    let can_redraw =
        std::io::stdout().is_terminal() && std::env::var("TERM").is_ok_and(|term| term != "dumb");
    let (width, height) = portable::terminal_size(std::io::stdout()).ok().filter(|_| can_redraw)?;
    Some((usize::from(width), usize::from(height)))
}

/// The label of each stage of a layer.
#[derive(Clone, Copy)]
struct LayerLabels {
    waiting: &'static str,
    transferring: &'static str,
    done: &'static str,
    exists: &'static str,
}

const PULL_LABELS: LayerLabels = LayerLabels {
    waiting: "Pulling fs layer",
    transferring: "Downloading",
    done: "Pull complete",
    exists: "Already exists",
};
const PUSH_LABELS: LayerLabels = LayerLabels {
    waiting: "Preparing",
    transferring: "Pushing",
    done: "Pushed",
    exists: "Layer already exists",
};
const BAR_WIDTH: usize = 50;

/// The display state of the layers.
struct Layers {
    labels: LayerLabels,
    quiet: bool,
    /// The terminal's columns and lines, if there is a terminal.
    terminal: Option<(usize, usize)>,
    /// The layers' IDs, in the order of their lines.
    order: Vec<String>,
    shown_lines: BTreeMap<String, String>,
}

impl Layers {
    fn new(labels: LayerLabels, quiet: bool) -> Layers {
        Layers { labels, quiet, terminal: terminal(), order: Vec::new(), shown_lines: BTreeMap::new() }
    }

    fn show(&mut self, layers: &Value) {
        let progress = Vec::<LayerProgress>::deserialize(layers).unwrap_or_default();
        // Lines that have scrolled off the screen cannot be redrawn.
        self.terminal = self.terminal.filter(|(_, height)| progress.len() < *height);
        let lines = progress.iter().map(|layer| (short_id(&layer.digest), self.line(layer)));
        self.print(lines.collect());
    }

    /// Marks as done the layers that finished after the last progress line.
    fn finish<'a>(&mut self, digests: impl Iterator<Item = &'a str>) {
        let LayerLabels { done, exists, .. } = self.labels;
        let is_settled = |id: &String| {
            self.shown_lines.get(id).is_some_and(|line| [done, exists].contains(&line.as_str()))
        };
        let final_lines = digests.map(short_id).filter(|id| !is_settled(id)).map(|id| (id, done.to_string()));
        self.print(final_lines.collect());
    }

    fn line(&self, layer: &LayerProgress) -> String {
        let LayerLabels { waiting, transferring, done, exists } = self.labels;
        match (layer.stage, self.terminal) {
            (LayerStage::Transferring, Some((width, _))) if layer.size > 0 => {
                format!("{transferring} {}", progress_bar(layer.transferred, layer.size, width))
            }
            (LayerStage::Transferring, _) => transferring.into(),
            (LayerStage::Done, _) => done.into(),
            (LayerStage::Exists, _) => match &layer.from {
                Some(from) => format!("Mounted from {from}"),
                None => exists.into(),
            },
            (LayerStage::Waiting, _) => waiting.into(),
        }
    }

    fn print(&mut self, new_lines: Vec<(String, String)>) {
        if self.quiet {
            return;
        }

        let previous_line_count = self.order.len();
        let mut changes = Vec::new();
        for (id, line) in new_lines {
            if !self.shown_lines.contains_key(&id) {
                self.order.push(id.clone());
            }

            if self.shown_lines.get(&id) != Some(&line) {
                changes.push(format!("{id}: {line}\n"));
                self.shown_lines.insert(id, line);
            }
        }

        match self.terminal {
            Some(_) if !changes.is_empty() => {
                let cursor_up = if previous_line_count > 0 {
                    format!("\x1b[{previous_line_count}A")
                } else {
                    String::new()
                };
                let lines = self.order.iter().map(|id| {
                    format!("\x1b[2K{}\n", output::one_line(&format!("{id}: {}", self.shown_lines[id])))
                });
                output::raw(&(cursor_up + &lines.collect::<String>()));
            }
            Some(_) => {}
            None => output::print(&changes.concat()),
        }
    }
}

/// The digest prefix that is displayed as a layer's ID.
fn short_id(digest: &str) -> String {
    digest.trim_start_matches("sha256:").chars().take(12).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_layer_shows_its_progress() {
        let mut layers = Layers { terminal: Some((120, 40)), ..Layers::new(PULL_LABELS, true) };
        let layer = |stage: &str| {
            let layer = json!({"digest": "sha256:0123456789abcdef", "size": 10_000_000, "stage": stage, "moved": 3_000_000});
            decode(layer).unwrap()
        };
        let bar = format!("Downloading [{}>{}] 3.0MB/10.0MB", "=".repeat(15), " ".repeat(35));
        assert_eq!(layers.line(&layer("moving")), bar);
        assert_eq!(layers.line(&layer("there")), "Already exists");

        layers.terminal = Some((80, 40));
        assert_eq!(layers.line(&layer("moving")), "Downloading 3.0MB/10.0MB");

        layers.terminal = None;
        assert_eq!(layers.line(&layer("moving")), "Downloading");
    }
}
