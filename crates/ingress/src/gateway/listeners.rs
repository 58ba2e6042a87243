//! Decides which listeners are served. All Gateways share the proxy's addresses, so the older of two
//! conflicting listeners wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::gateway::{
    Class, Gateway, HTTP_PORT, HTTPS_PORT, Hostname, Identity, Listener, ListenerProtocol, Resource,
};
use api::typed::Secret;

use super::{Inputs, Problem, Reason, permitted_namespace};
use crate::certificates;
use crate::routes::{ListenerCertificates, Lookup, Routes};

#[derive(Debug, PartialEq)]
pub struct GatewayPlan {
    pub identity: Identity,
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
    bindings: &mut Bindings,
    inputs: &mut dyn Inputs,
) -> GatewayPlan {
    let rejection = check_gateway(gateway, class).err();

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

    GatewayPlan { identity: gateway.identity.clone(), rejection, ignored_fields, listeners }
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

    if !gateway.addresses.is_empty() {
        let (namespace, name) = api::ingress::SERVICE;
        return Err(Reason::UnsupportedAddress.because(format!(
            "All Gateways share one address: remove spec.addresses, and set the loadBalancerIP of Service {namespace}/{name}"
        )));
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

/// The ports and host names that served listeners use.
#[derive(Default)]
struct Bindings {
    protocols: BTreeMap<u16, ListenerProtocol>,
    /// Each with the name of its listener.
    hostnames: BTreeMap<(u16, Hostname), String>,
}

impl Bindings {
    fn bind(
        &mut self,
        gateway: &Gateway,
        listener: &Listener,
        protocol: ListenerProtocol,
    ) -> Result<(), Problem> {
        let port = listener.port;
        if *self.protocols.entry(port).or_insert(protocol) != protocol {
            let message =
                format!("An older listener uses port {port} with another protocol: choose another port");
            return Err(Reason::ProtocolConflict.because(message));
        }

        let key = (port, listener.hostname.clone());
        if let Some(owner) = self.hostnames.get(&key) {
            return Err(Reason::HostnameConflict.because(format!(
                "All Gateways share one address, and {owner} has the same port and hostname: choose another \
                 hostname, or attach the routes to that Gateway"
            )));
        }

        self.hostnames.insert(key, format!("listener {} of Gateway {}", listener.name, gateway.identity));
        Ok(())
    }
}

impl ListenerPlan {
    pub fn is_served(&self) -> bool {
        self.rejection.is_none()
    }

    pub fn has_tls(&self) -> bool {
        self.spec.protocol() == Some(ListenerProtocol::Https)
    }

    /// The key of the host that [`ListenerPlan::add_certificates`] may affect.
    pub fn host_key(&self) -> Option<&str> {
        self.has_tls().then(|| self.spec.hostname.as_str())
    }

    /// Adds the certificates that can be loaded. The error says why one cannot.
    pub fn add_certificates(&self, routes: &mut Routes, lookup: &mut Lookup<'_>) -> Result<(), String> {
        let mut outcome = Ok(());
        let mut choices = Vec::new();
        for (namespace, name) in self.secrets.iter().flatten() {
            match lookup(Secret::KIND, namespace, name).and_then(certificates::load) {
                Ok(certificate) => choices.push(certificate),
                Err(reason) => outcome = outcome.and(Err(reason)),
            }
        }

        if !choices.is_empty() {
            let listeners =
                routes.listener_certificates.entry(self.spec.hostname.as_str().into()).or_default();
            listeners.push(ListenerCertificates { port: self.spec.port, choices });
        }

        outcome
    }
}
