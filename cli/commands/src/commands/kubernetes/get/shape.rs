//! Output formats of `get`: tables, JSONPath and custom columns.
//!
//! Parses `-o`, fills the additional columns and sorts the rows. It makes no requests.

use std::cmp::Ordering;

use clap::ValueEnum;
use serde_json::{Value, json};

use crate::commands::kubernetes::jsonpath::{Path, Template};
use crate::output::{self, Format};

const NONE: &str = "<none>";

/// The value of `-o`.
#[derive(Debug, Clone)]
pub enum Shape {
    Plain(Format),
    Path(Template),
    Columns(Vec<(String, Path)>),
}

impl Shape {
    pub fn parse(text: &str) -> Result<Shape, String> {
        if let Ok(format) = Format::from_str(text, false) {
            return Ok(Shape::Plain(format));
        }

        match text.split_once('=') {
            Some(("jsonpath" | "jsonpath-as-json", template)) => Template::parse(template).map(Shape::Path),
            Some(("custom-columns", columns)) => {
                let column = |column: &str| {
                    let (title, path) = column.split_once(':').ok_or_else(|| {
                        format!("invalid column {column:?}: use TITLE:PATH, for example NAME:.metadata.name")
                    })?;
                    Ok((title.to_string(), Path::parse(path)?))
                };

                columns.split(',').map(column).collect::<Result<_, String>>().map(Shape::Columns)
            }
            _ if text.starts_with("go-template") || text.starts_with("template") => Err(
                "Go templates need kubectl: use -o jsonpath='{.metadata.name}' or -o custom-columns=NAME:.metadata.name".into(),
            ),
            _ => {
                Err("supported formats are wide, json, yaml, name, jsonpath=TEMPLATE and custom-columns=TITLE:PATH,…"
                    .into())
            }
        }
    }
}

/// Formats objects in custom columns.
pub fn columns(items: &[Value], columns: &[(String, Path)], headers: bool) -> String {
    let title = |(title, _): &(String, Path)| if headers { title.clone() } else { String::new() };
    let titles: Vec<String> = columns.iter().map(title).collect();
    let cell = |item: &Value, path: &Path| path.text(item, ",").unwrap_or_else(|| NONE.into());
    let row = |item: &Value| columns.iter().map(|(_, path)| cell(item, path)).collect();
    let text = output::layout(&titles, &items.iter().map(row).collect::<Vec<_>>());
    if headers { text } else { text.split_once('\n').map_or_else(String::new, |(_, rows)| rows.into()) }
}

/// Sorts by the value at a path. Numbers are compared numerically, and items without a value come first.
pub fn sort(items: &mut [Value], path: &Path, object: &str) {
    let key = |item: &Value| {
        let object = item.pointer(object).unwrap_or(&Value::Null);
        path.find(object).first().map(|found| (*found).clone())
    };
    items.sort_by_cached_key(|item| SortKey(key(item)));
}

struct SortKey(Option<Value>);

impl Ord for SortKey {
    fn cmp(&self, other: &SortKey) -> Ordering {
        match (&self.0, &other.0) {
            (Some(Value::Number(this)), Some(Value::Number(other))) => {
                this.as_f64().unwrap_or(0.0).total_cmp(&other.as_f64().unwrap_or(0.0))
            }
            (Some(this), Some(other)) => text(this).cmp(&text(other)),
            (this, other) => this.is_some().cmp(&other.is_some()),
        }
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &SortKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SortKey {
    fn eq(&self, other: &SortKey) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for SortKey {}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

/// Adds a column for each of these labels, and one for all.
pub fn add_labels(table: &mut Value, label_columns: &[String], shows_all_labels: bool) {
    let titles = label_columns.iter().map(|label| label.rsplit('/').next().unwrap_or(label).to_uppercase());
    let titles: Vec<String> = titles.chain(shows_all_labels.then(|| "LABELS".into())).collect();
    if let Some(definitions) = table.get_mut("columnDefinitions").and_then(Value::as_array_mut) {
        definitions.extend(titles.iter().map(|title| json!({"name": title, "priority": 0})));
    }

    for row in table.get_mut("rows").and_then(Value::as_array_mut).into_iter().flatten() {
        let labels = row["object"]["metadata"]["labels"].as_object().cloned().unwrap_or_default();
        let label_value = |label: &String| labels.get(label).cloned().unwrap_or_else(|| json!(NONE));
        let pairs: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={}", text(value))).collect();
        let pairs = if pairs.is_empty() { NONE.into() } else { pairs.join(",") };
        let cells = label_columns.iter().map(label_value).chain(shows_all_labels.then(|| json!(pairs)));
        if let Some(row_cells) = row["cells"].as_array_mut() {
            row_cells.extend(cells);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods() -> Vec<Value> {
        let pod = |name: &str, count: u32| json!({"metadata": {"name": name, "labels": {"a/app": name}}, "count": count});
        vec![pod("b", 10), pod("a", 9), json!({"metadata": {"name": "c"}})]
    }

    #[test]
    fn custom_columns_show_values_or_none() {
        let Ok(Shape::Columns(custom)) = Shape::parse("custom-columns=NAME:.metadata.name,N:{.count}") else {
            panic!("no columns")
        };

        assert_eq!(columns(&pods(), &custom, true), "NAME   N\nb      10\na      9\nc      <none>\n");
        assert_eq!(columns(&pods()[..1], &custom, false), "b   10\n");
        assert!(Shape::parse("custom-columns=.metadata.name").unwrap_err().contains("TITLE:PATH"));
        assert!(Shape::parse("table").unwrap_err().contains("supported formats are"));
    }

    #[test]
    fn numbers_are_sorted_numerically() {
        let mut items = pods();
        sort(&mut items, &Path::parse(".count").unwrap(), "");
        let names: Vec<&str> = items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
        assert_eq!(names, ["c", "a", "b"]);
    }

    #[test]
    fn label_columns_come_last() {
        let rows: Vec<Value> = pods()
            .into_iter()
            .map(|pod| json!({"cells": [pod["metadata"]["name"]], "object": pod}))
            .collect();
        let mut table = json!({"columnDefinitions": [{"name": "Name", "priority": 0}], "rows": rows[1..]});
        add_labels(&mut table, &["a/app".into()], true);

        let text = "NAME   APP      LABELS\na      a        a/app=a\nc      <none>   <none>\n";
        assert_eq!(output::table(&table, false, false), text);
    }
}
