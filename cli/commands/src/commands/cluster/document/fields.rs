//! The types that a cluster file is built from. Each reads itself, writes itself and has a JSON Schema.
//!
//! serde is not used, because its errors have no path inside alternatives, and quote values that may be secrets.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

/// The least similarity of a key that is suggested for an unknown one.
const MIN_SIMILARITY: f64 = 0.85;

/// What is wrong at one place of a document.
#[derive(Debug, PartialEq)]
pub struct Problem {
    /// Keys and indexes, from the outside in.
    pub path: Vec<String>,
    pub message: String,
}

impl Problem {
    pub fn new(message: impl Into<String>) -> Problem {
        Problem { path: Vec::new(), message: message.into() }
    }

    /// `path` has dots between its steps.
    pub fn at(path: &str, message: impl Into<String>) -> Problem {
        Problem { path: path.split('.').map(String::from).collect(), message: message.into() }
    }

    pub fn under(mut self, step: impl ToString) -> Problem {
        self.path.insert(0, step.to_string());
        self
    }
}

pub trait Field: Clone + PartialEq {
    const IS_REQUIRED: bool = true;

    fn schema() -> Value;

    /// Values with the same meaning are equal afterwards.
    fn read(value: &Value) -> Result<Self, Problem>;

    fn write(&self) -> Value;

    /// This value, with what it omits taken from the current one.
    fn over(&self, _current: &Self) -> Self {
        self.clone()
    }
}

impl<T: Field> Field for Option<T> {
    const IS_REQUIRED: bool = false;

    fn schema() -> Value {
        T::schema()
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        if value.is_null() { Ok(None) } else { T::read(value).map(Some) }
    }

    fn write(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::write)
    }

    fn over(&self, current: &Self) -> Self {
        match (self, current) {
            (Some(desired), Some(current)) => Some(desired.over(current)),
            _ => self.as_ref().or(current.as_ref()).cloned(),
        }
    }
}

impl<T: Field> Field for Vec<T> {
    fn schema() -> Value {
        json!({"type": "array", "items": T::schema()})
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        let items = value.as_array().ok_or_else(|| Problem::new("expected a list"))?;
        let read = |(index, item)| T::read(item).map_err(|problem| problem.under(index));
        items.iter().enumerate().map(read).collect()
    }

    fn write(&self) -> Value {
        self.iter().map(T::write).collect()
    }
}

impl<T: Field + Ord> Field for BTreeSet<T> {
    fn schema() -> Value {
        Vec::<T>::schema()
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        Vec::<T>::read(value).map(BTreeSet::from_iter)
    }

    fn write(&self) -> Value {
        self.iter().map(T::write).collect()
    }
}

impl Field for bool {
    fn schema() -> Value {
        json!({"type": "boolean"})
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        value.as_bool().ok_or_else(|| Problem::new("expected true or false, without quotes"))
    }

    fn write(&self) -> Value {
        json!(self)
    }
}

impl Field for String {
    fn schema() -> Value {
        json!({"type": "string"})
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        match value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(_) | Value::Bool(_) => Err(Problem::new("expected a string: put it in quotes")),
            _ => Err(Problem::new("expected a string")),
        }
    }

    fn write(&self) -> Value {
        json!(self)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Number<const MIN: u16, const MAX: u16>(pub u16);

impl<const MIN: u16, const MAX: u16> Field for Number<MIN, MAX> {
    fn schema() -> Value {
        json!({"type": "integer", "minimum": MIN, "maximum": MAX})
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        match value.as_u64().map(u16::try_from) {
            Some(Ok(number)) if (MIN..=MAX).contains(&number) => Ok(Number(number)),
            _ => Err(Problem::new(format!("expected a number from {MIN} to {MAX}, without quotes"))),
        }
    }

    fn write(&self) -> Value {
        json!(self.0)
    }
}

/// A value, or `off`.
#[derive(Debug, Clone, PartialEq)]
pub enum Switch<T> {
    Off,
    On(T),
}

impl<T> Switch<T> {
    pub fn on(&self) -> Option<&T> {
        match self {
            Switch::Off => None,
            Switch::On(value) => Some(value),
        }
    }
}

impl<T: std::fmt::Display> std::fmt::Display for Switch<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Switch::Off => f.write_str("off"),
            Switch::On(value) => value.fmt(f),
        }
    }
}

impl<T: Field> Field for Switch<T> {
    fn schema() -> Value {
        json!({"anyOf": [{"enum": ["off", false]}, T::schema()]})
    }

    fn read(value: &Value) -> Result<Self, Problem> {
        // In YAML 1.1, `off` without quotes is false.
        if *value == "off" || *value == false { Ok(Switch::Off) } else { T::read(value).map(Switch::On) }
    }

    fn write(&self) -> Value {
        self.on().map_or(json!("off"), T::write)
    }

    fn over(&self, current: &Self) -> Self {
        match (self, current) {
            (Switch::On(desired), Switch::On(current)) => Switch::On(desired.over(current)),
            _ => self.clone(),
        }
    }
}

/// Defines mappings. A field's comment becomes its description in the schema.
macro_rules! mappings {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident { $($(#[doc = $doc:literal])* $key:literal => $field:ident: $type:ty,)+ }
    )+) => {$(
        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name {
            $(pub $field: $type,)+
        }

        impl Field for $name {
            fn schema() -> Value {
                let mut schema = json!({"type": "object", "additionalProperties": false});
                $(fields::describe_key::<$type>(&mut schema, $key, concat!($($doc),*));)+
                schema
            }

            fn read(value: &Value) -> Result<Self, Problem> {
                fields::check_keys(value, &[$($key),+])?;
                Ok($name { $($field: fields::read_key(value, $key)?,)+ })
            }

            fn write(&self) -> Value {
                fields::mapping([$(($key, self.$field.write())),+])
            }

            fn over(&self, current: &Self) -> Self {
                $name { $($field: self.$field.over(&current.$field),)+ }
            }
        }
    )+};
}
pub(super) use mappings;

pub fn describe_key<T: Field>(schema: &mut Value, key: &str, description: &str) {
    schema["properties"][key] = T::schema();
    if !description.is_empty() {
        schema["properties"][key]["description"] = json!(description.trim());
    }

    if T::IS_REQUIRED {
        let earlier_keys = schema["required"].as_array().cloned().unwrap_or_default();
        schema["required"] = earlier_keys.into_iter().chain([json!(key)]).collect();
    }
}

pub fn check_keys(value: &Value, keys: &[&str]) -> Result<(), Problem> {
    let Some(entries) = value.as_object() else {
        return Err(Problem::new(format!("expected a mapping; its keys are {}", keys.join(", "))));
    };
    let Some(unknown) = entries.keys().find(|key| !keys.contains(&key.as_str())) else { return Ok(()) };

    let similarity = |key: &str| strsim::jaro_winkler(&key.to_lowercase(), &unknown.to_lowercase());
    let advice = match keys.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b))) {
        Some(key) if similarity(key) >= MIN_SIMILARITY => format!("did you mean {key}?"),
        _ => format!("the keys here are {}", keys.join(", ")),
    };

    Err(Problem::new(format!("unknown key; {advice}")).under(unknown))
}

pub fn read_key<T: Field>(mapping: &Value, key: &str) -> Result<T, Problem> {
    if T::IS_REQUIRED && mapping[key].is_null() {
        return Err(Problem::at(key, "this key is required"));
    }

    T::read(&mapping[key]).map_err(|problem| problem.under(key))
}

/// Omits the null values.
pub fn mapping<const N: usize>(entries: [(&str, Value); N]) -> Value {
    let present = entries.into_iter().filter(|(_, value)| !value.is_null());
    present.map(|(key, value)| (key.to_string(), value)).collect::<Map<_, _>>().into()
}
