//! `skein explain`: prints the fields of a kind. For a built-in kind, it uses the schema in this binary and needs no agent.

pub mod custom;

use api::kinds::Kind;
use api::schema::{Field, Schema, Shape, Type};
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
        let (kind, field, nested) = find(&self.path)?;
        let mut page = heading(kind, field.map(|field| cells(field, 0)));
        if kind.is_inert {
            page += "NOTE:      objects of this kind are stored, but have no effect in this release\n";
        }

        if let Some(nested) = nested {
            let mut rows = Vec::new();
            self.list(nested, &[], &mut rows);
            page += &table(&rows);
        }

        Ok(page)
    }

    /// A recursive type is expanded only once. `ancestors` holds the enclosing types.
    fn list(&self, parent: &Type, ancestors: &[&Shape], rows: &mut Vec<Vec<String>>) {
        for field in parent.fields.values() {
            rows.push(cells(field, ancestors.len() + 1));
            if let Some(nested) =
                element_type(&field.shape).filter(|_| self.recursive && !ancestors.contains(&&field.shape))
            {
                self.list(nested, &[ancestors, &[&field.shape]].concat(), rows);
            }
        }
    }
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
    find(path).is_ok_and(|(kind, ..)| !may_be_custom(kind))
}

/// A path's kind, its last field, and that field's type.
type Found = (&'static Kind, Option<&'static Field>, Option<&'static Type>);

fn find(path: &str) -> Result<Found, CommandError> {
    let (word, rest) = path.split_once('.').unwrap_or((path, ""));
    let kind = resources::kind(word)?;

    let rest = rest.strip_prefix(kind.group).unwrap_or(rest);
    let mut parent_path = word.to_string();
    let mut last_field = None;
    let mut nested_type = Schema::get().lookup(kind.type_name);
    for name in rest.split('.').filter(|name| !name.is_empty()) {
        let Some(field) = nested_type.and_then(|nested_type| nested_type.fields.get(name)) else {
            return Err(unknown_field(&parent_path, name, names(nested_type)));
        };

        parent_path = format!("{parent_path}.{name}");
        last_field = Some(field);
        nested_type = element_type(&field.shape);
    }

    Ok((kind, last_field, nested_type))
}

fn names(parent: Option<&Type>) -> impl Iterator<Item = &str> {
    parent.into_iter().flat_map(|parent| parent.fields.keys()).map(String::as_str)
}

/// The paths of the direct child fields.
pub fn child_paths(path: &str) -> Vec<String> {
    names(find(path).ok().and_then(|(_, _, nested)| nested)).map(|name| format!("{path}.{name}")).collect()
}

fn element_type(shape: &Shape) -> Option<&'static Type> {
    match shape {
        Shape::List(item) | Shape::Map(item) => element_type(item),
        _ => Schema::get().of(shape),
    }
}

fn cells(field: &Field, depth: usize) -> Vec<String> {
    let default = field.default.as_ref().filter(|value| !value.is_object());
    let effect = if field.is_unsupported { "prevents the pod from starting" } else { "has no effect" };
    let ignored = field.ignored.as_deref().map(|supported| match supported {
        "" => format!("{effect} in this release"),
        supported => format!("anything but {supported} {effect} in this release"),
    });
    let notes =
        [field.required.then(|| "required".into()), default.map(|value| format!("default {value}")), ignored];
    let notes: Vec<String> = notes.into_iter().flatten().collect();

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
        assert!(explain("po.spec.containers.name").ends_with("name <string> required\n"));
        assert!(explain("deployments.apps.spec.replicas").ends_with("<integer> default 1\n"));
        assert_eq!(
            explain("po.spec.contianers"),
            "po.spec has no field \"contianers\": did you mean containers?"
        );
        assert!(explain("po.kind.x").contains("'skein explain po.kind'"));
    }
}
