//! The pod `binding` subresource, through which another scheduler assigns a pod to a node.

use agent_cluster::store;
use agent_objects::objects::Objects;
use api::Object;
use api::document::Document;
use api::errors::{ApiError, Cause};
use api::typed::{Binding, PersistentVolume, PersistentVolumeClaim, Pod};
use api::webhooks::Operation;
use control::directory::claim_name;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::json;

use super::connect;
use super::http::{self, Reply};
use super::path::Resource;
use super::resources::target;
use super::write_options::WriteRequest;

/// Handles a POST of a `Binding`.
pub async fn handle(objects: &Objects, resource: &Resource, request: Request<Incoming>) -> Reply {
    let write = WriteRequest::from_request(objects, resource, &request);
    let media_type = http::content_type(&request);
    let mut body = Object(Document::from_body(&media_type, &http::body(request).await?)?.value);
    let options = write?.options;

    let pod = target(resource, resource.name.as_deref().unwrap_or_default());
    check(&body, pod.name)?;

    Binding::edit(&mut body).api_version().set("v1");
    Binding::edit(&mut body).kind().set("Binding");
    body.edit_meta().namespace().set(pod.namespace);
    connect::run_webhooks(objects, resource, Operation::Create, body.0.clone(), options.dry_run).await?;

    // Admission has seen the Binding. The pod's update is the agent's own, so it copies nothing but the node.
    let binding = Binding::of(&body);
    let agent = Objects { caller: None, manager: None, ..objects.clone() };
    let bound_pod =
        agent.change(pod, options, |current| assign(&objects.store.view(), current, binding)).await?;

    let mut annotations = binding.metadata().annotations().iter();
    let warning = annotations
        .any(|(key, value)| bound_pod.annotation(key) != Some(value))
        .then(|| "a Binding's annotations have no effect: set them on the pod".to_string());

    let status =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(http::with_warnings(http::json(201, &status), warning.as_slice()))
}

fn check(body: &Object, pod_name: &str) -> Result<(), ApiError> {
    if !matches!(body.kind(), "" | "Binding") || body.name() != pod_name {
        return Err(ApiError::BadRequest(format!("this path requires a Binding named \"{pod_name}\"")));
    }

    let node = Binding::of(body).target();
    let cause = if !matches!(node.kind(), "" | "Node") {
        Cause::not_supported("target.kind", node.kind(), &["Node"])
    } else if node.name().is_empty() {
        Cause::required("target.name", "")
    } else {
        return Ok(());
    };

    Err(ApiError::Invalid {
        kind: "Binding".into(),
        group: String::new(),
        name: pod_name.into(),
        causes: vec![cause],
    })
}

fn assign(view: &View, pod: &Object, binding: Binding<'_>) -> Result<Object, ApiError> {
    let spec = Pod::of(pod).spec();
    let uid = binding.metadata().uid();
    let version = binding.metadata().resource_version();

    let why = if !uid.is_empty() && uid != pod.uid() {
        "the pod was deleted and recreated".into()
    } else if !version.is_empty() && Some(version) != pod.resource_version() {
        "the pod has been modified".into()
    } else if pod.is_deleting() {
        "the pod is being deleted".into()
    } else if !spec.node_name().is_empty() {
        format!("the pod is already assigned to node {:?}", spec.node_name())
    } else if !spec.scheduling_gates().is_empty() {
        "the pod has scheduling gates".into()
    } else if let Some(obstacle) = volume_obstacle(view, pod, binding.target().name()) {
        obstacle
    } else {
        // Without a version, the write is planned again after a concurrent change.
        let mut bound_pod = pod.clone().without_resource_version();
        Pod::edit(&mut bound_pod).spec().node_name().set(binding.target().name());
        return Ok(bound_pod);
    };

    Err(ApiError::Conflict { resource: "pods/binding".into(), name: pod.name().into(), why })
}

fn volume_obstacle(view: &View, pod: &Object, node: &str) -> Option<String> {
    Pod::of(pod).spec().volumes().find_map(|source| {
        let name = claim_name(pod, source.json())?;
        let claim = store::get(view, PersistentVolumeClaim::KIND, pod.namespace(), &name)?;
        let volume_name = PersistentVolumeClaim::of(&claim).spec().volume_name();

        control::binding_obstacle(&store::get(view, PersistentVolume::KIND, "", volume_name)?, node)
    })
}
