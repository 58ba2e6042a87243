//! The table of a custom kind, from the `additionalPrinterColumns` of its version.

use api::typed::CustomResourceDefinitionVersion;
use api::{Object, duration};
use jiff::Timestamp;
use serde_json::{Value, json};
use serde_json_path::JsonPath;

/// Parsing and evaluating a path takes exponential time in the number of its filters and recursive steps.
const MAX_COSTLY_STEPS: usize = 4;

/// The name, followed by the declared columns or else by the age.
pub struct Columns {
    definitions: Vec<Value>,
    /// The paths of all columns but the name. A path that cannot be parsed gives empty cells.
    paths: Vec<Option<JsonPath>>,
}

impl Columns {
    pub fn of(version: CustomResourceDefinitionVersion<'_>) -> Columns {
        let age_column = [json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"})];
        let declared_columns =
            version.additional_printer_columns().json().as_array().filter(|list| !list.is_empty());
        let name =
            json!({"name": "Name", "type": "string", "format": "name", "description": "Name", "priority": 0});
        let mut columns = Columns { definitions: vec![name], paths: Vec::new() };

        for column in declared_columns.map_or(&age_column[..], Vec::as_slice) {
            let text = |field: &str| column[field].as_str().filter(|text| !text.is_empty());
            let path = text("jsonPath").unwrap_or("");
            columns.definitions.push(json!({
                "name": column["name"], "type": column["type"], "format": text("format").unwrap_or(""),
                "description": text("description").unwrap_or(path), "priority": column["priority"].as_i64().unwrap_or(0),
            }));

            let costly_steps =
                path.matches('?').count() + path.matches('(').count() / 2 + 3 * path.matches("..").count();
            let query = if costly_steps <= MAX_COSTLY_STEPS { api::jsonpath::query(path) } else { None };
            columns.paths.push(query.and_then(|query| JsonPath::parse(&query).ok()));
        }

        columns
    }

    pub fn definitions(&self) -> Value {
        self.definitions.clone().into()
    }

    pub fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        let declared_cells = self.paths.iter().zip(&self.definitions[1..]).map(|(path, definition)| {
            let value = path.as_ref().and_then(|path| path.query(&object.0).first());
            match (definition["type"].as_str().unwrap_or(""), value.unwrap_or(&Value::Null)) {
                ("string", value @ Value::String(_)) | ("boolean", value @ Value::Bool(_)) => value.clone(),
                ("string", value) if !value.is_null() => value.to_string().into(),
                ("number", value @ Value::Number(_)) => value.clone(),
                ("integer", Value::Number(number)) => {
                    json!(number.as_i64().or(number.as_f64().map(|float| float as i64)))
                }
                ("date", Value::String(time)) => duration::age(Some(time), now).into(),
                _ => Value::Null,
            }
        });

        std::iter::once(json!(object.name())).chain(declared_cells).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_has_the_type_of_its_column_or_is_empty() {
        let object = Object(json!({
            "metadata": {"name": "a", "labels": {"a.test/b-c": "label"}}, "spec": {"size": 2.5, "hosts": ["h"]},
            "status": {"conditions": [{"type": "Old"}, {"type": "Ready", "status": "True", "at": "1970-01-01T00:00:00Z"}]},
        }));
        for (path, column_type, cell) in [
            (r#".status.conditions[?(@.type=="Ready")].status"#, "string", json!("True")),
            (".status.conditions[?(@.type == 'Ready')].at", "date", json!("30s")),
            (r".metadata.labels.a\.test/b-c", "string", json!("label")),
            (".spec.hosts", "string", json!("[\"h\"]")),
            (".spec.size", "integer", json!(2)),
            (".spec.size", "boolean", Value::Null),
            (".spec.absent", "string", Value::Null),
            (".spec[", "string", Value::Null),
            (&format!(".spec{}{}", "[?@".repeat(200), "]".repeat(200)), "string", Value::Null),
        ] {
            let version =
                json!({"additionalPrinterColumns": [{"name": "X", "type": column_type, "jsonPath": path}]});
            let columns = Columns::of(CustomResourceDefinitionVersion::new(&version));
            assert_eq!(
                columns.cells(&object, Timestamp::from_second(30).unwrap()),
                [json!("a"), cell],
                "{path}"
            );
        }
    }
}
