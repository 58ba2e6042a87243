//! `skein explain`: prints the fields of a kind. For a built-in kind, it uses the schema in this binary and needs no agent.

pub mod custom;

use api::kinds::Kind;
use api::openapi::descriptions;
use api::schema::{Field, Schema, Shape};
use api::unsupported_fields::is_rejected_source;
use clap::Args;

use super::discovery::{Discovered, may_be_custom};
use super::resources;
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::parser::nearest;
use crate::output;

#[derive(Debug, Args)]
pub struct Explain {
    /// A kind or a field path, such as pod.spec.containers.
    path: String,
    /// Also show nested fields.
    #[arg(long)]
    recursive: bool,
}

impl Explain {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let custom = if is_built_in(&self.path) { None } else { self.custom_page(client).await? };
        output::print(&custom.map_or_else(|| self.page(), Ok)?);
        Ok(())
    }

    /// `None` if the kind is built in after all.
    async fn custom_page(&self, client: &Client) -> Result<Option<String>, CommandError> {
        let word = self.path.split('.').next().unwrap_or_default();
        let discovered = match Kind::by_resource_name(word) {
            Some(_) => Discovered::fetch(client).await.unwrap_or_default(),
            None => resources::discover(client, &[word.into()]).await?,
        };
        let Some((kind, word, fields)) = custom::split(&discovered, &self.path) else {
            return resources::kind_in(&discovered, word).map(|_| None);
        };

        match custom::Document::fetch(client, kind).await {
            Ok(document) if !document.is_built_in() => document.page(word, fields, self.recursive).map(Some),
            Err(error) if kind.is_custom() => Err(error),
            _ => Ok(None),
        }
    }

    fn page(&self) -> Result<String, CommandError> {
        let Found { kind, field, nested } = find(&self.path)?;
        let mut page = heading(kind, field.map(|(owner, field)| cells(owner, field, 0)));
        if kind.is_inert {
            page += "NOTE:      objects of this kind are stored, but have no effect in this release\n";
        }

        let purpose = field.and_then(|(owner, field)| descriptions::purpose(owner, field));
        if let Some(description) = purpose.or_else(|| descriptions::of_type(nested?)) {
            page += &paragraph(description);
        }

        let mut rows = Vec::new();
        if let Some(nested) = nested {
            self.list(nested, &[], &mut rows);
        }

        Ok(if rows.is_empty() { page } else { page + &table(&rows) })
    }

    /// A recursive type is expanded only once. `ancestors` holds the enclosing types.
    fn list(&self, owner: &str, ancestors: &[&Shape], rows: &mut Vec<Vec<String>>) {
        for field in fields(Some(owner)) {
            rows.push(cells(owner, field, ancestors.len() + 1));
            if self.recursive
                && !ancestors.contains(&&field.shape)
                && let Some(nested) = element_type(&field.shape)
            {
                self.list(nested, &[ancestors, &[&field.shape]].concat(), rows);
            }
        }
    }
}

fn paragraph(description: &str) -> String {
    let mut text = "\nDESCRIPTION:\n".to_string();
    text.extend(description.lines().map(|line| format!("  {line}").trim_end().to_string() + "\n"));
    text
}

fn heading(kind: &Kind, field: Option<Vec<String>>) -> String {
    let field = field.map(|cells| format!("FIELD:     {}\n", cells.join(" ").trim_end()));
    format!("KIND:      {}\nVERSION:   {}\n{}", kind.kind, kind.api_version(), field.unwrap_or_default())
}

fn table(rows: &[Vec<String>]) -> String {
    format!("\n{}", output::layout(&["FIELDS:", "", ""].map(String::from), rows))
}

fn unknown_field<'a>(
    parent_path: &str,
    name: &str,
    known_names: impl Iterator<Item = &'a str>,
) -> CommandError {
    let advice = match nearest(name, known_names) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => format!("'skein explain {parent_path}' lists its fields"),
    };
    CommandError::Failed(format!("{parent_path} has no field \"{name}\": {advice}"))
}

/// Whether the path is valid, and means the same in every cluster.
pub fn is_built_in(path: &str) -> bool {
    find(path).is_ok_and(|found| !may_be_custom(found.kind))
}

/// Where a path leads.
struct Found {
    kind: &'static Kind,
    /// The last field, after the name of the type that has it.
    field: Option<(&'static str, &'static Field)>,
    /// The name of the type whose fields are below it.
    nested: Option<&'static str>,
}

fn find(path: &str) -> Result<Found, CommandError> {
    let (word, rest) = path.split_once('.').unwrap_or((path, ""));
    let kind = resources::kind(word)?;

    let rest = rest.strip_prefix(kind.group).unwrap_or(rest);
    let mut parent_path = word.to_string();
    let mut found = Found { kind, field: None, nested: Some(kind.type_name) };
    for name in rest.split('.').filter(|name| !name.is_empty()) {
        let Some(field) = fields(found.nested).find(|field| field.name == name) else {
            return Err(unknown_field(
                &parent_path,
                name,
                fields(found.nested).map(|field| field.name.as_str()),
            ));
        };

        parent_path = format!("{parent_path}.{name}");
        found.field = found.nested.map(|owner| (owner, field));
        found.nested = element_type(&field.shape);
    }

    Ok(found)
}

fn fields(owner: Option<&str>) -> impl Iterator<Item = &'static Field> {
    owner.and_then(|name| Schema::get().lookup(name)).into_iter().flat_map(|owner| owner.fields.values())
}

/// The paths of the direct child fields.
pub fn child_paths(path: &str) -> Vec<String> {
    fields(find(path).ok().and_then(|found| found.nested))
        .map(|field| format!("{path}.{}", field.name))
        .collect()
}

fn element_type(shape: &Shape) -> Option<&str> {
    match shape {
        Shape::List(item) | Shape::Map(item) => element_type(item),
        Shape::Type(name) => Some(name),
        _ => None,
    }
}

/// In a list of fields, where `depth` is above zero, the notes end in the start of the description.
fn cells(owner: &str, field: &Field, depth: usize) -> Vec<String> {
    let default = field.default.as_ref().filter(|value| !value.is_object());
    let effect = if field.is_unsupported { "prevents the pod from starting" } else { "has no effect" };
    let ignored = field.ignored.as_deref().map(|supported| match supported {
        "" if is_rejected_source(owner, field) => "is rejected in this release".into(),
        "" => format!("{effect} in this release"),
        supported => format!("anything but {supported} {effect} in this release"),
    });
    let notes =
        [field.required.then(|| "required".into()), default.map(|value| format!("default {value}")), ignored];
    let mut notes: Vec<String> = notes.into_iter().flatten().collect();
    if depth > 0 {
        notes.extend(descriptions::purpose(owner, field).map(custom::summary));
    }

    vec!["  ".repeat(depth) + &field.name, format!("<{}>", type_name(&field.shape)), notes.join("; ")]
}

fn type_name(shape: &Shape) -> String {
    let word = match shape {
        Shape::List(item) => return format!("[]{}", type_name(item)),
        Shape::Map(item) => return format!("map[string]{}", type_name(item)),
        Shape::Type(name) => name.rsplit('.').next().unwrap_or(name),
        Shape::String => "string",
        Shape::Int32 | Shape::Int64 => "integer",
        Shape::Number => "number",
        Shape::Bool => "boolean",
        Shape::Bytes => "base64",
        Shape::Time | Shape::MicroTime => "time",
        Shape::Quantity => "quantity",
        Shape::IntOrString => "integer or string",
        Shape::Any => "any",
    };

    word.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(path: &str) -> String {
        Explain { path: path.into(), recursive: true }.page().unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn every_kind_is_explained_by_its_full_name() {
        for kind in &api::kinds::KINDS {
            assert!(explain(&kind.resource()).contains("\n    labels "), "{}", kind.kind);
        }
    }

    #[test]
    fn a_path_traverses_lists_and_errors_name_the_invalid_part() {
        assert!(explain("po.spec.containers.name").contains("name <string> required\n\nDESCRIPTION:\n"));
        assert!(explain("deployments.apps.spec.replicas").contains("<integer> default 1\n\nDESCRIPTION:\n"));
        assert!(explain("po.spec").contains("Labels that the pod's node must have."));
        assert!(explain("pv.spec.rbd").contains("is rejected"));
        assert_eq!(
            explain("po.spec.contianers"),
            "po.spec has no field \"contianers\": did you mean containers?"
        );
        assert!(explain("po.kind.x").contains("'skein explain po.kind'"));
    }
}
