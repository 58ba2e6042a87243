//! Parses and matches label and field selectors.

use serde_json::{Map, Value};

use crate::conversion::event;
use crate::kind::Kind;
use crate::object::Object;
use crate::typed::{Event, ReplicationController, Workload};

/// One requirement of a label selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Requirement {
    In {
        key: String,
        values: Vec<String>,
    },
    NotIn {
        key: String,
        values: Vec<String>,
    },
    Exists {
        key: String,
    },
    Absent {
        key: String,
    },
    /// The label is an integer that compares with `bound` in this way.
    Compare {
        key: String,
        order: std::cmp::Ordering,
        bound: i64,
    },
}

/// All requirements must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector(pub Vec<Requirement>);

/// The selector cannot be parsed, or names a field that this kind cannot be selected by.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unable to parse requirement: {0}")]
pub struct SelectorError(pub String);

impl LabelSelector {
    /// Parses `a=b,c!=d,e in (x,y),f notin (z),g,!h,i>1`.
    pub fn parse(text: &str) -> Result<LabelSelector, SelectorError> {
        split_outside_brackets(text)
            .into_iter()
            .map(parse_requirement)
            .collect::<Result<_, _>>()
            .map(LabelSelector)
    }

    /// Parses the `matchLabels` and `matchExpressions` of a selector in an object's spec.
    pub fn from_object(selector: &Value) -> Result<LabelSelector, SelectorError> {
        let mut requirements = equalities(selector.get("matchLabels").and_then(Value::as_object));
        for expression in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            let key = expression["key"].as_str().unwrap_or("").to_string();
            let values: Vec<String> = strings(&expression["values"]);
            requirements.push(match expression["operator"].as_str().unwrap_or("") {
                "In" => Requirement::In { key, values },
                "NotIn" => Requirement::NotIn { key, values },
                "Exists" => Requirement::Exists { key },
                "DoesNotExist" => Requirement::Absent { key },
                other => {
                    return Err(SelectorError(format!(
                        "\"{other}\" is not an operator: use In, NotIn, Exists or DoesNotExist"
                    )));
                }
            });
        }

        Ok(LabelSelector(requirements))
    }

    /// The selector of a workload. That of a ReplicationController is a plain map.
    pub fn of_workload(workload: &Object) -> Result<LabelSelector, SelectorError> {
        let selector = Workload::of(workload).spec().selector().json();
        match (workload.api_version(), workload.kind() == ReplicationController::KIND.kind) {
            ("v1", true) => Ok(LabelSelector(equalities(selector.as_object()))),
            _ => LabelSelector::from_object(selector),
        }
    }

    /// A PodDisruptionBudget's selector. A missing one matches no pods, and an empty one all pods in the namespace.
    pub fn of_budget(budget: &Object) -> Option<LabelSelector> {
        budget.0.pointer("/spec/selector").and_then(|selector| LabelSelector::from_object(selector).ok())
    }

    /// A plain map of labels, as in a Service's selector.
    pub fn from_map(labels: &Map<String, Value>) -> LabelSelector {
        LabelSelector(equalities(Some(labels)))
    }

    pub fn matches(&self, labels: Option<&Map<String, Value>>) -> bool {
        let value = |key: &str| labels.and_then(|labels| labels.get(key)).and_then(Value::as_str);
        self.0.iter().all(|requirement| match requirement {
            Requirement::In { key, values } => {
                value(key).is_some_and(|label| values.iter().any(|v| v == label))
            }
            Requirement::NotIn { key, values } => {
                value(key).is_none_or(|label| values.iter().all(|v| v != label))
            }
            Requirement::Exists { key } => value(key).is_some(),
            Requirement::Absent { key } => value(key).is_none(),
            Requirement::Compare { key, order, bound } => value(key)
                .and_then(|label| label.parse::<i64>().ok())
                .is_some_and(|label| label.cmp(bound) == *order),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts: Vec<String> = self
            .0
            .iter()
            .map(|requirement| match requirement {
                Requirement::In { key, values } if values.len() == 1 => format!("{key}={}", values[0]),
                Requirement::In { key, values } => format!("{key} in ({})", values.join(",")),
                Requirement::NotIn { key, values } if values.len() == 1 => format!("{key}!={}", values[0]),
                Requirement::NotIn { key, values } => format!("{key} notin ({})", values.join(",")),
                Requirement::Exists { key } => key.clone(),
                Requirement::Absent { key } => format!("!{key}"),
                Requirement::Compare { key, order, bound } => {
                    format!("{key}{}{bound}", if order.is_lt() { '<' } else { '>' })
                }
            })
            .collect();

        f.write_str(&parts.join(","))
    }
}

fn equalities(labels: Option<&Map<String, Value>>) -> Vec<Requirement> {
    let pairs = labels.into_iter().flatten();
    pairs
        .map(|(key, value)| Requirement::In {
            key: key.clone(),
            values: vec![value.as_str().unwrap_or("").to_string()],
        })
        .collect()
}

fn strings(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(|item| item.as_str().map(String::from)).collect()
}

fn split_outside_brackets(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut depth = 0usize;
    let mut start = 0;
    for (at, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            ',' if depth == 0 => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }

    parts.push(&text[start..]);
    parts.into_iter().map(str::trim).filter(|part| !part.is_empty()).collect()
}

fn parse_requirement(part: &str) -> Result<Requirement, SelectorError> {
    if let Some((key, values)) = part.split_once(" notin ") {
        return Ok(Requirement::NotIn { key: label_key(key)?, values: bracketed(values)? });
    }
    if let Some((key, values)) = part.split_once(" in ") {
        return Ok(Requirement::In { key: label_key(key)?, values: bracketed(values)? });
    }
    if let Some((key, value)) = part.split_once("!=") {
        return Ok(Requirement::NotIn { key: label_key(key)?, values: vec![value.trim().to_string()] });
    }

    if let Some((key, value)) = part.split_once('=') {
        let value = value.strip_prefix('=').unwrap_or(value).trim();
        return Ok(Requirement::In { key: label_key(key)?, values: vec![value.to_string()] });
    }

    if let Some((key, bound)) = part.split_once(['<', '>']) {
        let order = if part.contains('<') { std::cmp::Ordering::Less } else { std::cmp::Ordering::Greater };
        let bound =
            bound.trim().parse().map_err(|_| SelectorError(format!("\"{bound}\" is not an integer")))?;
        return Ok(Requirement::Compare { key: label_key(key)?, order, bound });
    }

    match part.strip_prefix('!') {
        Some(key) => Ok(Requirement::Absent { key: label_key(key)? }),
        None => Ok(Requirement::Exists { key: label_key(part)? }),
    }
}

fn label_key(text: &str) -> Result<String, SelectorError> {
    let key = text.trim();
    if crate::names::is_label_key(key) {
        Ok(key.to_string())
    } else {
        Err(SelectorError(format!("\"{key}\" is not a label key")))
    }
}

fn bracketed(text: &str) -> Result<Vec<String>, SelectorError> {
    let inner = text.trim().strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    let inner =
        inner.ok_or_else(|| SelectorError(format!("expected (values) after in or notin, got \"{text}\"")))?;
    Ok(inner.split(',').map(|value| value.trim().to_string()).collect())
}

/// An Event without one is selected by its `reportingComponent`.
const EVENT_SOURCE: &str = "/source/component";
/// The `reportingComponent` of skein's own events. It was also their source up to 0.3.0, and still selects them as that.
pub const OWN_REPORTER: &str = "skein";

/// A field selector: `spec.nodeName=a,status.phase!=Running`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSelector(Vec<FieldTerm>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct FieldTerm {
    pointer: String,
    value: String,
    equal: bool,
}

impl FieldSelector {
    /// Parses the selector for one kind; only the fields that the kind's row names can be used.
    pub fn parse(kind: &Kind, text: &str) -> Result<FieldSelector, SelectorError> {
        let terms = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        terms.map(|part| parse_term(kind, part)).collect::<Result<_, _>>().map(FieldSelector)
    }

    pub fn matches(&self, object: &Object) -> bool {
        self.0.iter().all(|term| {
            let actual = match object.0.pointer(&term.pointer) {
                None if term.pointer == EVENT_SOURCE => object.text("/reportingComponent").to_string(),
                Some(Value::String(text)) => text.clone(),
                Some(Value::Null) | None => String::new(),
                Some(other) => other.to_string(),
            };

            let is_unset = actual.is_empty() && matches!(term.value.as_str(), "false" | "0");
            let is_own_event = term.pointer == EVENT_SOURCE
                && term.value == OWN_REPORTER
                && Event::of(object).reporting_component() == OWN_REPORTER;

            (actual == term.value || is_unset || is_own_event) == term.equal
        })
    }

    /// The value that the selector requires of a field, if any. Lets list requests use an index.
    pub fn required_value(&self, field: &str) -> Option<&str> {
        let pointer = format!("/{}", field.replace('.', "/"));
        self.0.iter().find(|term| term.equal && term.pointer == pointer).map(|term| term.value.as_str())
    }

    /// Whether a term rules out this value of a field.
    pub fn excludes(&self, field: &str, value: &str) -> bool {
        let is_about_field = |term: &FieldTerm| term.pointer.split('/').skip(1).eq(field.split('.'));
        self.0.iter().any(|term| !term.equal && term.value == value && is_about_field(term))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn parse_term(kind: &Kind, part: &str) -> Result<FieldTerm, SelectorError> {
    let (field, value, equal) = if let Some((field, value)) = part.split_once("!=") {
        (field, value, false)
    } else if let Some((field, value)) = part.split_once('=') {
        (field, value.strip_prefix('=').unwrap_or(value), true)
    } else {
        return Err(SelectorError(format!("\"{part}\" has no = or !=")));
    };

    let selectable_fields = ["metadata.name", "metadata.namespace"].iter().chain(kind.selectable_fields);
    if !selectable_fields.clone().any(|name| *name == field) {
        let names: Vec<&str> = selectable_fields.copied().collect();
        return Err(SelectorError(format!(
            "\"{field}\" is not a known field selector: only {} are supported",
            names.join(", ")
        )));
    }

    let pointer = format!("/{}", stored_name(kind, field).replace('.', "/"));
    Ok(FieldTerm { pointer, value: value.to_string(), equal })
}

/// The path in a stored object, for the fields that selectors call by another name.
fn stored_name(kind: &Kind, field: &str) -> String {
    match (kind.id(), field) {
        (crate::typed::Job::ID, "status.successful") => "status.succeeded".into(),
        (Event::ID, "source") => "source.component".into(),
        (event::ID, _) => {
            let renaming = event::RENAMED_FIELDS.iter().find(|(_, name)| field.starts_with(name));
            renaming.map_or(field.into(), |(stored_field, name)| field.replacen(name, stored_field, 1))
        }
        _ => field.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn label_selectors_match_like_kubernetes() {
        let labels = json!({"app": "web", "tier": "front"});
        let labels = labels.as_object();
        for (text, expected) in [
            ("app=web", true),
            ("app==web,tier!=back", true),
            ("app in (web, db),!gone", true),
            ("app notin (web)", false),
            ("missing", false),
            ("missing!=x", true),
            ("", true),
        ] {
            assert_eq!(LabelSelector::parse(text).unwrap().matches(labels), expected, "{text}");
        }

        assert!(LabelSelector::parse("a in b").is_err());
        assert!(LabelSelector::parse("=x").is_err());
    }

    #[test]
    fn field_selectors_know_the_fields_of_a_kind() {
        let pods = Kind::by_name("Pod").unwrap();
        let selector = FieldSelector::parse(pods, "spec.nodeName=a,status.phase!=Running").unwrap();
        assert!(
            selector.matches(&Object(json!({"spec": {"nodeName": "a"}, "status": {"phase": "Pending"}})))
        );
        assert!(!selector.matches(&Object(json!({"spec": {"nodeName": "b"}}))));
        assert_eq!(selector.required_value("spec.nodeName"), Some("a"));

        for (kind, text, object, expected) in [
            ("Job", "status.successful=2", json!({"status": {"succeeded": 2}}), true),
            ("Job", "status.successful=0", json!({"status": {}}), true),
            ("Job", "status.successful!=0", json!({"status": {}}), false),
            (
                "Service",
                "spec.type=NodePort,spec.clusterIP!=None",
                json!({"spec": {"type": "NodePort", "clusterIP": "10.43.1.1"}}),
                true,
            ),
            ("Service", "spec.clusterIP=None", json!({"spec": {"clusterIP": "None"}}), true),
        ] {
            let selector = FieldSelector::parse(Kind::by_name(kind).unwrap(), text).unwrap();
            assert_eq!(selector.matches(&Object(object)), expected, "{text}");
        }

        let error = FieldSelector::parse(pods, "spec.color=red").unwrap_err();
        assert!(error.to_string().contains("status.phase"), "{error}");
    }
}
