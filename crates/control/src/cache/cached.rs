//! One object of the cache, with the fields that were parsed from it.
//!
//! Only [`Cached::object`] decodes a pod. Code that visits many pods should use the other methods and [`PodInfo`], and
//! read the object only for the pods that it writes.

use api::Object;
use api::kinds::Kind;
use api::typed::{EndpointSlice, Endpoints, List, Node, OwnerReference, Pod};
use raft_store::{Entry, Revision};
use serde_json::{Map, Value};

use super::document::Document;
use crate::node::NodeSummary;
use crate::pod::PodInfo;

#[derive(Debug, Clone)]
pub struct Cached {
    pub kind: &'static Kind,
    pub(super) document: Document,
    /// The revision of its last observed change; meaningless while a write to it is in flight.
    pub revision: Revision,
    /// Set for pods only.
    pub pod: Option<PodInfo>,
    /// Set for nodes only.
    pub node: Option<NodeSummary>,
}

impl Cached {
    pub fn new(kind: &'static Kind, object: Object, revision: Revision) -> Cached {
        let pod = (kind == Pod::KIND).then(|| PodInfo::read(&object));
        let node = (kind == Node::KIND).then(|| NodeSummary::read(&object));

        Cached { kind, document: Document::new(object), revision, pod, node }
    }

    /// An object that was decoded from this entry.
    pub fn stored(kind: &'static Kind, object: Object, entry: &Entry) -> Cached {
        let mut cached = Cached::new(kind, object, entry.mod_revision());
        cached.set_entry(entry);
        cached
    }

    /// Records that the store holds the object in this entry.
    pub(super) fn set_entry(&mut self, entry: &Entry) {
        self.revision = entry.mod_revision();

        // Only these grow with the number of pods. The others stay decoded.
        if matches!(self.kind.id(), Pod::ID | EndpointSlice::ID | Endpoints::ID) {
            self.document.set_entry(entry);
        }
    }

    /// An edited version of this object.
    pub fn with_object(&self, object: Object) -> Cached {
        Cached::new(self.kind, object, self.revision)
    }

    /// The whole object, which is decoded if necessary.
    pub fn object(&self) -> &Object {
        self.document.object()
    }

    pub fn is_same_as(&self, other: &Cached) -> bool {
        self.document.is_same_as(&other.document)
    }

    #[cfg(test)]
    pub fn is_decoded(&self) -> bool {
        self.document.is_decoded()
    }

    pub fn name(&self) -> &str {
        self.pod.as_ref().map_or_else(|| self.object().name(), |pod| &pod.name)
    }

    pub fn uid(&self) -> &str {
        self.pod.as_ref().map_or_else(|| self.object().uid(), |pod| pod.uid.as_str())
    }

    pub fn is_deleting(&self) -> bool {
        self.pod.as_ref().map_or_else(|| self.object().is_deleting(), |pod| pod.deleting)
    }

    pub fn namespace(&self) -> &str {
        self.shared_metadata().namespace()
    }

    pub fn labels(&self) -> Option<&Map<String, Value>> {
        self.shared_metadata().labels()
    }

    pub fn finalizers(&self) -> Vec<&str> {
        self.shared_metadata().finalizers()
    }

    pub fn owner_references(&self) -> List<'_, OwnerReference<'_>> {
        self.shared_metadata().meta().owner_references()
    }

    pub fn controller_uid(&self) -> Option<&str> {
        match &self.pod {
            Some(pod) => pod.controller.as_ref().map(|uid| uid.as_str()),
            None => self.object().controller_uid(),
        }
    }

    /// Whether it has all these labels.
    pub fn has_labels(&self, labels: &Map<String, Value>) -> bool {
        let actual = self.labels();
        labels.iter().all(|(key, value)| actual.is_some_and(|actual| actual.get(key) == Some(value)))
    }

    fn shared_metadata(&self) -> &Object {
        self.pod.as_ref().map_or_else(|| self.object(), |pod| &pod.shared.metadata)
    }
}
