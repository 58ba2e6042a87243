//! Encodes the parts of an OpenAPI v2 document as the protobuf messages that Go clients read.
//!
//! It covers the keywords that [`super::v2`] writes. The message names and field numbers are those of the package
//! `openapi.v2` in Google's gnostic.

use std::collections::BTreeMap;

use serde_json::Value;

/// The keywords of a `Schema` that hold a string, a Boolean or an integer, with their field numbers.
const SCALAR_KEYWORDS: [(&str, u32); 14] = [
    ("$ref", 1),
    ("format", 2),
    ("title", 3),
    ("description", 4),
    ("exclusiveMaximum", 8),
    ("exclusiveMinimum", 10),
    ("maxLength", 11),
    ("minLength", 12),
    ("pattern", 13),
    ("maxItems", 14),
    ("minItems", 15),
    ("uniqueItems", 16),
    ("maxProperties", 17),
    ("minProperties", 18),
];
const FLOAT_KEYWORDS: [(&str, u32); 3] = [("multipleOf", 6), ("maximum", 7), ("minimum", 9)];
/// The fields of a `PathItem`.
const METHODS: [(&str, u32); 5] = [("get", 2), ("put", 3), ("post", 4), ("delete", 5), ("patch", 8)];

/// A `Document`, from path items and schemas that are already encoded.
pub fn document(
    info: &Value,
    paths: &BTreeMap<String, Vec<u8>>,
    schemas: &BTreeMap<String, Vec<u8>>,
) -> Vec<u8> {
    let mut encoded_info = Message::default();
    encoded_info.scalar(1, &info["title"]);
    encoded_info.scalar(2, &info["version"]);

    let mut encoded_paths = Message::default();
    for (path, item) in paths {
        encoded_paths.named(2, path, item);
    }

    let mut definitions = Message::default();
    for (name, schema) in schemas {
        definitions.named(1, name, schema);
    }

    let mut message = Message::default();
    message.bytes(1, b"2.0");
    message.bytes(2, &encoded_info.0);
    message.bytes(8, &encoded_paths.0);
    message.bytes(9, &definitions.0);
    message.0
}

/// A `PathItem`.
pub fn path_item(item: &Value) -> Vec<u8> {
    let mut message = Message::default();
    for (method, number) in METHODS {
        if let Some(value) = item.get(method) {
            message.bytes(number, &operation(value));
        }
    }

    for value in items(&item["parameters"]) {
        message.bytes(9, &parameter(value));
    }

    message.0
}

fn operation(operation: &Value) -> Vec<u8> {
    let mut message = Message::default();
    for value in items(&operation["parameters"]) {
        message.bytes(8, &parameter(value));
    }

    let mut responses = Message::default();
    for (code, response) in members(&operation["responses"]) {
        let mut encoded = Message::default();
        encoded.scalar(1, &response["description"]);
        encoded.bytes(2, &wrap(1, &schema(&response["schema"])));

        responses.named(1, code, &wrap(1, &encoded.0));
    }

    message.bytes(9, &responses.0);
    message.extensions(13, operation);
    message.0
}

/// A `ParametersItem`, which nests one choice in another down to the message for the parameter's location.
fn parameter(parameter: &Value) -> Vec<u8> {
    let mut message = Message::default();
    if parameter["in"] == "body" {
        message.scalar(2, &parameter["name"]);
        message.scalar(3, &parameter["in"]);
        message.scalar(4, &parameter["required"]);
        message.bytes(5, &schema(&parameter["schema"]));
        return wrap(1, &wrap(1, &message.0));
    }

    let (location_number, type_number) = if parameter["in"] == "query" { (3, 6) } else { (4, 5) };
    message.scalar(1, &parameter["required"]);
    message.scalar(2, &parameter["in"]);
    message.scalar(4, &parameter["name"]);
    message.scalar(type_number, &parameter["type"]);

    wrap(1, &wrap(2, &wrap(location_number, &message.0)))
}

/// A `Schema`.
pub fn schema(value: &Value) -> Vec<u8> {
    let mut message = Message::default();
    for (keyword, number) in SCALAR_KEYWORDS {
        message.scalar(number, &value[keyword]);
    }
    for (keyword, number) in FLOAT_KEYWORDS {
        if let Some(float) = value[keyword].as_f64() {
            message.double(number, float);
        }
    }

    for name in items(&value["required"]) {
        message.scalar(19, name);
    }
    for choice in items(&value["enum"]) {
        message.bytes(20, &any(choice));
    }

    match &value["additionalProperties"] {
        Value::Null => {}
        is_allowed @ Value::Bool(_) => {
            let mut choice = Message::default();
            choice.scalar(2, is_allowed);
            message.bytes(21, &choice.0);
        }
        values => message.bytes(21, &wrap(1, &schema(values))),
    }

    if let Some(name) = value["type"].as_str() {
        message.bytes(22, &wrap(1, name.as_bytes()));
    }
    if let Some(item) = value.get("items") {
        message.bytes(23, &wrap(1, &schema(item)));
    }
    if let Some(properties) = value.get("properties") {
        let mut encoded = Message::default();
        for (name, property) in members(properties) {
            encoded.named(1, name, &schema(property));
        }
        message.bytes(25, &encoded.0);
    }

    message.extensions(31, value);
    message.0
}

/// An `Any`, which holds its value as YAML. JSON is valid YAML.
fn any(value: &Value) -> Vec<u8> {
    wrap(2, value.to_string().as_bytes())
}

/// A message with one field.
fn wrap(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut message = Message::default();
    message.bytes(number, bytes);
    message.0
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

#[derive(Clone, Copy)]
enum WireType {
    Varint = 0,
    Fixed64 = 1,
    LengthDelimited = 2,
}

/// A message that is being written.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    /// Writes a string, a Boolean or an integer, and nothing for an absent value.
    fn scalar(&mut self, number: u32, value: &Value) {
        if let Some(text) = value.as_str() {
            self.bytes(number, text.as_bytes());
        } else if let Some(integer) = value.as_u64().or(value.as_bool().map(u64::from)) {
            self.tag(number, WireType::Varint);
            self.varint(integer);
        }
    }

    fn double(&mut self, number: u32, value: f64) {
        self.tag(number, WireType::Fixed64);
        self.0.extend(value.to_le_bytes());
    }

    /// Writes a string or a nested message.
    fn bytes(&mut self, number: u32, bytes: &[u8]) {
        self.tag(number, WireType::LengthDelimited);
        self.varint(bytes.len() as u64);
        self.0.extend(bytes);
    }

    /// Writes one entry of a map, which gnostic stores as a list of names and values.
    fn named(&mut self, number: u32, name: &str, value: &[u8]) {
        let mut entry = Message::default();
        entry.bytes(1, name.as_bytes());
        entry.bytes(2, value);

        self.bytes(number, &entry.0);
    }

    /// Writes the members of `object` that start with `x-`.
    fn extensions(&mut self, number: u32, object: &Value) {
        for (name, value) in members(object) {
            if name.starts_with("x-") {
                self.named(number, name, &any(value));
            }
        }
    }

    fn tag(&mut self, number: u32, wire_type: WireType) {
        self.varint(u64::from(number) << 3 | wire_type as u64);
    }

    /// Seven bits per byte, least significant first, with the high bit clear in the last byte.
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }

        self.0.push(value as u8);
    }
}
