//! Parses and evaluates Docker's `--filter FIELD=VALUE`.
//!
//! An object must match at least one value of each field, and all label filters.

use serde_json::{Map, Value};

use crate::commands::CommandError;

pub struct Filters<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Filters<'a> {
    pub fn parse(texts: &'a [String], known: &[&str]) -> Result<Filters<'a>, CommandError> {
        let pairs = texts.iter().map(|text| {
            text.split_once('=').filter(|(field, _)| known.contains(field)).ok_or_else(|| {
                CommandError::Usage(format!(
                    "invalid --filter {text:?}: use FIELD=VALUE, where FIELD is one of: {}",
                    known.join(", ")
                ))
            })
        });
        pairs.collect::<Result<_, _>>().map(Filters)
    }

    pub fn hold(&self, holds: impl Fn(&str, &str) -> bool) -> bool {
        self.0.iter().all(|&(field, wanted)| match field {
            "label" => holds(field, wanted),
            _ => self.0.iter().any(|&(other, wanted)| other == field && holds(field, wanted)),
        })
    }
}

/// `KEY` or `KEY=VALUE`
pub fn has_label(labels: &Map<String, Value>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

/// A part of the name; `^` and `$` are its ends.
pub fn is_named(name: &str, wanted: &str) -> bool {
    format!("^{name}$").contains(wanted) || format!("^/{name}$").contains(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_name_must_hold_and_all_labels() {
        let labels = Map::from_iter([("app".into(), "shop".into())]);
        for (line, holds) in [
            ("name=db name=^/web$", true),
            ("name=^we$", false),
            ("name=e label=app", true),
            ("label=app=sho", false),
            ("label=app label=b", false),
        ] {
            let texts: Vec<String> = line.split(' ').map(String::from).collect();
            let one = |field: &str, wanted: &str| {
                if field == "name" { is_named("web", wanted) } else { has_label(&labels, wanted) }
            };
            assert_eq!(Filters::parse(&texts, &["name", "label"]).unwrap().hold(one), holds, "{line}");
        }
    }
}
