//! Checks the rules that apply to a field wherever its type occurs: that required fields are set, and that values have
//! the form given in [`rules`] and [`combinations`].

mod combinations;
mod rules;

use serde_json::{Value, json};

use crate::canonical::is_omitted;
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::quantity::Quantity;
use crate::schema::{Schema, Shape};
use crate::typed::{Map, Read};

/// What a value must be. The rule of a list applies to each item.
#[derive(Clone, Copy)]
enum Rule {
    OneOf(&'static [&'static str]),
    AtLeast(i64),
    Between(i64, i64),
    Name(NameForm),
    /// A predicate on a string, and the error message if it fails.
    Text(fn(&str) -> bool, &'static str),
    /// A port number or name.
    Port,
    /// A map with the keys and values of labels.
    Labels,
    /// A map whose keys pass a test.
    Keys(fn(&str) -> bool, &'static str),
}

#[derive(Default)]
pub struct FieldCauses {
    /// Missing fields, and quantities that clients cannot parse.
    pub basic: Vec<Cause>,
    pub invalid: Vec<Cause>,
}

pub fn check(type_name: &str, value: &Value) -> FieldCauses {
    let mut causes = FieldCauses::default();
    check_type(type_name, value, "", &mut causes);
    causes
}

fn check_type(type_name: &str, value: &Value, path: &str, causes: &mut FieldCauses) {
    let (Some(kind), Some(map)) = (Schema::get().lookup(type_name), value.as_object()) else { return };
    // Controllers write the status incrementally.
    let is_status = path.starts_with("status");

    for field in kind.fields.values() {
        let at = || if path.is_empty() { field.name.clone() } else { format!("{path}.{}", field.name) };
        let item = map.get(&field.name);
        let is_empty = |item: &Value| {
            field.number.is_some() && (*item == "" || item.as_array().is_some_and(Vec::is_empty))
        };

        if field.required && !is_status && item.is_none_or(is_empty) {
            causes.basic.push(Cause::required(&at(), ""));
        } else if let Some(item) = item.filter(|item| !is_omitted(field, item)) {
            let rule = rules::of_field(type_name, &field.name).filter(|_| !is_status);
            check_value(&field.shape, rule, item, &at(), causes);
        }
    }

    if !is_status {
        let problem = combinations::of_type(type_name, value);
        causes.invalid.extend(problem.map(|(field, why)| {
            Cause::invalid(format!("{path}.{field}").trim_matches('.'), &value[field], why)
        }));
    }
}

fn check_value(shape: &Shape, rule: Option<Rule>, value: &Value, at: &str, causes: &mut FieldCauses) {
    match (shape, value) {
        (Shape::Type(name), _) => check_type(name, value, at, causes),
        (Shape::List(item), Value::Array(items)) => {
            for (index, value) in items.iter().enumerate() {
                check_value(item, rule, value, &format!("{at}[{index}]"), causes);
            }
        }
        (Shape::Map(item), Value::Object(map)) if **item == Shape::Quantity => {
            for (name, amount) in map.iter() {
                check_value(item, rule, amount, &format!("{at}[{name}]"), causes);
            }
        }
        (Shape::Quantity, Value::String(text)) if Quantity::is_scaled_twice(text) => {
            let why = "a quantity may have an exponent (1e3) or a suffix (1k), but not both";
            causes.basic.push(Cause::invalid(at, value, why));
        }
        (Shape::Quantity, Value::String(text)) => {
            if let Some(Rule::AtLeast(min)) = rule
                && Quantity::parse(text).is_ok_and(|amount| amount.0 < min.into())
            {
                causes.invalid.push(Cause::invalid(
                    at,
                    value,
                    if min == 0 { "must not be negative" } else { "must be positive" },
                ));
            }
        }
        _ => causes.invalid.extend(rule.into_iter().flat_map(|rule| rule.check(at, value))),
    }
}

impl Rule {
    fn check(self, at: &str, value: &Value) -> Vec<Cause> {
        let text = value.as_str().unwrap_or("");
        let number = value.as_i64().unwrap_or(0);
        let why = match self {
            Rule::OneOf(allowed) if !allowed.contains(&text) => {
                return vec![Cause::not_supported(at, text, allowed)];
            }
            Rule::AtLeast(min) if number < min => format!("must be greater than or equal to {min}"),
            Rule::Between(min, max) if !(min..=max).contains(&number) => {
                format!("must be between {min} and {max}, inclusive")
            }
            Rule::Name(form) if let Some(why) = names::problem(form, text) => why.into(),
            Rule::Text(is_valid, why) if !is_valid(text) => why.into(),
            Rule::Port if value.is_number() => return Rule::Between(1, 65_535).check(at, value),
            Rule::Port => return rules::PORT_NAME.check(at, value),
            Rule::Labels => return super::check_labels(at, Map::read(value)),
            Rule::Keys(is_valid, why) => {
                let keys = value.as_object().into_iter().flatten().map(|(key, _)| key);
                return keys
                    .filter(|key| !is_valid(key))
                    .map(|key| Cause::invalid(at, &json!(key), why))
                    .collect();
            }
            _ => return Vec::new(),
        };

        vec![Cause::invalid(at, value, &why)]
    }
}
