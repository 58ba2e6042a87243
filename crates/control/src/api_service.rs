//! The Services that expose the API: `kubernetes` in the `default` namespace for pods, and the LoadBalancer Service of
//! the stable API address, if one is set.
//!
//! Keeps them at reserved ClusterIPs, with the fit nodes whose agents are reachable as their endpoints.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::Object;
use api::api_address::{self, Setting};
use api::kinds::Kind;
use api::typed::{EndpointSlice, Service};
use raft_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use super::endpoints::{SERVICE, with_endpoints};
use super::key::{MEMBER_PREFIX, ObjectKey};
use super::step::{Context, Step};
use super::{nodes, removal, template};

const NAMESPACE: &str = "default";
const NAME: &str = "kubernetes";

/// The fields of a member record that locate a node's API.
#[derive(Deserialize)]
struct Member {
    name: String,
    address: SocketAddr,
    api_port: i64,
}

pub(crate) fn key() -> ObjectKey {
    ObjectKey::new(Service::KIND, NAMESPACE, NAME)
}

pub(crate) fn stable_key() -> ObjectKey {
    ObjectKey::new(Service::KIND, api_address::SERVICE.0, api_address::SERVICE.1)
}

/// The stable API address and the extra certificate names.
pub fn setting(view: &View) -> Setting {
    let entry = view.get(api_address::KEY.as_bytes());
    entry.and_then(|entry| serde_json::from_slice(entry.value()).ok()).unwrap_or_default()
}

/// Creates the `kubernetes` Service and its slices. Fields that users add are preserved.
pub(crate) fn reconcile(cx: &Context<'_>, view: &View, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let endpoints = endpoints_by_port(cx, view);
    let Some((&port, _)) = endpoints.first_key_value() else { return step };
    if !cx.is_namespace_active(NAMESPACE) {
        return step;
    }

    let address = cx.network.api_address().to_string();
    match cx.cached(key) {
        // A user created a Service with this name before it was reserved.
        Some(cached) if Service::of(cached.object()).spec().cluster_ip() != address => {
            removal::delete_now(key, cached, &mut step);
        }
        Some(_) => {}
        None => create(cx, Service::KIND, NAMESPACE, new_service(&address, port), &mut step),
    }

    set_slices(cx, (NAMESPACE, NAME), endpoints, &mut step);
    step
}

/// Whether this is the Service of the stable API address. While none is set, a user's Service may have its name.
pub(crate) fn is_stable_service(cx: &Context<'_>, key: &ObjectKey) -> bool {
    *key == stable_key()
        && (setting(cx.view).address.is_some()
            || cx.cached(key).is_some_and(|cached| has_reserved_ip(cx, cached.object())))
}

fn has_reserved_ip(cx: &Context<'_>, service: &Object) -> bool {
    Service::of(service).spec().cluster_ip().parse() == Ok(cx.network.stable_api_address())
}

/// Reconciles the stable API address's Service with the setting. In its spec, users can change only the source ranges.
pub(crate) fn reconcile_stable(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let (namespace, name) = api_address::SERVICE;
    let address = setting(cx.view).address.filter(|_| cx.is_namespace_active(namespace));
    let cluster_ip = cx.network.stable_api_address();
    let spec = json!({
        "type": "LoadBalancer", "clusterIP": cluster_ip, "clusterIPs": [cluster_ip], "loadBalancerIP": address,
        "ports": [{"name": "https", "port": api_address::PORT, "protocol": "TCP"}],
        "externalTrafficPolicy": "Local", "allocateLoadBalancerNodePorts": false,
    });

    let mut desired_service =
        Object(json!({"metadata": {"name": name}, "spec": spec, "status": {"loadBalancer": {}}}));
    match cx.cached(key) {
        Some(cached) if address.is_none() || !has_reserved_ip(cx, cached.object()) => {
            removal::delete_now(key, cached, &mut step)
        }
        Some(cached) => {
            api::defaults::apply(Service::KIND.type_name, &mut desired_service.0);
            let mut service = cached.object().clone();
            Service::edit(&mut service).spec().set_json(Service::of(&desired_service).spec().json().clone());

            let ranges = Service::of(cached.object()).spec().load_balancer_source_ranges();
            if !ranges.is_empty() {
                Service::edit(&mut service)
                    .spec()
                    .load_balancer_source_ranges()
                    .set_json(ranges.json().clone());
            }

            step.put_changed(key, cached, service);
        }
        None if address.is_some() => create(cx, Service::KIND, namespace, desired_service.0, &mut step),
        None => {}
    }

    let endpoints = address.map(|_| endpoints_by_port(cx, cx.view)).unwrap_or_default();
    set_slices(cx, api_address::SERVICE, endpoints, &mut step);
    step
}

/// Gives a Service one EndpointSlice for each port on which nodes serve the API, and no other.
fn set_slices(
    cx: &Context<'_>,
    (namespace, name): (&str, &str),
    mut desired: BTreeMap<i64, Vec<Value>>,
    step: &mut Step,
) {
    for (key, cached) in cx.cache.slices_of(&ObjectKey::new(Service::KIND, namespace, name)) {
        let port = EndpointSlice::of(cached.object()).ports().next().and_then(|port| port.port());
        match port.and_then(|port| Some((port, desired.remove(&port)?))) {
            Some((port, endpoints)) => {
                step.put_changed(key, cached, with_endpoints(cached, vec![slice_port(port)], endpoints));
            }
            None => removal::remove(cx, key, cached, step),
        }
    }

    for (port, endpoints) in desired {
        let object = json!({
            "metadata": {"name": format!("{name}-{port}"), "labels": {SERVICE: name}},
            "addressType": "IPv4", "endpoints": endpoints, "ports": [slice_port(port)],
        });
        create(cx, EndpointSlice::KIND, namespace, object, step);
    }
}

fn create(cx: &Context<'_>, kind: &'static Kind, namespace: &str, object: Value, step: &mut Step) {
    let new = template::complete(cx, kind, namespace, Object(object));
    step.read_namespace(namespace);
    step.put(new.key, new.kind, new.object);
}

fn new_service(address: &str, port: i64) -> Value {
    json!({
        "metadata": {"name": NAME, "labels": {"component": "apiserver", "provider": "kubernetes"}},
        "spec": {
            "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address],
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}],
        },
        "status": {"loadBalancer": {}},
    })
}

fn slice_port(port: i64) -> Value {
    json!({"name": "https", "port": port, "protocol": "TCP"})
}

/// The reachable nodes as endpoints, by API port.
fn endpoints_by_port(cx: &Context<'_>, view: &View) -> BTreeMap<i64, Vec<Value>> {
    let mut by_port: BTreeMap<i64, Vec<Value>> = BTreeMap::new();
    for entry in view.prefix(MEMBER_PREFIX.as_bytes(), None) {
        let Ok(Member { name, address, api_port: port }) = serde_json::from_slice(entry.value()) else {
            continue;
        };

        let is_fit = nodes::unfit_cause(cx.cache, &name).is_none();
        if address.is_ipv4() && is_fit && !nodes::is_unreachable(cx.cache, &name) {
            let conditions = json!({"ready": true, "serving": true, "terminating": false});
            let endpoint = json!({"addresses": [address.ip()], "conditions": conditions, "nodeName": name});
            by_port.entry(port).or_default().push(endpoint);
        }
    }

    by_port
}
