//! Compiles the objects of the Gateway API into [`crate::Routes`] and into their status. No I/O.
//!
//! [`plan_gateways`] decides which listeners are served, and [`plan_route`] what one route does. Every node
//! routes by these plans, and the leader writes the [`status`] that they imply.
//!
//! - Nodes never plan from a status, which users may write.
//! - The user installs the definitions, which change with each release of the API. A rule with an unknown
//!   field fails closed.
//! - The class is created only together with its definition, because older objects have passed no check of
//!   their hosts.
//! - Listeners shield hosts only within their Gateway, or a new listener would turn off another Gateway's
//!   routes.
//! - An ExternalName backend is refused, because a route becomes attached through too many objects to check
//!   it at its write.

mod features;
mod filters;
mod listeners;
mod routes;
pub(crate) mod rules;
pub mod status;
mod tls_policies;

use std::sync::Arc;

use api::gateway::{Grant, Reference, Resource};
use api::{Kind, Object};

pub use listeners::{GatewayPlan, ListenerPlan, plan_gateways};
pub use routes::{ListenerId, RoutePlan, plan_route};
pub use tls_policies::{PolicyPlan, plan_policy};

/// The objects that a plan depends on. The caller plans again when one that was read changes.
pub trait Inputs {
    /// A Namespace, a Service or a ConfigMap.
    fn object(&mut self, kind: &Kind, namespace: &str, name: &str) -> Option<Arc<Object>>;

    fn grants(&mut self, namespace: &str) -> Vec<Grant>;

    fn tls_policies(&mut self, namespace: &str) -> Vec<Arc<PolicyPlan>>;

    /// `None` if it does not exist, or belongs to another controller.
    fn gateway(&mut self, namespace: &str, name: &str) -> Option<Arc<GatewayPlan>>;
}

/// The reason and the message of a condition that reports a fault.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    pub reason: Reason,
    pub message: String,
}

/// The reasons that the Gateway API defines. The status shows their names.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reason {
    AddressNotAssigned,
    AddressNotUsable,
    BackendNotFound,
    Conflicted,
    HostnameConflict,
    Invalid,
    /// skein's own, for a route.
    InvalidBackendTLSPolicy,
    InvalidCACertificateRef,
    InvalidCertificateRef,
    InvalidKind,
    InvalidParameters,
    InvalidRouteKinds,
    ListenersNotValid,
    NoMatchingListenerHostname,
    NoMatchingParent,
    NoValidCACertificate,
    NotAllowedByListeners,
    Pending,
    PortUnavailable,
    ProtocolConflict,
    RefNotPermitted,
    TargetNotFound,
    UnsupportedAddress,
    UnsupportedProtocol,
    UnsupportedValue,
}

impl Reason {
    pub fn because(self, message: impl Into<String>) -> Problem {
        Problem { reason: self, message: message.into() }
    }
}

/// The namespace of the referenced object. If that is not the referrer's own, a ReferenceGrant must allow it.
fn permitted_namespace<'a>(
    referrer: Resource,
    own_namespace: &'a str,
    kind: &Kind,
    reference: &'a Reference,
    inputs: &mut dyn Inputs,
) -> Result<&'a str, Problem> {
    let namespace = reference.namespace.as_deref().unwrap_or(own_namespace);
    let allows = |grant: &Grant| grant.allows(referrer, own_namespace, kind, &reference.name);
    if namespace == own_namespace || inputs.grants(namespace).iter().any(allows) {
        return Ok(namespace);
    }

    Err(Reason::RefNotPermitted.because(format!(
        "{} {namespace}/{} needs a ReferenceGrant in its namespace for {}s from {own_namespace}",
        kind.kind,
        reference.name,
        referrer.kind().kind
    )))
}
