//! The EndpointSlice controller: lists a Service's pods with their readiness and ports.
//!
//! Every pod that has an address and has not terminated is an endpoint. Slices managed by others are left
//! alone, and unchanged slices are not rewritten.

mod endpoint;
pub mod legacy;
pub mod network;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object;
use api::fitness::Cause;
use api::typed::{
    DiscoveryEndpointPort, EndpointSlice, Protocol, Service, ServicePort, ServiceType, TrafficPolicy,
};
use serde_json::{Value, json};

use super::cache::Cached;
use super::key::ObjectKey;
use super::nodes;
use super::pod::{PodInfo, SharedFields};
pub use super::service::NAME_LABEL as SERVICE;
use super::step::{Context, Step};
use super::{removal, template};
use endpoint::{Conditions, PodEndpoint};

const MANAGER: &str = "endpointslice-controller.k8s.io";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The maximum number of endpoints in a slice.
const MAX_ENDPOINTS: usize = 100;
/// With this many ready endpoints, a Service can do without a new one for a moment.
const AMPLE_ENDPOINTS: usize = 10;

type Slice<'a> = (&'a ObjectKey, &'a Cached);

/// Endpoints with the same resolved ports, by pod UID. They share slices.
struct EndpointGroup<'a> {
    ports: Vec<Value>,
    endpoints: BTreeMap<&'a str, PodEndpoint<'a>>,
}

/// The desired content of one slice. `slice` is `None` for a new one.
struct DesiredSlice<'a> {
    slice: Option<Slice<'a>>,
    ports: Vec<Value>,
    endpoints: Vec<PodEndpoint<'a>>,
}

impl DesiredSlice<'_> {
    /// The number of ready endpoints in the stored slice, if none of those changes.
    fn unchanged_ready_count(&self) -> Option<usize> {
        let stored = EndpointSlice::of(self.slice?.1.object());
        if stored.ports().json().as_array() != Some(&self.ports) {
            return None;
        }

        let mut count = 0;
        for (position, stored) in stored.endpoints().enumerate() {
            let desired = self.endpoints.get(position)?;
            if stored.conditions().ready() == Some(true) {
                if !desired.is_stored_as(stored) {
                    return None;
                }
                count += 1;
            }
        }
        Some(count)
    }

    fn is_stored(&self, service: &Cached) -> bool {
        let Some((_, cached)) = self.slice else { return false };
        let stored = EndpointSlice::of(cached.object());

        cached.object().label(SERVICE) == Some(service.name())
            && stored.ports().json().as_array() == Some(&self.ports)
            && stored.endpoints().json().as_array().map(Vec::len) == Some(self.endpoints.len())
            && stored.endpoints().zip(&self.endpoints).all(|(stored, desired)| desired.is_stored_as(stored))
    }
}

/// Reconciles a Service's EndpointSlices with its pods.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(service) = cx.cached(key).filter(|service| !service.is_deleting()) else { return step };

    let spec = Service::of(service.object()).spec();
    let selector = spec.selector().as_object().filter(|labels| !labels.is_empty());
    let Some(selector) = selector else { return step };
    if spec.type_() == ServiceType::ExternalName {
        return step;
    }

    let pods = cx.cache.pods_with_labels(service.namespace(), selector);
    let mut desired_slices =
        assign_slices(group_by_ports(cx, service.object(), pods), managed_slices(cx, service));

    let is_starting =
        |pod: &PodInfo| !pod.is_ready() && !pod.is_terminated() && !pod.deleting && !pod.node.is_empty();
    let mut pods = cx.cache.pods_with_labels(service.namespace(), selector);
    let is_scaling_up = only_adds_capacity(service.object(), &desired_slices)
        && pods.any(|(_, cached)| cached.pod.as_ref().is_some_and(is_starting));

    // Empty slices come last, so an endpoint that moves is briefly in both slices rather than in neither.
    desired_slices.sort_by_key(|desired| desired.endpoints.is_empty());

    for (position, desired) in desired_slices.into_iter().enumerate() {
        if !step.has_capacity() {
            step.requeue = true;
            break;
        }

        // A Service without endpoints has one empty slice.
        let is_surplus = desired.endpoints.is_empty() && position > 0;
        if !is_surplus && desired.is_stored(service) {
            continue;
        }

        let DesiredSlice { slice, ports, endpoints } = desired;
        let endpoints = endpoints.into_iter().map(PodEndpoint::to_json).collect();
        match slice {
            Some((key, slice)) if is_surplus => removal::remove(cx, key, slice, &mut step),
            Some((key, slice)) => {
                let mut object = with_endpoints(slice, ports, endpoints);
                object.set_label(SERVICE, service.name());
                step.put_changed(key, slice, object)
            }
            None => create_slice(cx, service, ports, endpoints, &mut step),
        }
    }

    // Every node rewrites its rules for each write. The last pod's endpoint does not wait.
    step.can_wait = is_scaling_up && !step.writes.is_empty();
    step
}

/// Whether the Service has enough ready endpoints, keeps all of them, and has no clients that need a particular new one.
fn only_adds_capacity(service: &Object, slices: &[DesiredSlice<'_>]) -> bool {
    let spec = Service::of(service).spec();
    let is_local =
        [spec.internal_traffic_policy(), spec.external_traffic_policy()].contains(&TrafficPolicy::Local);
    if spec.cluster_ip() == "None" || is_local {
        return false;
    }

    let ready_count: Option<usize> = slices.iter().map(DesiredSlice::unchanged_ready_count).sum();
    ready_count.is_some_and(|count| count >= AMPLE_ENDPOINTS)
}

/// An endpoint's conditions. A terminating pod is ready only if the Service publishes unready addresses.
fn conditions(cx: &Context<'_>, service: &Object, pod: &PodInfo, avoids_unfit_nodes: bool) -> Conditions {
    let publishes_unready = Service::of(service).spec().publish_not_ready_addresses();
    let is_avoided = avoids_unfit_nodes && is_on_unfit_node(cx, pod);
    let is_node_usable = !nodes::is_lost(cx.cache, &pod.node) && !is_avoided;

    let serving = pod.is_ready() && is_node_usable;
    let ready = if publishes_unready { is_node_usable } else { serving && !pod.deleting };
    Conditions { ready, serving, terminating: pod.deleting }
}

/// A node that its peers cannot reach keeps its endpoints: they avoid it by themselves, and its own clients have no others.
fn is_on_unfit_node(cx: &Context<'_>, pod: &PodInfo) -> bool {
    nodes::unfit_cause(cx.cache, &pod.node).is_some_and(|cause| cause != Cause::PeersUnreachable)
}

/// Whether pods on fit nodes can take over the traffic of those on unfit nodes.
fn can_avoid_unfit_nodes(cx: &Context<'_>, service: &Object, pods: &[&PodInfo]) -> bool {
    let spec = Service::of(service).spec();
    // Clients of these Services need one particular pod.
    if spec.cluster_ip() == "None" || spec.internal_traffic_policy() == TrafficPolicy::Local {
        return false;
    }

    pods.iter().any(|pod| nodes::is_serving(cx, pod) && nodes::unfit_cause(cx.cache, &pod.node).is_none())
}

fn group_by_ports<'a>(
    cx: &Context<'a>,
    service: &'a Object,
    pods: impl Iterator<Item = (&'a ObjectKey, &'a Cached)>,
) -> BTreeMap<String, EndpointGroup<'a>> {
    let pods = pods.filter_map(|(_, cached)| cached.pod.as_ref());
    let pods: Vec<&PodInfo> = pods.filter(|pod| !pod.is_terminated() && !pod.address.is_empty()).collect();
    let avoids_unfit_nodes = can_avoid_unfit_nodes(cx, service, &pods);

    let mut by_ports: BTreeMap<String, EndpointGroup<'a>> = BTreeMap::new();
    for replicas in pods.chunk_by(|a, b| Arc::ptr_eq(&a.shared, &b.shared)) {
        let ports = ports(service, Some(&replicas[0].shared));
        let group = by_ports.entry(json!(ports).to_string());
        let group = group.or_insert(EndpointGroup { ports, endpoints: BTreeMap::new() });

        for pod in replicas {
            let conditions = conditions(cx, service, pod, avoids_unfit_nodes);
            group.endpoints.insert(pod.uid.as_str(), endpoint(cx, service, pod, conditions));
        }
    }

    if by_ports.is_empty() {
        let ports = ports(service, None);
        by_ports.insert(json!(ports).to_string(), EndpointGroup { ports, endpoints: BTreeMap::new() });
    }

    by_ports
}

/// Assigns each endpoint to a slice. Endpoints stay in their current slice, so adding or removing a pod changes only one.
fn assign_slices<'a>(
    mut by_ports: BTreeMap<String, EndpointGroup<'a>>,
    slices: Vec<Slice<'a>>,
) -> Vec<DesiredSlice<'a>> {
    let mut desired_slices = Vec::new();
    let mut spare_slices = Vec::new();
    // Keep the endpoints that are already in a slice with the right ports.
    for slice in slices {
        let stored_slice = EndpointSlice::of(slice.1.object());
        let Some(group) = by_ports.get_mut(&stored_slice.ports().json().to_string()) else {
            spare_slices.push(slice);
            continue;
        };

        let endpoints = stored_slice
            .endpoints()
            .filter_map(|old| group.endpoints.remove(old.target_ref().uid()))
            .collect();
        desired_slices.push(DesiredSlice { slice: Some(slice), ports: group.ports.clone(), endpoints });
    }

    merge_small_slices(&mut desired_slices);

    // Fill the existing slices with new endpoints.
    for desired in &mut desired_slices {
        let Some(group) = by_ports.get_mut(&json!(desired.ports).to_string()) else { continue };
        while desired.endpoints.len() < MAX_ENDPOINTS
            && let Some((_, endpoint)) = group.endpoints.pop_first()
        {
            desired.endpoints.push(endpoint);
        }
    }

    // The remaining endpoints take spare slices, or new ones.
    for EndpointGroup { ports, endpoints } in by_ports.into_values() {
        let new_endpoints: Vec<PodEndpoint<'a>> = endpoints.into_values().collect();
        desired_slices.extend(new_endpoints.chunks(MAX_ENDPOINTS).map(|chunk| DesiredSlice {
            slice: spare_slices.pop(),
            ports: ports.clone(),
            endpoints: chunk.to_vec(),
        }));

        if desired_slices.is_empty() {
            desired_slices.push(DesiredSlice { slice: spare_slices.pop(), ports, endpoints: new_endpoints });
        }
    }

    let unused_slices = spare_slices.into_iter().map(|slice| DesiredSlice {
        slice: Some(slice),
        ports: vec![],
        endpoints: vec![],
    });
    desired_slices.extend(unused_slices);

    desired_slices
}

/// Merges slices as long as the result is at most half full.
fn merge_small_slices(desired_slices: &mut [DesiredSlice<'_>]) {
    desired_slices.sort_by_key(|desired| std::cmp::Reverse(desired.endpoints.len()));

    for last in (1..desired_slices.len()).rev() {
        let (before, rest) = desired_slices.split_at_mut(last);
        let [.., larger_slice] = before else { return };

        if larger_slice.ports == rest[0].ports
            && larger_slice.endpoints.len() + rest[0].endpoints.len() <= MAX_ENDPOINTS / 2
        {
            larger_slice.endpoints.append(&mut rest[0].endpoints);
        }
    }
}

fn ports(service: &Object, pod: Option<&SharedFields>) -> Vec<Value> {
    let resolved = Service::of(service).spec().ports().filter_map(|port| {
        let protocol = port.protocol().or(Protocol::TCP);
        let mut resolved =
            json!({"name": port.name(), "protocol": protocol.as_str(), "port": target_port(port, protocol, pod)?});
        DiscoveryEndpointPort::edit_json(&mut resolved).app_protocol().set_if_present(port.app_protocol());
        Some(resolved)
    });

    resolved.collect()
}

/// The port number on the pod. A named port is looked up in its containers and sidecars.
fn target_port(port: ServicePort<'_>, protocol: Protocol<'_>, pod: Option<&SharedFields>) -> Option<i64> {
    let Some(name) = port.target_port().as_str() else {
        return port.target_port().as_int().or(Some(port.port()));
    };

    pod?.port_named(name, protocol)
}

fn endpoint<'a>(
    cx: &Context<'a>,
    service: &'a Object,
    pod: &'a PodInfo,
    conditions: Conditions,
) -> PodEndpoint<'a> {
    let shared = &pod.shared;
    let external_address = shared.uses_host_network.then(|| nodes::external_address(cx.cache, &pod.node));

    PodEndpoint {
        namespace: service.namespace(),
        name: &pod.name,
        uid: &pod.uid,
        node: &pod.node,
        address: external_address.flatten().unwrap_or(&pod.address),
        hostname: if shared.subdomain == service.name() { &shared.hostname } else { "" },
        conditions,
    }
}

fn managed_slices<'a>(cx: &Context<'a>, service: &Cached) -> Vec<Slice<'a>> {
    let dependents = cx.cache.dependents(service.uid());
    let is_managed = |cached: &Cached| {
        cached.kind == EndpointSlice::KIND
            && cached.object().label(MANAGED_BY) == Some(MANAGER)
            && !cached.is_deleting()
    };

    dependents.filter(|(_, cached)| is_managed(cached)).collect()
}

pub fn with_endpoints(slice: &Cached, ports: Vec<Value>, endpoints: Vec<Value>) -> Object {
    let mut object = slice.object().clone();
    EndpointSlice::edit(&mut object).ports().set_json(ports);
    EndpointSlice::edit(&mut object).endpoints().set_json(endpoints);

    if object != *slice.object() {
        object.edit_meta().generation().set(slice.object().generation() + 1);
    }

    object
}

fn create_slice(
    cx: &Context<'_>,
    service: &Cached,
    ports: Vec<Value>,
    endpoints: Vec<Value>,
    step: &mut Step,
) {
    let kind = EndpointSlice::KIND;
    let name = service.name();
    let namespace = service.namespace();
    if !cx.is_namespace_active(namespace) {
        return;
    }

    let prefix = format!("{name}-");
    let object = Object(json!({
        "metadata": {
            "name": cx.unused_name(kind, namespace, &prefix), "generateName": prefix,
            "labels": {SERVICE: name, MANAGED_BY: MANAGER},
            "ownerReferences": [template::controller_reference(service)],
        },
        "addressType": "IPv4", "endpoints": endpoints, "ports": ports,
    }));

    let new = template::complete(cx, kind, namespace, object);
    step.reads.push(ObjectKey::new(service.kind, namespace, name));
    step.read_namespace(namespace);
    step.put(new.key, new.kind, new.object);
}
