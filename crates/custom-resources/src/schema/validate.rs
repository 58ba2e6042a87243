//! Validates a value against the OpenAPI keywords of its schema, with a bounded amount of work.

use api::names::{self, NameForm};
use serde_json::Value;

use super::causes::{Causes, Reason, brief};
use super::node::{Count, Keyword, Node, Type, integer, list, text};
use super::path::{Path, shorten};
use super::unique::OldItems;

/// A step is one state of a pattern for one byte: a few nanoseconds.
const MAX_STEPS: u64 = 500_000_000;
const STEPS_PER_VALUE: u64 = 50;
const STEPS_PER_CAUSE: u64 = 1000;

#[derive(Default)]
pub struct Validator {
    steps: u64,
}

impl Validator {
    pub fn validate(
        &mut self,
        node: &Node,
        old: Option<&Value>,
        new: &Value,
        path: &Path,
        causes: &mut Causes,
    ) {
        self.walk(node, old, new, path, causes);
        if self.steps > MAX_STEPS {
            causes
                .forbidden(path, "validation takes too long; make the object smaller or simplify its schema");
        }
    }

    fn try_spend(&mut self, steps: u64) -> bool {
        self.steps = self.steps.saturating_add(steps);
        self.steps <= MAX_STEPS
    }

    fn walk(&mut self, node: &Node, old: Option<&Value>, new: &Value, path: &Path, causes: &mut Causes) {
        let length = text(new).len() as u64;
        if causes.is_full() || !self.try_spend(STEPS_PER_VALUE + length) || old == Some(new) {
            return;
        }

        self.check_type(node, new, path, causes);
        let mut text_failed = false;
        for keyword in &node.keywords {
            // Only the first of a string's length and pattern errors is reported.
            let is_for_text =
                matches!(keyword, Keyword::AtLeast(..) | Keyword::AtMost(..) | Keyword::Pattern(_));
            if (is_for_text && text_failed) || (new.is_null() && !matches!(keyword, Keyword::Enum(_))) {
                continue;
            }

            let cause_count = causes.len();
            self.check_keyword(node, keyword, new, path, causes);
            text_failed |= is_for_text && new.is_string() && causes.len() > cause_count;
        }

        for (name, value) in new.as_object().into_iter().flatten() {
            if !self.try_spend(STEPS_PER_VALUE) {
                return;
            }
            if let Some(child) = node.child(name) {
                self.walk(child, old.and_then(|old| old.get(name)), value, &path.field(name), causes);
            }
        }

        if let Some(child) = node.items() {
            let old = OldItems::new(node, old);
            for (index, item) in list(new).iter().enumerate() {
                self.walk(child, old.earlier_version(item), item, &path.index(index), causes);
                if causes.is_full() || !self.try_spend(0) {
                    return;
                }
            }
        }
    }

    fn check_type(&mut self, node: &Node, value: &Value, path: &Path, causes: &mut Causes) {
        let (has_type, expected) = match node.of_type {
            Type::Any => (true, ""),
            Type::Object => (value.is_object(), "object"),
            Type::Array => (value.is_array(), "array"),
            Type::String => (value.is_string(), "string"),
            Type::Integer => (integer(value).is_some(), "integer"),
            Type::Number => (value.is_number(), "number"),
            Type::Boolean => (value.is_boolean(), "boolean"),
            Type::IntOrString => (value.is_string() || integer(value).is_some(), "integer or string"),
        };

        if !(has_type || value.is_null() && node.nullable) {
            causes.with_value(Reason::TypeInvalid, path, value, &format!("must be of type {expected}"));
        }

        if let (Some(format), Value::String(text)) = (node.format, value)
            && self.try_spend(10 * text.len() as u64)
            && !format.accepts(text)
        {
            causes.with_value(
                Reason::TypeInvalid,
                path,
                value,
                &format!("must have the format {}", format.name()),
            );
        }
    }

    fn check_keyword(
        &mut self,
        node: &Node,
        keyword: &Keyword,
        value: &Value,
        path: &Path,
        causes: &mut Causes,
    ) {
        match (keyword, value) {
            (Keyword::Required(names), Value::Object(fields)) if self.try_spend(10 * names.len() as u64) => {
                let missing = names.iter().filter(|name| !fields.contains_key(&***name));
                for name in missing {
                    causes.required(&path.field(name), "");
                }
            }
            (Keyword::Closed, Value::Object(fields)) => {
                for name in fields.keys().filter(|name| node.property(name).is_none()) {
                    causes.invalid(path, &shorten(name).into(), "additional properties are not allowed");
                }
            }
            (Keyword::Enum(allowed), _) => {
                let is_same = |choice: &Value| {
                    choice == value || choice.is_number() && choice.as_f64() == value.as_f64()
                };
                let steps = (allowed.len() as u64).saturating_mul(2 + weight(value));
                if self.try_spend(steps) && !allowed.iter().any(is_same) {
                    causes.not_supported(path, value, allowed.iter().map(brief));
                }
            }
            (Keyword::Pattern(pattern), Value::String(text)) => {
                let fails = match pattern.matcher() {
                    Ok(matcher) => {
                        self.try_spend(matcher.steps(text)) && !matcher.regex.is_match(text.as_str())
                    }
                    Err(_) => true,
                };
                if fails {
                    causes.invalid(path, value, &format!("must match '{}'", shorten(pattern.source())));
                }
            }
            (Keyword::AtLeast(..) | Keyword::AtMost(..), _) => check_count(keyword, value, path, causes),
            (Keyword::AllOf(_) | Keyword::AnyOf(_) | Keyword::OneOf(_) | Keyword::Not(_), _) => {
                self.check_branches(keyword, value, path, causes);
            }
            _ => {
                if let Some(why) = value.as_f64().and_then(|number| number_problem(keyword, number)) {
                    causes.invalid(path, value, &why);
                }
            }
        }
    }

    fn check_branches(&mut self, keyword: &Keyword, value: &Value, path: &Path, causes: &mut Causes) {
        let (branches, allowed_matches, requirement) = match keyword {
            Keyword::AllOf(all) => (&**all, all.len()..=all.len(), "must match every schema of allOf"),
            Keyword::AnyOf(any) => (&**any, 1..=any.len(), "must match at least one schema of anyOf"),
            Keyword::OneOf(one) => (&**one, 1..=1, "must match exactly one schema of oneOf"),
            Keyword::Not(not) => (std::slice::from_ref(&**not), 0..=0, "must not match the schema of not"),
            _ => return,
        };

        // Every failure of allOf is reported, and comes first. Otherwise, only those of the closest branch are.
        let mut match_count = 0;
        let mut closest_causes = Causes::default();
        for branch in branches {
            let mut branch_causes = Causes::default();
            self.walk(branch, None, value, path, &mut branch_causes);

            if !self.try_spend(STEPS_PER_CAUSE * branch_causes.len() as u64) {
                return;
            }

            match keyword {
                Keyword::AnyOf(_) if branch_causes.is_empty() => return,
                _ if branch_causes.is_empty() => match_count += 1,
                Keyword::AllOf(_) => causes.extend(branch_causes),
                _ if closest_causes.is_empty() || branch_causes.len() < closest_causes.len() => {
                    closest_causes = branch_causes
                }
                _ => {}
            }
        }

        if !allowed_matches.contains(&match_count) {
            let why = if path.is_empty() {
                format!("the object {requirement}")
            } else {
                format!("{path} {requirement}")
            };
            causes.without_field(&why);

            if match_count < *allowed_matches.start() {
                causes.extend(closest_causes);
            }
        }
    }
}

/// The most steps that comparing the value with another takes.
fn weight(value: &Value) -> u64 {
    match value {
        Value::Array(items) => items.iter().map(|item| 2 + weight(item)).sum(),
        Value::Object(fields) => fields.values().map(|field| 10 + weight(field)).sum(),
        other => text(other).len() as u64 / 64,
    }
}

fn check_count(keyword: &Keyword, value: &Value, path: &Path, causes: &mut Causes) {
    let (Keyword::AtLeast(counted, limit) | Keyword::AtMost(counted, limit)) = keyword else { return };
    let (count, unit, excess) = match (counted, value) {
        (Count::Characters, Value::String(text)) => (text.chars().count(), "characters", Reason::TooLong),
        (Count::Items, Value::Array(items)) => (items.len(), "items", Reason::TooMany),
        (Count::Properties, Value::Object(fields)) => (fields.len(), "properties", Reason::TooMany),
        _ => return,
    };

    match keyword {
        Keyword::AtMost(..) if count as u64 > *limit => {
            causes.add(excess, path, &format!("has {count} {unit}, and may have at most {limit}"));
        }
        Keyword::AtLeast(..) if (count as u64) < *limit => {
            causes.invalid(path, value, &format!("must have at least {limit} {unit}"));
        }
        _ => {}
    }
}

fn number_problem(keyword: &Keyword, number: f64) -> Option<String> {
    let or_equal = |exclusive: bool| if exclusive { "" } else { " or equal to" };
    match *keyword {
        Keyword::Minimum { limit, exclusive } if number < limit || exclusive && number == limit => {
            Some(format!("must be greater than{} {limit}", or_equal(exclusive)))
        }
        Keyword::Maximum { limit, exclusive } if number > limit || exclusive && number == limit => {
            Some(format!("must be less than{} {limit}", or_equal(exclusive)))
        }
        Keyword::MultipleOf(factor) => {
            // Decimal fractions are inexact in binary.
            let quotient = number / factor;
            let tolerance = if factor.fract() == 0.0 { 0.0 } else { quotient.abs() * 1e-9 };
            let is_multiple = factor > 0.0 && (quotient - quotient.round()).abs() <= tolerance;
            (!is_multiple).then(|| format!("must be a multiple of {factor}"))
        }
        _ => None,
    }
}

/// Validates the type and metadata of the resources embedded in `value`.
pub fn check_embedded_resources(node: &Node, value: &Value, path: &Path, causes: &mut Causes) {
    if node.is_resource && !path.is_empty() && value.is_object() {
        check_embedded_type(value, path, causes);
        check_embedded_metadata(&value["metadata"], &path.field("metadata"), causes);
    }

    for (name, value) in value.as_object().into_iter().flatten() {
        match (node.property(name), node.additional()) {
            (Some(child), _) => check_embedded_resources(child, value, &path.field(name), causes),
            (_, Some(child)) => check_embedded_resources(child, value, &path.key(name), causes),
            _ => {}
        }
    }

    if let Some(child) = node.items() {
        for (index, item) in list(value).iter().enumerate() {
            check_embedded_resources(child, item, &path.index(index), causes);
        }
    }
}

fn check_embedded_type(resource: &Value, path: &Path, causes: &mut Causes) {
    for name in ["apiVersion", "kind"] {
        let path = path.field(name);
        let value = &resource[name];
        let is_kind = || names::problem(NameForm::ServiceLabel, &text(value).to_lowercase()).is_none();
        match value.as_str() {
            _ if value.is_null() => causes.required(&path, "an embedded resource needs it"),
            None | Some("") => causes.invalid(&path, value, "must be a string that is not empty"),
            Some(version) if name == "apiVersion" && version.matches('/').count() > 1 => {
                causes.invalid(&path, value, "must be VERSION or GROUP/VERSION");
            }
            Some(_) if name == "kind" && !is_kind() => {
                causes.invalid(
                    &path,
                    value,
                    "must start with a letter and contain only letters, digits and '-'",
                );
            }
            Some(_) => {}
        }
    }
}

fn check_embedded_metadata(metadata: &Value, path: &Path, causes: &mut Causes) {
    for (name, form) in [("name", NameForm::PathSegment), ("namespace", NameForm::Label)] {
        let field_text = Some(text(&metadata[name])).filter(|field_text| !field_text.is_empty());
        if let Some(why) = field_text.and_then(|field_text| names::problem(form, field_text)) {
            causes.invalid(&path.field(name), &metadata[name], why);
        }
    }

    for name in ["labels", "annotations"] {
        for (key, value) in metadata[name].as_object().into_iter().flatten() {
            let is_label = name == "labels";
            if !names::is_label_key(&if is_label { key.clone() } else { key.to_lowercase() }) {
                let why = "a key must be PREFIX/NAME or NAME, with a name of at most 63 characters";
                causes.invalid(&path.field(name), &shorten(key).into(), why);
            }

            if is_label && !names::is_label_value(text(value)) {
                let why = "a label must have at most 63 letters, digits, '-', '_' or '.'";
                causes.invalid(&path.field(name), value, why);
            }
        }
    }
}
