//! Strict decoding: reports a document's unknown fields and type errors, by path. Values are checked in
//! [`crate::validate`] and defaulted in [`crate::defaults`].

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine};
use serde_json::{Map, Value};

use crate::quantity;
use crate::schema::{Schema, Shape, Type};

/// The problems found while decoding.
#[derive(Debug, Default, PartialEq)]
pub struct Decoded {
    /// Paths of fields that the schema does not have; they are removed from the document.
    pub unknown: Vec<String>,
    /// Values that do not match their schema type.
    pub report_mistyped: Vec<String>,
}

/// Checks `value` against the named type, removing unknown fields and explicit nulls (an absent field and a null one are the same).
pub fn decode(type_name: &str, value: &mut Value) -> Decoded {
    let mut problems = Decoded::default();
    match Schema::get().lookup(type_name) {
        Some(kind) => check_map(kind, value, "", &mut problems),
        None => problems.report_mistyped.push(format!("no type {type_name} in the schema")),
    }
    problems
}

fn check_map(kind: &Type, value: &mut Value, path: &str, problems: &mut Decoded) {
    let Value::Object(map) = value else {
        return report_mistyped(problems, path, "an object", value);
    };

    map.retain(|_, item| !item.is_null());
    let unknown: Vec<String> = map.keys().filter(|key| !kind.fields.contains_key(*key)).cloned().collect();
    for key in unknown {
        map.remove(&key);
        problems.unknown.push(join(path, &key));
    }

    for (key, item) in map.iter_mut() {
        if let Some(field) = kind.fields.get(key) {
            check(&field.shape, item, &join(path, key), problems);
        }
    }
}

fn check(shape: &Shape, value: &mut Value, path: &str, problems: &mut Decoded) {
    let is_valid = match shape {
        Shape::String => value.is_string(),
        Shape::Bytes => return check_bytes(value, path, problems),
        Shape::Time | Shape::MicroTime => value.as_str().is_some_and(is_time),
        Shape::Int32 => return check_integer(value, i32::MIN.into(), i32::MAX.into(), path, problems),
        Shape::Int64 => return check_integer(value, i64::MIN, i64::MAX, path, problems),
        Shape::Number => value.is_number(),
        Shape::Bool => value.is_boolean(),
        Shape::IntOrString if value.is_number() => {
            return check_integer(value, i32::MIN.into(), i32::MAX.into(), path, problems);
        }
        Shape::IntOrString => value.is_string(),
        Shape::Quantity => return check_quantity(value, path, problems),
        Shape::Any => true,
        Shape::List(item) => return check_list(item, value, path, problems),
        Shape::Map(item) => return check_entries(item, value, path, problems),
        Shape::Type(name) => {
            if let Some(kind) = Schema::get().lookup(name) {
                check_map(kind, value, path, problems);
            }
            return;
        }
    };

    if !is_valid {
        report_mistyped(problems, path, describe(shape), value);
    }
}

/// In a map of strings, an entry without a value (`key:`) is an empty string, as in Kubernetes.
fn fill_null_entries(item: &Shape, map: &mut Map<String, Value>) {
    if matches!(item, Shape::String | Shape::Bytes) {
        for entry in map.values_mut().filter(|entry| entry.is_null()) {
            *entry = Value::String(String::new());
        }
    }
}

/// Converts entries without a value to empty strings, because null in a patch would delete the entry.
pub fn fill_empty_strings(type_name: &str, value: &mut Value) {
    let (Some(kind), Some(map)) = (Schema::get().lookup(type_name), value.as_object_mut()) else { return };
    for (key, value) in map {
        if let Some(field) = kind.fields.get(key) {
            fill_nested(&field.shape, value);
        }
    }
}

fn fill_nested(shape: &Shape, value: &mut Value) {
    match (shape, value) {
        (Shape::Map(item), Value::Object(map)) => {
            fill_null_entries(item, map);
            for entry in map.values_mut() {
                fill_nested(item, entry);
            }
        }
        (Shape::List(item), Value::Array(items)) => {
            for entry in items.iter_mut() {
                fill_nested(item, entry);
            }
        }
        (Shape::Type(name), value) => fill_empty_strings(name, value),
        _ => {}
    }
}

fn check_list(item: &Shape, value: &mut Value, path: &str, problems: &mut Decoded) {
    let Value::Array(items) = value else {
        return report_mistyped(problems, path, "a list", value);
    };

    for (index, element) in items.iter_mut().enumerate() {
        // An item without a value is the empty value of its type, as in Kubernetes.
        match item {
            Shape::String if element.is_null() => *element = Value::from(""),
            Shape::Type(_) if element.is_null() => *element = Value::Object(Map::new()),
            _ => {}
        }

        check(item, element, &format!("{path}[{index}]"), problems);
    }
}

fn check_entries(item: &Shape, value: &mut Value, path: &str, problems: &mut Decoded) {
    let Value::Object(map) = value else {
        return report_mistyped(problems, path, "a map", value);
    };

    fill_null_entries(item, map);
    map.retain(|_, entry| !entry.is_null());

    for (key, entry) in map.iter_mut() {
        check(item, entry, &join(path, key), problems);
    }
}

/// Base64 may contain line breaks, which are stripped. The value may be secret, so errors do not include it.
fn check_bytes(value: &mut Value, path: &str, problems: &mut Decoded) {
    let Some(text) = value.as_str() else { return report_mistyped(problems, path, "base64 text", value) };
    let plain: String = text.chars().filter(|letter| !matches!(letter, '\n' | '\r')).collect();
    match STANDARD.decode(&plain) {
        Ok(_) => *value = plain.into(),
        Err(error) => {
            let offset = match error {
                DecodeError::InvalidByte(offset, _) | DecodeError::InvalidLastSymbol { offset, .. } => offset,
                _ => plain.len(),
            };
            problems.report_mistyped.push(format!("{path}: illegal base64 data at input byte {offset}"));
        }
    }
}

/// A quantity may be a JSON number. It is stored as a string, as Kubernetes returns it.
fn check_quantity(value: &mut Value, path: &str, problems: &mut Decoded) {
    if let Value::Number(number) = value {
        *value = Value::String(number.to_string());
    }

    match value.as_str().map(quantity::Quantity::parse) {
        Some(Ok(_)) => {}
        _ => report_mistyped(problems, path, "a quantity such as 500m or 64Mi", value),
    }
}

/// JSON converted from YAML may contain whole numbers as floats (`3.0`), which are accepted as integers.
fn check_integer(value: &mut Value, min: i64, max: i64, path: &str, problems: &mut Decoded) {
    let is_whole = value.as_f64().is_some_and(|float| float.fract() == 0.0);
    // Below 2^53, about 9e15, a float holds every integer exactly.
    let float = value.as_f64().filter(|float| is_whole && value.is_f64() && float.abs() < 9e15);
    match value.as_i64().or(float.map(|float| float as i64)) {
        Some(number) if (min..=max).contains(&number) => *value = number.into(),
        _ if is_whole => report_mistyped(problems, path, &format!("an integer from {min} to {max}"), value),
        _ => report_mistyped(problems, path, "an integer", value),
    }
}

fn is_time(text: &str) -> bool {
    text.parse::<jiff::Timestamp>().is_ok()
}

fn describe(shape: &Shape) -> &'static str {
    match shape {
        Shape::String => "a string",
        Shape::Bytes => "base64 text",
        Shape::Time | Shape::MicroTime => "an RFC 3339 time",
        Shape::Int32 | Shape::Int64 => "an integer",
        Shape::Number => "a number",
        Shape::Bool => "a boolean",
        Shape::IntOrString => "an integer or a string",
        Shape::Quantity => "a quantity",
        Shape::Any => "any value",
        Shape::List(_) => "a list",
        Shape::Map(_) => "a map",
        Shape::Type(_) => "an object",
    }
}

pub(crate) fn report_mistyped(problems: &mut Decoded, path: &str, expected: &str, value: &Value) {
    let actual = match value {
        Value::Null => "null".to_string(),
        Value::Bool(_) => "a boolean".to_string(),
        Value::Number(number) => format!("the number {number}"),
        Value::String(text) => format!("the string \"{}\"", text.chars().take(64).collect::<String>()),
        Value::Array(_) => "a list".to_string(),
        Value::Object(_) => "an object".to_string(),
    };

    let path = if path.is_empty() { "the document" } else { path };
    problems.report_mistyped.push(format!("{path}: expected {expected}, got {actual}"));
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_string() } else { format!("{path}.{key}") }
}

/// The map at `key` for writing, created if it is missing. `None` if the entry is not a map.
pub fn ensure_map<'a>(map: &'a mut Map<String, Value>, key: &str) -> Option<&'a mut Map<String, Value>> {
    map.entry(key.to_string()).or_insert_with(|| Value::Object(Map::new())).as_object_mut()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec})
    }

    #[test]
    fn unknown_fields_are_reported_and_removed() {
        let mut value = pod(json!({"bogus": 1, "containers": [{"name": "a", "foo": 2}]}));
        let problems = decode("core.v1.Pod", &mut value);
        assert_eq!(problems.unknown, ["spec.bogus", "spec.containers[0].foo"]);
        assert_eq!(value["spec"], json!({"containers": [{"name": "a"}]}));
    }

    #[test]
    fn type_errors_are_reported_by_path() {
        let mut value = pod(json!({"containers": [{"name": 7, "ports": [{"containerPort": "80"}]}]}));
        let problems = decode("core.v1.Pod", &mut value);
        assert_eq!(
            problems.report_mistyped,
            [
                "spec.containers[0].name: expected a string, got the number 7",
                "spec.containers[0].ports[0].containerPort: expected an integer, got the string \"80\"",
            ]
        );
    }

    #[test]
    fn out_of_range_integers_are_rejected_with_field_and_bound() {
        let decoded = |value: &Value| decode("apps.v1.Deployment", &mut json!({"spec": {"replicas": value}}));
        assert_eq!(
            decoded(&json!(99_999_999_999_i64)).report_mistyped,
            ["spec.replicas: expected an integer from -2147483648 to 2147483647, got the number 99999999999"]
        );

        for bad in [json!(-2_147_483_649_i64), json!(1e10), json!(u64::MAX), json!(1e300), json!(0.5)] {
            assert_eq!(decoded(&bad).report_mistyped.len(), 1, "{bad}");
        }

        for good in [json!(2_147_483_647), json!(3.0)] {
            assert_eq!(decoded(&good), Decoded::default(), "{good}");
        }

        let mut value = pod(json!({
            "terminationGracePeriodSeconds": 99_999_999_999_i64, "priority": 99_999_999_999_i64,
            "containers": [{"name": "a", "ports": [{"containerPort": 80, "hostPort": 4_294_967_376_i64}],
                "readinessProbe": {"httpGet": {"port": 4_294_967_376_i64}}}],
        }));

        let fields = decode("core.v1.Pod", &mut value).report_mistyped;
        let fields: Vec<_> = fields.iter().map(|text| text.split(':').next().unwrap()).collect();
        let probe = "spec.containers[0].readinessProbe.httpGet.port";
        assert_eq!(fields, ["spec.containers[0].ports[0].hostPort", probe, "spec.priority"]);
    }

    #[test]
    fn numbers_are_accepted_as_quantities() {
        let mut value = pod(
            json!({"containers": [{"name": "a", "resources": {"limits": {"cpu": 1, "memory": "64Mi"}}}]}),
        );
        assert_eq!(decode("core.v1.Pod", &mut value), Decoded::default());
        assert_eq!(value["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");
    }

    #[test]
    fn an_entry_without_a_value_is_an_empty_string() {
        let map = |data: Value| json!({"metadata": {"name": "a", "labels": data}, "data": data});
        let empty = map(json!({"a": null, "b": "c"}));
        let full = map(json!({"a": "", "b": "c"}));
        let mut decoded = empty.clone();
        let mut filled = empty;
        assert_eq!(decode("core.v1.ConfigMap", &mut decoded), Decoded::default());

        fill_empty_strings("core.v1.ConfigMap", &mut filled);
        assert_eq!((&decoded, &filled), (&full, &full));
    }

    #[test]
    fn explicit_null_is_treated_as_absent() {
        let mut value = json!({"metadata": {"name": "p", "creationTimestamp": null}});
        assert_eq!(decode("core.v1.Pod", &mut value), Decoded::default());
        assert_eq!(value, json!({"metadata": {"name": "p"}}));
    }

    #[test]
    fn base64_may_span_lines_and_invalid_data_is_rejected_without_echo() {
        let decoded = |text: &str| {
            let mut object = json!({"data": {"a": text}});
            let problems = decode("core.v1.Secret", &mut object);
            (object["data"]["a"].clone(), problems.report_mistyped)
        };
        assert_eq!(decoded("aHVu\ndGVyMg==\n"), (json!("aHVudGVyMg=="), vec![]));

        let errors = decoded("hunter2!").1;
        assert_eq!(errors, ["data.a: illegal base64 data at input byte 7"]);
        assert_eq!(decoded("abc").1.len(), 1);
    }
}
