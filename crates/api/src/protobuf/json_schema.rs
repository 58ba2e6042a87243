//! Reads the `openAPIV3Schema` of a CustomResourceDefinition.

use serde_json::{Map, Value};

use super::ProtobufError;
use super::wire::Part;
use crate::definitions::keywords::{Form, SCHEMA, is_omitted};
use crate::schema::Shape;

/// List items and map entries arrive separately, and are added to `earlier`.
pub fn read(form: Form, part: Part<'_>, earlier: Option<Value>) -> Result<Value, ProtobufError> {
    let has_field =
        |number| part.field(number).and_then(|field| field.bytes()).map(|bytes| !bytes.is_empty());
    Ok(match form {
        Form::Text => part.text()?.into(),
        Form::Integer => (part.number()? as i64).into(),
        Form::Number => match f64::from_bits(part.number()?) {
            whole if whole.fract() == 0.0 && whole.abs() < 9e15 => (whole as i64).into(),
            number => number.into(),
        },
        Form::Flag | Form::Bool => (part.number()? != 0).into(),
        Form::Json if !has_field(1)? => Value::Null,
        Form::Json => super::read(&Shape::Any, part, None)?,
        Form::Schema => read(Form::Struct(SCHEMA), part, None)?,
        Form::SchemaOrBool if has_field(2)? => read(Form::Schema, part.field(2)?, None)?,
        Form::SchemaOrBool => read(Form::Bool, part.field(1)?, None)?,
        Form::SchemaOrList if has_field(2)? => read(Form::List(&Form::Schema), part.field(2)?, None)?,
        Form::SchemaOrList => read(Form::Schema, part.field(1)?, None)?,
        Form::List(item) => {
            let mut items = if let Some(Value::Array(items)) = earlier { items } else { Vec::new() };
            items.push(read(*item, part, None)?);
            items.into()
        }
        Form::Map(item) => {
            let mut entries = if let Some(Value::Object(entries)) = earlier { entries } else { Map::new() };
            entries.insert(part.field(1)?.text()?.into(), read(*item, part.field(2)?, None)?);
            entries.into()
        }
        Form::Struct(keywords) => {
            let mut message = part;
            let mut fields = Map::new();
            while let Some((number, part)) = message.next()? {
                let Some((_, name, form)) =
                    keywords.iter().find(|(keyword_number, ..)| *keyword_number == number)
                else {
                    continue;
                };
                let value = read(*form, part, fields.remove(*name))?;
                fields.extend((!is_omitted(*form, &value)).then(|| ((*name).into(), value)));
            }

            fields.into()
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn field(number: u16, bytes: &[u8]) -> Vec<u8> {
        let tag = number << 3 | 2;
        let tag = if tag < 128 { vec![tag as u8] } else { vec![tag as u8 | 0x80, (tag >> 7) as u8] };
        [tag, vec![bytes.len() as u8], bytes.to_vec()].concat()
    }

    #[test]
    fn wrappers_of_values_with_several_types_are_removed() {
        let text = [field(4, b""), field(5, b"string"), field(20, &field(1, b"\"a\""))].concat();
        let list = [field(5, b"array"), field(24, &field(1, &text))].concat();

        let minimum = [&[11 << 3 | 1][..], &2f64.to_le_bytes()].concat();
        let root =
            [field(29, &[field(1, b"a"), field(2, &list)].concat()), field(30, &[8, 1]), minimum].concat();
        let items = json!({"type": "string", "enum": ["a"]});
        assert_eq!(
            read(Form::Schema, Part::whole(&root, 0), None).unwrap(),
            json!({"properties": {"a": {"type": "array", "items": items}}, "additionalProperties": true, "minimum": 2})
        );
    }
}
