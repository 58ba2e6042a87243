//! The compiled form of a schema. Most nodes have only a type, so everything else is in a list of keywords.

use std::sync::LazyLock;

use serde_json::{Value, json};

use super::formats::Format;
use super::pattern::Pattern;
use crate::rules::syntax::Expression;

/// How deeply schemas may nest.
pub const MAX_DEPTH: usize = 64;

/// The fields that every resource has, whatever its schema says.
pub const RESOURCE_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Type {
    #[default]
    Any,
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
    IntOrString,
}

#[derive(Default)]
pub struct Node {
    pub of_type: Type,
    pub format: Option<Format>,
    pub nullable: bool,
    pub preserves_unknown: bool,
    /// The root, or an embedded resource.
    pub is_resource: bool,
    /// Whether this node or one below it has a default.
    pub has_defaults: bool,
    /// Whether this node or one below it has rules.
    pub has_rules: bool,
    /// Sorted by name.
    pub properties: Box<[(Box<str>, Node)]>,
    pub keywords: Box<[Keyword]>,
}

pub enum Keyword {
    Items(Box<Node>),
    Additional(Box<Node>),
    /// `additionalProperties: false`
    Closed,
    /// The value, and its size as JSON.
    Default(Box<Value>, usize),
    /// The indexes of the properties that have a default.
    Defaulted(Box<[usize]>),
    Required(Box<[Box<str>]>),
    Enum(Box<[Value]>),
    Minimum {
        limit: f64,
        exclusive: bool,
    },
    Maximum {
        limit: f64,
        exclusive: bool,
    },
    MultipleOf(f64),
    AtLeast(Count, u64),
    AtMost(Count, u64),
    Pattern(Pattern),
    AllOf(Box<[Node]>),
    AnyOf(Box<[Node]>),
    OneOf(Box<[Node]>),
    Not(Box<Node>),
    ListSet,
    ListMap(Box<[Box<str>]>),
    Rules(Box<[Rule]>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Count {
    Characters,
    Items,
    Properties,
}

/// An entry of `x-kubernetes-validations`. Absent texts are empty.
pub struct Rule {
    pub expression: Expression,
    pub message_expression: Option<Expression>,
    pub message: Box<str>,
    pub reason: Box<str>,
    pub field_path: Box<str>,
    pub optional_old_self: Option<bool>,
}

macro_rules! find {
    ($node:expr, $keyword:pat $(if $guard:expr)? => $found:expr) => {
        $node.keywords.iter().find_map(|keyword| match keyword {
            $keyword $(if $guard)? => Some($found),
            _ => None,
        })
    };
}

impl Node {
    pub fn root(open_api: &Value) -> Node {
        Node { is_resource: true, ..Node::compile(open_api, 0) }
    }

    /// The schema that allows any value and declares no fields.
    pub fn any() -> &'static Node {
        static ANY: LazyLock<Node> = LazyLock::new(Node::unconstrained);
        &ANY
    }

    fn unconstrained() -> Node {
        Node { nullable: true, ..Node::default() }
    }

    fn compile(schema: &Value, depth: usize) -> Node {
        if depth > MAX_DEPTH {
            return Node { preserves_unknown: true, ..Node::unconstrained() };
        }

        let declared_properties = schema["properties"].as_object().into_iter().flatten();
        let mut properties = Vec::with_capacity(declared_properties.size_hint().0);
        properties.extend(
            declared_properties.map(|(name, child)| (Box::from(&**name), Node::compile(child, depth + 1))),
        );
        properties.sort_by(|a: &(Box<str>, Node), b| a.0.cmp(&b.0));

        let mut keywords = value_keywords(schema);
        keywords.extend(nested_keywords(schema, depth + 1));

        let defaulted_indexes =
            properties.iter().enumerate().filter(|(_, (_, child))| child.default_value().is_some());
        let defaulted_indexes: Box<[usize]> = defaulted_indexes.map(|(index, _)| index).collect();
        if !defaulted_indexes.is_empty() {
            keywords.push(Keyword::Defaulted(defaulted_indexes));
        }

        let mut node = Node {
            of_type: type_of(schema),
            format: schema["format"].as_str().and_then(Format::named),
            nullable: schema["nullable"] == true,
            preserves_unknown: schema["x-kubernetes-preserve-unknown-fields"] == true,
            is_resource: schema["x-kubernetes-embedded-resource"] == true,
            properties: properties.into(),
            keywords: keywords.into(),
            ..Node::default()
        };

        node.has_defaults = node.default_value().is_some() || node.children().any(|child| child.has_defaults);
        node.has_rules = !node.rules().is_empty() || node.children().any(|child| child.has_rules);
        node
    }

    fn children(&self) -> impl Iterator<Item = &Node> {
        self.properties.iter().map(|(_, child)| child).chain(self.items()).chain(self.additional())
    }

    pub fn property(&self, name: &str) -> Option<&Node> {
        let index =
            self.properties.binary_search_by(|(property_name, _)| (**property_name).cmp(name)).ok()?;
        Some(&self.properties[index].1)
    }

    /// The schema of a property or map entry.
    pub fn child(&self, name: &str) -> Option<&Node> {
        self.property(name).or_else(|| self.additional())
    }

    pub fn items(&self) -> Option<&Node> {
        find!(self, Keyword::Items(items) => &**items)
    }

    pub fn additional(&self) -> Option<&Node> {
        find!(self, Keyword::Additional(values) => &**values)
    }

    /// The schema of the values, if rules see this object as a map.
    pub fn map_values(&self) -> Option<&Node> {
        self.additional().filter(|values| values.of_type != Type::Any)
    }

    /// Whether rules see this object as one with declared fields. One without a schema is a map.
    pub fn is_struct(&self) -> bool {
        self.of_type != Type::Any && self.map_values().is_none()
    }

    /// The schema of a field as rules see it. Of a resource's metadata, they see only the names.
    pub fn rule_field(&self, name: &str) -> Option<&Node> {
        static RESOURCE: LazyLock<Node> = LazyLock::new(|| {
            let text = json!({"type": "string"});
            let metadata = json!({"type": "object", "properties": {"name": text, "generateName": text}});
            Node::compile(&json!({"properties": {"apiVersion": text, "kind": text, "metadata": metadata}}), 0)
        });

        let declared_field = self.property(name);
        if !self.is_resource {
            return declared_field;
        }

        let has_names =
            |node: &&Node| ["name", "generateName"].iter().all(|name| node.property(name).is_some());
        declared_field
            .filter(|node| name != "metadata" || has_names(node))
            .or_else(|| RESOURCE.property(name))
    }

    pub fn default_value(&self) -> Option<(&Value, usize)> {
        find!(self, Keyword::Default(value, bytes) => (&**value, *bytes))
    }

    pub fn defaulted_properties(&self) -> impl Iterator<Item = &(Box<str>, Node)> {
        let indexes = find!(self, Keyword::Defaulted(indexes) => &**indexes).unwrap_or_default();
        indexes.iter().map(|index| &self.properties[*index])
    }

    pub fn required(&self) -> &[Box<str>] {
        find!(self, Keyword::Required(names) => &**names).unwrap_or_default()
    }

    pub fn allowed_values(&self) -> Option<&[Value]> {
        find!(self, Keyword::Enum(values) => &**values)
    }

    pub fn max_count(&self, count: Count) -> Option<u64> {
        find!(self, Keyword::AtMost(counted, limit) if *counted == count => *limit)
    }

    pub fn is_set(&self) -> bool {
        find!(self, Keyword::ListSet => ()).is_some()
    }

    pub fn map_keys(&self) -> Option<&[Box<str>]> {
        find!(self, Keyword::ListMap(keys) => &**keys)
    }

    pub fn rules(&self) -> &[Rule] {
        find!(self, Keyword::Rules(rules) => &**rules).unwrap_or_default()
    }

    /// What identifies an item of this list, if it is a set or a map.
    pub fn identity(&self, item: &Value) -> Option<String> {
        match (self.map_keys(), item) {
            (Some(keys), Value::Object(fields)) => {
                let values =
                    keys.iter().map(|key| fields.get(&**key).map(Value::to_string).unwrap_or_default());
                Some(values.collect::<Vec<_>>().join(", "))
            }
            _ => self.is_set().then(|| item.to_string()),
        }
    }
}

fn type_of(schema: &Value) -> Type {
    match schema["type"].as_str() {
        _ if schema["x-kubernetes-int-or-string"] == true => Type::IntOrString,
        Some("object") => Type::Object,
        Some("array") => Type::Array,
        Some("string") => Type::String,
        Some("integer") => Type::Integer,
        Some("number") => Type::Number,
        Some("boolean") => Type::Boolean,
        _ => Type::Any,
    }
}

/// The items of a list. Anything else has none.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The text of a string. Anything else is empty.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The value of an integer, which JSON may also write as `3.0`.
pub fn integer(value: &Value) -> Option<i64> {
    // Up to about 2^53, a float holds every integer exactly.
    let whole = || value.as_f64().filter(|float| float.fract() == 0.0 && float.abs() < 9.007e15);
    value.as_i64().or_else(|| whole().map(|float| float as i64))
}

/// The keywords that contain no schemas. Lengths precede the pattern, which is the order of validation.
fn value_keywords(schema: &Value) -> Vec<Keyword> {
    let names = |keyword: &str| list(&schema[keyword]).iter().map(|name| text(name).into()).collect();
    let has_items = |keyword: &str| !list(&schema[keyword]).is_empty();
    let count = |keyword: &str| integer(&schema[keyword]).map(|limit| limit.max(0) as u64);

    let mut keywords = Vec::new();
    for (counted, max_keyword, min_keyword) in [
        (Count::Characters, "maxLength", "minLength"),
        (Count::Items, "maxItems", "minItems"),
        (Count::Properties, "maxProperties", "minProperties"),
    ] {
        keywords.extend(count(max_keyword).map(|limit| Keyword::AtMost(counted, limit)));
        keywords.extend(count(min_keyword).map(|limit| Keyword::AtLeast(counted, limit)));
    }

    let default = &schema["default"];
    let rules = "x-kubernetes-validations";
    let is_min_exclusive = schema["exclusiveMinimum"] == true;
    let is_max_exclusive = schema["exclusiveMaximum"] == true;
    let optional_keywords = [
        schema["pattern"].as_str().map(|source| Keyword::Pattern(Pattern::new(source))),
        schema["multipleOf"].as_f64().map(Keyword::MultipleOf),
        schema["minimum"].as_f64().map(|limit| Keyword::Minimum { limit, exclusive: is_min_exclusive }),
        schema["maximum"].as_f64().map(|limit| Keyword::Maximum { limit, exclusive: is_max_exclusive }),
        has_items("enum").then(|| Keyword::Enum(list(&schema["enum"]).into())),
        has_items("required").then(|| Keyword::Required(names("required"))),
        has_items(rules).then(|| Keyword::Rules(list(&schema[rules]).iter().map(rule).collect())),
        (!default.is_null()).then(|| Keyword::Default(Box::new(default.clone()), default.to_string().len())),
        (schema["additionalProperties"] == false).then_some(Keyword::Closed),
        match text(&schema["x-kubernetes-list-type"]) {
            "set" => Some(Keyword::ListSet),
            "map" => Some(Keyword::ListMap(names("x-kubernetes-list-map-keys"))),
            _ => None,
        },
    ];

    keywords.extend(optional_keywords.into_iter().flatten());
    keywords
}

fn nested_keywords(schema: &Value, depth: usize) -> impl Iterator<Item = Keyword> {
    let compile_child =
        |keyword: &str| schema[keyword].is_object().then(|| Box::new(Node::compile(&schema[keyword], depth)));
    let compile_branches = |keyword: &str| {
        let branches = list(&schema[keyword]);
        (!branches.is_empty()).then(|| branches.iter().map(|branch| Node::compile(branch, depth)).collect())
    };
    let untyped = || schema["additionalProperties"].is_boolean().then(|| Box::new(Node::unconstrained()));

    let keywords = [
        compile_child("items").map(Keyword::Items),
        compile_child("additionalProperties").or_else(untyped).map(Keyword::Additional),
        compile_branches("anyOf").map(Keyword::AnyOf),
        compile_branches("oneOf").map(Keyword::OneOf),
        compile_branches("allOf").map(Keyword::AllOf),
        compile_child("not").map(Keyword::Not),
    ];

    keywords.into_iter().flatten()
}

fn rule(rule: &Value) -> Rule {
    let message_expression = Some(text(&rule["messageExpression"])).filter(|source| !source.is_empty());
    Rule {
        expression: Expression::new(text(&rule["rule"])),
        message_expression: message_expression.map(Expression::new),
        message: text(&rule["message"]).trim().into(),
        reason: text(&rule["reason"]).into(),
        field_path: text(&rule["fieldPath"]).into(),
        optional_old_self: rule["optionalOldSelf"].as_bool(),
    }
}
