//! The objects of the Gateway API, as far as the API server, the controllers and the proxy share them.
//!
//! They are custom resources whose definitions the user installs, so every field may be absent. The proxy
//! interprets the rules of routes.

pub mod address;
mod hostname;
mod listener;
mod route;
mod tls_policy;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::kinds::custom::Names;
use crate::typed::Secret;
use crate::{Kind, Object};
pub use hostname::Hostname;
pub use listener::{Listener, ListenerProtocol, ListenerTls};
pub use route::{ParentReference, Route};
pub use tls_policy::{PolicyTarget, TlsPolicy};

pub const GROUP: &str = "gateway.networking.k8s.io";
/// The `controllerName` of skein's GatewayClasses.
pub const CONTROLLER: &str = "skein.dev/gateway";
/// The GatewayClass that skein creates when the definitions are installed.
pub const CLASS: &str = "skein";
/// The store key that asks the leader to create [`CLASS`].
pub const CLASS_REQUEST: &str = "a/gateway-class";
/// `true` on a Gateway or a BackendTLSPolicy that gets what releases before 0.4.0 refused or ignored. The API server
/// sets it on new objects, so that an upgrade changes nothing for stored ones.
pub const CURRENT_BEHAVIOR: &str = "skein.dev/current-behavior";

pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;

/// The kinds that skein implements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Class,
    Gateway,
    HttpRoute,
    GrpcRoute,
    Grant,
    TlsPolicy,
}

impl Resource {
    pub const ALL: [Resource; 6] = [
        Resource::Class,
        Resource::Gateway,
        Resource::HttpRoute,
        Resource::GrpcRoute,
        Resource::Grant,
        Resource::TlsPolicy,
    ];
    pub const ROUTES: [Resource; 2] = [Resource::HttpRoute, Resource::GrpcRoute];

    pub fn of(kind: &Kind) -> Option<Resource> {
        if kind.group != GROUP {
            return None;
        }

        Resource::ALL.into_iter().find(|resource| resource.kind().plural == kind.plural)
    }

    /// The kind for store keys, permissions and events. Requests use the one that the definition declares.
    pub fn kind(self) -> &'static Kind {
        static KINDS: LazyLock<[&'static Kind; 6]> = LazyLock::new(|| Resource::ALL.map(Resource::intern));
        KINDS[self as usize]
    }

    fn intern(self) -> &'static Kind {
        let (kind, plural) = match self {
            Resource::Class => ("GatewayClass", "gatewayclasses"),
            Resource::Gateway => ("Gateway", "gateways"),
            Resource::HttpRoute => ("HTTPRoute", "httproutes"),
            Resource::GrpcRoute => ("GRPCRoute", "grpcroutes"),
            Resource::Grant => ("ReferenceGrant", "referencegrants"),
            Resource::TlsPolicy => ("BackendTLSPolicy", "backendtlspolicies"),
        };

        let names = Names {
            group: GROUP.into(),
            version: "v1".into(),
            kind: kind.into(),
            plural: plural.into(),
            namespaced: self != Resource::Class,
            ..Names::default()
        };
        names.intern()
    }
}

/// Identifies one generation of an object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Identity {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub generation: i64,
    /// In RFC 3339, which sorts by time.
    pub created: String,
}

impl Identity {
    pub fn of(object: &Object) -> Identity {
        Identity {
            namespace: object.namespace().into(),
            name: object.name().into(),
            uid: object.uid().into(),
            generation: object.generation(),
            created: object.text("/metadata/creationTimestamp").into(),
        }
    }
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// `None` if the spec does not have the shape that the standard definitions enforce.
fn read_spec<T: DeserializeOwned>(object: &Object) -> Option<T> {
    T::deserialize(object.0.get("spec")?).ok()
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Class {
    #[serde(skip)]
    pub identity: Identity,
    #[serde(skip)]
    address_annotations: address::Annotations,
    controller_name: String,
    pub parameters_ref: Option<Value>,
}

impl Class {
    /// `None` for the class of another controller.
    pub fn ours(object: &Object) -> Option<Class> {
        let class: Class = read_spec(object)?;
        (class.controller_name == CONTROLLER).then(|| Class {
            identity: Identity::of(object),
            address_annotations: address::Annotations::of(object),
            ..class
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Gateway {
    #[serde(skip)]
    pub identity: Identity,
    #[serde(skip)]
    pub address_annotations: address::Annotations,
    #[serde(skip)]
    pub has_current_behavior: bool,
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    pub addresses: Vec<address::Entry>,
    pub infrastructure: BTreeMap<String, Value>,
    pub tls: BTreeMap<String, Value>,
    /// The fields that skein does not know, such as those of later versions.
    #[serde(flatten)]
    pub other_fields: BTreeMap<String, Value>,
}

impl Gateway {
    pub fn of(object: &Object) -> Option<Gateway> {
        Some(Gateway {
            identity: Identity::of(object),
            address_annotations: address::Annotations::of(object),
            has_current_behavior: object.annotation_is_true(CURRENT_BEHAVIOR),
            ..read_spec(object)?
        })
    }

    /// The ports of its HTTP and HTTPS listeners, other than 80 and 443.
    pub fn extra_ports(&self) -> impl Iterator<Item = u16> {
        let listeners = self.listeners.iter().filter(|listener| listener.protocol().is_some());
        listeners.map(|listener| listener.port).filter(|port| !is_standard_port(*port))
    }

    /// The Secrets that an issuer fills, each with the host name of its listener. As in cert-manager, they are
    /// those of the Gateway's own namespace.
    pub fn issued_secrets(&self) -> Vec<(&str, &Hostname)> {
        let is_named_https = |listener: &&Listener| {
            listener.protocol() == Some(ListenerProtocol::Https) && !listener.hostname.as_str().is_empty()
        };
        let is_own_secret = |reference: &&Reference| {
            reference.is_of_kind(Secret::KIND)
                && reference.namespace.as_ref().is_none_or(|namespace| *namespace == self.identity.namespace)
        };

        let mut secrets = Vec::new();
        for listener in self.listeners.iter().filter(is_named_https) {
            let references = listener.tls.certificate_refs.iter().filter(is_own_secret);
            secrets.extend(references.map(|reference| (reference.name.as_str(), &listener.hostname)));
        }

        secrets
    }
}

/// A Gateway's listeners as they were written.
pub fn listeners_json(gateway: &Object) -> &Value {
    &gateway.0["spec"]["listeners"]
}

/// Whether a Gateway's status shows an address.
pub fn has_address(gateway: &Object) -> bool {
    !gateway.list("/status/addresses").is_empty()
}

/// Whether Ingresses are served on this port.
pub fn is_standard_port(port: u16) -> bool {
    port == HTTP_PORT || port == HTTPS_PORT
}

/// A reference to a backend or a certificate.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Reference {
    /// Empty for the core group.
    pub group: String,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
}

impl Reference {
    /// Whether it refers to this core kind, which is also its default.
    pub fn is_of_kind(&self, kind: &Kind) -> bool {
        self.group.is_empty() && self.kind.as_deref().is_none_or(|name| name == kind.kind)
    }
}

/// A ReferenceGrant: which objects of other namespaces may refer to objects in its own.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Grant {
    from: Vec<Reference>,
    to: Vec<Reference>,
}

impl Grant {
    pub fn of(object: &Object) -> Option<Grant> {
        read_spec(object)
    }

    /// Whether objects of a resource in a namespace may refer to the object of a core kind with this name.
    pub fn allows(&self, referrer: Resource, namespace: &str, kind: &Kind, name: &str) -> bool {
        let is_referrer = |from: &Reference| {
            from.group == GROUP
                && from.kind.as_deref() == Some(referrer.kind().kind)
                && from.namespace.as_deref() == Some(namespace)
        };
        let is_target = |to: &Reference| {
            to.group.is_empty()
                && to.kind.as_deref() == Some(kind.kind)
                && (to.name.is_empty() || to.name == name)
        };

        self.from.iter().any(is_referrer) && self.to.iter().any(is_target)
    }
}
