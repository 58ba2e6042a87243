//! The structure of a kind as field ownership sees it: which values are atomic, and what identifies the items
//! of a list.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use serde_json::{Map, Value};

use crate::kinds::Kind;
use crate::schema::{self, ListType, Schema, Shape};

/// How the objects of a kind are merged and owned. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Topology(pub(super) Node);

#[derive(Debug, Clone)]
pub(super) enum Node {
    /// Owned and replaced as a whole.
    Atomic,
    /// Has no schema: maps are merged by key, and everything else is atomic.
    Untyped,
    Map(Arc<Fields>),
    List(Arc<Items>),
}

/// A struct, a map, or a struct that also allows unknown fields.
#[derive(Debug)]
pub(super) struct Fields {
    /// Sorted by name.
    pub declared: Box<[Field]>,
    /// The values of all other keys. `None` if there can be none.
    pub others: Option<Node>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub name: Box<str>,
    pub node: Node,
    pub presence: Presence,
}

/// Kubernetes compares built-in objects after a round trip through their Go types, which adds and drops fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    AsWritten,
    /// An empty or zero value is the same as none.
    UnlessZero,
    /// Exists whenever its parent does.
    Always,
}

/// A list whose items are owned separately.
#[derive(Debug)]
pub(super) struct Items {
    pub item: Node,
    /// The fields that identify an item, with their defaults. Empty for a set.
    keys: Box<[(Box<str>, Option<Value>)]>,
}

static UNTYPED: LazyLock<Fields> =
    LazyLock::new(|| Fields { declared: Box::default(), others: Some(Node::Untyped) });

static BUILT_IN: LazyLock<BTreeMap<&'static str, Node>> = LazyLock::new(|| {
    let mut nodes = BTreeMap::new();
    for (name, _) in Schema::get().types() {
        built_in_struct(name, &mut nodes);
    }
    nodes
});

impl Topology {
    /// The topology of a built-in kind. For a custom kind it describes only the metadata.
    pub fn of(kind: &Kind) -> Topology {
        match BUILT_IN.get(kind.type_name) {
            Some(node) => Topology(node.clone()),
            None => Topology::from_open_api(&Value::Null),
        }
    }

    /// The topology of one version of a CustomResourceDefinition, from its `openAPIV3Schema`.
    pub fn from_open_api(schema: &Value) -> Topology {
        Topology(open_api_object(schema, true))
    }

    /// Copies the explicit nulls of `written` into `decoded`, except those of unknown fields.
    pub fn restore_nulls(&self, written: &Value, decoded: &mut Value) {
        restore_nulls(&self.0, written, decoded);
    }
}

impl Node {
    /// The fields of a value that is merged by key.
    pub fn fields(&self) -> Option<&Fields> {
        match self {
            Node::Map(fields) => Some(fields),
            Node::Untyped => Some(&UNTYPED),
            Node::Atomic | Node::List(_) => None,
        }
    }
}

impl Fields {
    pub fn get(&self, name: &str) -> Option<&Field> {
        let position = self.declared.binary_search_by(|field| (*field.name).cmp(name));
        position.ok().map(|index| &self.declared[index])
    }

    pub fn node(&self, name: &str) -> &Node {
        self.get(name).map(|field| &field.node).or(self.others.as_ref()).unwrap_or(&Node::Atomic)
    }
}

impl Items {
    /// The FieldsV1 path element of an item.
    pub fn element(&self, item: &Value) -> String {
        if self.keys.is_empty() {
            return format!("v:{item}");
        }

        let key = self.keys.iter().filter_map(|(name, default)| {
            let value = item.get(&**name).filter(|value| !value.is_null()).or(default.as_ref())?;
            Some((name.to_string(), value.clone()))
        });

        format!("k:{}", Value::Object(key.collect()))
    }
}

fn restore_nulls(node: &Node, written: &Value, decoded: &mut Value) {
    match (node, written, decoded) {
        (Node::Map(fields), Value::Object(written), Value::Object(decoded)) => {
            for (name, value) in written {
                if let Some(decoded_value) = decoded.get_mut(name) {
                    restore_nulls(fields.node(name), value, decoded_value);
                } else if value.is_null() && (fields.others.is_some() || fields.get(name).is_some()) {
                    decoded.insert(name.clone(), Value::Null);
                }
            }
        }
        (Node::List(items), Value::Array(written), Value::Array(decoded)) => {
            for (value, decoded_value) in written.iter().zip(decoded) {
                restore_nulls(&items.item, value, decoded_value);
            }
        }
        _ => {}
    }
}

fn map_of(values: Node) -> Node {
    Node::Map(Arc::new(Fields { declared: Box::default(), others: Some(values) }))
}

fn set_node() -> Node {
    Node::List(Arc::new(Items { item: Node::Atomic, keys: Box::default() }))
}

/// A built-in type with separately owned fields, even if the type is atomic by default.
fn built_in_struct(name: &'static str, nodes: &mut BTreeMap<&'static str, Node>) -> Node {
    if let Some(node) = nodes.get(name) {
        return node.clone();
    }

    // A type that contains itself is atomic from there on.
    nodes.insert(name, Node::Atomic);

    let fields = Schema::get().lookup(name).into_iter().flat_map(|struct_type| struct_type.fields.values());
    let declared = fields.map(|field| built_in_field(field, nodes)).collect();
    let node = Node::Map(Arc::new(Fields { declared, others: None }));
    nodes.insert(name, node.clone());

    node
}

fn built_in_field(field: &'static schema::Field, nodes: &mut BTreeMap<&'static str, Node>) -> Field {
    let node = match (&field.shape, field.list_type) {
        (Shape::List(_), ListType::Set) => set_node(),
        (Shape::List(item), ListType::Map) => {
            let default = |key: &str| Schema::get().of(item)?.fields.get(key)?.default.clone();
            let keys = field.list_keys.iter().map(|key| (key.as_str().into(), default(key))).collect();
            Node::List(Arc::new(Items { item: built_in_value(item, None, nodes), keys }))
        }
        (shape, _) => built_in_value(shape, field.is_atomic, nodes),
    };

    let is_pointer = field.number.is_none_or(|number| number.is_zero_explicit);
    let presence = match (&field.shape, &node) {
        _ if is_pointer => Presence::AsWritten,
        (Shape::Type(_), _) => Presence::Always,
        (_, Node::List(_)) if field.required => Presence::Always,
        _ if field.required => Presence::AsWritten,
        _ => Presence::UnlessZero,
    };

    Field { name: field.name.as_str().into(), node, presence }
}

fn built_in_value(
    shape: &'static Shape,
    is_atomic: Option<bool>,
    nodes: &mut BTreeMap<&'static str, Node>,
) -> Node {
    match shape {
        _ if is_atomic.or(Schema::get().of(shape).map(|struct_type| struct_type.is_atomic)) == Some(true) => {
            Node::Atomic
        }
        Shape::Type(name) => built_in_struct(name, nodes),
        Shape::Map(values) => map_of(built_in_value(values, None, nodes)),
        _ => Node::Atomic,
    }
}

fn open_api_value(schema: &Value) -> Node {
    let is_resource = schema["x-kubernetes-embedded-resource"] == true;
    match schema["type"].as_str().unwrap_or("") {
        _ if schema["x-kubernetes-map-type"] == "atomic" => Node::Atomic,
        "" if schema["x-kubernetes-int-or-string"] == true => Node::Atomic,
        "" | "object" => open_api_object(schema, is_resource),
        "array" if schema["x-kubernetes-list-type"] == "set" => set_node(),
        "array" if schema["x-kubernetes-list-type"] == "map" => {
            let names = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
            let default = |name: &str| schema["items"]["properties"][name].get("default").cloned();
            let keys = names.filter_map(Value::as_str).map(|name| (name.into(), default(name))).collect();
            Node::List(Arc::new(Items { item: open_api_value(&schema["items"]), keys }))
        }
        _ => Node::Atomic,
    }
}

fn open_api_object(schema: &Value, is_resource: bool) -> Node {
    let properties = schema["properties"].as_object().filter(|properties| !properties.is_empty());
    let others = match &schema["additionalProperties"] {
        values @ Value::Object(_) => open_api_value(values),
        Value::Bool(true) => Node::Untyped,
        _ if properties.is_none() || schema["x-kubernetes-preserve-unknown-fields"] == true => Node::Untyped,
        _ => Node::Atomic,
    };

    let properties = properties.into_iter().flat_map(Map::iter);
    let mut nodes: BTreeMap<&str, Node> =
        properties.map(|(name, schema)| (name.as_str(), open_api_value(schema))).collect();
    if is_resource {
        nodes.extend(BUILT_IN.get("meta.v1.ObjectMeta").map(|node| ("metadata", node.clone())));
    }

    // Most fields are atomic, and need no entry if unknown fields are atomic too.
    nodes.retain(|_, node| !matches!((&*node, &others), (Node::Atomic, Node::Atomic)));

    let field = |(name, node): (&str, Node)| Field { name: name.into(), node, presence: Presence::AsWritten };
    match others {
        Node::Untyped if nodes.is_empty() => Node::Untyped,
        others => Node::Map(Arc::new(Fields {
            declared: nodes.into_iter().map(field).collect(),
            others: Some(others),
        })),
    }
}
