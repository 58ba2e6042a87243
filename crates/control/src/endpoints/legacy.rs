//! Keeps legacy Endpoints objects and EndpointSlices in sync.
//!
//! For a Service with a selector, Endpoints mirror the slices. For one without, users write the Endpoints and
//! the slices mirror them.

use std::collections::BTreeMap;

use api::Object;
use api::kinds::Kind;
use api::typed::{
    DiscoveryEndpointPort, Endpoint, EndpointAddress, EndpointSlice, EndpointSubset, Endpoints, Service,
    ServiceType,
};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{MANAGED_BY, SERVICE, Slice, with_endpoints};
use crate::cache::Cached;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::{api_service, removal, template};

const MIRROR_MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label by which users exclude an Endpoints object from mirroring.
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The label of the Endpoints objects that this controller writes.
const MANAGED_LABEL: (&str, &str) = ("endpoints.kubernetes.io/managed-by", "endpoint-controller");
const LAST_CHANGE: &str = "endpoints.kubernetes.io/last-change-trigger-time";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// The maximum number of addresses in an object, as in Kubernetes.
const MAX_ADDRESSES: usize = 1_000;
/// The minimum interval between updates, because each one rewrites all addresses.
const MIN_UPDATE_INTERVAL: SignedDuration = SignedDuration::from_secs(1);

/// Syncs a Service's Endpoints from its slices, or its slices from its Endpoints.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(service) = cx.cached(key).filter(|service| !service.is_deleting()) else { return step };

    let name = service.name();
    let namespace = service.namespace();

    let spec = Service::of(service.object()).spec();
    if spec.type_() == ServiceType::ExternalName || !cx.is_namespace_active(namespace) {
        return step;
    }

    let endpoints = cx.cached(&ObjectKey::new(Endpoints::KIND, namespace, name));
    let mirrored_slices = endpoints.map(|endpoints| slices_of(cx, endpoints)).unwrap_or_default();
    let managed_slices = if *key == api_service::key() {
        cx.cache.slices_of(key).collect()
    } else if !spec.selector().is_empty() {
        slices_of(cx, service)
    } else {
        mirror_to_slices(cx, service, endpoints, mirrored_slices, &mut step);
        return step;
    };

    write_endpoints(cx, service, endpoints, &managed_slices, &mut step);
    // Without a source, this deletes the slices that were mirrored earlier.
    mirror_to_slices(cx, service, None, mirrored_slices, &mut step);
    step
}

fn slices_of<'a>(cx: &Context<'a>, owner: &'a Cached) -> Vec<Slice<'a>> {
    cx.cache.controlled(owner.uid(), EndpointSlice::KIND).collect()
}

/// Writes the Endpoints of a Service whose slices the controllers manage.
fn write_endpoints(
    cx: &Context<'_>,
    service: &Cached,
    old: Option<&Cached>,
    slices: &[Slice<'_>],
    step: &mut Step,
) {
    let (subsets, is_truncated) = subsets(slices);
    let mut labels = service.labels().cloned().unwrap_or_default();
    labels.insert(MANAGED_LABEL.0.into(), json!(MANAGED_LABEL.1));

    let is_current = |old: &Cached| {
        *Endpoints::of(old.object()).subsets().json() == subsets && old.labels() == Some(&labels)
    };
    if old.is_some_and(is_current) {
        return;
    }

    let last_change = old.and_then(|old| old.object().annotation(LAST_CHANGE)?.parse::<Timestamp>().ok());
    // A time in the future comes from a wrong clock, and must not delay the update until then.
    let last_change = last_change.filter(|last_change| *last_change <= cx.now.wall);
    let due = last_change
        .and_then(|last_change| last_change.checked_add(MIN_UPDATE_INTERVAL).ok())
        .filter(|due| *due > cx.now.wall);
    if let Some(due) = due {
        return step.wake_at(due);
    }

    let mut annotations = json!({LAST_CHANGE: cx.time()});
    if is_truncated {
        annotations[OVER_CAPACITY] = json!("truncated");
    }

    let metadata = json!({
        "name": service.name(), "labels": labels, "annotations": annotations,
        "ownerReferences": [template::controller_reference(service)],
    });
    let Some(old) = old else {
        return create(cx, service, Endpoints::KIND, json!({"metadata": metadata, "subsets": subsets}), step);
    };

    let mut object = old.object().clone();
    object.metadata_mut().extend(metadata.as_object().cloned().unwrap_or_default());
    Endpoints::edit(&mut object).subsets().set_json(subsets);
    step.put(ObjectKey::new(Endpoints::KIND, service.namespace(), service.name()), old.kind, object);
}

/// The addresses that have the same ports.
#[derive(Default)]
struct SubsetAddresses {
    ready: Vec<Value>,
    not_ready: Vec<Value>,
}

/// The subsets for these slices, and whether they were truncated.
fn subsets(slices: &[Slice<'_>]) -> (Value, bool) {
    let mut by_ports: BTreeMap<String, SubsetAddresses> = BTreeMap::new();
    let mut count = 0;
    for (_, slice) in slices {
        let slice = EndpointSlice::of(slice.object());
        let addresses = by_ports.entry(slice.ports().json().to_string()).or_default();
        for endpoint in slice.endpoints() {
            let conditions = endpoint.conditions();
            if conditions.terminating() == Some(true) && conditions.ready() != Some(true) {
                continue;
            }

            count += 1;
            if count <= MAX_ADDRESSES {
                let is_ready = conditions.ready() != Some(false);
                let list = if is_ready { &mut addresses.ready } else { &mut addresses.not_ready };
                list.push(address(endpoint));
            }
        }
    }

    let non_empty_groups =
        by_ports.into_iter().filter(|(_, lists)| !lists.ready.is_empty() || !lists.not_ready.is_empty());
    let subsets = non_empty_groups.map(|(ports, SubsetAddresses { ready, not_ready })| {
        let mut ports: Vec<Value> = serde_json::from_str(&ports).unwrap_or_default();
        for port in ports.iter_mut().filter_map(Value::as_object_mut) {
            port.retain(|_, value| *value != "");
        }

        let mut subset = json!({"ports": ports, "addresses": ready, "notReadyAddresses": not_ready});
        EndpointSubset::edit_json(&mut subset).addresses().omit_if_empty();
        EndpointSubset::edit_json(&mut subset).not_ready_addresses().omit_if_empty();

        subset
    });

    (subsets.collect(), count > MAX_ADDRESSES)
}

fn address(endpoint: Endpoint<'_>) -> Value {
    let mut address = json!({"ip": endpoint.addresses().next()});
    let mut edit = EndpointAddress::edit_json(&mut address);
    edit.node_name().set_if_present(endpoint.node_name());
    edit.target_ref().set_if_present(endpoint.target_ref());
    edit.hostname().set_if_present(endpoint.hostname());
    address
}

/// Mirrors each user-written subset into a slice, and deletes the slices that are left over.
fn mirror_to_slices(
    cx: &Context<'_>,
    service: &Cached,
    source: Option<&Cached>,
    slices: Vec<Slice<'_>>,
    step: &mut Step,
) {
    let is_mirrored = |source: &&Cached| {
        let is_managed = source.object().label(MANAGED_LABEL.0) == Some(MANAGED_LABEL.1);
        !is_managed && !source.is_deleting() && source.object().label(SKIP_MIRROR) != Some("true")
    };
    let subsets =
        source.filter(is_mirrored).into_iter().flat_map(|source| Endpoints::of(source.object()).subsets());

    let mut slices = slices.into_iter();
    for subset in subsets {
        let (ports, endpoints) = slice_fields(subset);
        match slices.next() {
            Some((key, slice)) => step.put_changed(key, slice, with_endpoints(slice, ports, endpoints)),
            None => {
                let prefix = format!("{}-", service.name());
                let name = cx.unused_name(EndpointSlice::KIND, service.namespace(), &prefix);
                let metadata = json!({
                    "name": name, "generateName": prefix, "labels": {SERVICE: service.name(), MANAGED_BY: MIRROR_MANAGER},
                    "ownerReferences": source.iter().map(|source| template::controller_reference(source)).collect::<Vec<_>>(),
                });
                let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
                create(cx, service, EndpointSlice::KIND, slice, step);
            }
        }
    }

    for (key, slice) in slices {
        removal::remove(cx, key, slice, step);
    }
}

/// A subset's ports and endpoints in the format of a slice.
fn slice_fields(subset: EndpointSubset<'_>) -> (Vec<Value>, Vec<Value>) {
    let ports = subset.ports().map(|port| {
        let mut slice_port = port.json().clone();
        DiscoveryEndpointPort::edit_json(&mut slice_port).name().set(port.name());
        slice_port
    });

    let endpoint = |address: EndpointAddress<'_>, ready: bool| {
        let mut endpoint = json!({"addresses": [address.ip()], "conditions": {"ready": ready}});
        let mut edit = Endpoint::edit_json(&mut endpoint);
        edit.node_name().set_if_present(address.node_name());
        edit.target_ref().set_if_present(address.target_ref());
        edit.hostname().set_if_present(address.hostname());
        endpoint
    };

    let ready = subset.addresses().map(|address| endpoint(address, true));
    let unready = subset.not_ready_addresses().map(|address| endpoint(address, false));
    (ports.collect(), ready.chain(unready).collect())
}

fn create(cx: &Context<'_>, service: &Cached, kind: &'static Kind, object: Value, step: &mut Step) {
    let new = template::complete(cx, kind, service.namespace(), Object(object));
    step.read_namespace(service.namespace());
    step.put(new.key, new.kind, new.object);
}
