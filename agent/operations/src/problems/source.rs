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
use agent_objects::access::Attributes;
use agent_objects::objects::guards::platform::ALL_NETWORKS;
use api::balancer::{self, Range};
use api::prefix::Ipv4Net;
use api::skein_v1::DeliveryFailure;
use api::typed::{AddressPool, Event, Namespace, Pod, Secret};
use api::{Kind, Object, keys};
use control::features;
use diagnosis::{Certificate, ClusterFacts, Direction, Peer, Port, Separation, Source, Summary};
use ingress::Outcomes;
use parking_lot::Mutex;
use raft_store::{Entry, Revision, View};

use super::{Audience, Inputs, Questions, certificates, facts};

/// The summaries of one kind in one namespace, each with the revision that it was made from.
type Collection = BTreeMap<Key, (Revision, Arc<Summary>)>;

/// What earlier requests have decoded, by key prefix. An agent is one process.
static SUMMARIES: Mutex<BTreeMap<String, Arc<Collection>>> = Mutex::new(BTreeMap::new());

pub struct StoreSource<'a> {
    inputs: &'a Inputs,
    view: &'a View,
    questions: RefCell<Questions>,
    verdicts: OnceCell<Verdicts<'a>>,
    kinds_in_use: OnceCell<Vec<&'static Kind>>,
    subnets: OnceCell<Option<Vec<Ipv4Net>>>,
}

impl<'a> StoreSource<'a> {
    pub fn new(inputs: &'a Inputs) -> StoreSource<'a> {
        let view = &inputs.view;
        SUMMARIES.lock().retain(|prefix, _| has_keys(view, prefix));
        certificates::forget_deleted(view);

        StoreSource {
            inputs,
            view,
            questions: RefCell::default(),
            verdicts: OnceCell::new(),
            kinds_in_use: OnceCell::new(),
            subnets: OnceCell::new(),
        }
    }

    pub fn into_questions(self) -> Questions {
        self.questions.into_inner()
    }

    fn may(&self, attributes: &Attributes<'_>) -> bool {
        match &self.inputs.audience {
            Audience::Caller(caller) => caller.may(attributes),
            Audience::Receivers | Audience::Scraper => true,
        }
    }

    /// One version of each kind that has an object.
    fn find_kinds_in_use(&self) -> Vec<&'static Kind> {
        let definitions = self.inputs.inspector.objects.catalog.definitions(self.view);
        let custom_kinds = definitions.iter().filter_map(|definition| definition.kinds.first().copied());

        // A definition can have the resource of a built-in kind.
        let mut by_prefix = BTreeMap::new();
        for kind in api::KINDS.iter().chain(custom_kinds) {
            by_prefix.entry(keys::prefix(kind, None)).or_insert(kind);
        }

        by_prefix.retain(|prefix, _| has_keys(self.view, prefix));
        by_prefix.into_values().collect()
    }

    fn is_platform_namespace(&self, name: &str) -> bool {
        let namespace = store::get(self.view, Namespace::KIND, "", name);
        self.view.version() >= features::PLATFORM_NAMESPACES
            && namespace.is_some_and(|namespace| namespace.annotation_is_true(ALL_NETWORKS))
    }
}

impl Source for StoreSource<'_> {
    fn allows(&self, verb: &str, kind: &Kind, namespace: &str, name: &str) -> bool {
        self.may(&Attributes::kind(verb, kind).named(namespace, name))
    }

    fn allows_cluster(&self, subresource: &str) -> bool {
        // The `cluster` resource is in the group of skein's own kinds.
        self.may(&Attributes {
            subresource,
            ..Attributes::resource("get", AddressPool::KIND.group, "cluster")
        })
    }

    fn may_quote_output(&self) -> bool {
        matches!(self.inputs.audience, Audience::Caller(_))
    }

    fn unreachable_nodes(&self) -> Option<&[String]> {
        self.inputs.unreachable_nodes.as_deref()
    }

    fn cluster(&self) -> ClusterFacts {
        facts::of(self.inputs)
    }

    fn removed_images(&self) -> std::collections::BTreeMap<String, String> {
        control::missing::removed_images(self.view)
    }

    fn changed_during_backup(&self) -> Vec<String> {
        agent_storage::backups::changed_claims(self.view)
    }

    fn failing_receivers(&self) -> Vec<(String, DeliveryFailure)> {
        (self.inputs.inspector.failing_receivers)(self.view)
    }

    fn kinds(&self, namespace: &str) -> Vec<&'static Kind> {
        let is_present = |kind: &&'static Kind| {
            kind.namespaced != namespace.is_empty()
                && has_keys(self.view, &keys::prefix(kind, Some(namespace)))
        };
        self.kinds_in_use
            .get_or_init(|| self.find_kinds_in_use())
            .iter()
            .copied()
            .filter(is_present)
            .collect()
    }

    fn exists(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        self.view.get(keys::object(kind, namespace, name).as_bytes()).is_some()
    }

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Object> {
        read_unversioned(self.view.get(keys::object(kind, namespace, name).as_bytes())?)
    }

    fn list(&self, kind: &Kind, namespace: &str, name_prefix: &str) -> Vec<Object> {
        let prefix = keys::object(kind, namespace, name_prefix);
        self.view.prefix(prefix.as_bytes(), None).filter_map(store::read_object).collect()
    }

    fn summaries(&self, kind: &Kind, namespace: &str) -> Vec<Arc<Summary>> {
        let prefix = keys::prefix(kind, Some(namespace));
        let previous = SUMMARIES.lock().get(&prefix).cloned();

        let mut current = Collection::new();
        for entry in self.view.prefix(prefix.as_bytes(), None) {
            let summary = match previous.as_ref().and_then(|previous| previous.get(entry.key())) {
                Some((revision, summary)) if *revision == entry.mod_revision() => Some(summary.clone()),
                _ => read_unversioned(entry).map(|object| Arc::new(Summary::of(kind, &object))),
            };
            current.extend(summary.map(|summary| (entry.key().to_vec(), (entry.mod_revision(), summary))));
        }

        let summaries = current.values().map(|(_, summary)| summary.clone()).collect();
        SUMMARIES.lock().insert(prefix, Arc::new(current));
        summaries
    }

    fn warning_events(&self, namespace: &str) -> Vec<Object> {
        // Most events are not worth decoding.
        let may_be_warning =
            |entry: &&Entry| str::from_utf8(entry.value()).is_ok_and(|json| json.contains("Warning"));

        let prefix = keys::prefix(Event::KIND, Some(namespace));
        let events =
            self.view.prefix(prefix.as_bytes(), None).filter(may_be_warning).filter_map(read_unversioned);
        events.filter(|event| Event::of(event).type_() == "Warning").collect()
    }

    fn certificate(&self, namespace: &str, secret: &str) -> Option<Arc<Certificate>> {
        let entry = self.view.get(keys::object(Secret::KIND, namespace, secret).as_bytes())?;
        if let Some(certificate) = certificates::known(entry) {
            return Some(certificate);
        }

        self.questions.borrow_mut().cipher = true;
        certificates::read(entry, self.inputs.cipher.as_deref()?)
    }

    fn proxy_outcomes(&self, route: &Object) -> Vec<Outcomes> {
        let Some(proxies) = &self.inputs.proxies else {
            self.questions.borrow_mut().proxies = true;
            return Vec::new();
        };

        proxies.get(&format!("{}/{}", route.namespace(), route.name())).cloned().unwrap_or_default()
    }

    fn is_outside_node_networks(&self, range: &Range) -> bool {
        let is_apart = |subnet: &Ipv4Net| !balancer::overlap(range, &balancer::range_of(*subnet));
        let subnets = self.subnets.get_or_init(|| facts::shared_subnets(self.view));

        subnets.as_ref().is_some_and(|subnets| subnets.iter().all(is_apart))
    }

    fn duplicates(&self, node: &Object) -> Option<String> {
        duplicate_members::recorded_in_store(self.view, node.name())
    }

    fn listeners(&self, pod: &Object) -> Option<Vec<SocketAddr>> {
        if let Some(known) = self.inputs.listeners.get(pod.uid()) {
            return known.clone();
        }

        let node = Pod::of(pod).spec().node_name();
        self.questions.borrow_mut().listeners.entry(node.into()).or_default().insert(pod.uid().into());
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

fn has_keys(view: &View, prefix: &str) -> bool {
    view.prefix(prefix.as_bytes(), None).next().is_some()
}
