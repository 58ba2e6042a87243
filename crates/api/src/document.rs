//! Parses JSON, YAML and protobuf request bodies into values, rejecting non-finite numbers and recording
//! duplicate keys. Schema checks are in [`crate::decode`].

pub mod yaml;

use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::errors::ApiError;
use crate::protobuf;

/// A parsed document.
#[derive(Debug, Default, PartialEq)]
pub struct Document {
    pub value: Value,
    /// Paths of duplicate fields. The last occurrence wins.
    pub duplicate_fields: Vec<String>,
    /// The JSON that it was read from, if any.
    pub source: Vec<u8>,
    /// The duplicate fields of a YAML document, by their lines.
    pub repeated_keys: Vec<RepeatedKey>,
    /// Whether it is the body of a server-side apply, whose problems Kubernetes words differently.
    pub is_apply: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct RepeatedKey {
    pub line: usize,
    pub key: String,
}

impl From<Value> for Document {
    fn from(value: Value) -> Document {
        Document { value, ..Document::default() }
    }
}

impl Document {
    pub fn read<'de, D: Deserializer<'de>>(source: D) -> Result<Document, D::Error> {
        let mut duplicate_fields = Vec::new();
        let value = Reader(&mut duplicate_fields).deserialize(source)?;
        Ok(Document { value, duplicate_fields, ..Document::default() })
    }

    pub fn from_json(bytes: &[u8]) -> Result<Document, serde_json::Error> {
        let mut source = serde_json::Deserializer::from_slice(bytes);
        let document = Document::read(&mut source)?;
        source.end().map(|()| Document { source: bytes.to_vec(), ..document })
    }

    /// Another value that was derived from this document, such as the result of a patch.
    pub fn with_value(&self, value: Value) -> Document {
        Document {
            value,
            duplicate_fields: self.duplicate_fields.clone(),
            source: self.source.clone(),
            repeated_keys: self.repeated_keys.clone(),
            is_apply: self.is_apply,
        }
    }

    /// The messages about the duplicate and the `unknown` fields, in the order of the source.
    pub fn field_problems(&self, unknown: &[String]) -> Vec<String> {
        /// Each search reads the whole source.
        const MAX_SORTED: usize = 32;

        if self.is_apply {
            return self.apply_problems(unknown);
        }

        let duplicates = self.duplicate_fields.iter().map(|path| ("duplicate", path));
        let mut problems: Vec<_> = duplicates.chain(unknown.iter().map(|path| ("unknown", path))).collect();
        if (2..=MAX_SORTED).contains(&problems.len()) {
            let source = String::from_utf8_lossy(&self.source);
            problems.sort_by_cached_key(|(problem, path)| offset(&source, path, *problem == "duplicate"));
        }

        problems.iter().map(|(problem, path)| format!("{problem} field \"{path}\"")).collect()
    }

    fn apply_problems(&self, unknown: &[String]) -> Vec<String> {
        let mut problems = Vec::new();
        for RepeatedKey { line, key } in &self.repeated_keys {
            problems.push(format!("line {line}: key \"{key}\" already set in map"));
        }

        // The lines of JSON are not known.
        if self.repeated_keys.is_empty() {
            problems.extend(self.duplicate_fields.iter().map(|path| format!("duplicate field \"{path}\"")));
        }

        problems.extend(unknown.iter().map(|path| format!(".{path}: field not declared in schema")));
        problems
    }

    /// Parses a request body according to its media type.
    pub fn from_body(media_type: &str, bytes: &[u8]) -> Result<Document, ApiError> {
        let invalid_body = |kind: &str, error: &dyn fmt::Display| {
            ApiError::BadRequest(format!("the body is not valid {kind}: {error}"))
        };
        match media_type {
            "" | "application/json" | "text/json" => Document::from_json(bytes).map_err(|error| {
                if error.to_string().starts_with("recursion limit") {
                    ApiError::BadRequest("the body is nested too deeply: use fewer than 128 levels".into())
                } else {
                    invalid_body("JSON", &error)
                }
            }),
            "application/yaml" => {
                let text = std::str::from_utf8(bytes).map_err(|error| invalid_body("YAML", &error))?;
                let first = yaml::read(text).into_iter().next();
                let first = first.ok_or_else(|| ApiError::BadRequest("the body is empty".into()))?;
                first.map(|(_, document)| document).map_err(|error| invalid_body("YAML", &error))
            }
            protobuf::MEDIA_TYPE => {
                let value = protobuf::decode(bytes).map_err(|error| invalid_body("protobuf", &error))?;
                Ok(value.into())
            }
            _ => {
                let accepted = format!("application/json, application/yaml, {}", protobuf::MEDIA_TYPE);
                Err(ApiError::UnsupportedMediaType { accepted })
            }
        }
    }
}

/// The approximate offset of a field in JSON text, found by searching for each key of its path in turn.
fn offset(source: &str, path: &str, is_second: bool) -> usize {
    let keys = path.split('.').map(|key| key.split('[').next().unwrap_or(key));
    let repeated_key = keys.clone().next_back().filter(|_| is_second);
    keys.chain(repeated_key)
        .fold(0, |at, key| source[at..].find(&format!("\"{key}\"")).map_or(at, |position| at + position + 1))
}

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Document, D::Error> {
        Document::read(source)
    }
}

/// Builds a value and records its duplicate fields.
struct Reader<'a>(&'a mut Vec<String>);

impl Reader<'_> {
    /// Reads the value under a key or index, and prefixes the duplicates found in it with that path segment.
    fn nested<T>(&mut self, step: impl Fn() -> String, read: impl FnOnce(Reader<'_>) -> T) -> T {
        let earlier_duplicates = self.0.len();
        let result = read(Reader(self.0));

        for path in &mut self.0[earlier_duplicates..] {
            let dot = if path.starts_with('[') { "" } else { "." };
            *path = format!("{}{dot}{path}", step());
        }

        result
    }
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Value, D::Error> {
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i128<E: Error>(self, value: i128) -> Result<Value, E> {
        Ok((value as f64).into())
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<Value, E> {
        Ok((value as f64).into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        if value.is_finite() {
            Ok(value.into())
        } else {
            Err(E::custom(format!("{value} cannot be represented in JSON: use a finite number")))
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E: Error>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) =
            self.nested(|| format!("[{}]", list.len()), |reader| items.next_element_seed(reader))?
        {
            list.push(item);
        }

        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            let value = self.nested(|| key.clone(), |reader| entries.next_value_seed(reader))?;
            if map.contains_key(&key) && !self.0.contains(&key) {
                self.0.push(key.clone());
            }
            map.insert(key, value);
        }

        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn repeated_fields_are_named_by_path_and_the_last_one_counts() {
        let text =
            r#"{"a": 1, "spec": {"list": [0, {"b": 1, "c": 2, "b": 3}], "x": 1, "x": 2, "x": 3}, "a": 4}"#;
        let document = Document::from_json(text.as_bytes()).unwrap();
        assert_eq!(document.value, json!({"a": 4, "spec": {"list": [0, {"b": 3, "c": 2}], "x": 3}}));
        assert_eq!(document.duplicate_fields, ["spec.list[1].b", "spec.x", "a"]);

        let yaml = Document::from_body("application/yaml", b"spec:\n  replicas: 1\n  replicas: 2\n").unwrap();
        assert_eq!(
            (yaml.value, yaml.duplicate_fields),
            (json!({"spec": {"replicas": 2}}), vec!["spec.replicas".into()])
        );
    }

    #[test]
    fn valid_json_that_is_too_deep_is_refused_with_the_limit() {
        let read = |depth| Document::from_body("", ("[".repeat(depth) + &"]".repeat(depth)).as_bytes());
        assert!(read(127).is_ok());
        assert!(read(128).unwrap_err().to_string().contains("fewer than 128 levels"));
    }

    #[test]
    fn numbers_that_json_does_not_have_are_refused() {
        for number in [".nan", ".inf", "-.inf", "[.NaN]"] {
            let text = format!("spec:\n  replicas: {number}\n");
            let error = Document::from_body("application/yaml", text.as_bytes()).unwrap_err();
            assert!(error.to_string().contains("cannot be represented in JSON"), "{error}");
        }
        assert!(Document::from_json(b"{\"a\": 1e999}").is_err() && Document::from_json(b"{} {}").is_err());
    }

    #[test]
    fn a_document_reads_as_serde_reads_it() {
        let text = r#"{"a": [null, true, -1, 18446744073709551615, 0.5, 123456789012345678901234567890, "x\n"], "b": {}}"#;
        let plain: Value = serde_json::from_str(text).unwrap();
        assert_eq!(Document::from_json(text.as_bytes()).unwrap().value, plain);
        assert_eq!(Document::from_body("application/yaml", text.as_bytes()).unwrap().value, plain);
    }
}
