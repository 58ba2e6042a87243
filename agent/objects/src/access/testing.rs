//! Roles and bindings for unit tests, also those of other crates. Not for production code.
#![allow(clippy::unwrap_used, reason = "only tests call it")]

use api::kinds::Kind;
use api::typed::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use api::{Object, keys};
use raft_store::View;
use serde_json::{Value, json};

use super::policy::Policy;

pub fn object(kind: &Kind, namespace: &str, name: &str, mut fields: Value) -> Object {
    fields["kind"] = json!(kind.kind);
    fields["metadata"]["name"] = json!(name);
    fields["metadata"]["namespace"] = json!(namespace);
    Object(fields)
}

pub fn role(namespace: &str, name: &str, verbs: &[&str], group: &str, resource: &str) -> Object {
    let kind = if namespace.is_empty() { ClusterRole::KIND } else { Role::KIND };
    object(
        kind,
        namespace,
        name,
        json!({"rules": [{"verbs": verbs, "apiGroups": [group], "resources": [resource]}]}),
    )
}

pub fn binding(namespace: &str, role: (&str, &str), subject: (&str, &str)) -> Object {
    let kind = if namespace.is_empty() { ClusterRoleBinding::KIND } else { RoleBinding::KIND };
    let fields = json!({"roleRef": {"kind": role.0, "name": role.1}, "subjects": [{"kind": subject.0, "name": subject.1}]});
    object(kind, namespace, &format!("{}-{}", role.1, subject.1), fields)
}

pub fn view(objects: &[Object]) -> View {
    let key = |object: &Object| {
        keys::object(Kind::by_name(object.kind()).unwrap(), object.namespace(), object.name())
    };
    agent_cluster::testing::view(
        &objects.iter().map(|object| (key(object), object.to_vec())).collect::<Vec<_>>(),
    )
}

pub fn policy(objects: &[Object]) -> Policy {
    let mut policy = Policy::default();
    policy.follow(&view(objects));
    policy
}
