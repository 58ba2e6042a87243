//! What the core asks of its driver. A source answers without regard to rights, which `reader` checks first.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use api::typed::Protocol;
use api::{Kind, Object};

use crate::summary::Summary;

/// One state of the cluster, and the rights of one caller. The namespace of a cluster-wide kind is empty.
pub trait Source {
    /// Whether the caller has a verb on an object, or on all objects if the name is empty.
    fn allows(&self, verb: &str, kind: &Kind, namespace: &str, name: &str) -> bool;

    fn exists(&self, kind: &Kind, namespace: &str, name: &str) -> bool;

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Object>;

    /// The objects whose names begin with a prefix.
    fn list(&self, kind: &Kind, namespace: &str, name_prefix: &str) -> Vec<Object>;

    /// [`Summary::of`] each object. A driver keeps these between requests, so that few objects are decoded.
    fn summaries(&self, kind: &Kind, namespace: &str) -> Vec<Arc<Summary>>;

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
