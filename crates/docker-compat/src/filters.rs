//! Parses and evaluates Docker's filters.
//!
//! An object must match at least one value of each field, and all label filters.

use jiff::{SignedDuration, Timestamp};
use regex::{Regex, RegexBuilder};
use serde_json::{Map, Value};

/// The fields that [`Filters::allow_pruning`] evaluates.
pub const PRUNE_FIELDS: [&str; 3] = ["label", "label!", "until"];

/// The most memory that one compiled regular expression may take.
const MAX_PATTERN_BYTES: usize = 1 << 20;

#[derive(Default)]
pub struct Filters {
    /// Each field with a value.
    pairs: Vec<(String, String)>,
    /// The values of the field `name`, compiled.
    name_patterns: Vec<Regex>,
}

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
        let pairs: Vec<(String, String)> = pairs.collect::<Result<_, _>>()?;

        let names = pairs.iter().filter(|(field, _)| field == "name");
        let name_patterns = names.map(|(_, text)| name_pattern(text)).collect::<Result<_, _>>()?;

        Ok(Filters { pairs, name_patterns })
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
        self.pairs.iter().filter(move |(name, _)| name == field).map(|(_, value)| value.as_str())
    }

    pub fn has(&self, field: &str) -> bool {
        self.values(field).next().is_some()
    }

    pub fn texts(&self) -> impl Iterator<Item = String> {
        self.pairs.iter().map(|(field, value)| format!("{field}={value}"))
    }

    pub fn matches(&self, is_match: impl Fn(&str, &str) -> bool) -> bool {
        self.pairs.iter().all(|(field, wanted)| match field.as_str() {
            "label" | "label!" => is_match(field, wanted),
            _ => self.values(field).any(|wanted| is_match(field, wanted)),
        })
    }

    /// Whether a filter `name` matches a part of this name.
    pub fn matches_name(&self, name: &str) -> bool {
        self.name_patterns.iter().any(|pattern| pattern.is_match(name))
    }

    /// Docker's API shows a container's name after a slash, so a filter may include that or not.
    pub fn matches_container_name(&self, name: &str) -> bool {
        self.matches_name(name) || self.matches_name(&format!("/{name}"))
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

fn name_pattern(text: &str) -> Result<Regex, String> {
    RegexBuilder::new(text).size_limit(MAX_PATTERN_BYTES).build().map_err(|error| {
        // The lines before the last repeat the expression.
        let description = error.to_string();
        let reason = description.lines().last().unwrap_or("").trim_start_matches("error: ");

        format!("invalid --filter name={text}: {reason}: use a part of the name, or a regular expression such as ^web-.*")
    })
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
            let filters = Filters::parse(&texts, &["name", "label"]).unwrap();

            let is_match = |field: &str, wanted: &str| {
                if field == "name" {
                    filters.matches_container_name("web")
                } else {
                    has_label(&labels, wanted)
                }
            };
            assert_eq!(filters.matches(is_match), expected, "{line}");
        }
    }

    fn by_name(pattern: &str) -> Result<Filters, String> {
        Filters::parse(&[format!("name={pattern}")], &["name"])
    }

    #[test]
    fn a_name_filter_is_a_regular_expression() {
        for pattern in ["^My.*1$", "^/My_\\w+\\.", "db|-[0-9]$", "(?i)^my_app"] {
            assert!(by_name(pattern).unwrap().matches_container_name("My_App.v2-1"), "{pattern}");
        }

        for pattern in ["^App", "my_app", "-[2-9]$"] {
            assert!(!by_name(pattern).unwrap().matches_container_name("My_App.v2-1"), "{pattern}");
        }
        assert!(!by_name("^[^d]").unwrap().matches_name("data"), "a volume's name has no slash");
    }

    #[test]
    fn every_part_of_a_name_matches_it() {
        for whole in ["^My_App.v2-1$", "^/My_App.v2-1$"] {
            for start in 0..whole.len() {
                for end in start..=whole.len() {
                    let part = &whole[start..end];
                    assert!(by_name(part).unwrap().matches_container_name("My_App.v2-1"), "{part}");
                }
            }
        }
    }

    #[test]
    fn an_invalid_name_filter_is_explained_in_one_line() {
        for pattern in ["*web*", "(web", "\\w{9999}"] {
            let why = by_name(pattern).err().unwrap();
            assert!(why.contains("regular expression such as") && !why.contains('\n'), "{why}");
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
