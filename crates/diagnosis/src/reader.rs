//! Reads from a [`Source`] with the caller's rights, and reads nothing twice.

use std::any::{Any, TypeId};
use std::cell::{OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use api::balancer::Range;
use api::skein_v1::DeliveryFailure;
use api::typed::{
    AnyObject, Condition, ConditionStatus, CustomResourceDefinition, Event, NetworkPolicy, Node, Pod, Secret,
};
use api::{Kind, Object, keys};
use ingress::Outcomes;
use jiff::Timestamp;

use crate::source::{Certificate, ClusterFacts, Direction, Peer, Port, Separation, Source};
use crate::summary::Index;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    Missing,
    /// The caller does not learn whether it exists.
    Forbidden,
}

/// An event about an object.
pub struct Recorded {
    pub reason: String,
    pub message: String,
    pub is_warning: bool,
    pub time: Option<Timestamp>,
}

type Memos = BTreeMap<(TypeId, String), Rc<dyn Any>>;

pub struct Reader<'a> {
    source: &'a dyn Source,
    now: Timestamp,
    changed_during_backup: OnceCell<Vec<String>>,
    removed_images: OnceCell<BTreeMap<String, String>>,
    memos: RefCell<Memos>,
    unready_nodes: OnceCell<BTreeSet<String>>,
    cluster: OnceCell<Option<ClusterFacts>>,
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn Source, now: Timestamp) -> Reader<'a> {
        Reader {
            source,
            now,
            changed_during_backup: OnceCell::new(),
            removed_images: OnceCell::new(),
            memos: RefCell::default(),
            unready_nodes: OnceCell::new(),
            cluster: OnceCell::new(),
        }
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Whether no quorum has confirmed the state.
    pub fn is_stale(&self) -> bool {
        self.source.unreachable_nodes().is_some()
    }

    /// For a Node that the caller has read. Always false with a quorum, where the leader decides that.
    pub fn is_unreachable(&self, node: &Object) -> bool {
        self.source.unreachable_nodes().is_some_and(|names| names.iter().any(|name| name == node.name()))
    }

    pub fn may_quote_output(&self) -> bool {
        self.source.may_quote_output()
    }

    /// `None` if the caller may not read the cluster's status.
    pub fn cluster(&self) -> Option<&ClusterFacts> {
        let read = || self.source.allows_cluster("status").then(|| self.source.cluster());
        self.cluster.get_or_init(read).as_ref()
    }

    /// `None` if the caller may not list the receivers.
    pub fn failing_receivers(&self) -> Option<Vec<(String, DeliveryFailure)>> {
        self.source.allows_cluster("notifications").then(|| self.source.failing_receivers())
    }

    /// Whoever has read a claim may know this.
    pub fn has_changed_during_backup(&self, claim: &Object) -> bool {
        let claims = self.changed_during_backup.get_or_init(|| self.source.changed_during_backup());
        claims.contains(&format!("{}/{}", claim.namespace(), claim.name()))
    }

    /// For a name in a workload that the caller has read.
    pub fn id_of_removed_image(&self, name: &str) -> Option<&str> {
        self.removed_images.get_or_init(|| self.source.removed_images()).get(name).map(String::as_str)
    }

    /// `None` also if the caller may not read the Secret.
    pub fn certificate(&self, namespace: &str, secret: &str) -> Option<Arc<Certificate>> {
        if !self.may_get(Secret::KIND, namespace, secret) {
            return None;
        }

        self.source.certificate(namespace, secret)
    }

    /// For an Ingress or a route that the caller has read.
    pub fn proxy_outcomes(&self, route: &Object) -> Vec<Outcomes> {
        self.source.proxy_outcomes(route)
    }

    /// For a pool that the caller has read.
    pub fn is_outside_node_networks(&self, range: &Range) -> bool {
        self.source.is_outside_node_networks(range)
    }

    /// Empty if the caller may not list events.
    pub fn warning_events(&self, namespace: &str) -> Vec<Object> {
        if self.may_list(Event::KIND, namespace) { self.source.warning_events(namespace) } else { Vec::new() }
    }

    /// Whether a time is known, and less than this many seconds ago.
    pub fn is_within(&self, seconds: i64, time: Option<Timestamp>) -> bool {
        time.is_some_and(|time| self.now.duration_since(time).as_secs() < seconds)
    }

    /// Computes a value once for each type and key.
    pub fn memo<T: 'static>(&self, key: String, compute: impl FnOnce() -> T) -> Rc<T> {
        let key = (TypeId::of::<T>(), key);
        let known = self.memos.borrow().get(&key).cloned();
        if let Some(Ok(value)) = known.map(Rc::downcast) {
            return value;
        }

        let value = Rc::new(compute());
        self.memos.borrow_mut().insert(key, value.clone());
        value
    }

    /// The kinds that the caller may list, and that have an object in a namespace.
    pub fn kinds(&self, namespace: &str) -> Vec<&'static Kind> {
        self.source.kinds(namespace).into_iter().filter(|kind| self.may_list(kind, namespace)).collect()
    }

    /// Whether a definition has replaced a built-in kind. Discovery tells that to everyone.
    pub fn is_taken_over(&self, kind: &Kind) -> bool {
        self.source.exists(CustomResourceDefinition::KIND, "", &format!("{}.{}", kind.plural, kind.group))
    }

    /// Frees what has been read.
    pub fn forget(&self) {
        self.memos.borrow_mut().clear();
    }

    pub fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Rc<Object>, Unreadable> {
        assert!(kind != Secret::KIND, "the content of a Secret is never read");
        let namespace = scope(kind, namespace);
        if !self.may_get(kind, namespace, name) {
            return Err(Unreadable::Forbidden);
        }

        let read = || self.source.get(kind, namespace, name).map(Rc::new);
        Option::clone(&self.memo(keys::object(kind, namespace, name), read)).ok_or(Unreadable::Missing)
    }

    /// Whether the caller can know that an object does not exist.
    pub fn is_missing(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        let namespace = scope(kind, namespace);
        self.may_get(kind, namespace, name) && !self.source.exists(kind, namespace, name)
    }

    pub fn may_get(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        self.may_list(kind, namespace) || self.source.allows("get", kind, scope(kind, namespace), name)
    }

    pub fn may_list(&self, kind: &Kind, namespace: &str) -> bool {
        let namespace = scope(kind, namespace);
        *self.memo(keys::prefix(kind, Some(namespace)), || self.source.allows("list", kind, namespace, ""))
    }

    /// `None` if the caller may not list them.
    pub fn index(&self, kind: &Kind, namespace: &str) -> Option<Rc<Index>> {
        let namespace = scope(kind, namespace);
        let read = || Index::new(self.source.summaries(kind, namespace));

        self.may_list(kind, namespace).then(|| self.memo(keys::prefix(kind, Some(namespace)), read))
    }

    /// `None` if the caller may not list them. For kinds with many objects, use [`Reader::index`].
    pub fn list(&self, kind: &Kind, namespace: &str) -> Option<Rc<Vec<Object>>> {
        let namespace = scope(kind, namespace);
        let read = || self.source.list(kind, namespace, "");

        self.may_list(kind, namespace).then(|| self.memo(keys::prefix(kind, Some(namespace)), read))
    }

    /// The events of a namespaced object, the newest first. Empty if the caller may not list events.
    pub fn events(&self, object: &Object) -> Vec<Recorded> {
        if !self.may_list(Event::KIND, object.namespace()) {
            return Vec::new();
        }

        let mut stored = self.source.list(Event::KIND, object.namespace(), &format!("{}.", object.name()));

        // Times have whole seconds. Within one, the order of the writes decides.
        stored
            .sort_by_key(|event| Reverse(event.resource_version().and_then(|text| text.parse::<u64>().ok())));

        let own_events =
            stored.iter().map(Event::of).filter(|event| event.involved_object().uid() == object.uid());
        let mut events: Vec<Recorded> = own_events
            .map(|event| Recorded {
                reason: event.reason().into(),
                message: event.message().into(),
                is_warning: event.type_() == "Warning",
                time: event.last_timestamp().timestamp(),
            })
            .collect();

        events.sort_by_key(|event| Reverse(event.time));
        events
    }

    /// Whether the caller can know that a node is not ready.
    pub fn is_node_unready(&self, name: &str) -> bool {
        self.unready_nodes().contains(name)
    }

    /// Empty if the caller may not list Nodes.
    pub fn unready_nodes(&self) -> &BTreeSet<String> {
        let is_unready = |node: &&Object| {
            condition(node, "Ready", ConditionStatus::True).is_none() || self.is_unreachable(node)
        };

        self.unready_nodes.get_or_init(|| {
            let nodes = self.list(Node::KIND, "").unwrap_or_default();
            nodes.iter().filter(is_unready).map(|node| node.name().to_string()).collect()
        })
    }

    /// The locations of two machines that have run as a node. Whoever may read the Node may know them.
    pub fn duplicates(&self, node: &Object) -> Option<String> {
        self.source.duplicates(node)
    }

    /// The TCP addresses on which a pod that the caller has read listens, if they are known.
    pub fn listeners(&self, pod: &Object) -> Option<Vec<SocketAddr>> {
        let spec = Pod::of(pod).spec();
        // The sockets of the host's network are the node's, and another runtime may have a network stack of its own.
        if spec.host_network() || spec.runtime_class_name().is_some() {
            return None;
        }

        self.source.listeners(pod)
    }

    /// For a pod and a Service that the caller has read.
    pub fn separation(&self, pod: &Object, service: &Object, endpoints: &[Ipv4Addr]) -> Option<Separation> {
        self.source.separation(pod, service, endpoints)
    }

    /// `None` if the caller may not list the policies of the pod's namespace.
    pub fn blocking_policies(
        &self,
        pod: &Object,
        direction: Direction,
        peer: Peer<'_>,
        port: Port<'_>,
    ) -> Option<Vec<String>> {
        let is_allowed = self.may_list(NetworkPolicy::KIND, pod.namespace());
        is_allowed.then(|| self.source.blocking_policies(pod, direction, peer, port))
    }
}

/// A binding in a namespace must not count for a cluster-wide kind.
fn scope<'a>(kind: &Kind, namespace: &'a str) -> &'a str {
    if kind.namespaced { namespace } else { "" }
}

/// An object's condition of this type, if it has this status.
pub fn condition<'a>(object: &'a Object, name: &str, status: ConditionStatus<'_>) -> Option<Condition<'a>> {
    let mut conditions = AnyObject::of(object).status().conditions();
    conditions.find(|entry| entry.type_() == name && entry.status().as_str() == status.as_str())
}
