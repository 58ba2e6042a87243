//! `skein get`: lists and watches objects. The output is formatted in `shape`.

mod shape;

use clap::Args;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::jsonpath::Path;
use super::resources;
use crate::client::{Client, ClientError, Lines, escape, retry_across_restart};
use crate::commands::{CommandError, Scope};
use crate::output::{self, Format};
use shape::Shape;

#[derive(Debug, Args)]
pub struct Get {
    /// The resources: KIND, KIND NAME, KIND/NAME, a comma-separated list of kinds, or a category such as 'all'.
    #[arg(value_name = "RESOURCE")]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    /// List resources in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector, such as app=web.
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Field selector, such as status.phase=Running.
    #[arg(long)]
    field_selector: Option<String>,
    /// Watch for changes after listing.
    #[arg(short = 'w', long)]
    watch: bool,
    /// Output format: wide, json, yaml, name, jsonpath=TEMPLATE or custom-columns=TITLE:PATH,….
    #[arg(short = 'o', long, value_name = "FORMAT", value_parser = Shape::parse)]
    output: Option<Shape>,
    /// Do not print column headers.
    #[arg(long)]
    no_headers: bool,
    /// Sort by a JSONPath expression, such as .metadata.creationTimestamp.
    #[arg(long, value_name = "PATH", value_parser = Path::parse)]
    sort_by: Option<Path>,
    /// Show all labels in the last column.
    #[arg(long)]
    show_labels: bool,
    /// Show each of these labels as a column.
    #[arg(short = 'L', long, value_name = "LABEL", value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Do not fail if a resource does not exist.
    #[arg(long)]
    ignore_not_found: bool,
    /// Include metadata.managedFields in JSON and YAML output.
    #[arg(long)]
    show_managed_fields: bool,
    /// Print the response to a GET of this API path, such as /readyz or /metrics.
    #[arg(long, value_name = "PATH", value_parser = raw_path, conflicts_with_all = [
        "words", "all_namespaces", "selector", "field_selector", "watch", "output", "no_headers", "sort_by",
        "show_labels", "label_columns", "ignore_not_found",
    ])]
    raw: Option<String>,
}

/// A kind with the requested names; empty means all.
type Query = (&'static api::Kind, Vec<String>);

impl Get {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if let Some(path) = &self.raw {
            return print_raw(client, path).await;
        }

        let queries = group_by_kind(resources::resolve(client, &self.words).await?);
        if self.watch {
            return match queries.as_slice() {
                [(kind, names)] if names.len() < 2 => self.watch(client, kind, names.first()).await,
                _ => Err(CommandError::Failed("-w can only watch a single kind or a single object".into())),
            };
        }

        let mut failures = Vec::new();
        match &self.output {
            None | Some(Shape::Plain(Format::Wide)) => {
                self.print_tables(client, &queries, &mut failures).await?
            }
            Some(shape) => self.print_documents(client, &queries, shape, &mut failures).await?,
        }

        if self.ignore_not_found {
            failures.clear();
        }

        // Existing objects have been printed. Report the failures, and return one as the command's error.
        let last_failure = failures.pop();

        for failure in failures.iter() {
            output::error(failure);
        }

        last_failure.map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// The request paths for one kind.
    fn paths(&self, (kind, names): &Query) -> Vec<String> {
        let namespace = (!self.all_namespaces).then_some(self.scope.namespace.as_str());
        if names.is_empty() {
            return vec![format!("{}{}", kind.path(namespace), self.query(""))];
        }
        names.iter().map(|name| resources::path(kind, &self.scope.namespace, name)).collect()
    }

    /// Prints one table per kind. With several kinds, names are prefixed with their kind.
    async fn print_tables(
        &self,
        client: &Client,
        queries: &[Query],
        failures: &mut Vec<ClientError>,
    ) -> Result<(), CommandError> {
        let wide = matches!(self.output, Some(Shape::Plain(Format::Wide)));
        let mut has_printed = false;
        for query in queries {
            let mut table = Value::Null;
            for mut path in self.paths(query) {
                if self.sort_by.is_some() {
                    path.push_str(if path.contains('?') { "&" } else { "?" });
                    path.push_str("includeObject=Object");
                }

                match client.get_table(&path).await {
                    Ok(next_table) => append(&mut table, next_table),
                    // An agent of an earlier release lacks some of the kinds of `all`.
                    Err(ClientError::Api { code: 404, .. }) if queries.len() > 1 && query.1.is_empty() => {}
                    Err(failure @ ClientError::Api { code: 404, .. }) => failures.push(failure),
                    Err(failure) => return Err(failure.into()),
                }
            }

            if table["rows"].as_array().is_none_or(Vec::is_empty) {
                continue;
            }
            if queries.len() > 1 {
                prefix_names_with_kind(&mut table, query.0);
            }

            if has_printed {
                println!();
            }
            has_printed = true;

            if let (Some(path), Some(rows)) =
                (&self.sort_by, table.get_mut("rows").and_then(Value::as_array_mut))
            {
                shape::sort(rows, path, "/object");
            }

            output::print(&self.table(table, wide, query.0));
        }

        if !has_printed && failures.is_empty() {
            let is_namespaced = !self.all_namespaces && queries.iter().all(|(kind, _)| kind.namespaced);
            let location =
                if is_namespaced { format!(" in {} namespace", self.scope.namespace) } else { String::new() };
            eprintln!("No resources found{location}.");
        }

        Ok(())
    }

    fn table(&self, mut table: Value, wide: bool, kind: &api::Kind) -> String {
        shape::add_labels(&mut table, &self.label_columns, self.show_labels);
        let text = output::table(&table, wide, self.all_namespaces && kind.namespaced);
        match text.split_once('\n') {
            Some((_, rows)) if self.no_headers => rows.into(),
            _ => text,
        }
    }

    fn filter_managed_fields(&self, mut object: Value) -> Value {
        if !self.show_managed_fields {
            api::managed::replace(&mut object, None);
        }
        object
    }

    fn query(&self, extra: &str) -> String {
        let mut parts = Vec::new();
        if let Some(selector) = &self.selector {
            parts.push(format!("labelSelector={}", escape(selector)));
        }
        if let Some(selector) = &self.field_selector {
            parts.push(format!("fieldSelector={}", escape(selector)));
        }
        if !extra.is_empty() {
            parts.push(extra.into());
        }

        if parts.is_empty() { String::new() } else { format!("?{}", parts.join("&")) }
    }

    /// Prints a single object by itself, or all objects as one `List`.
    async fn print_documents(
        &self,
        client: &Client,
        queries: &[Query],
        shape: &Shape,
        failures: &mut Vec<ClientError>,
    ) -> Result<(), CommandError> {
        let is_single_object = matches!(queries, [(_, names)] if names.len() == 1);
        let mut items = Vec::new();
        for query in queries {
            for path in self.paths(query) {
                match client.get(&path).await {
                    Ok(mut value) if query.1.is_empty() => {
                        let list = value
                            .get_mut("items")
                            .and_then(Value::as_array_mut)
                            .map(std::mem::take)
                            .unwrap_or_default();
                        items.extend(list.into_iter().map(|item| with_type_fields(item, query.0)));
                    }
                    Ok(value) => items.push(value),
                    // An agent of an earlier release lacks some of the kinds of `all`.
                    Err(ClientError::Api { code: 404, .. }) if queries.len() > 1 && query.1.is_empty() => {}
                    Err(failure @ ClientError::Api { code: 404, .. }) => failures.push(failure),
                    Err(failure) => return Err(failure.into()),
                }
            }
        }

        if let Some(path) = &self.sort_by {
            shape::sort(&mut items, path, "");
        }

        let format = match shape {
            Shape::Plain(Format::Name) => {
                for item in items.iter() {
                    output::raw(&document(item, Format::Name));
                }
                return Ok(());
            }
            Shape::Columns(columns) => {
                output::print(&shape::columns(&items, columns, !self.no_headers));
                return Ok(());
            }
            Shape::Plain(format) => Ok(*format),
            Shape::Path(template) => Err(template),
        };

        if format.is_ok() {
            items = items.into_iter().map(|item| self.filter_managed_fields(item)).collect();
        }

        let output_value = match items.pop() {
            Some(only) if is_single_object => only,
            None if is_single_object => return Ok(()),
            last => {
                items.extend(last);
                json!({"apiVersion": "v1", "kind": "List", "metadata": {}, "items": items})
            }
        };

        let text = match format {
            Ok(format) => document(&output_value, format),
            Err(template) => template.render(&output_value),
        };
        output::raw(&text);
        Ok(())
    }

    /// Prints the current objects, then watches for changes.
    async fn watch(
        &self,
        client: &Client,
        kind: &api::Kind,
        name: Option<&String>,
    ) -> Result<(), CommandError> {
        let namespace = (!self.all_namespaces).then_some(self.scope.namespace.as_str());
        let name_selector = name.map(|name| format!("fieldSelector=metadata.name%3D{}", escape(name)));
        let name_selector = name_selector.unwrap_or_default();

        let (wide, documents) = match self.output {
            None => (false, None),
            Some(Shape::Plain(Format::Wide)) => (true, None),
            Some(Shape::Plain(format)) => (false, Some(format)),
            Some(_) => {
                return Err(CommandError::Failed(
                    "-w supports only table, json, yaml and name output".into(),
                ));
            }
        };

        let table =
            client.get_table(&format!("{}{}", kind.path(namespace), self.query(&name_selector))).await?;
        if let Some(name) = name
            && table["rows"].as_array().is_none_or(Vec::is_empty)
        {
            // Requested only to get its error.
            client.get(&resources::path(kind, &self.scope.namespace, name)).await?;
        }

        let mut since = table["metadata"]["resourceVersion"].clone();
        let accept = match documents {
            Some(format) => {
                let list =
                    client.get(&format!("{}{}", kind.path(namespace), self.query(&name_selector))).await?;
                let items = list["items"].as_array().cloned().unwrap_or_default();
                for item in items {
                    output::raw(&document(&self.filter_managed_fields(with_type_fields(item, kind)), format));
                }
                "application/json"
            }
            None => {
                output::print(&self.table(table.clone(), wide, kind));
                "application/json;as=Table;v=v1;g=meta.k8s.io"
            }
        };

        let name_selector =
            if name_selector.is_empty() { name_selector } else { format!("{name_selector}&") };
        let path = |since: &Value| {
            let since = since.as_str().unwrap_or("0");
            let query = self.query(&format!("{name_selector}watch=true&resourceVersion={since}"));
            format!("{}{query}", kind.path(namespace))
        };

        let mut lines = Lines::new(client.stream(&path(&since), accept).await?);
        let mut definitions = table["columnDefinitions"].clone();
        while !output::is_closed() {
            let Some(event) = lines.next().await else {
                // The agent may have restarted.
                let path = path(&since);
                lines = Lines::new(retry_across_restart(|| client.stream(&path, accept)).await?);
                continue;
            };

            let mut object = event["object"].clone();
            if event["type"] == "ERROR" {
                let message = object["message"].as_str().unwrap_or("the watch was closed");
                return Err(CommandError::Failed(message.into()));
            }

            let pointers = ["/metadata/resourceVersion", "/rows/0/object/metadata/resourceVersion"];
            if let Some(revision) = pointers.iter().rev().find_map(|pointer| object.pointer(pointer)) {
                since = revision.clone();
            }

            if let Some(format) = documents {
                output::raw(&document(&self.filter_managed_fields(object), format));
                continue;
            }

            if object["columnDefinitions"].as_array().is_some_and(|list| !list.is_empty()) {
                definitions = object["columnDefinitions"].clone();
            }
            if let Some(fields) = object.as_object_mut() {
                fields.insert("columnDefinitions".into(), definitions.clone());
            }

            let text = self.table(object, wide, kind);
            for line in text.lines().skip(usize::from(!self.no_headers)) {
                println!("{line}");
            }
        }

        Ok(())
    }
}

fn raw_path(text: &str) -> Result<String, String> {
    let is_path = text.starts_with('/') && text.parse::<hyper::Uri>().is_ok();
    if is_path { Ok(text.into()) } else { Err("expected a percent-encoded path that starts with '/'".into()) }
}

/// Prints a response as it arrives, which may be a watch.
async fn print_raw(client: &Client, path: &str) -> Result<(), CommandError> {
    let mut body = client.stream(path, "application/json, */*").await?;

    while !output::is_closed()
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|error| ClientError::Broken(error.to_string()))?;
        output::write(&frame.into_data().unwrap_or_default());
    }

    Ok(())
}

/// Groups names by kind, preserving argument order.
fn group_by_kind(resolved: Vec<(&'static api::Kind, Option<String>)>) -> Vec<Query> {
    let mut queries: Vec<Query> = Vec::new();
    for (kind, name) in resolved {
        match queries.iter_mut().find(|(other, _)| *other == kind) {
            Some((_, names)) => names.extend(name),
            None => queries.push((kind, name.into_iter().collect())),
        }
    }

    queries
}

/// Appends the rows of another table of the same kind.
fn append(table: &mut Value, mut more: Value) {
    let rows = more.get_mut("rows").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
    match table.get_mut("rows").and_then(Value::as_array_mut) {
        Some(all) => all.extend(rows),
        None => *table = with_rows(more, rows),
    }
}

/// Replaces `NAME` with `pod/NAME`.
fn prefix_names_with_kind(table: &mut Value, kind: &api::Kind) {
    for row in table.get_mut("rows").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(name) = row["cells"][0].as_str() {
            row["cells"][0] = json!(resources::title(kind, name));
        }
    }
}

/// Adds the fields that list items lack because the list states them once.
fn with_type_fields(mut item: Value, kind: &api::Kind) -> Value {
    if let Some(fields) = item.as_object_mut() {
        fields.insert("apiVersion".into(), json!(kind.api_version()));
        fields.insert("kind".into(), json!(kind.kind));
    }
    item
}

/// Formats one document of a stream.
fn document(object: &Value, format: Format) -> String {
    match format {
        Format::Name => {
            let text = |pointer| object.pointer(pointer).and_then(Value::as_str).unwrap_or("");
            let group = text("/apiVersion").split_once('/').map(|(group, _)| format!(".{group}"));
            format!(
                "{}{}/{}\n",
                text("/kind").to_lowercase(),
                group.unwrap_or_default(),
                text("/metadata/name")
            )
        }
        Format::Yaml => output::yaml(object),
        Format::Json | Format::Wide => output::json(object),
    }
}

/// Sets the rows of a table. A value that is not an object is replaced with one.
pub(crate) fn with_rows(table: Value, rows: Vec<Value>) -> Value {
    let mut fields = match table {
        Value::Object(fields) => fields,
        _ => serde_json::Map::new(),
    };
    fields.insert("rows".into(), Value::Array(rows));
    Value::Object(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_one_kind_share_a_table_and_mixed_kinds_are_prefixed() {
        let words: Vec<String> = ["pod/a", "svc/x", "pod/b"].map(String::from).into();
        let queries = group_by_kind(resources::resolve_in(&Default::default(), &words).unwrap());
        assert_eq!(queries[0].1, ["a", "b"]);

        let mut table =
            json!({"columnDefinitions": [{"name": "Name", "priority": 0}], "rows": [{"cells": ["a"]}]});
        append(&mut table, json!({"rows": [{"cells": ["b"]}]}));
        prefix_names_with_kind(&mut table, queries[0].0);
        assert_eq!(output::table(&table, false, false), "NAME\npod/a\npod/b\n");

        let deployment = resources::kind("deploy").unwrap();
        let item = with_type_fields(json!({"metadata": {"name": "web"}}), deployment);
        assert_eq!(document(&item, Format::Name), "deployment.apps/web\n");
        assert_eq!(item["apiVersion"], "apps/v1");
    }
}
