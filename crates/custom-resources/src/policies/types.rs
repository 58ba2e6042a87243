//! Checks the types of a policy's expressions: without the objects' schemas when it is written, and with them for
//! the warnings in its status.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::Cause;
use api::kinds::Kind;
use api::schema::{Schema, Shape};
use api::typed::Namespace;
use serde_json::{Map, Value, json};

use super::expressions::{Expression, Expressions, MAX_CAUSES, Role};
use crate::rules::checker;
use crate::rules::types::{Sizes, Ty};
use crate::schema::node::Node;

/// The schema of one version of a kind.
pub struct KindSchema {
    kind: &'static Kind,
    root: Node,
}

impl KindSchema {
    pub fn builtin(kind: &'static Kind) -> KindSchema {
        KindSchema { kind, root: Node::root(&open_api_of_type(kind.type_name)) }
    }

    /// Unlike a definition's own rules, a policy sees all of the metadata.
    pub fn custom(kind: &'static Kind, open_api: &Value) -> KindSchema {
        let mut properties = open_api["properties"].as_object().cloned().unwrap_or_default();
        properties.insert("metadata".into(), open_api_of_type("meta.v1.ObjectMeta"));

        KindSchema { kind, root: Node::root(&json!({"type": "object", "properties": properties})) }
    }
}

/// An entry of `status.typeChecking.expressionWarnings`.
#[derive(Debug, PartialEq, Eq)]
pub struct TypeWarning {
    pub field: String,
    pub text: String,
}

pub fn check_without_schema(expressions: &Expressions) -> Vec<Cause> {
    let mistakes = find_mistakes(expressions, Ty::DYN, Ty::DYN);

    mistakes.iter().take(MAX_CAUSES).map(|(expression, why)| expression.invalid(why)).collect()
}

pub fn warnings(
    expressions: &Expressions,
    kinds: &[KindSchema],
    params: Option<&KindSchema>,
) -> Vec<TypeWarning> {
    let mut lines = BTreeMap::<(usize, String), Vec<String>>::new();

    for KindSchema { kind, root } in kinds {
        let params = params.map_or(Ty::DYN, |params| Ty::Object(&params.root));
        for (expression, why) in find_mistakes(expressions, Ty::Object(root), params) {
            if matches!(expression.role, Role::Validation | Role::Message) {
                let place = (expression.index, expression.role.field(expression.index));
                let line = format!("{}/{}, Kind={}: ERROR: {why}\n", kind.group, kind.version, kind.kind);
                lines.entry(place).or_default().push(line);
            }
        }
    }

    let to_warning =
        |((_, field), lines): ((usize, String), Vec<String>)| TypeWarning { field, text: lines.concat() };
    lines.into_iter().take(MAX_CAUSES).map(to_warning).collect()
}

fn find_mistakes<'e, 'a>(
    expressions: &'e Expressions,
    object: Ty<'a>,
    params: Ty<'a>,
) -> Vec<(&'e Expression, String)> {
    static REQUEST: LazyLock<Node> = LazyLock::new(|| Node::root(&open_api_of_request()));
    static NAMESPACE: LazyLock<Node> = LazyLock::new(|| KindSchema::builtin(Namespace::KIND).root);

    let variables = [
        object.clone(),
        object,
        Ty::Object(&REQUEST),
        Ty::Object(&NAMESPACE),
        params,
        Ty::Named("Authorizer"),
        Ty::Named("ResourceCheck"),
    ];
    let sizes = Sizes::default();
    let mut named = Vec::new();
    let mut mistakes = Vec::new();

    for expression in expressions.all() {
        let result = checker::type_of(&expression.program, &variables, &named, &sizes);
        if expression.role == Role::Variable {
            named.push(result.clone().unwrap_or(Ty::DYN));
        }

        if let Err(why) = result.and_then(|ty| check_result(expression.role, &ty)) {
            mistakes.push((expression, why));
        }
    }

    mistakes
}

/// A result whose type is not known yet is checked at run time.
fn check_result(role: Role, ty: &Ty) -> Result<(), String> {
    let expected = match (role, ty) {
        (Role::Variable, _)
        | (_, Ty::Dyn(_))
        | (Role::Condition | Role::Validation, Ty::Bool)
        | (Role::Message | Role::Annotation, Ty::String(_))
        | (Role::Annotation, Ty::Null) => return Ok(()),
        (Role::Condition | Role::Validation, _) => "bool",
        (Role::Message, _) => "string",
        (Role::Annotation, _) => "string or null",
    };

    Err(format!("it must evaluate to {expected}, not {ty}"))
}

fn open_api_of_request() -> Value {
    let text = json!({"type": "string"});
    let texts = json!({"type": "array", "items": text});
    let object = |properties: Value| json!({"type": "object", "properties": properties});

    let kind = object(json!({"group": text, "version": text, "kind": text}));
    let resource = object(json!({"group": text, "version": text, "resource": text}));
    let extra = json!({"type": "object", "additionalProperties": texts});
    let user = object(json!({"username": text, "uid": text, "groups": texts, "extra": extra}));

    object(json!({
        "kind": kind, "resource": resource, "subResource": text,
        "requestKind": kind, "requestResource": resource, "requestSubResource": text,
        "name": text, "namespace": text, "operation": text, "userInfo": user,
        "dryRun": {"type": "boolean"}, "options": open_api_of_shape(&Shape::Any),
    }))
}

fn open_api_of_type(name: &str) -> Value {
    let Some(schema_type) = Schema::get().lookup(name) else { return open_api_of_shape(&Shape::Any) };
    let fields = schema_type.fields.iter();
    let properties: Map<String, Value> =
        fields.map(|(name, field)| (name.clone(), open_api_of_shape(&field.shape))).collect();

    json!({"type": "object", "properties": properties})
}

fn open_api_of_shape(shape: &Shape) -> Value {
    match shape {
        Shape::String => json!({"type": "string"}),
        Shape::Int32 | Shape::Int64 => json!({"type": "integer"}),
        Shape::Number => json!({"type": "number"}),
        Shape::Bool => json!({"type": "boolean"}),
        Shape::Bytes => json!({"type": "string", "format": "byte"}),
        Shape::Time | Shape::MicroTime => json!({"type": "string", "format": "date-time"}),
        // The only schema whose type is `dyn`.
        Shape::Quantity | Shape::IntOrString | Shape::Any => json!({"x-kubernetes-int-or-string": true}),
        Shape::List(item) => json!({"type": "array", "items": open_api_of_shape(item)}),
        Shape::Map(value) => json!({"type": "object", "additionalProperties": open_api_of_shape(value)}),
        Shape::Type(name) => open_api_of_type(name),
    }
}
