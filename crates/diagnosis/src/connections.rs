//! Finds what keeps a pod from connecting to a Service: its network, a NetworkPolicy, or the Service's own problem.

use std::net::Ipv4Addr;
use std::rc::Rc;

use api::Object;
use api::skein_v1::Health;
use api::typed::{
    DnsPolicy, Network, NetworkPolicy, Pod, Protocol, Service, ServicePort, ServiceType, TrafficPolicy,
};
use serde_json::Value;

use crate::finding::{Cause, Finding, link, listed, named_link, softened, summed, worst};
use crate::pods;
use crate::reader::{Reader, Unreadable};
use crate::services::{self, PortState, Target};
use crate::source::{Direction, Peer, Port};

/// The most endpoints for which the policies are checked.
const MAX_CHECKED_ENDPOINTS: usize = 20;
/// Stands for any client outside the cluster. It is reserved for documentation.
const EXTERNAL_CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const DNS_PORT: Port<'static> = Port { protocol: Protocol::UDP, number: 53 };

/// A port of a Service.
#[derive(Debug, Clone)]
pub struct Destination {
    pub namespace: String,
    pub service: String,
    /// A name or a number.
    pub port: String,
}

pub fn examine(reader: &Reader<'_>, pod: &Object, destination: &Destination) -> Finding {
    let causes = causes(reader, pod, destination);
    let verdict = match worst(&causes).map(Cause::health) {
        None => "nothing blocks its connections to",
        Some(Health::Failing) => "it cannot connect to",
        Some(_) => "it may be unable to connect to",
    };

    Finding::new(format!("{verdict} {}:{}", destination.service, destination.port), causes)
}

fn causes(reader: &Reader<'_>, pod: &Object, destination: &Destination) -> Vec<Cause> {
    let fields = Pod::of(pod);
    if fields.status().pod_ip().is_empty() || fields.has_ended() {
        let mut causes = pods::examine(reader, pod).causes;
        if causes.is_empty() {
            causes.push(Cause::failing("PodNotRunning", "The pod is not running, or is in no network"));
        }
        return causes;
    }

    let mut causes = Vec::from_iter(dns_blockage(reader, pod));
    match services::find(reader, &destination.namespace, &destination.service) {
        Ok(service) => causes.extend(service_causes(reader, pod, &service, &destination.port)),
        Err(cause) => causes.push(*cause),
    }

    causes
}

/// The cause if a policy keeps a pod from the cluster's DNS, although the pod uses it.
pub fn dns_policy_blockage(reader: &Reader<'_>, pod: &Object) -> Option<Cause> {
    dns_blockage(reader, pod).filter(|cause| cause.reason() == "DnsBlockedByPolicy")
}

fn dns_blockage(reader: &Reader<'_>, pod: &Object) -> Option<Cause> {
    let spec = Pod::of(pod).spec();
    let without_cluster_dns = |why: &str, policy: &str| {
        let message =
            format!("The pod cannot resolve the names of Services: {why}, it uses its node's DNS servers");
        Some(Cause::failing("NoClusterDns", &message).remedy(&format!("Set 'dnsPolicy: {policy}'")))
    };

    match spec.dns_policy() {
        // Its own servers may include the cluster's.
        DnsPolicy::None => return None,
        DnsPolicy::ClusterFirstWithHostNet => {}
        _ if spec.host_network() => {
            return without_cluster_dns("with hostNetwork", "ClusterFirstWithHostNet");
        }
        DnsPolicy::Default => return without_cluster_dns("with 'dnsPolicy: Default'", "ClusterFirst"),
        _ => {}
    }

    let policies = reader.blocking_policies(pod, Direction::Egress, Peer::Dns, DNS_PORT)?;
    let first = policies.first()?;
    let message = format!(
        "The pod cannot resolve names, because these NetworkPolicies limit its egress: {}",
        listed(&policies)
    );

    Some(
        Cause::failing("DnsBlockedByPolicy", &message)
            .remedy("Allow egress to UDP and TCP port 53 of the pods in namespace kube-system with the label k8s-app=kube-dns")
            .via(named_link(NetworkPolicy::KIND, pod.namespace(), first, "has no rule for DNS")),
    )
}

fn service_causes(reader: &Reader<'_>, pod: &Object, service: &Object, wanted_port: &str) -> Vec<Cause> {
    let alias = Service::of(service).spec().external_name();
    if let Some(cause) = services::alias_cause(reader, alias) {
        return vec![cause.via(link(Service::KIND, service, "ExternalName"))];
    }
    if !alias.is_empty() {
        let message = format!("Service {} is an alias of {alias}, which is not followed", service.name());
        return vec![Cause::new(Health::Unknown, "ExternalName", &message).via(link(
            Service::KIND,
            service,
            "ExternalName",
        ))];
    }

    // Of two ports with one number, TCP is meant.
    let ports = services::ports_named(service, wanted_port);
    let port = ports.into_iter().min_by_key(|port| services::protocol(*port) != Protocol::TCP);

    let (port, state) = match (port, wanted_port.parse()) {
        (port, Ok(number)) if services::is_headless(service) => {
            let mut declared_ports = Service::of(service).spec().ports();
            let port = port.or(declared_ports.next()).unwrap_or(ServicePort::new(&Value::Null));
            (port, Rc::new(services::direct_port_state(reader, service, port, number)))
        }
        (Some(port), _) => (port, services::port_state(reader, service, port)),
        (None, _) => return vec![services::missing_port(service, wanted_port)],
    };

    let mut causes = match network_blockage(reader, pod, service, &state) {
        Some(cause) => vec![cause],
        None => policy_blockages(reader, pod, service, port, &state),
    };
    causes.extend(missing_local_endpoint(pod, service, &state));
    causes.extend(state.causes.iter().filter(|cause| state.affects_connections(cause)).cloned());

    Finding::new(state.summary(), causes).traced(Service::KIND, service)
}

fn missing_local_endpoint(pod: &Object, service: &Object, state: &PortState) -> Option<Cause> {
    let node = Pod::of(pod).spec().node_name();
    let is_local = Service::of(service).spec().internal_traffic_policy() == TrafficPolicy::Local
        && !services::is_headless(service);
    if !is_local || state.ready.is_empty() || state.ready.iter().any(|target| target.node == node) {
        return None;
    }

    let message = format!(
        "Service {} has 'internalTrafficPolicy: Local', and no ready endpoint on node {node}",
        service.name()
    );
    Some(
        Cause::failing("NoLocalEndpoint", &message)
            .remedy("Remove that setting, or run one of its pods on every node"),
    )
}

/// The cause if NetworkPolicies keep every client outside the cluster from the first endpoint of a published port.
pub fn external_blockage(
    reader: &Reader<'_>,
    service: &Object,
    port: ServicePort<'_>,
    state: &PortState,
) -> Option<Cause> {
    if !matches!(Service::of(service).spec().type_(), ServiceType::NodePort | ServiceType::LoadBalancer) {
        return None;
    }

    let namespace = service.namespace();
    let target = state.ready.first()?;
    let pod = reader.get(Pod::KIND, namespace, &target.pod).ok()?;
    let port = Port { protocol: services::protocol(port), number: target.port };

    let policies =
        reader.blocking_policies(&pod, Direction::Ingress, Peer::Address(EXTERNAL_CLIENT), port)?;
    let first = policies.first()?;
    let mut objects =
        policies.iter().filter_map(|name| reader.get(NetworkPolicy::KIND, namespace, name).ok());
    if objects.any(|policy| admits_some_addresses(&policy)) {
        return None;
    }

    let message = format!(
        "Service {} is published, but these NetworkPolicies admit no client outside the cluster: {}",
        service.name(),
        listed(&policies)
    );
    Some(
        Cause::degraded("ExternalBlockedByPolicy", &message)
            .remedy("Add an ingress rule with an ipBlock, or use the type ClusterIP")
            .via(named_link(NetworkPolicy::KIND, namespace, first, "has no rule for outside addresses")),
    )
}

fn admits_some_addresses(policy: &Object) -> bool {
    let rules = NetworkPolicy::of(policy).spec().ingress();
    rules.flat_map(|rule| rule.from()).any(|peer| peer.ip_block().exists())
}

fn network_blockage(reader: &Reader<'_>, pod: &Object, service: &Object, state: &PortState) -> Option<Cause> {
    let addresses: Vec<Ipv4Addr> =
        state.ready.iter().filter_map(|target| target.address.parse().ok()).collect();
    let separation = reader.separation(pod, service, &addresses)?;
    let own = &separation.pod_network;
    let other = &separation.service_network;

    let message = format!(
        "The pod is in network {own} and Service {} in network {other}, and networks are isolated",
        service.name()
    );
    let remedy = format!(
        "Recreate the pod with the annotation {}={other}, or publish the Service with a NodePort or an Ingress",
        api::network::NETWORK
    );
    let mut network = named_link(Network::KIND, "", other, &format!("is closed to network {own}"));
    network.readable = reader.get(Network::KIND, "", other).is_ok();

    Some(Cause::failing("DifferentNetworks", &message).remedy(&remedy).via(network))
}

fn policy_blockages(
    reader: &Reader<'_>,
    pod: &Object,
    service: &Object,
    port: ServicePort<'_>,
    state: &PortState,
) -> Vec<Cause> {
    let mut causes = Vec::new();
    let mut is_any_open = false;

    for target in state.ready.iter().take(MAX_CHECKED_ENDPOINTS) {
        let port = Port { protocol: services::protocol(port), number: target.port };
        let blockages = endpoint_blockages(reader, pod, service.namespace(), target, port);

        is_any_open |= blockages.is_empty();
        causes.extend(blockages);
    }

    softened(summed(causes), is_any_open)
}

/// The policies on both sides of a connection to one endpoint, which is in `namespace`.
fn endpoint_blockages(
    reader: &Reader<'_>,
    client: &Object,
    namespace: &str,
    target: &Target,
    port: Port<'_>,
) -> Vec<Cause> {
    let port_text = format!("{} port {}", port.protocol.as_str(), port.number);
    if target.pod.is_empty() {
        let Ok(address) = target.address.parse() else { return Vec::new() };
        return Vec::from_iter(egress_blockage(
            reader,
            client,
            Peer::Address(address),
            port,
            &format!("{port_text} of {address}"),
        ));
    }

    let server = match reader.get(Pod::KIND, namespace, &target.pod) {
        Ok(server) => server,
        Err(Unreadable::Missing) => return Vec::new(),
        Err(Unreadable::Forbidden) => return vec![Cause::forbidden(Pod::KIND, namespace, "")],
    };

    let goal = format!("{port_text} of the Service's pods");
    let egress = egress_blockage(reader, client, Peer::Pod(&server), port, &goal);
    let ingress = ingress_blockage(reader, client, &server, port, &goal);

    let server_link = link(Pod::KIND, &server, &pods::state(&server));
    egress.into_iter().chain(ingress).map(|cause| cause.via(server_link.clone())).collect()
}

fn egress_blockage(
    reader: &Reader<'_>,
    client: &Object,
    server: Peer<'_>,
    port: Port<'_>,
    goal: &str,
) -> Option<Cause> {
    let namespace = client.namespace();
    let Some(policies) = reader.blocking_policies(client, Direction::Egress, server, port) else {
        return Some(Cause::forbidden(NetworkPolicy::KIND, namespace, ""));
    };

    let first = policies.first()?;
    let message = format!(
        "The pod may not connect to {goal}, because these NetworkPolicies limit its egress: {}",
        listed(&policies)
    );
    Some(
        Cause::failing("EgressBlockedByPolicy", &message)
            .remedy(&format!("Add an egress rule for {goal}. A rule names the pods' port, not the Service's"))
            .via(named_link(NetworkPolicy::KIND, namespace, first, "has no egress rule for it")),
    )
}

fn ingress_blockage(
    reader: &Reader<'_>,
    client: &Object,
    server: &Object,
    port: Port<'_>,
    goal: &str,
) -> Option<Cause> {
    let namespace = server.namespace();
    let Some(policies) = reader.blocking_policies(server, Direction::Ingress, Peer::Pod(client), port) else {
        return Some(Cause::forbidden(NetworkPolicy::KIND, namespace, ""));
    };

    let first = policies.first()?;
    let message = format!(
        "The pod may not connect to {goal}, which these NetworkPolicies isolate: {}",
        listed(&policies)
    );
    let origin = if client.namespace() == namespace { "a podSelector" } else { "a namespaceSelector" };
    Some(
        Cause::failing("IngressBlockedByPolicy", &message)
            .remedy(&format!("Add an ingress rule with {origin} that matches the pod. A rule names the pods' port, not the Service's"))
            .via(named_link(NetworkPolicy::KIND, namespace, first, "has no ingress rule for it")),
    )
}
