//! Adds the groups of APIServices to the discovery documents.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::credential::Credential;
use agent_cluster::store::{Store, shared_object};
use agent_objects::access::User;
use agent_objects::objects::Objects;
use api::typed::APIService;
use api::{Object, keys};
use bytes::Bytes;
use hyper::Request;
use parking_lot::Mutex;
use raft_store::View;
use serde_json::{Value, json};

use super::{is_forwarded, peer, set_user};

/// Every client starts with discovery, so a slow server must not hold it up for long.
const TIMEOUT: Duration = Duration::from_secs(2);
const CACHE_TTL_MS: u64 = 10_000;

/// The APIServices that are forwarded, the most preferred first.
fn forwarded_services(objects: &Objects, view: &View) -> Vec<Arc<Object>> {
    let prefix = keys::prefix(APIService::KIND, None);
    let services = view.prefix(prefix.as_bytes(), None).filter_map(shared_object);
    let mut services: Vec<_> = services.filter(|service| is_forwarded(objects, view, service)).collect();
    services.sort_by_key(|service| {
        let spec = APIService::of(service).spec();
        Reverse((spec.group_priority_minimum(), spec.version_priority()))
    });

    services
}

/// The server's `APIResourceList`.
pub(super) async fn fetch(
    store: &Store,
    credential: &Credential,
    service: &Object,
    timeout: Duration,
) -> Result<Value, String> {
    let spec = APIService::of(service).spec();
    let request = Request::get(format!("/apis/{}/{}", spec.group(), spec.version())).body(Bytes::new());
    let mut request = request.map_err(|error| error.to_string())?;
    set_user(request.headers_mut(), &User::remote("system:kube-aggregator", true))
        .map_err(|error| error.to_string())?;
    peer(service, credential).fetch(store, request, timeout).await
}

/// The item that has the same value at `pointer` as `new`, which is appended if there is none.
fn find_or_append<'a>(items: &'a mut Vec<Value>, pointer: &str, new_item: Value) -> &'a mut Value {
    let index = items.iter().position(|item| item.pointer(pointer) == new_item.pointer(pointer));
    let index = index.unwrap_or_else(|| {
        items.push(new_item);
        items.len() - 1
    });
    &mut items[index]
}

/// Completes an `APIGroupList`.
pub fn add_groups(objects: &Objects, mut list: Value) -> Value {
    let Some(groups) = list["groups"].as_array_mut() else { return list };
    for service in forwarded_services(objects, &objects.store.view()) {
        let spec = APIService::of(&service).spec();
        let version = json!({"groupVersion": format!("{}/{}", spec.group(), spec.version()), "version": spec.version()});
        let group = find_or_append(
            groups,
            "/name",
            json!({"name": spec.group(), "versions": [], "preferredVersion": version}),
        );

        if let Some(versions) = group["versions"].as_array_mut() {
            versions.push(version.clone());
        }
    }

    list
}

/// One `APIGroup` of a list.
pub fn group(list: &Value, name: &str) -> Option<Value> {
    let mut group = list["groups"].as_array()?.iter().find(|group| group["name"] == name)?.clone();
    group["kind"] = "APIGroup".into();
    group["apiVersion"] = "v1".into();
    Some(group)
}

/// Completes an `APIGroupDiscoveryList`. The version of an unavailable server is marked as stale.
pub async fn add_resources(objects: &Objects, credential: &Credential, mut list: Value) -> Value {
    let services = forwarded_services(objects, &objects.store.view());
    let mut calls = Vec::new();
    for service in &services {
        calls.push(cached_resources(&objects.store, credential, service));
    }

    let resource_lists = futures_util::future::join_all(calls).await;
    let Some(groups) = list["items"].as_array_mut() else { return list };

    for (service, resources) in services.iter().zip(resource_lists) {
        let spec = APIService::of(service).spec();
        let version = match resources {
            Some(resources) => {
                json!({"version": spec.version(), "freshness": "Current", "resources": resources})
            }
            None => json!({"version": spec.version(), "freshness": "Stale"}),
        };

        let group = find_or_append(
            groups,
            "/metadata/name",
            json!({"metadata": {"name": spec.group()}, "versions": []}),
        );
        if let Some(versions) = group["versions"].as_array_mut() {
            versions.push(version.clone());
        }
    }

    list
}

async fn cached_resources(store: &Store, credential: &Credential, service: &Object) -> Option<Vec<Value>> {
    /// By the revision of the APIService, with the time of the request.
    type Cache = BTreeMap<String, (u64, Option<Vec<Value>>)>;
    static CACHE: Mutex<Cache> = Mutex::new(BTreeMap::new());

    let cache = || CACHE.lock();
    let key = format!("{}/{}", service.name(), service.resource_version()?);
    let now = clock::millis();

    // A server that is not available is not asked.
    let mut conditions = APIService::of(service).status().conditions();
    conditions.find(|condition| condition.type_() == "Available" && condition.status() == "True")?;

    cache().retain(|_, (since, _)| *since + CACHE_TTL_MS > now);
    if let Some((_, cached_resources)) = cache().get(&key) {
        return cached_resources.clone();
    }

    let resources =
        fetch(store, credential, service, TIMEOUT).await.ok().map(|list| to_aggregated(service, &list));
    cache().insert(key, (now, resources.clone()));
    resources
}

/// Converts an `APIResourceList` to the aggregated form.
fn to_aggregated(service: &Object, list: &Value) -> Vec<Value> {
    let spec = APIService::of(service).spec();
    let mut resources = Vec::new();
    for entry in list["resources"].as_array().into_iter().flatten() {
        let text = |field: &str, default: &str| {
            entry[field].as_str().filter(|text| !text.is_empty()).unwrap_or(default).to_string()
        };
        let strings = |field: &str| -> Vec<&str> {
            entry[field].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
        };
        let kind = json!({"group": text("group", spec.group()), "version": text("version", spec.version()), "kind": text("kind", "")});
        let name = text("name", "");

        let (plural, subresource) = name.split_once('/').unwrap_or((&name, ""));
        let scope = if entry["namespaced"] == true { "Namespaced" } else { "Cluster" };
        let new_resource = json!({"resource": plural, "scope": scope, "singularResource": "", "verbs": [], "subresources": []});
        let resource = find_or_append(&mut resources, "/resource", new_resource);
        if subresource.is_empty() {
            resource["responseKind"] = kind;
            resource["singularResource"] = text("singularName", "").into();
            for field in ["verbs", "shortNames", "categories"] {
                resource[field] = strings(field).into();
            }
        } else if let Some(subresources) = resource["subresources"].as_array_mut() {
            subresources
                .push(json!({"subresource": subresource, "responseKind": kind, "verbs": strings("verbs")}));
        }
    }

    resources
}
