//! Keeps legacy Endpoints objects and EndpointSlices in sync.
//!
//! For a Service with a selector, Endpoints mirror the slices. For one without, users write the Endpoints and
//! the slices mirror them.

use std::collections::BTreeMap;

use api::kinds::Kind;
use api::{Object, keys};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{MANAGED_BY, SERVICE, Slice, refilled};
use crate::index::Known;
use crate::key::{ObjectKey, row};
use crate::step::{Context, Step};
use crate::{api_service, removal, template};

const MIRROR: &str = "endpointslicemirroring-controller.k8s.io";
/// People keep an object from being mirrored by this label.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Ours bear this label.
const OURS: (&str, &str) = ("endpoints.kubernetes.io/managed-by", "endpoint-controller");
const CHANGED: &str = "endpoints.kubernetes.io/last-change-trigger-time";
const CUT: &str = "endpoints.kubernetes.io/over-capacity";
/// Addresses of one object, as in Kubernetes.
const MOST: usize = 1_000;
/// An object names all addresses anew when one changes: it follows this much later.
const PAUSE: SignedDuration = SignedDuration::from_secs(1);

/// Brings a service's Endpoints in line with its slices, or its slices with them.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(service) = cx.known(key).filter(|service| !service.object.is_deleting()) else { return step };
    let (name, namespace) = (service.object.name(), service.object.namespace());
    if service.object.text("/spec/type") == "ExternalName" || !cx.is_open(namespace) {
        return step;
    }
    let endpoints = cx.known(&ObjectKey::of("Endpoints", namespace, name));
    let mirrored = endpoints.map(|endpoints| slices_of(cx, endpoints)).unwrap_or_default();
    let selector = service.object.0.pointer("/spec/selector").and_then(Value::as_object);
    let own = if api_service::key().as_ref() == Some(key) {
        let all = cx.world.below(&keys::prefix(row("EndpointSlice"), Some(namespace)));
        all.filter(|(_, slice)| slice.object.label(SERVICE) == Some(name)).collect()
    } else if selector.is_some_and(|selector| !selector.is_empty()) {
        slices_of(cx, service)
    } else {
        mirror(cx, service, endpoints, mirrored, &mut step);
        return step;
    };
    publish(cx, service, endpoints, &own, &mut step);
    mirror(cx, service, None, mirrored, &mut step);
    step
}

fn slices_of<'a>(cx: &Context<'a>, owner: &'a Known) -> Vec<Slice<'a>> {
    cx.world.controlled(owner.object.uid(), "EndpointSlice").collect()
}

/// Writes the object of a service whose slices are ours.
fn publish(cx: &Context<'_>, service: &Known, old: Option<&Known>, slices: &[Slice<'_>], step: &mut Step) {
    let (subsets, is_cut) = subsets(slices);
    let mut labels = service.object.labels().cloned().unwrap_or_default();
    labels.insert(OURS.0.into(), json!(OURS.1));
    if old.is_some_and(|old| old.object.0["subsets"] == subsets && old.object.labels() == Some(&labels)) {
        return;
    }
    let last = old.and_then(|old| old.object.annotation(CHANGED)?.parse::<Timestamp>().ok());
    let due = last.and_then(|last| last.checked_add(PAUSE).ok()).filter(|due| *due > cx.now.wall);
    if let Some(due) = due {
        return step.wake_at(due);
    }
    let mut annotations = json!({CHANGED: cx.time()});
    if is_cut {
        annotations[CUT] = json!("truncated");
    }
    let metadata = json!({
        "name": service.object.name(), "labels": labels, "annotations": annotations,
        "ownerReferences": [template::controller_reference(service)],
    });
    let Some(old) = old else {
        return make(cx, service, "Endpoints", json!({"metadata": metadata, "subsets": subsets}), step);
    };
    let mut object = old.object.clone();
    object.metadata_mut().extend(metadata.as_object().cloned().unwrap_or_default());
    object.0["subsets"] = subsets;
    step.put(ObjectKey::of("Endpoints", service.object.namespace(), service.object.name()), old.kind, object);
}

/// What slices say, and whether it was too much.
fn subsets(slices: &[Slice<'_>]) -> (Value, bool) {
    let mut by_ports: BTreeMap<String, [Vec<Value>; 2]> = BTreeMap::new();
    let mut count = 0;
    for (_, slice) in slices {
        let here = by_ports.entry(slice.object.0["ports"].to_string()).or_default();
        for endpoint in slice.object.list("/endpoints") {
            let conditions = &endpoint["conditions"];
            if conditions["terminating"] == true && conditions["ready"] != true {
                continue;
            }
            count += 1;
            if count <= MOST {
                here[usize::from(conditions["ready"] == false)].push(address(endpoint));
            }
        }
    }
    let filled = by_ports.into_iter().filter(|(_, lists)| lists.iter().any(|list| !list.is_empty()));
    let subsets = filled.map(|(ports, [ready, others])| {
        let mut ports: Vec<Value> = serde_json::from_str(&ports).unwrap_or_default();
        for port in ports.iter_mut().filter_map(Value::as_object_mut) {
            port.retain(|_, value| *value != "");
        }
        let mut subset = json!({"ports": ports});
        for (field, list) in [("addresses", ready), ("notReadyAddresses", others)] {
            if !list.is_empty() {
                subset[field] = json!(list);
            }
        }
        subset
    });
    (subsets.collect(), count > MOST)
}

fn address(endpoint: &Value) -> Value {
    let mut address = json!({"ip": endpoint["addresses"][0]});
    for field in ["nodeName", "targetRef", "hostname"] {
        if let Some(value) = endpoint.get(field) {
            address[field] = value.clone();
        }
    }
    address
}

/// Gives each subset that somebody wrote a slice; what is left of earlier ones goes.
fn mirror(cx: &Context<'_>, service: &Known, from: Option<&Known>, slices: Vec<Slice<'_>>, step: &mut Step) {
    let is_meant = |from: &&Known| {
        let is_ours = from.object.label(OURS.0) == Some(OURS.1);
        !is_ours && !from.object.is_deleting() && from.object.label(SKIP) != Some("true")
    };
    let mut slices = slices.into_iter();
    for subset in from.filter(is_meant).map(|from| from.object.list("/subsets")).unwrap_or_default() {
        let (ports, endpoints) = content(subset);
        match slices.next() {
            Some((key, slice)) => step.put_changed(key, slice, refilled(slice, ports, endpoints)),
            None => {
                let prefix = format!("{}-", service.object.name());
                let name = cx.free_name(row("EndpointSlice"), service.object.namespace(), &prefix);
                let metadata = json!({
                    "name": name, "generateName": prefix, "labels": {SERVICE: service.object.name(), MANAGED_BY: MIRROR},
                    "ownerReferences": from.iter().map(|from| template::controller_reference(from)).collect::<Vec<_>>(),
                });
                let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
                make(cx, service, "EndpointSlice", slice, step);
            }
        }
    }
    slices.for_each(|(key, slice)| removal::remove(cx, key, slice, step));
}

/// A subset's ports and endpoints as slices have them.
fn content(subset: &Value) -> (Vec<Value>, Vec<Value>) {
    let list = |field: &str| subset[field].as_array().cloned().unwrap_or_default();
    let ports = list("ports").into_iter().map(|mut port| {
        let name = port["name"].take();
        port["name"] = json!(name.as_str().unwrap_or(""));
        port
    });
    let endpoints =
        [("addresses", true), ("notReadyAddresses", false)].into_iter().flat_map(|(field, ready)| {
            list(field).into_iter().map(move |mut address| {
                let ip = address["ip"].take();
                let mut endpoint = json!({"addresses": [ip], "conditions": {"ready": ready}});
                for field in ["nodeName", "targetRef", "hostname"] {
                    if let Some(value) = address.get(field) {
                        endpoint[field] = value.clone();
                    }
                }
                endpoint
            })
        });
    (ports.collect(), endpoints.collect())
}

fn make(cx: &Context<'_>, service: &Known, kind: &str, object: Value, step: &mut Step) {
    let kind: &'static Kind = row(kind);
    let made = template::complete(cx, kind, service.object.namespace(), Object(object));
    step.read_namespace(service.object.namespace());
    step.put(made.key, made.kind, made.object);
}
