//! The schema of all stored types, with the flags that control decoding, defaults and patches. It is parsed
//! once from the compiled-in files in `crates/api/schema`. The kinds are listed in [`crate::kinds`].

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

/// Shape of one value.
#[derive(Debug, Clone, PartialEq)]
pub enum Shape {
    String,
    Int32,
    Int64,
    Number,
    Bool,
    /// Base64 in JSON.
    Bytes,
    /// RFC 3339 with whole seconds.
    Time,
    /// RFC 3339 with microseconds.
    MicroTime,
    Quantity,
    IntOrString,
    /// Free-form JSON.
    Any,
    List(Box<Shape>),
    Map(Box<Shape>),
    /// A named type of the table.
    Type(String),
}

/// How strategic merge patch treats a list or map (Kubernetes API conventions, "patchStrategy").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PatchStrategy {
    pub merge: bool,
    pub retain_keys: bool,
    pub replace: bool,
}

/// How server-side apply identifies the items of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ListType {
    /// The list is owned and replaced as a whole.
    #[default]
    Atomic,
    /// By their values.
    Set,
    /// By the fields in [`Field::list_keys`].
    Map,
}

/// A field's protobuf number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Number {
    /// The enclosing message that JSON inlines, as [`Number::inlined`] identifies it; 0 if there is none.
    pub within: u32,
    pub number: u32,
    /// Zero is an explicit value and does not mean unset.
    pub is_zero_explicit: bool,
}

impl Number {
    /// Identifies the inlined message that is the field `number` of the message `within`.
    pub fn inlined(within: u32, number: u32) -> Option<u32> {
        const BASE: u32 = 1000;

        if number >= BASE {
            return None;
        }
        within.checked_mul(BASE)?.checked_add(number)
    }
}

/// One field of a type.
#[derive(Debug, Clone)]
pub struct Field {
    pub name: String,
    pub shape: Shape,
    /// `None` for skein's own kinds, which have no protobuf encoding.
    pub number: Option<Number>,
    pub required: bool,
    pub patch: PatchStrategy,
    /// Key by which elements of a merged list match.
    pub merge_key: Option<String>,
    pub list_type: ListType,
    pub list_keys: Vec<String>,
    /// Whether a map or struct is owned as a whole. Overrides [`Type::is_atomic`].
    pub is_atomic: Option<bool>,
    pub default: Option<Value>,
    /// The field has no effect. The value is its neutral one.
    pub ignored: Option<String>,
    /// A pod that uses the field cannot start.
    pub is_unsupported: bool,
}

/// One type: its fields by JSON name.
#[derive(Debug, Clone, Default)]
pub struct Type {
    pub fields: BTreeMap<String, Field>,
    /// Server-side apply treats it as one value.
    pub is_atomic: bool,
}

/// All types by name (`core.v1.Pod`).
#[derive(Debug, Default)]
pub struct Schema {
    types: BTreeMap<String, Type>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let mut schema = Schema::default();
    for text in [include_str!("../schema/kubernetes-v1.35.schema"), include_str!("../schema/skein-v1.schema")]
    {
        // The files are compiled in and a test parses them, so user input cannot cause this panic.
        schema.parse(text).expect("the compiled-in schema files parse");
    }

    schema
});

/// A mistake in a schema file, with its line.
#[derive(Debug, thiserror::Error, PartialEq)]
#[error("schema line {line}: {problem}")]
pub struct SchemaError {
    pub line: usize,
    pub problem: String,
}

impl Schema {
    /// The schema that is compiled into this binary.
    pub fn get() -> &'static Schema {
        &SCHEMA
    }

    pub fn lookup(&self, name: &str) -> Option<&Type> {
        self.types.get(name)
    }

    /// The named type that a shape refers to, if any.
    pub fn of(&self, shape: &Shape) -> Option<&Type> {
        match shape {
            Shape::Type(name) => self.types.get(name),
            _ => None,
        }
    }

    pub fn types(&self) -> impl Iterator<Item = (&String, &Type)> {
        self.types.iter()
    }

    fn parse(&mut self, text: &str) -> Result<(), SchemaError> {
        let mut current: Option<String> = None;
        for (number, line) in text.lines().enumerate() {
            let fail = |problem: String| SchemaError { line: number + 1, problem };
            if line.trim().is_empty() || line.starts_with('#') {
                continue;
            }

            let Some(field) = line.strip_prefix("  ") else {
                let name = line.trim_end_matches(" map=atomic");
                self.types.insert(name.to_string(), Type { is_atomic: name != line, ..Type::default() });
                current = Some(name.to_string());
                continue;
            };

            let name = current.as_ref().ok_or_else(|| fail("field before any type".into()))?;
            let field = parse_field(field).map_err(fail)?;
            if let Some(schema_type) = self.types.get_mut(name) {
                schema_type.fields.insert(field.name.clone(), field);
            }
        }

        Ok(())
    }
}

fn parse_field(line: &str) -> Result<Field, String> {
    let (line, default) = match line.split_once(" default=") {
        Some((head, text)) => {
            (head, Some(serde_json::from_str(text).map_err(|e| format!("default {text}: {e}"))?))
        }
        None => (line, None),
    };

    let mut words = line.split_whitespace();
    let (Some(name), Some(shape)) = (words.next(), words.next()) else {
        return Err(format!("field needs a name and a type: {line}"));
    };

    let mut field = Field {
        name: name.to_string(),
        shape: parse_shape(shape),
        number: None,
        required: false,
        patch: PatchStrategy::default(),
        merge_key: None,
        list_type: ListType::Atomic,
        list_keys: Vec::new(),
        is_atomic: None,
        default,
        ignored: None,
        is_unsupported: false,
    };

    for flag in words {
        if let Some(number) = flag.strip_prefix('#') {
            field.number = Some(parse_number(number).ok_or_else(|| format!("{flag} is not a number"))?);
            continue;
        }

        match flag.split_once('=') {
            None if flag == "required" => field.required = true,
            None if flag == "idle" => field.ignored = Some(String::new()),
            Some(("idle", neutral)) => field.ignored = Some(neutral.to_string()),
            None if flag == "barred" => (field.ignored, field.is_unsupported) = (Some(String::new()), true),
            Some(("barred", neutral)) => {
                (field.ignored, field.is_unsupported) = (Some(neutral.to_string()), true)
            }
            Some(("patch", value)) => {
                field.patch.merge = value.split(',').any(|word| word == "merge");
                field.patch.replace = value == "replace";
                field.patch.retain_keys = value.split(',').any(|word| word == "retainKeys");
            }
            Some(("key", value)) => field.merge_key = Some(value.to_string()),
            Some(("list", "atomic")) => field.list_type = ListType::Atomic,
            Some(("list", "set")) => field.list_type = ListType::Set,
            Some(("list", "map")) => field.list_type = ListType::Map,
            Some(("keys", names)) => field.list_keys = names.split(',').map(String::from).collect(),
            Some(("map", value @ ("atomic" | "granular"))) => field.is_atomic = Some(value == "atomic"),
            _ => return Err(format!("unknown flag {flag}")),
        }
    }

    Ok(field)
}

/// `5`, `2.5`, `2.2.5` or `5?`.
fn parse_number(text: &str) -> Option<Number> {
    let digits = text.strip_suffix('?');
    let (path, number) = digits.unwrap_or(text).rsplit_once('.').unwrap_or(("0", digits.unwrap_or(text)));
    Some(Number {
        within: path.split('.').try_fold(0, |within, part| Number::inlined(within, part.parse().ok()?))?,
        number: number.parse().ok()?,
        is_zero_explicit: digits.is_some(),
    })
}

fn parse_shape(word: &str) -> Shape {
    let inner = |open, close| word.strip_prefix(open).and_then(|rest: &str| rest.strip_suffix(close));
    if let Some(item) = inner('[', ']') {
        return Shape::List(Box::new(parse_shape(item)));
    }
    if let Some(item) = inner('{', '}') {
        return Shape::Map(Box::new(parse_shape(item)));
    }

    match word {
        "string" => Shape::String,
        "int32" => Shape::Int32,
        "int64" => Shape::Int64,
        "number" => Shape::Number,
        "bool" => Shape::Bool,
        "bytes" => Shape::Bytes,
        "time" => Shape::Time,
        "microtime" => Shape::MicroTime,
        "quantity" => Shape::Quantity,
        "intorstring" => Shape::IntOrString,
        "any" => Shape::Any,
        name => Shape::Type(name.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::kinds::KINDS;

    fn collect_type_names<'a>(shape: &'a Shape, names: &mut Vec<&'a str>) {
        match shape {
            Shape::Type(name) => names.push(name),
            Shape::List(item) | Shape::Map(item) => collect_type_names(item, names),
            _ => {}
        }
    }

    #[test]
    fn every_named_type_exists() {
        for (owner, schema_type) in Schema::get().types() {
            for field in schema_type.fields.values() {
                let mut names = Vec::new();
                collect_type_names(&field.shape, &mut names);
                for name in names {
                    assert!(Schema::get().lookup(name).is_some(), "{owner}.{}: no type {name}", field.name);
                }
            }
        }
    }

    #[test]
    fn merge_keys_are_fields_of_the_element() {
        let schema = Schema::get();
        for (owner, schema_type) in schema.types() {
            for field in schema_type.fields.values() {
                let (Some(key), Shape::List(item)) = (&field.merge_key, &field.shape) else { continue };
                let element = schema.of(item).unwrap();
                assert!(element.fields.contains_key(key), "{owner}.{}: no key {key}", field.name);
            }
        }
    }

    #[test]
    fn containers_merge_by_name() {
        let field = &Schema::get().lookup("core.v1.PodSpec").unwrap().fields["containers"];
        assert!(field.required && field.patch.merge);
        assert_eq!(field.merge_key.as_deref(), Some("name"));
    }

    /// `apiVersion` and `kind` are encoded outside the message.
    #[test]
    fn every_field_of_a_kubernetes_kind_has_a_unique_protobuf_number() {
        let rows = KINDS.iter().filter(|row| !["skein.dev", "cert-manager.io"].contains(&row.group));
        let mut names: Vec<&str> = rows.map(|row| row.type_name).collect();
        names.extend([
            "autoscaling.v1.HorizontalPodAutoscaler",
            "autoscaling.v1.Scale",
            "meta.v1.DeleteOptions",
            "policy.v1.Eviction",
        ]);

        let top_level_types = names.clone();
        let mut seen = BTreeSet::new();
        while let Some(name) = names.pop() {
            if !seen.insert(name) {
                continue;
            }

            let fields = &Schema::get().lookup(name).unwrap().fields;
            let mut numbers = BTreeSet::new();
            for field in fields.values() {
                collect_type_names(&field.shape, &mut names);
                if top_level_types.contains(&name) && ["apiVersion", "kind"].contains(&field.name.as_str()) {
                    continue;
                }

                let number = field.number.unwrap_or_else(|| panic!("{name}.{} has no number", field.name));
                let is_unique = numbers.insert((number.within, number.number));
                assert!(is_unique, "{name}.{}: another field has its number", field.name);
            }

            let inlined_fields = numbers.iter().filter(|(within, _)| *within > 0);
            assert!(inlined_fields.clone().all(|(within, _)| !numbers.contains(&(0, *within))), "{name}");
        }

        assert!(seen.len() > 100);
    }

    #[test]
    fn an_unknown_flag_is_reported_with_its_line() {
        let error = Schema::default().parse("a.B\n  c string shiny\n").unwrap_err();
        assert_eq!(error, SchemaError { line: 2, problem: "unknown flag shiny".into() });
    }
}
