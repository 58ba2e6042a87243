//! Reads and writes the stored objects that the drivers, the user and the checks share.

use api::kinds::Kind;
use api::typed::Node;
use api::{Object, keys};
use control::fencing;
use raft_store::{Compare, Entry, Expect, Key, NodeId, Op, Revision, Transaction, View};

pub const NAMESPACE: &str = "default";
pub const MEMBER_PREFIX: &str = "m/";

pub fn node_name(id: NodeId) -> String {
    format!("node{}", id.0)
}

pub fn node_id(name: &str) -> NodeId {
    NodeId(name.strip_prefix("node").unwrap().parse().unwrap())
}

pub fn key(kind: &Kind, name: &str) -> String {
    keys::object(kind, if kind.namespaced { NAMESPACE } else { "" }, name)
}

pub fn node_key(id: NodeId) -> String {
    key(Node::KIND, &node_name(id))
}

pub fn decode(entry: &Entry) -> Object {
    Object::from_slice(entry.value()).unwrap()
}

pub fn get(view: &View, kind: &Kind, name: &str) -> Option<Object> {
    view.get(key(kind, name).as_bytes()).map(decode)
}

pub fn list(view: &View, kind: &Kind) -> Vec<Object> {
    view.prefix(keys::prefix(kind, None).as_bytes(), None).map(decode).collect()
}

pub fn members(view: &View) -> Vec<NodeId> {
    let name_of = |entry: &Entry| String::from_utf8_lossy(&entry.key()[MEMBER_PREFIX.len()..]).into_owned();
    view.prefix(MEMBER_PREFIX.as_bytes(), None).map(|entry| node_id(&name_of(entry))).collect()
}

/// What a pod must not share with a running one, if it is fenced: a StatefulSet's ordinal, or its Job.
pub fn fenced_identity(view: &View, pod: &Object) -> Option<String> {
    let identity = pod.label("job-name").unwrap_or(pod.name());
    fencing::is_exclusive(view, pod).then(|| identity.into())
}

pub fn put(key: &str, value: impl AsRef<[u8]>) -> Transaction {
    Transaction { compares: Vec::new(), ops: vec![Op::Put { key: Key::from(key), value: value.into() }] }
}

/// Replaces or deletes an object, unless it has changed since this revision.
pub fn replace(key: &str, revision: Revision, object: Option<&Object>) -> Transaction {
    let compare = Compare { key: Key::from(key), expect: Expect::ModRevision(revision) };
    let op = match object {
        Some(object) => Op::Put { key: Key::from(key), value: object.to_vec().into() },
        None => Op::Delete { key: Key::from(key) },
    };

    Transaction { compares: vec![compare], ops: vec![op] }
}
