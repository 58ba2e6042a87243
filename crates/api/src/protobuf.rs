//! Decodes protobuf request bodies, as sent by `kubectl create`, into the equivalent JSON document, using the
//! field numbers in [`crate::schema`]. Unknown fields are skipped, as in Kubernetes. [`crate::decode`] checks
//! the result.

pub mod fuzzing;
mod json_schema;
mod wire;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::definitions::keywords::Form;
use crate::document::Document;
use crate::schema::{Field, Number, Schema, Shape, Type};
use wire::Part;

pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
const MAGIC: &[u8] = b"k8s\0";

/// Bytes that do not match the schema, and where the mismatch begins.
#[derive(Debug, thiserror::Error, PartialEq)]
#[error("at byte {at}: {problem}")]
pub struct ProtobufError {
    pub at: usize,
    pub problem: String,
}

/// The document in a request's body: the magic bytes, then a message with `apiVersion` and `kind` (1) and the object itself (2).
pub fn decode(bytes: &[u8]) -> Result<Value, ProtobufError> {
    let Some(envelope) = bytes.strip_prefix(MAGIC) else {
        return Err(ProtobufError {
            at: 0,
            problem: "the body does not start with \"k8s\" and a zero byte".into(),
        });
    };

    let envelope = Part::whole(envelope, MAGIC.len());
    let type_meta = envelope.field(1)?;
    let version = type_meta.field(1)?.text()?;
    let name = type_meta.field(2)?.text()?;
    let Some(kind) = type_of(version, name) else {
        return Err(type_meta
            .error(format!("{name:?} of version {version:?} is not supported in protobuf: send JSON")));
    };

    let mut document = Map::new();
    read_message(kind, 0, envelope.field(2)?, &mut document)?;
    document.insert("apiVersion".into(), version.into());
    document.insert("kind".into(), name.into());

    Ok(Value::Object(document))
}

/// Maps `apps/v1` and `Deployment` to `apps.v1.Deployment`.
fn type_of(version: &str, kind: &str) -> Option<&'static Type> {
    let (group, version) = version.split_once('/').unwrap_or(("core", version));
    let group = group.split('.').next().unwrap_or(group);
    let name = match kind {
        // `DeleteOptions` exists in every group.
        "DeleteOptions" => "meta.v1.DeleteOptions".into(),
        _ => format!("{group}.{version}.{kind}"),
    };

    let schema_type = Schema::get().lookup(&name)?;
    (schema_type.fields.contains_key("kind")
        && schema_type.fields.values().any(|field| field.number.is_some()))
    .then_some(schema_type)
}

/// Reads the fields of a message, or of a nested message that JSON inlines (`within`).
fn read_message(
    kind: &Type,
    within: u32,
    mut message: Part<'_>,
    into: &mut Map<String, Value>,
) -> Result<(), ProtobufError> {
    while let Some((number, part)) = message.next()? {
        let mut numbered_fields = kind.fields.values().filter_map(|field| Some((field, field.number?)));
        let matching_field = numbered_fields
            .clone()
            .find(|(_, numbering)| (numbering.within, numbering.number) == (within, number));
        if let Some((field, numbering)) = matching_field {
            let value = match (field.name.as_str(), &field.shape) {
                ("openAPIV3Schema", _) => json_schema::read(Form::Schema, part, None)?,
                // An empty message that turns on a custom kind's subresource.
                ("status", Shape::Any) => Map::new().into(),
                // The schema does not describe the content of unsupported volume types.
                (_, Shape::Any) if field.ignored.is_some() => Map::new().into(),
                _ => read(&field.shape, part, into.remove(&field.name))?,
            };

            if numbering.is_zero_explicit || is_set(field, &value) {
                into.insert(field.name.clone(), value);
            }
        } else if let Some(inlined) = Number::inlined(within, number)
            && numbered_fields.any(|(_, numbering)| numbering.within == inlined)
        {
            read_message(kind, inlined, part, into)?;
        }
    }

    Ok(())
}

/// Go encodes non-pointer fields even if they are unset. Of those, JSON keeps the empty objects.
fn is_set(field: &Field, value: &Value) -> bool {
    match value {
        _ if field.required => true,
        Value::Null => false,
        Value::Bool(set) => *set,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(_) => true,
    }
}

/// Reads one value. List elements, map entries and parts of a message arrive separately and are merged into
/// `earlier`.
fn read(shape: &Shape, part: Part<'_>, earlier: Option<Value>) -> Result<Value, ProtobufError> {
    let map = |earlier| if let Some(Value::Object(map)) = earlier { map } else { Map::new() };
    Ok(match shape {
        Shape::String => part.text()?.into(),
        Shape::Bytes => STANDARD.encode(part.bytes()?).into(),
        Shape::Int32 => (part.number()? as i32).into(),
        Shape::Int64 => (part.number()? as i64).into(),
        Shape::Number => f64::from_bits(part.number()?).into(),
        Shape::Bool => (part.number()? != 0).into(),
        Shape::Time | Shape::MicroTime => read_time(shape, part)?,
        Shape::Quantity => part.field(1)?.text()?.into(),
        // Field 1 selects the number in field 2 (0) or the string in field 3.
        Shape::IntOrString if part.field(1)?.number()? == 0 => (part.field(2)?.number()? as i32).into(),
        Shape::IntOrString => part.field(3)?.text()?.into(),
        Shape::Any => {
            let raw = part.field(1)?;
            let document = Document::from_json(raw.bytes()?);
            document.map_err(|error| raw.error(format!("invalid JSON: {error}")))?.value
        }
        Shape::List(item) => {
            let mut items = if let Some(Value::Array(items)) = earlier { items } else { Vec::new() };
            let are_numbers = matches!(**item, Shape::Int32 | Shape::Int64 | Shape::Bool);
            if are_numbers && part.is_packed() {
                let mut rest = part;
                while let Some(number) = rest.next_packed()? {
                    items.push(read(item, number, None)?);
                }
            } else {
                items.push(read(item, part, None)?);
            }

            items.into()
        }
        Shape::Map(item) => {
            let mut entries = map(earlier);
            let value = match **item {
                Shape::List(_) => read_wrapped_list(item, part.field(2)?)?,
                _ => read(item, part.field(2)?, None)?,
            };
            entries.insert(part.field(1)?.text()?.into(), value);
            entries.into()
        }
        Shape::Type(name) => {
            let mut fields = map(earlier);
            if let Some(kind) = Schema::get().lookup(name) {
                read_message(kind, 0, part, &mut fields)?;
            }
            fields.into()
        }
    })
}

/// A map's value cannot be a list, so it is a message with the list in field 1.
fn read_wrapped_list(shape: &Shape, mut message: Part<'_>) -> Result<Value, ProtobufError> {
    let mut items = Value::Array(Vec::new());
    while let Some((number, part)) = message.next()? {
        if number == 1 {
            items = read(shape, part, Some(items))?;
        }
    }

    Ok(items)
}

/// Seconds (1) and nanoseconds (2) since 1970; an empty message is an unset time. JSON has second or
/// microsecond precision.
fn read_time(shape: &Shape, part: Part<'_>) -> Result<Value, ProtobufError> {
    if part.bytes()?.is_empty() {
        return Ok(Value::Null);
    }

    let seconds = part.field(1)?.number()? as i64;
    let nanoseconds = part.field(2)?.number()? as i32;
    let has_microseconds = *shape == Shape::MicroTime;
    let time = Timestamp::new(seconds, if has_microseconds { nanoseconds / 1_000 * 1_000 } else { 0 });
    let time = time.map_err(|error| part.error(error.to_string()))?;

    Ok(if has_microseconds { format!("{time:.6}") } else { time.to_string() }.into())
}

#[cfg(test)]
mod tests;
