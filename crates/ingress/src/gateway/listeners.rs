//! Decides which listeners are served. Of two that conflict at one address, the older wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::gateway::address::{OWN_ADDRESS, Request, RequestError};
use api::gateway::{
    Class, Gateway, HTTP_PORT, HTTPS_PORT, Hostname, Identity, Listener, ListenerProtocol, Resource,
};
use api::typed::Secret;

use super::{Inputs, Problem, Reason, permitted_namespace};
use crate::certificates;
use crate::entrance::Entrance;
use crate::routes::{ListenerCertificates, Lookup, Routes};

#[derive(Debug, PartialEq)]
pub struct GatewayPlan {
    pub identity: Identity,
    /// `None` if it uses the shared address.
    pub address_request: Result<Option<Request>, RequestError>,
    pub entrance: Entrance,
    detects_misdirection: bool,
    /// Why none of its listeners is served.
    pub(super) rejection: Option<Problem>,
    /// The fields that have no effect.
    pub(super) ignored_fields: Vec<String>,
    pub listeners: Vec<ListenerPlan>,
}

#[derive(Debug, PartialEq)]
pub struct ListenerPlan {
    pub spec: Listener,
    /// Why it is not served.
    pub(super) rejection: Option<Problem>,
    /// The namespace and name of each certificate's Secret.
    pub(super) secrets: Result<Vec<(String, String)>, Problem>,
    /// The host names of the Gateway's more specific listeners on this port, even of those that are not served.
    pub(super) excluded: Arc<[Hostname]>,
}

/// Plans the Gateways of skein's classes.
pub fn plan_gateways(mut gateways: Vec<(&Gateway, &Class)>, inputs: &mut dyn Inputs) -> Vec<GatewayPlan> {
    gateways.sort_by_key(|&(gateway, _)| {
        let Identity { created, namespace, name, .. } = &gateway.identity;
        (created, namespace, name)
    });

    let mut bindings = Bindings::default();
    gateways.into_iter().map(|(gateway, class)| plan_gateway(gateway, class, &mut bindings, inputs)).collect()
}

fn plan_gateway(
    gateway: &Gateway,
    class: &Class,
    shared_bindings: &mut Bindings,
    inputs: &mut dyn Inputs,
) -> GatewayPlan {
    let address_request = gateway.address_request(class);
    let rejection =
        check_gateway(gateway, class).err().or_else(|| address_rejection(address_request.as_ref().err()?));

    let mut own_bindings = Bindings::default();
    let (entrance, bindings) = match address_request {
        Ok(None) => (Entrance::Shared, shared_bindings),
        _ => (Entrance::of_gateway(&gateway.identity.namespace, &gateway.identity.name), &mut own_bindings),
    };

    let mut listeners = Vec::new();
    for listener in &gateway.listeners {
        let outcome = match &rejection {
            Some(problem) => Err(Reason::Invalid.because(&problem.message)),
            None => check_listener(gateway, listener)
                .and_then(|protocol| bindings.bind(gateway, listener, protocol)),
        };

        let more_specific = gateway.listeners.iter().filter(|other| {
            other.port == listener.port
                && other.hostname != listener.hostname
                && listener.hostname.covers(&other.hostname)
        });

        listeners.push(ListenerPlan {
            spec: listener.clone(),
            rejection: outcome.err(),
            secrets: secrets(gateway, listener, inputs),
            excluded: more_specific.map(|other| other.hostname.clone()).collect(),
        });
    }

    let infrastructure = gateway.infrastructure.keys().map(|name| format!("infrastructure.{name}"));
    let ignored_fields = infrastructure.chain(gateway.other_fields.keys().cloned()).collect();

    GatewayPlan {
        identity: gateway.identity.clone(),
        address_request,
        entrance,
        detects_misdirection: gateway.has_current_behavior,
        rejection,
        ignored_fields,
        listeners,
    }
}

fn address_rejection(error: &RequestError) -> Option<Problem> {
    let reason = match error {
        // The specification has such a Gateway accepted, but not programmed.
        RequestError::Unusable => return None,
        RequestError::UnsupportedType(_) | RequestError::EarlierRelease => Reason::UnsupportedAddress,
        RequestError::InvalidFlag | RequestError::EmptyPool | RequestError::Contradiction => Reason::Invalid,
    };

    Some(reason.because(error.to_string()))
}

pub(super) fn check_class(class: &Class) -> Result<(), Problem> {
    if class.parameters_ref.is_none() {
        return Ok(());
    }

    let message =
        format!("GatewayClass {} takes no parameters: remove its parametersRef", class.identity.name);
    Err(Reason::InvalidParameters.because(message))
}

/// Ignoring any of these fields could expose what was meant to be private.
fn check_gateway(gateway: &Gateway, class: &Class) -> Result<(), Problem> {
    check_class(class)?;

    if gateway.infrastructure.contains_key("parametersRef") {
        return Err(
            Reason::InvalidParameters.because("infrastructure.parametersRef is not supported: remove it")
        );
    }

    if gateway.tls.contains_key("backend") {
        return Err(Reason::Invalid.because("spec.tls.backend is not supported: remove it"));
    }

    Ok(())
}

fn check_listener(gateway: &Gateway, listener: &Listener) -> Result<ListenerProtocol, Problem> {
    let protocol = listener.protocol().ok_or_else(|| {
        Reason::UnsupportedProtocol.because(format!(
            "The protocol {} is not supported: use HTTP or HTTPS, or a LoadBalancer Service",
            listener.protocol_name
        ))
    })?;

    let (scheme, other_port) = match protocol {
        ListenerProtocol::Http => ("HTTPS", HTTPS_PORT),
        ListenerProtocol::Https => ("HTTP", HTTP_PORT),
    };
    if listener.port == other_port {
        return Err(Reason::PortUnavailable.because(format!("Port {other_port} serves only {scheme}")));
    }

    if protocol == ListenerProtocol::Http {
        return Ok(protocol);
    }

    let unsupported =
        |field: &str| Err(Reason::UnsupportedValue.because(format!("{field} is not supported")));
    if listener.tls.mode.as_deref().is_some_and(|mode| mode != "Terminate") {
        return unsupported("A tls.mode other than Terminate");
    }

    if !listener.tls.options.is_empty() {
        return unsupported("tls.options");
    }

    if gateway.tls.contains_key("frontend") {
        return unsupported("Checking client certificates (spec.tls.frontend)");
    }

    Ok(protocol)
}

fn secrets(
    gateway: &Gateway,
    listener: &Listener,
    inputs: &mut dyn Inputs,
) -> Result<Vec<(String, String)>, Problem> {
    if listener.protocol() != Some(ListenerProtocol::Https) {
        return Ok(Vec::new());
    }

    let references = &listener.tls.certificate_refs;
    if references.is_empty() || !references.iter().all(|reference| reference.is_of_kind(Secret::KIND)) {
        return Err(Reason::InvalidCertificateRef.because("tls.certificateRefs must list Secrets"));
    }

    let own_namespace = &gateway.identity.namespace;
    let mut secrets = Vec::new();
    for reference in references {
        let namespace =
            permitted_namespace(Resource::Gateway, own_namespace, Secret::KIND, reference, inputs)?;
        secrets.push((namespace.into(), reference.name.clone()));
    }

    Ok(secrets)
}

/// The ports and host names that the served listeners of one address use.
#[derive(Default)]
struct Bindings {
    /// Each with its first Gateway.
    protocols: BTreeMap<u16, (ListenerProtocol, Identity)>,
    /// Each with the name of its listener, and that listener's Gateway.
    hostnames: BTreeMap<(u16, Hostname), (String, Identity)>,
}

impl Bindings {
    fn bind(
        &mut self,
        gateway: &Gateway,
        listener: &Listener,
        protocol: ListenerProtocol,
    ) -> Result<(), Problem> {
        let identity = &gateway.identity;
        let port = listener.port;

        let (bound_protocol, owner) =
            self.protocols.entry(port).or_insert_with(|| (protocol, identity.clone()));
        if *bound_protocol != protocol {
            return Err(Reason::ProtocolConflict.because(format!(
                "An older listener uses port {port} with another protocol: choose another port{}",
                address_remedy(identity, owner)
            )));
        }

        let key = (port, listener.hostname.clone());
        if let Some((name, owner)) = self.hostnames.get(&key) {
            return Err(Reason::HostnameConflict.because(format!(
                "Listener {name} of Gateway {owner} has the same address, port and hostname: choose another hostname{}",
                address_remedy(identity, owner)
            )));
        }

        self.hostnames.insert(key, (listener.name.clone(), identity.clone()));
        Ok(())
    }
}

/// The end of a conflict's message. Another address does not help within one Gateway.
fn address_remedy(gateway: &Identity, rival: &Identity) -> String {
    if gateway == rival {
        return String::new();
    }

    let Identity { namespace, name, .. } = gateway;
    format!(
        ", or give this Gateway its own address with 'skein annotate gateway {name} -n {namespace} {OWN_ADDRESS}=true'"
    )
}

impl ListenerPlan {
    pub fn is_served(&self) -> bool {
        self.rejection.is_none()
    }

    pub fn conflict(&self) -> Option<&Problem> {
        self.rejection
            .as_ref()
            .filter(|problem| matches!(problem.reason, Reason::HostnameConflict | Reason::ProtocolConflict))
    }

    pub fn has_tls(&self) -> bool {
        self.spec.protocol() == Some(ListenerProtocol::Https)
    }

    /// The key of the host that [`ListenerPlan::add_certificates`] may affect.
    pub fn host_key(&self) -> Option<&str> {
        self.has_tls().then(|| self.spec.hostname.as_str())
    }

    /// Adds the certificates that can be loaded, if it is served. The error says why one cannot.
    pub fn add_certificates(
        &self,
        gateway: &GatewayPlan,
        routes: &mut Routes,
        lookup: &mut Lookup<'_>,
    ) -> Result<(), String> {
        let mut outcome = Ok(());
        let mut choices = Vec::new();
        for (namespace, name) in self.secrets.iter().flatten() {
            match lookup(Secret::KIND, namespace, name).and_then(certificates::load) {
                Ok(certificate) => choices.push(certificate),
                Err(reason) => outcome = outcome.and(Err(reason)),
            }
        }

        if self.is_served() && self.has_tls() {
            let listeners =
                routes.listener_certificates.entry(self.spec.hostname.as_str().into()).or_default();
            listeners.push(ListenerCertificates {
                gateway: gateway.identity.to_string(),
                entrance: gateway.entrance.clone(),
                detects_misdirection: gateway.detects_misdirection,
                port: self.spec.port,
                choices,
            });
        }

        outcome
    }
}
