//! Docker's networks. They span the cluster, and in a node's scope the default one is called `bridge`.
//! Only a node's scope lists `host` and `none`.

use std::collections::BTreeSet;

use agent_cluster::clock;
use agent_cluster::store::{get_shared, list_shared};
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::users::{Graph, User};
use agent_objects::objects::{Target, WriteOptions, Written, network};
use api::Object;
use api::containers::CONTAINER;
use api::errors::ApiError;
use api::kinds::Kind;
use api::needs::Strength;
use api::network::DEFAULT;
use api::typed::{Namespace, Network, Pod};
use docker_compat::filters::{Filters, has_label};
use docker_compat::network::{DRIVER_ANNOTATION, Predefined, display_name};
use docker_compat::{engine, labels};
use raft_store::View;
use serde_json::{Value, json};

use super::{Context, Pruned, Scope};

/// The fields by which a list of networks can be filtered.
pub const FILTERS: [&str; 6] = ["name", "label", "id", "driver", "type", "dangling"];

fn all_cloned(view: &View, kind: &Kind) -> Vec<Object> {
    list_shared(view, kind, None).into_iter().map(std::sync::Arc::unwrap_or_clone).collect()
}

/// The network with this name or ID.
pub fn find(view: &View, name_or_id: &str) -> Result<Object, ApiError> {
    let networks = all_cloned(view, Network::KIND);
    let lookup_result = docker_compat::network::find(&networks, name_or_id).cloned();
    lookup_result
        .map_err(|_| ApiError::NotFound { resource: Network::KIND.resource(), name: name_or_id.into() })
}

/// The ID of the network with this name.
pub fn id(view: &View, name: &str) -> Option<String> {
    match get_shared(view, Network::KIND, "", name) {
        Some(network) => Some(api::containers::id(&network.0)),
        None => Predefined::find(name).map(|network| network.id().into()),
    }
}

/// Replaces the names of objects in a container's description with the names that the networks were created with.
pub fn restore_names(view: &View, container: &mut Value) {
    let restore = |name: &str| {
        let network = get_shared(view, Network::KIND, "", name);
        network.as_deref().map_or(name, display_name).to_string()
    };

    if let Some(Value::String(mode)) = container.pointer_mut("/HostConfig/NetworkMode") {
        *mode = restore(mode);
    }
    if let Some(Value::Object(endpoints)) = container.pointer_mut("/NetworkSettings/Networks") {
        *endpoints = std::mem::take(endpoints)
            .into_iter()
            .map(|(name, settings)| (restore(&name), settings))
            .collect();
    }
}

fn shown_name<'a>(scope: Scope<'_>, network: &'a Object) -> &'a str {
    match scope {
        Scope::Node(_) => engine::network_name(display_name(network)),
        Scope::Cluster => display_name(network),
    }
}

fn describe(scope: Scope<'_>, network: &Object, pods: &[Object]) -> Value {
    let mut description = docker_compat::network::inspect(network, pods);
    description["Name"] = json!(shown_name(scope, network));

    if let (Scope::Node(_), Some(driver)) = (scope, network.annotation(DRIVER_ANNOTATION)) {
        description["Driver"] = json!(driver);
    }
    description
}

/// The networks that match, without their containers.
pub fn list(scope: Scope<'_>, view: &View, filters: &Filters) -> Vec<Value> {
    let used_names = if filters.has("dangling") { used_names(view) } else { BTreeSet::new() };

    let mut rows = Vec::new();
    for network in list_shared(view, Network::KIND, None) {
        let is_builtin = network.name() == DEFAULT;
        let is_dangling = !is_builtin && !used_names.contains(network.name());
        rows.push(Row { description: describe(scope, &network, &[]), is_builtin, is_dangling });
    }

    if scope != Scope::Cluster {
        for network in Predefined::ALL {
            rows.push(Row { description: network.inspect(&[]), is_builtin: true, is_dangling: false });
        }
    }

    rows.retain(|row| filters.matches(|field, value| row.matches(filters, field, value)));
    rows.into_iter().map(|row| row.description).collect()
}

/// A network in a list.
struct Row {
    description: Value,
    is_builtin: bool,
    is_dangling: bool,
}

impl Row {
    fn matches(&self, filters: &Filters, field: &str, value: &str) -> bool {
        let text = |name: &str| self.description[name].as_str().unwrap_or("");
        match field {
            "name" => filters.matches_name(text("Name")),
            "label" => self.description["Labels"].as_object().is_some_and(|labels| has_label(labels, value)),
            "id" => text("Id").starts_with(value),
            // Both drivers create the same network.
            "driver" => {
                value == text("Driver")
                    || matches!((value, text("Driver")), ("bridge", "overlay") | ("overlay", "bridge"))
            }
            "dangling" => self.is_dangling == matches!(value, "true" | "1"),
            // The filter `type`.
            _ => self.is_builtin == (value == "builtin"),
        }
    }
}

/// The networks that something needs.
fn used_names(view: &View) -> BTreeSet<String> {
    let mut networks = list_shared(view, Network::KIND, None);
    networks.retain(|network| {
        !Graph::for_object(view, Network::KIND, network).users(Network::KIND, network).is_empty()
    });

    networks.iter().map(|network| network.name().into()).collect()
}

pub fn inspect(scope: Scope<'_>, view: &View, name_or_id: &str) -> Result<Value, ApiError> {
    if let (Scope::Node(node), Some(network)) = (scope, Predefined::find(name_or_id)) {
        let mut pods = all_cloned(view, Pod::KIND);
        pods.retain(|pod| Pod::of(pod).spec().node_name() == node && pod.annotation_is_true(CONTAINER));
        return Ok(network.inspect(&pods));
    }

    Ok(describe(scope, &find(view, name_or_id)?, &all_cloned(view, Pod::KIND)))
}

/// Handles Docker's create request.
pub async fn create(cx: Context<'_>, request: Value) -> Result<Written, ApiError> {
    let is_bridge = cx.scope != Scope::Cluster && request["Driver"] != "overlay";
    let (mut network, warnings) = docker_compat::network::create(request).map_err(ApiError::BadRequest)?;
    docker_compat::network::map_name(&mut network);

    if is_bridge {
        network.set_annotation(DRIVER_ANNOTATION, "bridge");
    }
    if !warnings.is_empty() {
        network.set_annotation(docker_compat::network::WARNINGS_ANNOTATION, &warnings.join("; "));
    }

    let objects = cx.writer(Network::KIND);
    let written = objects.create(Network::KIND, "", network.0.into(), WriteOptions::default()).await?;
    Ok(Written { object: written.object, warnings })
}

/// Removes a network that nothing uses, and returns its name.
pub async fn remove(cx: Context<'_>, name_or_id: &str) -> Result<String, ApiError> {
    if let (Scope::Node(_), Some(network)) = (cx.scope, Predefined::find(name_or_id)) {
        let name = network.name();
        return Err(ApiError::Forbidden(format!("{name} is a predefined network and cannot be removed")));
    }

    let network = find(&cx.linearizable_view().await?, name_or_id)?;
    remove_network(cx, &network, |user| user.strength != Strength::Rollback).await
}

/// Removes the unused networks that match and that the caller may delete.
pub async fn prune(cx: Context<'_>, filters: &Filters) -> Result<Pruned<String>, ApiError> {
    let mut candidates = list_shared(&cx.linearizable_view().await?, Network::KIND, None);
    candidates.retain(|network| {
        network.name() != DEFAULT
            && filters.allow_pruning(&labels::of(&network.0), &network.0, clock::agreed())
    });

    let mut pruned = Pruned::default();
    for network in candidates {
        let result = remove_network(cx, &network, |_| true).await;
        // As in Docker, removing a network that is in use is forbidden rather than a conflict.
        let is_refused = matches!(
            result,
            Err(ApiError::Forbidden(_)
                | ApiError::Denied { .. }
                | ApiError::DeniedFor { .. }
                | ApiError::Webhook { .. })
        );

        if !is_refused && !pruned.record(result) {
            break;
        }
    }
    Ok(pruned)
}

async fn remove_network(
    cx: Context<'_>,
    network: &Object,
    keeps_it: fn(&User) -> bool,
) -> Result<String, ApiError> {
    let target = Target::of(Network::KIND, network);
    let options = DeleteOptions::with_uid_of(network);
    let objects = cx.writer(Network::KIND);

    let check = |network: &Object, view: &View| check_no_workload(network, view, keeps_it);
    cx.authorized_deletion(target, objects.delete_if(target, &options, check)).await?;
    Ok(display_name(network).into())
}

/// Every deletion of a network checks for pods and namespaces. A workload that has no pod can create one at any moment.
fn check_no_workload(network: &Object, view: &View, keeps_it: fn(&User) -> bool) -> Result<(), ApiError> {
    let graph = Graph::for_object(view, Network::KIND, network);
    let is_workload = |user: &&User| ![Pod::KIND.kind, Namespace::KIND.kind].contains(&user.object.kind());

    match graph.users(Network::KIND, network).into_iter().filter(is_workload).find(|user| keeps_it(user)) {
        Some(user) => Err(ApiError::Forbidden(format!(
            "network {} is in use by {}: delete the objects that use it first",
            network.name(),
            network::user_title(&user.object)
        ))),
        None => Ok(()),
    }
}
