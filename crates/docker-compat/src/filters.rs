//! Parses and evaluates Docker's filters.
//!
//! An object must match at least one value of each field, and all label filters.

use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value};

/// The fields that [`Filters::allow_pruning`] evaluates.
pub const PRUNE_FIELDS: [&str; 3] = ["label", "label!", "until"];

#[derive(Default)]
pub struct Filters(Vec<(String, String)>);

impl Filters {
    /// Parses values of `--filter`.
    pub fn parse(texts: &[String], known_fields: &[&str]) -> Result<Filters, String> {
        let pairs = texts.iter().map(|text| {
            let is_valid = |(field, value): &(&str, &str)| {
                known_fields.contains(field)
                    && (*field != "until" || parse_time(value, Timestamp::UNIX_EPOCH).is_some())
            };
            let pair =
                text.split_once('=').filter(is_valid).map(|(field, value)| (field.into(), value.into()));

            pair.ok_or_else(|| {
                format!(
                    "invalid --filter {text:?}: use FIELD=VALUE, where FIELD is one of: {}",
                    known_fields.join(", ")
                )
            })
        });

        pairs.collect::<Result<_, _>>().map(Filters)
    }

    /// Parses the Engine API's parameter: for each field, a list of values or an object with them as keys.
    pub fn of_request(document: &Value, known_fields: &[&str]) -> Result<Filters, String> {
        let invalid_filters = || "invalid filters: use a form such as {\"label\": [\"a=b\"]}".to_string();
        let mut texts = Vec::new();
        for (field, values) in
            document.as_object().or(document.is_null().then_some(&Map::new())).ok_or_else(invalid_filters)?
        {
            let values: Option<Vec<&str>> = match values {
                Value::Array(list) => list.iter().map(Value::as_str).collect(),
                Value::Object(set) => Some(set.keys().map(String::as_str).collect()),
                _ => None,
            };
            texts.extend(
                values.ok_or_else(invalid_filters)?.into_iter().map(|value| format!("{field}={value}")),
            );
        }

        Filters::parse(&texts, known_fields)
    }

    pub fn values(&self, field: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(name, _)| name == field).map(|(_, value)| value.as_str())
    }

    pub fn has(&self, field: &str) -> bool {
        self.values(field).next().is_some()
    }

    pub fn texts(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(field, value)| format!("{field}={value}"))
    }

    pub fn matches(&self, is_match: impl Fn(&str, &str) -> bool) -> bool {
        self.0.iter().all(|(field, wanted)| match field.as_str() {
            "label" | "label!" => is_match(field, wanted),
            _ => self.values(field).any(|wanted| is_match(field, wanted)),
        })
    }

    /// Whether an object with these labels may be pruned.
    pub fn allow_pruning(&self, labels: &Map<String, Value>, object: &Value, now: Timestamp) -> bool {
        let created =
            object["metadata"]["creationTimestamp"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
        self.matches(|field, wanted| match field {
            "label" => has_label(labels, wanted),
            "label!" => !has_label(labels, wanted),
            "until" => created.zip(parse_time(wanted, now)).is_some_and(|(created, limit)| created < limit),
            _ => true,
        })
    }
}

/// Unix seconds with an optional fraction, an RFC 3339 time, or a duration before `now`.
pub fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    // The fraction is padded or cut to nine digits, which makes it nanoseconds.
    let unix = || Timestamp::new(seconds.parse().ok()?, format!("{fraction:0<9.9}").parse().ok()?).ok();
    unix()
        .or_else(|| text.parse().ok())
        .or_else(|| now.checked_sub(text.parse::<SignedDuration>().ok()?).ok())
}

/// `KEY` or `KEY=VALUE`
pub fn has_label(labels: &Map<String, Value>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
        None => labels.contains_key(wanted),
    }
}

/// A part of the name; `^` and `$` are its ends.
pub fn is_named(name: &str, wanted: &str) -> bool {
    format!("^{name}$").contains(wanted) || format!("^/{name}$").contains(wanted)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filters_need_one_name_and_all_labels() {
        let labels = Map::from_iter([("app".into(), "shop".into())]);
        for (line, expected) in [
            ("name=db name=^/web$", true),
            ("name=^we$", false),
            ("name=e label=app", true),
            ("label=app=sho", false),
            ("label=app label=b", false),
        ] {
            let texts: Vec<String> = line.split(' ').map(String::from).collect();
            let is_match = |field: &str, wanted: &str| {
                if field == "name" { is_named("web", wanted) } else { has_label(&labels, wanted) }
            };
            assert_eq!(
                Filters::parse(&texts, &["name", "label"]).unwrap().matches(is_match),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn pruning_spares_what_a_filter_excludes() {
        let labels = Map::from_iter([("keep".into(), "".into())]);
        let now = "2026-01-02T00:00:00Z".parse().unwrap();

        let object = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}});
        let allows = |document| {
            Filters::of_request(&document, &PRUNE_FIELDS)
                .map(|all| all.allow_pruning(&labels, &object, now))
                .ok()
        };
        assert_eq!(
            [Value::Null, json!({"until": ["23h"]}), json!({"label": {"keep": true}})].map(allows),
            [Some(true); 3]
        );
        assert_eq!(
            [json!({"until": ["25h"]}), json!({"until": ["1.5"]}), json!({"label!": ["keep"]})].map(allows),
            [Some(false); 3]
        );
        assert_eq!(
            [json!([]), json!({"until": ["soon"]}), json!({"label": "a"}), json!({"size": ["1"]})]
                .map(allows),
            [None; 4]
        );
    }
}
