//! Answers the diagnosis core's questions from one view of the store.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use agent_cluster::store::object_cache::Key;
use agent_cluster::store::{self, read_unversioned};
use agent_members::members::duplicate_members;
use agent_network::network::networks::{NetworkChoice, Networks};
use agent_network::network::policies::verdicts::Verdicts;
use agent_objects::access::{Attributes, Caller};
use agent_objects::objects::guards::platform::ALL_NETWORKS;
use api::typed::{Namespace, Pod};
use api::{Kind, Object, keys};
use control::features;
use diagnosis::{Direction, Peer, Port, Separation, Source, Summary};
use parking_lot::Mutex;
use raft_store::{Revision, View};

use super::listeners::{Listeners, Wanted};

/// The summaries of one kind in one namespace, each with the revision that it was made from.
type Collection = BTreeMap<Key, (Revision, Arc<Summary>)>;

/// What earlier requests have decoded, by namespace and key prefix. An agent is one process.
static SUMMARIES: Mutex<BTreeMap<String, BTreeMap<String, Arc<Collection>>>> = Mutex::new(BTreeMap::new());

pub struct StoreSource<'a> {
    view: &'a View,
    caller: &'a Caller,
    listeners: Listeners,
    wanted: RefCell<Wanted>,
    verdicts: OnceCell<Verdicts<'a>>,
}

impl<'a> StoreSource<'a> {
    pub fn new(view: &'a View, caller: &'a Caller, listeners: Listeners) -> StoreSource<'a> {
        let exists = |name: &str| view.get(keys::object(Namespace::KIND, "", name).as_bytes()).is_some();
        SUMMARIES.lock().retain(|namespace, _| namespace.is_empty() || exists(namespace));

        StoreSource { view, caller, listeners, wanted: RefCell::default(), verdicts: OnceCell::new() }
    }

    /// The pods whose listeners were asked for, but not known.
    pub fn into_wanted(self) -> Wanted {
        self.wanted.into_inner()
    }

    fn is_platform_namespace(&self, name: &str) -> bool {
        let namespace = store::get(self.view, Namespace::KIND, "", name);
        self.view.version() >= features::PLATFORM_NAMESPACES
            && namespace.is_some_and(|namespace| namespace.annotation_is_true(ALL_NETWORKS))
    }
}

impl Source for StoreSource<'_> {
    fn allows(&self, verb: &str, kind: &Kind, namespace: &str, name: &str) -> bool {
        self.caller.may(&Attributes::kind(verb, kind).named(namespace, name))
    }

    fn exists(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        self.view.get(keys::object(kind, namespace, name).as_bytes()).is_some()
    }

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Object> {
        read_unversioned(self.view.get(keys::object(kind, namespace, name).as_bytes())?)
    }

    fn list(&self, kind: &Kind, namespace: &str, name_prefix: &str) -> Vec<Object> {
        let prefix = keys::object(kind, namespace, name_prefix);
        self.view.prefix(prefix.as_bytes(), None).filter_map(read_unversioned).collect()
    }

    fn summaries(&self, kind: &Kind, namespace: &str) -> Vec<Arc<Summary>> {
        let prefix = keys::prefix(kind, Some(namespace));
        let previous = SUMMARIES.lock().get(namespace).and_then(|kinds| kinds.get(&prefix).cloned());

        let mut current = Collection::new();
        for entry in self.view.prefix(prefix.as_bytes(), None) {
            let summary = match previous.as_ref().and_then(|previous| previous.get(entry.key())) {
                Some((revision, summary)) if *revision == entry.mod_revision() => Some(summary.clone()),
                _ => read_unversioned(entry).map(|object| Arc::new(Summary::of(kind, &object))),
            };
            current.extend(summary.map(|summary| (entry.key().to_vec(), (entry.mod_revision(), summary))));
        }

        let summaries = current.values().map(|(_, summary)| summary.clone()).collect();
        SUMMARIES.lock().entry(namespace.into()).or_default().insert(prefix, Arc::new(current));
        summaries
    }

    fn duplicates(&self, node: &Object) -> Option<String> {
        duplicate_members::recorded_in_store(self.view, node.name())
    }

    fn listeners(&self, pod: &Object) -> Option<Vec<SocketAddr>> {
        if let Some(known) = self.listeners.get(pod.uid()) {
            return known.clone();
        }

        let node = Pod::of(pod).spec().node_name();
        self.wanted.borrow_mut().entry(node.into()).or_default().insert(pod.uid().into());
        None
    }

    fn separation(&self, pod: &Object, service: &Object, endpoints: &[Ipv4Addr]) -> Option<Separation> {
        let choice = NetworkChoice::of(service);
        let fields = Pod::of(pod);
        if choice == NetworkChoice::All
            || fields.spec().host_network()
            || self.is_platform_namespace(pod.namespace())
        {
            return None;
        }

        let networks = Networks::from_view(self.view);
        let own = networks.of_address(fields.status().pod_ip().parse().ok()?)?;
        let other = networks.of_service(&choice, endpoints.iter().copied(), std::iter::empty())?;

        (own != other)
            .then(|| Separation { pod_network: own.name.clone(), service_network: other.name.clone() })
    }

    fn blocking_policies(
        &self,
        pod: &Object,
        direction: Direction,
        peer: Peer<'_>,
        port: Port<'_>,
    ) -> Vec<String> {
        self.verdicts.get_or_init(|| Verdicts::new(self.view)).blocking_policies(pod, direction, peer, port)
    }
}
