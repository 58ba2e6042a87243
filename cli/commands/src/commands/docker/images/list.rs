//! `skein images`: lists and filters images, in Docker's format.

use api::duration::age;
use api::reference::Reference;
use api::tables::bytes;
use clap::Args;
use docker_compat::image::{is_dangling, matches_glob};
use serde_json::{Value, json};

use super::{align_columns, familiar_parts, text, transfer};
use crate::client::Client;
use crate::commands::docker::template::Template;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, Output};
use crate::output::{self, Format};

const DEFAULT_TABLE_FORMAT: &str = r"table {{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}";
const DIGESTS_TABLE_FORMAT: &str =
    r"table {{.Repository}}\t{{.Tag}}\t{{.Digest}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}";

#[derive(Debug, Args)]
pub struct Images {
    /// Show only this repository or image; '*' is a wildcard.
    name: Option<String>,
    /// Accepted for Docker compatibility; no images are hidden.
    #[arg(short, long)]
    all: bool,
    /// Print only IDs.
    #[arg(short, long)]
    quiet: bool,
    /// Show digests.
    #[arg(long)]
    digests: bool,
    /// Do not truncate the output.
    #[arg(long)]
    no_trunc: bool,
    /// Output format: 'json' or a Go template, such as '{{.Repository}}:{{.Tag}}' or 'table {{.ID}}\t{{.Size}}'.
    #[arg(id = "template", long = "format", value_name = "TEMPLATE")]
    format: Option<String>,
    /// Filter by reference=PATTERN, dangling=true|false, before=IMAGE or since=IMAGE (repeatable).
    #[arg(short, long)]
    filter: Vec<String>,
    #[command(flatten)]
    output: Output,
}

impl Images {
    /// Whether no arguments or options were given.
    pub fn is_plain(&self) -> bool {
        !self.has_docker_arguments() && self.output.format.is_none()
    }

    fn has_docker_arguments(&self) -> bool {
        let Images { name, all, quiet, digests, no_trunc, format, filter, output: _ } = self;
        let flags = [*all, *quiet, *digests, *no_trunc, !filter.is_empty()];
        name.is_some() || format.is_some() || flags.contains(&true)
    }

    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.output.format == Some(Format::Wide) && !self.has_docker_arguments() {
            let table = client.get_table(&resources::kind("images")?.path(None)).await?;
            output::raw(&output::table(&table, true, false));
            return Ok(());
        }

        let list = super::own::visible_images(client).await?;
        let mut images: Vec<&Value> = list["items"].as_array().into_iter().flatten().collect();
        images.sort_by_key(|image| std::cmp::Reverse(text(image, "/metadata/creationTimestamp")));

        let filters = self.filter.iter().map(|filter| Filter::parse(filter, &images));
        let mut filters = filters.collect::<Result<Vec<_>, _>>()?;
        filters.extend(self.name.clone().map(Filter::Reference));
        images.retain(|image| filters.iter().all(|filter| filter.matches(image)));

        // Scripts that combine these flags get Docker's output, as they always have.
        let has_docker_format = self.quiet || self.format.is_some();
        match self.output.format {
            Some(_) if has_docker_format => output::warn("-o has no effect with --quiet or --format"),
            Some(Format::Wide) => output::warn("-o wide has no effect with other arguments"),
            Some(format) => {
                output::raw(&format_objects(&list, &filters, format));
                return Ok(());
            }
            None => {}
        }

        let now = portable::clock::wall();
        let rows = images.into_iter().map(|image| self.row(image, now));
        let rows: Vec<Value> = rows.collect();

        if self.quiet {
            let mut ids: Vec<&str> = rows.iter().filter_map(|row| row["ID"].as_str()).collect();
            let mut seen = std::collections::BTreeSet::new();
            ids.retain(|id| seen.insert(*id));

            for id in ids.iter() {
                println!("{id}");
            }

            return Ok(());
        }

        let default_table = if self.digests { DIGESTS_TABLE_FORMAT } else { DEFAULT_TABLE_FORMAT };
        output::print(&format_rows(self.format.as_deref().unwrap_or(default_table), default_table, &rows)?);
        Ok(())
    }

    fn row(&self, image: &Value, now: jiff::Timestamp) -> Value {
        let (repository, tag) = familiar_parts(text(image, "/spec/reference"));
        let created = text(image, "/metadata/creationTimestamp");
        json!({
            "Repository": repository, "Tag": tag, "Digest": transfer::digest(image), "CreatedAt": created,
            "ID": id(text(image, "/spec/digest"), self.no_trunc), "CreatedSince": format!("{} ago", age(Some(created), now)),
            "Size": bytes(image["spec"]["size"].as_i64().unwrap_or(0)),
        })
    }
}

/// The Image objects that match the filters, in the API's order.
fn format_objects(list: &Value, filters: &[Filter], format: Format) -> String {
    let mut list = list.clone();
    if let Some(images) = list.get_mut("items").and_then(Value::as_array_mut) {
        images.retain(|image| filters.iter().all(|filter| filter.matches(image)));
    }

    match format {
        Format::Yaml => output::yaml(&list),
        Format::Name => {
            let images = list["items"].as_array().into_iter().flatten();
            images.map(|image| format!("image/{}\n", text(image, "/metadata/name"))).collect()
        }
        Format::Json | Format::Wide => output::json(&list),
    }
}

/// An image's ID for display.
pub fn id(digest: &str, no_trunc: bool) -> String {
    if no_trunc { digest.into() } else { digest.trim_start_matches("sha256:").chars().take(12).collect() }
}

/// Formats rows according to `--format`. `default_table` is the default table format.
pub fn format_rows(format: &str, default_table: &str, rows: &[Value]) -> Result<String, CommandError> {
    format_rows_with_titles(format, default_table, rows, &[("CREATED SINCE", "CREATED")])
}

/// Like `format_rows`, but overrides some of the column titles derived from the fields.
pub fn format_rows_with_titles(
    format: &str,
    default_table: &str,
    rows: &[Value],
    titles: &[(&str, &str)],
) -> Result<String, CommandError> {
    let format = if format == "table" { default_table } else { format };
    if format == "json" {
        return Ok(rows.iter().map(|row| format!("{row}\n")).collect());
    }

    let (text, is_table) = match format.strip_prefix("table ") {
        Some(text) => (text, true),
        None => (format, false),
    };
    let template = Template::parse(text)?;

    let mut lines = rows.iter().map(|row| template.render(row)).collect::<Result<Vec<_>, _>>()?;
    if !is_table {
        return Ok(lines.iter().map(|line| format!("{line}\n")).collect());
    }

    lines.insert(
        0,
        titles.iter().fold(template.titles(), |line, (derived, title)| line.replace(derived, title)),
    );
    Ok(align_columns(&lines))
}

/// A filter on the listed images.
#[derive(Debug)]
enum Filter {
    Reference(String),
    Dangling(bool),
    /// Created before or after a given time.
    Created {
        before: bool,
        time: String,
    },
}

impl Filter {
    fn parse(filter: &str, images: &[&Value]) -> Result<Filter, CommandError> {
        let invalid_filter = || {
            CommandError::Failed(format!(
                "invalid filter {filter:?}: use reference=PATTERN, dangling=true, dangling=false, before=IMAGE or since=IMAGE"
            ))
        };

        let (name, value) = filter.split_once('=').ok_or_else(invalid_filter)?;
        match (name, value) {
            ("reference", pattern) => Ok(Filter::Reference(pattern.into())),
            ("dangling", "true" | "1") => Ok(Filter::Dangling(true)),
            ("dangling", "false" | "0") => Ok(Filter::Dangling(false)),
            ("before" | "since", image) => {
                let named_image = images.iter().find(|other| has_name_or_id(other, image));
                let named_image =
                    named_image.ok_or_else(|| CommandError::NotFound(format!("{filter}: no such image")))?;
                let time = text(named_image, "/metadata/creationTimestamp").into();
                Ok(Filter::Created { before: name == "before", time })
            }
            _ => Err(invalid_filter()),
        }
    }

    fn matches(&self, image: &Value) -> bool {
        let created = text(image, "/metadata/creationTimestamp");
        match self {
            Filter::Reference(pattern) => {
                let (repository, tag) = familiar_parts(text(image, "/spec/reference"));
                let full = Reference::parse(pattern)
                    .is_ok_and(|full| full.to_string() == text(image, "/spec/reference"));
                full || matches_glob(pattern, &repository)
                    || matches_glob(pattern, &format!("{repository}:{tag}"))
            }
            Filter::Dangling(wanted) => is_dangling(image) == *wanted,
            Filter::Created { before: true, time } => created < time.as_str(),
            Filter::Created { before: false, time } => created > time.as_str(),
        }
    }
}

fn has_name_or_id(image: &Value, name: &str) -> bool {
    let id = text(image, "/spec/digest").trim_start_matches("sha256:");
    let is_full_name =
        Reference::parse(name).is_ok_and(|name| name.to_string() == text(image, "/spec/reference"));
    is_full_name || (name.len() >= 4 && id.starts_with(name.trim_start_matches("sha256:")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(reference: &str, created: &str) -> Value {
        json!({"metadata": {"creationTimestamp": created}, "spec": {"reference": reference, "digest": "sha256:0123456789abcdef", "size": 3_000_000}})
    }

    #[test]
    fn filters_accept_dockers_syntax() {
        let old = image("docker.io/library/nginx:1", "2026-01-01T00:00:00Z");
        let new = image("r.io/team/app@sha256:aa", "2026-02-01T00:00:00Z");
        let images = [&old, &new];

        for (filter, expected) in [
            ("reference=nginx", [true, false]),
            ("reference=ngin?:*", [true, false]),
            ("reference=*", [true, false]),
            ("reference=r.io/*/*", [false, true]),
            ("reference=docker.io/nginx:1", [true, false]),
            ("dangling=true", [false, true]),
            ("dangling=false", [true, false]),
            ("since=nginx:1", [false, true]),
            ("before=nginx:1", [false, false]),
        ] {
            let parsed = Filter::parse(filter, &images).unwrap();
            assert_eq!(images.map(|image| parsed.matches(image)), expected, "{filter}");
        }

        for invalid in ["nginx", "label=a", "dangling=x", "before=none"] {
            assert!(Filter::parse(invalid, &images).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_format_may_be_a_table() {
        let rows = [json!({"ID": "a", "Tag": "long"}), json!({"ID": "bcd", "Tag": "x"})];
        let table = format_rows(r"table {{.Tag}}\t{{.ID}}", DEFAULT_TABLE_FORMAT, &rows).unwrap();
        assert_eq!(table, "TAG    IMAGE ID\nlong   a\nx      bcd\n");
        assert_eq!(format_rows("{{.Tag}}", DEFAULT_TABLE_FORMAT, &rows).unwrap(), "long\nx\n");
        assert_eq!(format_rows("json", DEFAULT_TABLE_FORMAT, &rows).unwrap().lines().count(), 2);
    }
}
