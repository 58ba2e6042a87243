//! Whether a Gateway has an address of its own, and the LoadBalancer Service that holds it.

use std::net::Ipv4Addr;

use serde::Deserialize;

use super::{CURRENT_BEHAVIOR, Class, Gateway, Identity};
use crate::Object;

/// `true` or `false`, on a Gateway or on its class.
pub const OWN_ADDRESS: &str = "skein.dev/own-address";
/// The pool of the address, on a Gateway or on its class. It implies [`OWN_ADDRESS`].
pub const POOL: &str = "skein.dev/address-pool";
/// On a Service: the name of the Gateway whose address it holds.
pub const SERVICE_OF: &str = "skein.dev/address-of-gateway";

const MAX_SERVICE_NAME_LENGTH: usize = 63;

/// An entry of `spec.addresses`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Entry {
    r#type: Option<String>,
    value: String,
}

/// The annotations of a Gateway or a class.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Annotations {
    own_address: Option<String>,
    pool: Option<String>,
}

impl Annotations {
    pub fn of(object: &Object) -> Annotations {
        let read = |name| object.annotation(name).map(String::from);
        Annotations { own_address: read(OWN_ADDRESS), pool: read(POOL) }
    }

    /// `None` if they leave the choice open.
    pub fn wants_own_address(&self) -> Result<Option<bool>, RequestError> {
        match (self.own_address.as_deref(), self.pool.as_deref()) {
            (_, Some(pool)) if pool.trim().is_empty() => Err(RequestError::EmptyPool),
            (None, None) => Ok(None),
            (Some("true"), _) | (None, Some(_)) => Ok(Some(true)),
            (Some("false"), None) => Ok(Some(false)),
            (Some("false"), Some(_)) => Err(RequestError::Contradiction),
            (Some(_), _) => Err(RequestError::InvalidFlag),
        }
    }
}

/// Empty fields leave the choice to the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    pub address: Option<Ipv4Addr>,
    pub pool: Option<String>,
}

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RequestError {
    #[error("{} must be true or false", OWN_ADDRESS)]
    InvalidFlag,
    #[error("{} must name an address pool", POOL)]
    EmptyPool,
    #[error("{}=false contradicts the request for an address or a pool: remove one of them", OWN_ADDRESS)]
    Contradiction,
    #[error("The address type {0} is not supported: use IPAddress")]
    UnsupportedType(String),
    #[error("A Gateway has one IPv4 address: list only that in spec.addresses")]
    Unusable,
    #[error(
        "spec.addresses dates from a release that refused it: once all nodes are upgraded, annotate the Gateway with {}=true",
        CURRENT_BEHAVIOR
    )]
    EarlierRelease,
}

impl Gateway {
    /// Whether it stays off the shared address, whatever its class says.
    pub fn asks_for_address(&self) -> bool {
        !self.addresses.is_empty() || self.address_annotations.wants_own_address() == Ok(Some(true))
    }

    /// `None` if it uses the shared address.
    pub fn address_request(&self, class: &Class) -> Result<Option<Request>, RequestError> {
        let own_choice = self.address_annotations.wants_own_address()?;
        let class_choice = class.address_annotations.wants_own_address()?;
        let pool =
            self.address_annotations.pool.as_ref().or(class.address_annotations.pool.as_ref()).cloned();

        if self.addresses.is_empty() {
            let is_wanted = own_choice.or(class_choice) == Some(true);
            return Ok(is_wanted.then_some(Request { address: None, pool }));
        }

        match own_choice {
            Some(false) => Err(RequestError::Contradiction),
            None if !self.has_current_behavior => Err(RequestError::EarlierRelease),
            _ => Ok(Some(Request { address: self.listed_address()?, pool })),
        }
    }

    fn listed_address(&self) -> Result<Option<Ipv4Addr>, RequestError> {
        let mut types = self.addresses.iter().filter_map(|entry| entry.r#type.as_deref());
        if let Some(name) = types.find(|name| *name != "IPAddress") {
            return Err(RequestError::UnsupportedType(name.into()));
        }

        match self.addresses.as_slice() {
            [entry] if entry.value.is_empty() => Ok(None),
            [entry] => entry.value.parse().map(Some).map_err(|_| RequestError::Unusable),
            _ => Err(RequestError::Unusable),
        }
    }
}

/// The name of a Gateway's Service. Not every name of a Gateway is valid in that of a Service.
pub fn service_name(gateway: &Identity) -> String {
    let name = format!("gateway-{}", gateway.name);
    if name.len() > MAX_SERVICE_NAME_LENGTH || name.contains('.') {
        return format!("gateway-{}", gateway.uid);
    }

    name
}

/// Whether a Service holds the address of a Gateway.
pub fn is_service(service: &Object) -> bool {
    service.annotation(SERVICE_OF).is_some()
}
