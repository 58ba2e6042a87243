//! Explains a Gateway by the conditions and the certificates of its listeners, and a BackendTLSPolicy by its status.

use api::Object;
use api::gateway::{Gateway, Listener, ListenerProtocol, Resource};
use api::skein_v1::Health;
use api::typed::{Condition, ConditionStatus, List, Read, Secret};

use crate::certificates::Usage;
use crate::evidence;
use crate::finding::{Cause, Finding, missing_link, softened};
use crate::reader::{Reader, condition};

pub fn examine(reader: &Reader<'_>, object: &Object) -> Finding {
    let kind = Resource::Gateway.kind();
    let Some(gateway) = Gateway::of(object) else { return evidence::examine(reader, kind, object) };

    if let Some(cause) = missing_class(reader, object) {
        return Finding::new("not served", [cause]);
    }

    if let Some(cause) = missing_address(object) {
        return Finding::new("has no address", [cause]);
    }

    let mut causes = Vec::new();
    let mut working_count = 0;
    for listener in &gateway.listeners {
        let own_causes = listener_causes(reader, object, listener);
        working_count += usize::from(own_causes.is_empty());
        causes.extend(own_causes);
    }

    let overall = evidence::examine(reader, kind, object);
    if causes.is_empty() {
        return overall;
    }

    let mut causes = softened(causes, working_count > 0);
    // Its own warnings only repeat what its listeners have said.
    causes.extend(overall.causes.into_iter().filter(|cause| cause.reason() != "RepeatingWarning"));
    Finding::new(format!("{working_count} of {} listeners have no problem", gateway.listeners.len()), causes)
}

fn missing_address(gateway: &Object) -> Option<Cause> {
    let entry = condition(gateway, "Programmed", ConditionStatus::False)?;
    if !matches!(entry.reason(), "AddressNotAssigned" | "AddressNotUsable") {
        return None;
    }

    let message = format!("Gateway {} has no address. {}", gateway.name(), entry.message());
    let remedy = format!("See 'skein address-pool ls' and 'skein describe quota -n {}'", gateway.namespace());
    Some(Cause::failing(entry.reason(), &message).remedy(&remedy))
}

/// A BackendTLSPolicy has conditions for each Gateway whose routes use its Services.
pub fn examine_policy(policy: &Object) -> Finding {
    let ancestors = policy.list("/status/ancestors");
    if ancestors.is_empty() {
        let cause =
            Cause::new(Health::Unknown, "NoEvidence", "No attached route uses a Service that it targets");
        return Finding::new(
            "not in use",
            [cause.remedy("Compare its targetRefs with the backendRefs of the routes")],
        );
    }

    let kind = Resource::TlsPolicy.kind();
    let mut conditions =
        ancestors.iter().flat_map(|ancestor| List::<Condition<'_>>::read(&ancestor["conditions"]));
    match conditions.find_map(evidence::condition_cause) {
        Some(cause) => Finding::new("not applied", [cause.remedy(&evidence::describe_remedy(kind, policy))]),
        None => Finding::healthy("accepted"),
    }
}

pub fn missing_class(reader: &Reader<'_>, gateway: &Object) -> Option<Cause> {
    let kind = Resource::Class.kind();
    let class = gateway.text("/spec/gatewayClassName");
    if !reader.is_missing(kind, "", class) {
        return None;
    }

    let message = format!("GatewayClass {class} of Gateway {} does not exist", gateway.name());
    let cause = Cause::failing("MissingGatewayClass", &message)
        .remedy(&format!("Set 'gatewayClassName: {}'", api::gateway::CLASS));
    Some(cause.via(missing_link(kind, "", class)))
}

/// The problems of a listener's certificates, or else its failing condition.
pub fn listener_causes(reader: &Reader<'_>, gateway: &Object, listener: &Listener) -> Vec<Cause> {
    let causes = certificate_causes(reader, gateway, listener);
    if !causes.is_empty() {
        return causes;
    }

    let mut statuses = gateway.list("/status/listeners").iter();
    let Some(status) = statuses.find(|status| status["name"] == listener.name.as_str()) else {
        return Vec::new();
    };
    let mut conditions: List<'_, Condition<'_>> = List::read(&status["conditions"]);

    let explain = |cause: Cause| {
        let message = format!("Listener {} has a problem. {}", listener.name, cause.message());
        cause.reworded(&message).remedy(&evidence::describe_remedy(Resource::Gateway.kind(), gateway))
    };
    Vec::from_iter(conditions.find_map(evidence::condition_cause).map(explain))
}

fn certificate_causes(reader: &Reader<'_>, gateway: &Object, listener: &Listener) -> Vec<Cause> {
    if listener.protocol() != Some(ListenerProtocol::Https) {
        return Vec::new();
    }

    // With several certificates, each may be for only some of the hosts.
    let references = &listener.tls.certificate_refs;
    let host = Some(listener.hostname.as_str()).filter(|host| !host.is_empty() && references.len() == 1);

    let mut causes = Vec::new();
    for reference in references.iter().filter(|reference| reference.is_of_kind(Secret::KIND)) {
        let usage = Usage {
            owner: gateway,
            title: format!("listener {}", listener.name),
            namespace: reference.namespace.as_deref().unwrap_or(gateway.namespace()),
            secret: &reference.name,
            hosts: Vec::from_iter(host),
        };
        causes.extend(usage.causes(reader));
    }

    causes
}
