//! A mapping of the project whose keys are taken one by one. When it is dropped, it names those that remain.

use std::cell::RefCell;
use std::rc::Rc;

use jiff::SignedDuration;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

pub(super) struct Keys {
    /// Such as `services.web.`.
    path: String,
    remaining: Map<String, Value>,
    warnings: Rc<RefCell<Vec<String>>>,
}

impl Keys {
    pub fn of_project(mut project: Value) -> Keys {
        unescape(&mut project);
        Keys { path: String::new(), remaining: into_map(project), warnings: Rc::default() }
    }

    /// The warnings about this mapping, and about all its parts that have been dropped.
    pub fn finish(self) -> Vec<String> {
        let warnings = Rc::clone(&self.warnings);
        drop(self);
        warnings.take()
    }

    pub fn warn(&self, warning: String) {
        let mut warnings = self.warnings.borrow_mut();
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Names a key that is not honoured, and what happens instead.
    pub fn warn_unsupported(&self, key: &str, instead: &str) {
        self.warn(format!("{}{key} is not supported: {instead}", self.path));
    }

    pub fn peek(&self, key: &str) -> &Value {
        self.remaining.get(key).unwrap_or(&Value::Null)
    }

    pub fn take(&mut self, key: &str) -> Value {
        self.remaining.remove(key).unwrap_or_default()
    }

    /// Takes a key whose value has the same form in Docker's API.
    pub fn take_value<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, String> {
        serde_json::from_value(self.take(key)).map_err(|error| format!("invalid {}{key}: {error}", self.path))
    }

    /// Takes a list of arguments. A string is a single argument.
    pub fn take_arguments(&mut self, key: &str) -> Result<Option<Vec<String>>, String> {
        if self.peek(key).is_string() {
            return Ok(self.take_value(key)?.map(|argument| vec![argument]));
        }

        self.take_value(key)
    }

    /// Takes a key only if it has one of these values.
    pub fn take_if_one_of(&mut self, key: &str, values: &[&str]) {
        if values.iter().any(|value| self.peek(key) == value) {
            self.take(key);
        }
    }

    pub fn take_text(&mut self, key: &str) -> Option<String> {
        Some(text(&self.take(key))).filter(|text| !text.is_empty())
    }

    pub fn take_texts(&mut self, key: &str) -> Vec<String> {
        self.take(key).as_array().into_iter().flatten().map(text).collect()
    }

    /// The pairs of a mapping, without those that have no value.
    pub fn take_pairs(&mut self, key: &str) -> Vec<(String, String)> {
        let pairs = into_map(self.take(key)).into_iter().filter(|(_, value)| !value.is_null());
        pairs.map(|(name, value)| (name, text(&value))).collect()
    }

    /// Compose prints sizes as strings.
    pub fn take_parsed<T: std::str::FromStr>(&mut self, key: &str) -> Result<Option<T>, String> {
        let parsed =
            self.take_text(key).map(|text| text.parse().map_err(|_| format!("invalid {key} {text:?}")));
        parsed.transpose()
    }

    pub fn take_duration(&mut self, key: &str) -> Result<Option<SignedDuration>, String> {
        self.take_parsed(key)
    }

    pub fn take_section(&mut self, key: &str) -> Keys {
        let value = self.take(key);
        self.child(key, value)
    }

    /// A mapping of names to mappings.
    pub fn take_entries(&mut self, key: &str) -> Vec<(String, Keys)> {
        let entries = into_map(self.take(key)).into_iter();
        entries.map(|(name, value)| (name.clone(), self.child(&format!("{key}.{name}"), value))).collect()
    }

    /// A list of mappings.
    pub fn take_items(&mut self, key: &str) -> Vec<Keys> {
        let list = self.take(key);
        list.as_array().into_iter().flatten().map(|value| self.child(key, value.clone())).collect()
    }

    fn child(&self, key: &str, value: Value) -> Keys {
        Keys {
            path: format!("{}{key}.", self.path),
            remaining: into_map(value),
            warnings: Rc::clone(&self.warnings),
        }
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        let is_empty = |value: &Value| value.is_null() || value.as_object().is_some_and(Map::is_empty);
        for (key, _) in
            self.remaining.iter().filter(|(key, value)| !key.starts_with("x-") && !is_empty(value))
        {
            self.warn(format!("{}{key} is not supported and has no effect", self.path));
        }
    }
}

fn into_map(value: Value) -> Map<String, Value> {
    if let Value::Object(map) = value { map } else { Map::new() }
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Compose doubles each `$`, so that its output is a valid input.
fn unescape(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace("$$", "$"),
        Value::Array(items) => items.iter_mut().for_each(unescape),
        Value::Object(fields) => fields.values_mut().for_each(unescape),
        _ => {}
    }
}
