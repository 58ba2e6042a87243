//! The EndpointSlice controller: lists a Service's pods with their readiness and ports.
//!
//! Every pod that has an address and has not terminated is an endpoint. Slices managed by others are left
//! alone, and unchanged slices are not rewritten.

pub mod home;
pub mod objects;

use std::collections::BTreeMap;

use api::Object;
use api::kinds::Kind;
use serde_json::{Value, json};

use super::index::Known;
use super::key::ObjectKey;
use super::nodes;
use super::pod::PodFacts;
use super::step::{Context, Step};
use super::{removal, template};

const MANAGER: &str = "endpointslice-controller.k8s.io";
pub const SERVICE: &str = "kubernetes.io/service-name";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Endpoints of one slice.
const SLICE: usize = 100;

type Slice<'a> = (&'a ObjectKey, &'a Known);

/// Endpoints whose ports resolve alike, by their pods' uids. They share slices.
struct Content {
    ports: Vec<Value>,
    endpoints: BTreeMap<String, Value>,
}

/// What one slice should say; `None` for a new one.
struct Filling<'a> {
    slice: Option<Slice<'a>>,
    ports: Vec<Value>,
    endpoints: Vec<Value>,
}

/// Brings one service's slices in line with its pods.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(service) = cx.known(key).filter(|service| !service.object.is_deleting()) else { return step };
    let selector =
        service.object.0.pointer("/spec/selector").and_then(Value::as_object).filter(|map| !map.is_empty());
    let Some(selector) = selector.filter(|_| service.object.text("/spec/type") != "ExternalName") else {
        return step;
    };
    let pods = cx.world.pods_labelled(service.object.namespace(), selector);
    let mut fillings = share_out(contents(cx, &service.object, pods), own_slices(cx, service));
    // Who moves to another slice is in both rather than in none.
    fillings.sort_by_key(|filling| filling.endpoints.is_empty());
    for (place, Filling { slice, ports, endpoints }) in fillings.into_iter().enumerate() {
        if !step.has_room() {
            step.again = true;
            break;
        }
        match slice {
            // A service without endpoints has one empty slice.
            Some((key, slice)) if endpoints.is_empty() && place > 0 => {
                removal::remove(cx, key, slice, &mut step)
            }
            Some((key, slice)) => step.put_changed(key, slice, refilled(slice, ports, endpoints)),
            None => make(cx, service, ports, endpoints, &mut step),
        }
    }
    step
}

/// What an endpoint says of itself. One on its way out takes no new connections, whatever else holds.
fn conditions(cx: &Context<'_>, service: &Object, pod: &PodFacts) -> Value {
    let early = service.0.pointer("/spec/publishNotReadyAddresses") == Some(&Value::Bool(true));
    let lives = !nodes::is_lost(cx.world, &pod.node);
    let serving = pod.is_ready() && lives;
    let ready = (serving || (early && lives)) && !pod.deleting;
    json!({"ready": ready, "serving": serving, "terminating": pod.deleting})
}

fn contents<'a>(
    cx: &Context<'_>,
    service: &Object,
    pods: impl Iterator<Item = (&'a ObjectKey, &'a Known)>,
) -> BTreeMap<String, Content> {
    let mut by_ports: BTreeMap<String, Content> = BTreeMap::new();
    let pods = pods.filter_map(|(_, known)| Some((&known.object, known.pod.as_ref()?)));
    for (pod, facts) in pods.filter(|(pod, facts)| !facts.ended() && !pod.text("/status/podIP").is_empty()) {
        let ports = ports(service, Some(pod));
        let content = by_ports.entry(json!(ports).to_string());
        let content = content.or_insert(Content { ports, endpoints: BTreeMap::new() });
        content
            .endpoints
            .insert(pod.uid().to_string(), endpoint(service, pod, conditions(cx, service, facts)));
    }
    if by_ports.is_empty() {
        let ports = ports(service, None);
        by_ports.insert(json!(ports).to_string(), Content { ports, endpoints: BTreeMap::new() });
    }
    by_ports
}

/// Gives each endpoint a slice. It stays in the one that it has: a pod that comes or goes changes one slice, however many there are.
fn share_out(mut wanted: BTreeMap<String, Content>, slices: Vec<Slice<'_>>) -> Vec<Filling<'_>> {
    let (mut fillings, mut spare) = (Vec::new(), Vec::new());
    for slice in slices {
        let Some(content) = wanted.get_mut(&slice.1.object.0["ports"].to_string()) else {
            spare.push(slice);
            continue;
        };
        let uids =
            slice.1.object.list("/endpoints").iter().map(|endpoint| text(&endpoint["targetRef"]["uid"]));
        let endpoints = uids.filter_map(|uid| content.endpoints.remove(uid)).collect();
        fillings.push(Filling { slice: Some(slice), ports: content.ports.clone(), endpoints });
    }
    merge(&mut fillings);
    for filling in &mut fillings {
        let Some(content) = wanted.get_mut(&json!(filling.ports).to_string()) else { continue };
        while filling.endpoints.len() < SLICE
            && let Some((_, endpoint)) = content.endpoints.pop_first()
        {
            filling.endpoints.push(endpoint);
        }
    }
    for Content { ports, endpoints } in wanted.into_values() {
        let rest: Vec<Value> = endpoints.into_values().collect();
        fillings.extend(rest.chunks(SLICE).map(|chunk| Filling {
            slice: spare.pop(),
            ports: ports.clone(),
            endpoints: chunk.to_vec(),
        }));
        if fillings.is_empty() {
            fillings.push(Filling { slice: spare.pop(), ports, endpoints: rest });
        }
    }
    let unused =
        spare.into_iter().map(|slice| Filling { slice: Some(slice), ports: vec![], endpoints: vec![] });
    fillings.extend(unused);
    fillings
}

/// Empties slices into others while two together would be no more than half full.
fn merge(fillings: &mut [Filling<'_>]) {
    fillings.sort_by_key(|filling| std::cmp::Reverse(filling.endpoints.len()));
    for last in (1..fillings.len()).rev() {
        let (before, rest) = fillings.split_at_mut(last);
        let [.., other] = before else { return };
        if other.ports == rest[0].ports && other.endpoints.len() + rest[0].endpoints.len() <= SLICE / 2 {
            other.endpoints.append(&mut rest[0].endpoints);
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("")
}

fn ports(service: &Object, pod: Option<&Object>) -> Vec<Value> {
    let resolved = service.list("/spec/ports").iter().filter_map(|port| {
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let number = target(port, protocol, pod)?;
        let mut made =
            json!({"name": port["name"].as_str().unwrap_or(""), "protocol": protocol, "port": number});
        if let Some(protocol) = port.get("appProtocol") {
            made["appProtocol"] = protocol.clone();
        }
        Some(made)
    });
    resolved.collect()
}

/// The port number on the pod; a named one is looked up in its containers.
fn target(port: &Value, protocol: &str, pod: Option<&Object>) -> Option<i64> {
    match &port["targetPort"] {
        Value::Number(number) => number.as_i64(),
        Value::String(name) => {
            let containers = pod?.list("/spec/containers").iter();
            let mut ports = containers.flat_map(|container| container["ports"].as_array()).flatten();
            let is_meant = |port: &&Value| {
                port["name"] == *name && port["protocol"].as_str().unwrap_or("TCP") == protocol
            };
            ports.find(is_meant)?["containerPort"].as_i64()
        }
        _ => port["port"].as_i64(),
    }
}

fn endpoint(service: &Object, pod: &Object, conditions: Value) -> Value {
    let mut endpoint = json!({
        "addresses": [pod.text("/status/podIP")],
        "conditions": conditions,
        "nodeName": pod.text("/spec/nodeName"),
        "targetRef": {"kind": "Pod", "namespace": pod.namespace(), "name": pod.name(), "uid": pod.uid()},
    });
    let hostname = pod.text("/spec/hostname");
    if !hostname.is_empty() && pod.text("/spec/subdomain") == service.name() {
        endpoint["hostname"] = json!(hostname);
    }
    endpoint
}

fn own_slices<'a>(cx: &Context<'a>, service: &Known) -> Vec<Slice<'a>> {
    let dependents = cx.world.dependents(service.object.uid());
    let ours = |known: &Known| {
        known.kind.kind == "EndpointSlice"
            && known.object.label(MANAGED_BY) == Some(MANAGER)
            && !known.object.is_deleting()
    };
    dependents.filter(|(_, known)| ours(known)).collect()
}

/// The same slice with other content.
pub fn refilled(slice: &Known, ports: Vec<Value>, endpoints: Vec<Value>) -> Object {
    let mut object = slice.object.clone();
    object.0["ports"] = json!(ports);
    object.0["endpoints"] = json!(endpoints);
    if object != slice.object {
        object.set(&["metadata", "generation"], json!(slice.object.generation() + 1));
    }
    object
}

fn make(cx: &Context<'_>, service: &Known, ports: Vec<Value>, endpoints: Vec<Value>, step: &mut Step) {
    let Some(kind) = Kind::by_name("EndpointSlice").filter(|_| cx.is_open(service.object.namespace())) else {
        return;
    };
    let (name, namespace) = (service.object.name(), service.object.namespace());
    let prefix = format!("{name}-");
    let object = Object(json!({
        "metadata": {
            "name": cx.free_name(kind, namespace, &prefix), "generateName": prefix,
            "labels": {SERVICE: name, MANAGED_BY: MANAGER},
            "ownerReferences": [template::controller_reference(service)],
        },
        "addressType": "IPv4", "endpoints": endpoints, "ports": ports,
    }));
    let made = template::complete(cx, kind, namespace, object);
    step.reads.push(ObjectKey::new(service.kind, namespace, name));
    step.read_namespace(namespace);
    step.put(made.key, made.kind, made.object);
}
