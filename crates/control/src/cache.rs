//! The controllers' object cache, indexed by key, owner, label and node.
//!
//! It holds the observed state plus planned writes that are not applied yet. Only [`super::draft`]
//! distinguishes the two.
//!
//! A pod takes about 25 kB as a JSON tree, and 2 kB as the text that the store holds anyway. So the cache
//! keeps a reference to that text, and the fields that most reconciliations read. Any controller can still
//! read a whole pod, whose tree is freed after 20 to 40 idle seconds: a forgotten field thus makes a decision
//! slower, not wrong. A new leader decodes each pod once, because a second parser would have to agree with
//! the first.
//!
//! A Node's change reaches its pods' owners and Services only if it is unhealthy, or its labels, spec,
//! addresses, readiness or allocatable resources have changed. A write with an unknown outcome is handled
//! like a rejected one, after a linearizable read. `tests/costs.rs` bounds the work for each pod.

mod cached;
mod document;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::ops::Bound;
use std::sync::Arc;

use api::kinds::{Kind, Registry};
use api::replication::Record;
use api::typed::{CustomResourceDefinition, EndpointSlice, PersistentVolume, Pod, Service};
use api::{definitions, keys};
use raft_store::Entry;
use serde_json::{Map, Value};

use super::key::{ObjectKey, Uid};
use super::node::NodeSummary;
use super::pod::{HostPort, PodInfo, SharedFields};
use super::service;
pub use cached::Cached;

/// A cached pod with its key and parsed fields.
pub type PodRef<'a> = (&'a ObjectKey, &'a Cached, &'a PodInfo);

/// The total requests of the pods on a node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Load {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
    pub scored_cpu_millis: i64,
    pub scored_memory_bytes: i64,
    pub pods: i64,
    pub ports: BTreeMap<HostPort, u32>,
    pub extended: BTreeMap<String, i64>,
    /// The number of pods that select each CDI device, by its kind and name.
    pub named_devices: BTreeMap<(String, String), i64>,
}

impl Load {
    pub fn add(&mut self, pod: &PodInfo) {
        self.change(pod, 1);
        for port in &pod.host_ports {
            *self.ports.entry(port.clone()).or_default() += 1;
        }
    }

    pub fn subtract(&mut self, pod: &PodInfo) {
        self.change(pod, -1);
        for port in &pod.host_ports {
            if let Some(count) = self.ports.get_mut(port) {
                *count = count.saturating_sub(1);
            }
        }

        self.ports.retain(|_, count| *count > 0);
    }

    fn change(&mut self, pod: &PodInfo, sign: i64) {
        self.cpu_millis += sign * pod.requests.cpu_millis;
        self.memory_bytes += sign * pod.requests.memory_bytes;
        self.scored_cpu_millis += sign * pod.requests.scored_cpu_millis;
        self.scored_memory_bytes += sign * pod.requests.scored_memory_bytes;
        self.pods += sign;

        for (name, amount) in &pod.extended_requests {
            *self.extended.entry(name.clone()).or_default() += sign * amount;
        }

        for (kind, names) in &pod.cdi_devices {
            for name in names {
                *self.named_devices.entry((kind.clone(), name.clone())).or_default() += sign;
            }
        }
        self.named_devices.retain(|_, count| *count > 0);
    }
}

type Keys = BTreeSet<ObjectKey>;

/// The number of pods of one group on one node. Unscheduled pods are counted under the empty node name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Count {
    /// Neither terminated nor being deleted.
    pub active: i64,
    /// Active pods with the Ready condition.
    pub ready: i64,
    /// Being deleted, but not terminated yet.
    pub terminating: i64,
    /// See [`PodInfo::evicted_at`].
    pub evicted: i64,
}

impl Count {
    fn change(&mut self, pod: &PodInfo, sign: i64) {
        self.active += sign * i64::from(pod.is_active());
        self.ready += sign * i64::from(pod.is_active() && pod.is_ready());
        self.terminating += sign * i64::from(pod.deleting && !pod.is_terminated());
        self.evicted += sign * i64::from(pod.evicted_at.is_some());
    }
}

/// All objects with their indexes. The hash maps serve only lookups, so their order never reaches a plan.
#[derive(Debug, Default)]
pub struct Cache {
    objects: HashMap<ObjectKey, Box<Cached>>,
    keys: Keys,
    by_uid: HashMap<Uid, ObjectKey>,
    by_owner: HashMap<Uid, Keys>,
    nodes: HashMap<String, NodeSummary>,
    /// Those of the latest pod of each group.
    shared_fields: HashMap<String, Arc<SharedFields>>,
    /// By the key of their definition.
    custom_kinds: BTreeMap<ObjectKey, &'static Kind>,
    pods_by_label: HashMap<String, Keys>,
    pods_by_node: HashMap<String, Keys>,
    pods_by_claim: HashMap<ObjectKey, Keys>,
    /// Each Service with a selector, under one of the selector's labels.
    services_by_label: HashMap<String, Keys>,
    slices_by_service: HashMap<ObjectKey, Keys>,
    /// The Services that need or have a load balancer address.
    balanced_service_keys: Keys,
    /// The records of the replicated volumes, by the key of their PersistentVolume.
    records: BTreeMap<ObjectKey, Record>,
    /// Pods without a controller.
    orphans: Keys,
    /// Unscheduled pods, by scheduling class.
    unscheduled: BTreeMap<String, Keys>,
    loads: BTreeMap<String, Load>,
    /// The number of scheduled pods with pod affinity rules, by the text of the rules and then by node.
    affinity_counts: BTreeMap<String, BTreeMap<String, i64>>,
    /// The number of unscheduled pods whose placement depends on other pods.
    dependent_pods: usize,
    /// By group, then by node.
    counts: HashMap<String, BTreeMap<String, Count>>,
    /// The number of pods that occupy a node, by priority.
    priorities: BTreeMap<Option<i64>, i64>,
    /// The controllers whose pod creation is delayed, with the priority of those pods.
    awaited_priorities: BTreeMap<ObjectKey, i64>,
    /// Changes arrive without a time, so these wait for [`Cache::date_readiness`].
    newly_ready_pods: Vec<ObjectKey>,
}

impl Cache {
    /// Inserts an object and returns its previous version.
    pub fn put(&mut self, key: ObjectKey, mut cached: Cached) -> Option<Cached> {
        // The indexes then share one allocation of the key.
        let (key, previous) = match self.objects.remove_entry(&key) {
            Some((key, previous)) => (key, Some(*previous)),
            None => (key, None),
        };

        if let Some(pod) = &mut cached.pod {
            self.share_fields(pod, previous.as_ref());

            if let Some(previous) = previous.as_ref().and_then(|previous| previous.pod.as_ref())
                && pod.continue_history(previous)
            {
                self.newly_ready_pods.push(key.clone());
            }
        }

        match &previous {
            Some(previous) if has_same_pod_metadata(previous, &cached) => {}
            Some(previous) => {
                self.remove_from_indexes(&key, previous);
                self.add_to_indexes(&key, &cached);
            }
            None => {
                self.keys.insert(key.clone());
                self.add_to_indexes(&key, &cached);
            }
        }

        if let Some(pod) = previous.as_ref().and_then(|previous| previous.pod.as_ref()) {
            self.remove_pod(&key, pod);
        }
        if let Some(pod) = &cached.pod {
            self.add_pod(&key, pod);
        }

        self.objects.insert(key, Box::new(cached));
        previous
    }

    pub fn remove(&mut self, key: &ObjectKey) -> Option<Cached> {
        let cached = *self.objects.remove(key)?;
        self.keys.remove(key);
        self.remove_from_indexes(key, &cached);

        if let Some(pod) = &cached.pod {
            self.remove_pod(key, pod);
        }

        Some(cached)
    }

    /// Records the time for the pods that have become ready since the last call.
    pub fn date_readiness(&mut self, now_ms: u64) {
        for key in std::mem::take(&mut self.newly_ready_pods) {
            if let Some(pod) = self.objects.get_mut(&key).and_then(|cached| cached.pod.as_mut()) {
                pod.history.seen_ready_at_ms = Some(now_ms);
            }
        }
    }

    /// Replaces a pod's shared fields by equal ones of its previous version or of a sibling.
    fn share_fields(&self, pod: &mut PodInfo, previous: Option<&Cached>) {
        let previous_fields = previous.and_then(|previous| Some(&previous.pod.as_ref()?.shared));
        let mut candidates = previous_fields.into_iter().chain(self.shared_fields.get(&pod.group));

        if let Some(fields) = candidates.find(|fields| **fields == pod.shared) {
            pod.shared = fields.clone();
        }
    }

    /// Records that the store holds the cached object in this entry. A pod's tree is then freed at once, because most
    /// controllers read only its [`PodInfo`].
    pub fn confirm(&mut self, key: &ObjectKey, entry: &Entry) {
        let Some(cached) = self.objects.get_mut(key) else { return };
        cached.set_entry(entry);

        if cached.pod.is_some() {
            cached.document.compact();
        }
    }

    /// Frees the trees that were not read since the last call.
    pub fn compact(&mut self) {
        for cached in self.objects.values_mut() {
            cached.document.compact_if_unused();
        }
    }

    pub fn get(&self, key: &ObjectKey) -> Option<&Cached> {
        self.objects.get(key).map(Box::as_ref)
    }

    fn entry(&self, key: &ObjectKey) -> Option<(&ObjectKey, &Cached)> {
        self.objects.get_key_value(key).map(|(key, cached)| (key, cached.as_ref()))
    }

    pub fn all_objects(&self) -> impl Iterator<Item = (&ObjectKey, &Cached)> {
        self.resolve(Some(&self.keys))
    }

    pub fn node(&self, name: &str) -> Option<&NodeSummary> {
        self.nodes.get(name)
    }

    /// In no particular order.
    pub fn nodes_with_pods(&self) -> impl Iterator<Item = &str> {
        self.pods_by_node.keys().map(String::as_str)
    }

    /// The kind that the definition with this key declares.
    pub fn custom_kind(&self, definition: &str) -> Option<&'static Kind> {
        self.custom_kinds.get(definition).copied()
    }

    /// All stored kinds, each resource once.
    pub fn kinds(&self) -> impl Iterator<Item = &'static Kind> {
        let builtin = Registry::builtin();
        let is_distinct =
            |kind: &&Kind| builtin.get(kind.id()).is_none_or(|row| row.namespaced != kind.namespaced);

        builtin.iter().chain(self.custom_kinds.values().copied().filter(is_distinct))
    }

    /// The object with this UID.
    pub fn by_uid(&self, uid: &str) -> Option<(&ObjectKey, &Cached)> {
        self.entry(self.by_uid.get(uid)?)
    }

    fn with_prefix(&self, prefix: String) -> impl Iterator<Item = (&ObjectKey, &Cached)> + use<'_> {
        let keys_from_prefix =
            self.keys.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let keys = keys_from_prefix.take_while(move |key| key.as_str().starts_with(&prefix));
        keys.filter_map(|key| self.entry(key))
    }

    pub fn of_kind(&self, kind: &Kind) -> impl Iterator<Item = (&ObjectKey, &Cached)> + use<'_> {
        self.with_prefix(keys::prefix(kind, None))
    }

    pub fn in_namespace(
        &self,
        kind: &Kind,
        namespace: &str,
    ) -> impl Iterator<Item = (&ObjectKey, &Cached)> + use<'_> {
        self.with_prefix(keys::prefix(kind, Some(namespace)))
    }

    /// The pods that use a claim, scheduled or not.
    pub fn pods_claiming(&self, claim: &ObjectKey) -> impl Iterator<Item = PodRef<'_>> {
        let pods = self.resolve(self.pods_by_claim.get(claim));
        pods.filter_map(|(key, cached)| Some((key, cached, cached.pod.as_ref()?)))
    }

    /// The objects that have this UID as an owner.
    pub fn dependents<'a>(&'a self, uid: &str) -> impl Iterator<Item = (&'a ObjectKey, &'a Cached)> {
        self.resolve(self.by_owner.get(uid))
    }

    /// The objects of one kind that this UID controls.
    pub fn controlled<'a>(
        &'a self,
        uid: &'a str,
        kind: &'a Kind,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Cached)> {
        self.dependents(uid)
            .filter(move |(_, cached)| cached.kind == kind && cached.controller_uid() == Some(uid))
    }

    /// The pods that this UID controls.
    pub fn pods_of<'a>(&'a self, uid: &'a str) -> impl Iterator<Item = PodRef<'a>> {
        let is_controlled =
            move |pod: &PodInfo| pod.controller.as_ref().is_some_and(|controller| controller.as_str() == uid);
        let pods = self.dependents(uid).filter_map(|(key, cached)| Some((key, cached, cached.pod.as_ref()?)));
        pods.filter(move |(_, _, pod)| is_controlled(pod))
    }

    /// The number of pods of a group (an owner's UID, see [`PodInfo`]) on each node.
    pub fn counts(&self, group: &str) -> impl Iterator<Item = (&str, Count)> {
        let nodes = self.counts.get(group).into_iter().flatten();
        nodes.map(|(node, count)| (node.as_str(), *count))
    }

    /// The pods of a namespace that have no controller.
    pub fn orphan_pods(&self, namespace: &str) -> impl Iterator<Item = (&ObjectKey, &Cached)> + use<'_> {
        let prefix = keys::prefix(Pod::KIND, Some(namespace));
        let keys_from_prefix =
            self.orphans.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let keys = keys_from_prefix.take_while(move |key| key.as_str().starts_with(&prefix));
        keys.filter_map(|key| self.entry(key))
    }

    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = PodRef<'a>> {
        let pods = self.resolve(self.pods_by_node.get(node));
        pods.filter_map(|(key, cached)| Some((key, cached, cached.pod.as_ref()?)))
    }

    /// The pods with all these labels. Scans only the pods with the rarest of them.
    pub fn pods_with_labels<'a>(
        &'a self,
        namespace: &str,
        labels: &'a Map<String, Value>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Cached)> {
        let sets =
            labels.iter().map(|(key, value)| self.pods_by_label.get(&label_key(namespace, key, value)));
        let rarest = sets.min_by_key(|set| set.map_or(0, BTreeSet::len)).flatten();
        self.resolve(rarest).filter(move |(_, cached)| cached.has_labels(labels))
    }

    /// The Services that select a pod.
    pub fn services_selecting<'a>(&'a self, pod: &'a Cached) -> impl Iterator<Item = &'a ObjectKey> {
        let candidates = label_keys(pod).flat_map(|label| self.resolve(self.services_by_label.get(&label)));
        let selects = |service: &Cached| selector(service).is_some_and(|labels| pod.has_labels(labels));
        candidates.filter(move |(_, service)| selects(service)).map(|(key, _)| key)
    }

    /// The EndpointSlices that are labelled with a Service's name.
    pub fn slices_of(&self, service: &ObjectKey) -> impl Iterator<Item = (&ObjectKey, &Cached)> + use<'_> {
        self.resolve(self.slices_by_service.get(service))
    }

    /// The Services that need or have a load balancer address.
    pub fn balanced_services(&self) -> impl Iterator<Item = (&ObjectKey, &Cached)> {
        self.resolve(Some(&self.balanced_service_keys))
    }

    /// The records of the replicated volumes, by the key of their PersistentVolume.
    pub fn records(&self) -> &BTreeMap<ObjectKey, Record> {
        &self.records
    }

    /// The unscheduled pods, grouped by scheduling class, each group with its size.
    pub fn unscheduled(&self) -> impl Iterator<Item = (usize, impl Iterator<Item = PodRef<'_>>)> {
        self.unscheduled.values().map(|keys| {
            let pods = self.resolve(Some(keys));
            (keys.len(), pods.filter_map(|(key, cached)| Some((key, cached, cached.pod.as_ref()?))))
        })
    }

    pub fn has_unscheduled(&self) -> bool {
        !self.unscheduled.is_empty()
    }

    /// Whether a change to any pod may make an unscheduled one schedulable.
    pub fn has_dependent_pods(&self) -> bool {
        self.dependent_pods > 0
    }

    pub fn affinity_counts(&self) -> &BTreeMap<String, BTreeMap<String, i64>> {
        &self.affinity_counts
    }

    pub fn loads(&self) -> &BTreeMap<String, Load> {
        &self.loads
    }

    /// The distinct priorities of the pods that occupy a node.
    pub fn priorities(&self) -> impl Iterator<Item = Option<i64>> {
        self.priorities.keys().copied()
    }

    /// The highest priority of the pods that controllers are about to create.
    pub fn awaited_priority(&self) -> Option<i64> {
        self.awaited_priorities.values().copied().max()
    }

    pub fn set_awaited(&mut self, owner: &ObjectKey, priority: Option<i64>) {
        match priority {
            Some(priority) => self.awaited_priorities.insert(owner.clone(), priority),
            None => self.awaited_priorities.remove(owner),
        };
    }

    fn resolve<'a>(&'a self, keys: Option<&'a Keys>) -> impl Iterator<Item = (&'a ObjectKey, &'a Cached)> {
        keys.into_iter().flatten().filter_map(|key| self.entry(key))
    }

    fn add_to_indexes(&mut self, key: &ObjectKey, cached: &Cached) {
        let uid = cached.pod.as_ref().map_or_else(|| Uid::new(cached.uid()), |pod| pod.uid.clone());
        self.by_uid.insert(uid, key.clone());

        if let Some(node) = cached.node {
            self.nodes.insert(cached.name().into(), node);
        }
        if cached.kind == CustomResourceDefinition::KIND
            && let Some(kind) = definitions::stored_kind(cached.object())
        {
            self.custom_kinds.insert(key.clone(), kind);
        }

        for owner in cached.owner_references() {
            self.by_owner.entry(Uid::new(owner.uid())).or_default().insert(key.clone());
        }

        // Charts give many Services a label in common, which would make a poor index.
        let count = |label: &String| self.services_by_label.get(label).map_or(0, BTreeSet::len);
        if let Some(rarest) = selector_keys(cached).min_by_key(count) {
            self.services_by_label.entry(rarest).or_default().insert(key.clone());
        }
        if let Some(service) = service_of_slice(cached) {
            self.slices_by_service.entry(service).or_default().insert(key.clone());
        }
        if cached.kind == Service::KIND && service::uses_load_balancer(cached.object()) {
            self.balanced_service_keys.insert(key.clone());
        }
        if cached.kind == PersistentVolume::KIND
            && let Some(record) = Record::of(cached.object())
        {
            self.records.insert(key.clone(), record);
        }

        if cached.pod.is_some() {
            for label in label_keys(cached) {
                self.pods_by_label.entry(label).or_default().insert(key.clone());
            }
        }
    }

    fn add_pod(&mut self, key: &ObjectKey, pod: &PodInfo) {
        self.shared_fields.insert(pod.group.clone(), pod.shared.clone());

        for claim in &pod.claims {
            self.pods_by_claim.entry(claim.clone()).or_default().insert(key.clone());
        }

        if pod.controller.is_none() {
            self.orphans.insert(key.clone());
        }

        self.count_in_group(pod, 1);
        if let Some(scheduling_class) = &pod.scheduling_class {
            self.unscheduled.entry(scheduling_class.clone()).or_default().insert(key.clone());
            self.dependent_pods += usize::from(pod.depends_on_pods);
        }

        if pod.node.is_empty() {
            return;
        }

        self.pods_by_node.entry(pod.node.clone()).or_default().insert(key.clone());
        if !pod.is_terminated() {
            self.loads.entry(pod.node.clone()).or_default().add(pod);
            self.count_affinity(pod, 1);
            self.count_priority(pod, 1);
        }
    }

    fn remove_from_indexes(&mut self, key: &ObjectKey, cached: &Cached) {
        self.custom_kinds.remove(key);
        if self.by_uid.get(cached.uid()) == Some(key) {
            self.by_uid.remove(cached.uid());
        }
        if cached.node.is_some() {
            self.nodes.remove(cached.name());
        }

        for owner in cached.owner_references() {
            remove_from_index(&mut self.by_owner, &Uid::new(owner.uid()), key);
        }

        for label in selector_keys(cached) {
            remove_from_index(&mut self.services_by_label, &label, key);
        }

        if let Some(service) = service_of_slice(cached) {
            remove_from_index(&mut self.slices_by_service, &service, key);
        }

        self.balanced_service_keys.remove(key);
        self.records.remove(key);

        if cached.pod.is_some() {
            for label in label_keys(cached) {
                remove_from_index(&mut self.pods_by_label, &label, key);
            }
        }
    }

    fn remove_pod(&mut self, key: &ObjectKey, pod: &PodInfo) {
        for claim in &pod.claims {
            remove_from_index(&mut self.pods_by_claim, claim, key);
        }

        self.orphans.remove(key);
        self.count_in_group(pod, -1);

        if let Some(scheduling_class) = &pod.scheduling_class
            && let Some(keys) = self.unscheduled.get_mut(scheduling_class)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.unscheduled.remove(scheduling_class);
            }
            self.dependent_pods -= usize::from(pod.depends_on_pods);
        }

        if pod.node.is_empty() {
            return;
        }

        remove_from_index(&mut self.pods_by_node, &pod.node, key);
        if let Some(load) = self.loads.get_mut(&pod.node)
            && !pod.is_terminated()
        {
            load.subtract(pod);
            self.count_affinity(pod, -1);
            self.count_priority(pod, -1);
        }
    }

    fn count_priority(&mut self, pod: &PodInfo, sign: i64) {
        let count = self.priorities.entry(pod.priority).or_default();
        *count += sign;
        if *count == 0 {
            self.priorities.remove(&pod.priority);
        }
    }

    fn count_affinity(&mut self, pod: &PodInfo, sign: i64) {
        let Some(rules) = &pod.affinity_rules else { return };
        let nodes = self.affinity_counts.entry(rules.clone()).or_default();
        *nodes.entry(pod.node.clone()).or_default() += sign;
        nodes.retain(|_, count| *count > 0);

        if nodes.is_empty() {
            self.affinity_counts.remove(rules);
        }
    }

    fn count_in_group(&mut self, pod: &PodInfo, sign: i64) {
        let nodes = self.counts.entry(pod.group.clone()).or_default();
        let count = nodes.entry(pod.node.clone()).or_default();
        count.change(pod, sign);

        if *count == Count::default() {
            nodes.remove(&pod.node);
        }
        if nodes.is_empty() {
            self.counts.remove(&pod.group);
            self.shared_fields.remove(&pod.group);
        }
    }
}

fn remove_from_index<K: Eq + Hash>(index: &mut HashMap<K, Keys>, index_key: &K, key: &ObjectKey) {
    if let Some(keys) = index.get_mut(index_key) {
        keys.remove(key);
        if keys.is_empty() {
            index.remove(index_key);
        }
    }
}

/// Whether two versions of a pod have the same place in the indexes by UID, owner and label.
fn has_same_pod_metadata(before: &Cached, after: &Cached) -> bool {
    let (Some(before), Some(after)) = (&before.pod, &after.pod) else { return false };
    before.uid == after.uid && Arc::ptr_eq(&before.shared, &after.shared)
}

/// The key of the Service that an EndpointSlice belongs to.
pub fn service_of_slice(cached: &Cached) -> Option<ObjectKey> {
    if cached.kind != EndpointSlice::KIND {
        return None;
    }

    let slice = cached.object();
    Some(ObjectKey::new(Service::KIND, slice.namespace(), slice.label(service::NAME_LABEL)?))
}

/// A Service's selector.
fn selector(cached: &Cached) -> Option<&Map<String, Value>> {
    if cached.kind != Service::KIND {
        return None;
    }

    Service::of(cached.object()).spec().selector().as_object()
}

fn selector_keys(cached: &Cached) -> impl Iterator<Item = String> {
    let labels = selector(cached).into_iter().flatten();
    labels.map(|(key, value)| label_key(cached.namespace(), key, value))
}

fn label_keys(cached: &Cached) -> impl Iterator<Item = String> {
    let labels = cached.labels().into_iter().flatten();
    labels.map(|(key, value)| label_key(cached.namespace(), key, value))
}

fn label_key(namespace: &str, key: &str, value: &Value) -> String {
    format!("{namespace}/{key}={}", value.as_str().unwrap_or(""))
}
