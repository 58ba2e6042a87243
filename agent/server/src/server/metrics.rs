//! Serves the nodes' reports, and the metrics API (`metrics.k8s.io`) that `kubectl top` reads.

use agent_objects::objects::list::{self, PageReader};
use agent_objects::objects::{Freshness, Objects};
use agent_operations::monitor::usage::{NodeUsage, ResourceUsage};
use agent_operations::monitor::{Monitor, Report};
use api::errors::ApiError;
use api::typed::{Node, Pod};
use api::{Object, duration};
use hyper::body::Incoming;
use hyper::{Method, Request};
use serde_json::{Value, json};

use super::http::{self, Reply};
use super::path::{Query, Resource};
use super::resources;

pub async fn report(monitor: &Monitor, node: &str, report: Report, request: Request<Incoming>) -> Reply {
    if request.method() != Method::GET {
        return http::refuse(request, ApiError::MethodNotAllowed).await;
    }
    Ok(http::text(200, report.media_type(), monitor.report_of(node, report).await?))
}

/// `nodes/NAME/proxy/PATH`, for the kubelet's paths that report on a node. The name may have a port.
pub async fn node_proxy(monitor: &Monitor, resource: &Resource, request: Request<Incoming>) -> Reply {
    let node = resource.name.as_deref().and_then(|name| name.split(':').next()).unwrap_or("");
    // What follows `/api/v1/nodes/NAME/proxy/`.
    let path = request.uri().path().trim_end_matches('/').splitn(7, '/').nth(6);
    match path.and_then(Report::from_path) {
        Some(requested_report) => report(monitor, node, requested_report, request).await,
        None => http::refuse(request, ApiError::NoSuchPath).await,
    }
}

/// Answers from the local state, so that usage is visible without a quorum.
pub async fn handle(
    monitor: &Monitor,
    objects: &Objects,
    resource: Resource,
    request: Request<Incoming>,
) -> Reply {
    let query = Query::parse(request.uri().query());
    if request.method() != Method::GET || query.is_true("watch") {
        return http::refuse(request, ApiError::MethodNotAllowed).await;
    }

    let kind = resource.kind;
    let source = Resource { kind: if kind.namespaced { Pod::KIND } else { Node::KIND }, ..resource };

    let sources = if let Some(name) = &source.name {
        vec![objects.get(resources::target(&source, name), Freshness::Any).await?]
    } else {
        let selection = resources::selection(objects, &source, &query).await?;
        PageReader::begin(objects.view(Freshness::Any).await?, selection, 0, None)?.read_remaining().await?
    };

    let node_of = |object: &Object| {
        if kind.namespaced { Pod::of(object).spec().node_name().into() } else { object.name().into() }
    };
    let nodes = monitor.usage_of(sources.iter().map(node_of).collect::<Vec<String>>()).await;
    let mut items =
        sources.iter().filter_map(|object| metrics_item(kind, object, nodes.get(&node_of(object))?));

    let body = match source.name {
        Some(name) => items.next().ok_or(ApiError::NotFound { resource: kind.resource(), name })?.0,
        None => {
            let items: Vec<Value> = items.map(|object| list::item(kind, object)).collect();
            json!({"kind": format!("{}List", kind.kind), "apiVersion": kind.api_version(), "metadata": {}, "items": items})
        }
    };

    Ok(http::json(200, &body))
}

fn metrics_item(kind: &api::Kind, source: &Object, node: &NodeUsage) -> Option<Object> {
    let usage = |resources: ResourceUsage| json!({"cpu": format!("{}n", resources.nanocores), "memory": format!("{}Ki", resources.memory_bytes >> 10)});
    let time = duration::rfc3339(node.time);
    let mut item = Object(json!({
        "kind": kind.kind, "apiVersion": kind.api_version(), "timestamp": time, "window": format!("{}ms", node.window_ms),
        "metadata": {"name": source.name(), "labels": source.labels(), "creationTimestamp": time},
    }));

    if kind.namespaced {
        let containers = node.pods.get(source.uid())?.containers.iter();
        item.0["containers"] = containers
            .map(|(name, container)| json!({"name": name, "usage": usage(container.used)}))
            .collect();
        item.set(&["metadata", "namespace"], json!(source.namespace()));
    } else {
        item.0["usage"] = usage(node.used);
        if let Some(bytes) = node.disk_bytes {
            item.0["usage"]["ephemeral-storage"] = json!(format!("{}Ki", bytes >> 10));
        }
    }

    Some(item)
}
