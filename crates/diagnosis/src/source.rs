//! What the core asks of its driver. A source answers without regard to rights, which `reader` checks first.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use api::balancer::Range;
use api::skein_v1::copies::ImageHealth;
use api::skein_v1::{BackupHealth, DeliveryFailure, ExpiringCredential, RebootRun, StoreSize};
use api::typed::Protocol;
use api::{Kind, Object};
use ingress::Outcomes;
use jiff::Timestamp;

use crate::summary::Summary;

/// One state of the cluster, and the rights of one caller. The namespace of a cluster-wide kind is empty.
pub trait Source {
    /// Whether the caller has a verb on an object, or on all objects if the name is empty.
    fn allows(&self, verb: &str, kind: &Kind, namespace: &str, name: &str) -> bool;

    /// Whether the caller may get a subresource of `cluster`, such as `status`.
    fn allows_cluster(&self, subresource: &str) -> bool;

    /// False if the result leaves the cluster, so that it must not repeat what a probe or a hook has printed.
    fn may_quote_output(&self) -> bool;

    /// `None` if a quorum has confirmed the state. Otherwise the nodes that this node cannot reach.
    fn unreachable_nodes(&self) -> Option<&[String]>;

    fn cluster(&self) -> ClusterFacts;

    /// The claims that changed while their last backup read them, as `NAMESPACE/NAME`.
    fn changed_during_backup(&self) -> Vec<String>;

    /// [`control::missing::removed_images`].
    fn removed_images(&self) -> BTreeMap<String, String>;

    /// The receivers of notifications that accept no message, by name.
    fn failing_receivers(&self) -> Vec<(String, DeliveryFailure)>;

    /// The kinds, including custom ones, that have an object in a namespace.
    fn kinds(&self, namespace: &str) -> Vec<&'static Kind>;

    fn exists(&self, kind: &Kind, namespace: &str, name: &str) -> bool;

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Object>;

    /// The objects whose names begin with a prefix, with their resource versions.
    fn list(&self, kind: &Kind, namespace: &str, name_prefix: &str) -> Vec<Object>;

    /// [`Summary::of`] each object. A driver keeps these between requests, so that few objects are decoded.
    fn summaries(&self, kind: &Kind, namespace: &str) -> Vec<Arc<Summary>>;

    /// The Events of the type `Warning`.
    fn warning_events(&self, namespace: &str) -> Vec<Object>;

    /// `None` unless the Secret exists and could be decrypted.
    fn certificate(&self, namespace: &str, secret: &str) -> Option<Arc<Certificate>>;

    /// What the proxy of each node has lately seen of an Ingress or a route.
    fn proxy_outcomes(&self, route: &Object) -> Vec<Outcomes>;

    /// Whether it is known that no node's subnet contains any of these addresses.
    fn is_outside_node_networks(&self, range: &Range) -> bool;

    /// The TCP addresses on which a pod listens, if they are known.
    fn listeners(&self, pod: &Object) -> Option<Vec<SocketAddr>>;

    /// The locations of two machines that were stopped because both ran as this node.
    fn duplicates(&self, node: &Object) -> Option<String>;

    /// The networks of a pod and of a Service with these endpoints, if the pod cannot reach the Service's.
    fn separation(&self, pod: &Object, service: &Object, endpoints: &[Ipv4Addr]) -> Option<Separation>;

    /// The names of the NetworkPolicies that select a pod, if none of them allows this connection.
    fn blocking_policies(
        &self,
        pod: &Object,
        direction: Direction,
        peer: Peer<'_>,
        port: Port<'_>,
    ) -> Vec<String>;
}

/// What is known of the cluster apart from its objects.
#[derive(Default)]
pub struct ClusterFacts {
    /// Why this node has no quorum, with the remedy.
    pub quorum_advice: Option<String>,
    pub voter_count: usize,
    /// The names of those that are down or have been removed.
    pub missing_voters: Vec<String>,
    pub has_witness: bool,
    /// The members that are not witnesses.
    pub worker_count: usize,
    pub store: StoreSize,
    /// Why the leader cannot open the keyring, with the remedy.
    pub keyring_failure: Option<String>,
    pub is_eviction_paused: bool,
    /// `None` without a repository.
    pub backups: Option<BackupHealth>,
    pub images: ImageHealth,
    pub credentials: Vec<ExpiringCredential>,
    /// The current run, or else the last one.
    pub reboot: Option<RebootRun>,
}

/// The public part of a TLS Secret.
#[derive(Debug, Default)]
pub struct Certificate {
    /// Its start and end. `None` if the Secret has no certificate.
    pub validity: Option<(Timestamp, Timestamp)>,
    pub names: Vec<String>,
    /// Why the proxy cannot serve it.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Separation {
    pub pod_network: String,
    pub service_network: String,
}

/// Who opens a connection, as seen from the pod whose policies are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Ingress,
    Egress,
}

/// The other end of a connection.
#[derive(Debug, Clone, Copy)]
pub enum Peer<'a> {
    Pod(&'a Object),
    /// An endpoint that is not a pod.
    Address(Ipv4Addr),
    Dns,
    /// The built-in Ingress proxy of any node.
    Proxy,
}

/// The destination port of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Port<'a> {
    pub protocol: Protocol<'a>,
    pub number: u16,
}
