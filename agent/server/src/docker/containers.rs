//! Selects the containers of a scope, and prunes the stopped ones. Pods of workloads are never included.

use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::list_mentioning;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Target, state_conflict};
use api::Object;
use api::containers::{self, CONTAINER, REMOVE};
use api::errors::ApiError;
use api::typed::Pod;
use docker_compat::filters::Filters;
use docker_compat::progress::{Status, is_current, status_of};
use docker_compat::{labels, lookup};
use raft_store::View;

use super::{Context, Pruned, Scope, volumes};

pub fn list(cx: Context<'_>, view: &View) -> Vec<Arc<Object>> {
    mentioning(cx, view, CONTAINER)
}

/// Includes every container that has this name, or an ID that starts with it, and decodes few others.
pub fn candidates(cx: Context<'_>, view: &View, name_or_id: &str) -> Vec<Arc<Object>> {
    mentioning(cx, view, lookup::stored_text(name_or_id))
}

fn mentioning(cx: Context<'_>, view: &View, text: &str) -> Vec<Arc<Object>> {
    let mut pods = list_mentioning(view, Pod::KIND, Some(cx.namespace), text);
    pods.retain(|pod| pod.annotation_is_true(CONTAINER));

    if let Scope::Node(node) = cx.scope {
        pods.retain(|pod| Pod::of(pod).spec().node_name() == node);
    }
    pods
}

/// The containers that [`prune`] would remove now.
pub async fn prunable(cx: Context<'_>, filters: &Filters) -> Result<Vec<Arc<Object>>, ApiError> {
    let mut candidates = list(cx, &cx.linearizable_view().await?);
    candidates
        .retain(|pod| is_stopped(pod) && filters.allow_pruning(&labels::of(&pod.0), &pod.0, clock::agreed()));
    Ok(candidates)
}

/// Returns the IDs of the removed containers.
pub async fn prune(cx: Context<'_>, filters: &Filters) -> Result<Pruned<String>, ApiError> {
    let mut pruned = Pruned::default();
    for pod in prunable(cx, filters).await? {
        let result = remove_stopped(cx, &pod).await;
        if !pruned.record(result.map(|()| containers::id(&pod.0))) {
            break;
        }
    }
    Ok(pruned)
}

fn is_stopped(pod: &Object) -> bool {
    match status_of(&pod.0) {
        Status::Created => true,
        // After a start, the status shows the previous run until the node reports the new one.
        Status::Ended(_) => is_current(pod) || containers::stop_grace_seconds(pod).is_some(),
        _ => false,
    }
}

async fn remove_stopped(cx: Context<'_>, pod: &Object) -> Result<(), ApiError> {
    let check_stopped = |pod: &Object, _: &View| {
        if is_stopped(pod) { Ok(()) } else { Err(state_conflict("the container was started".into())) }
    };

    let target = Target::of(Pod::KIND, pod);
    let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::with_uid_of(pod) };
    cx.authorized_deletion(target, cx.writer(Pod::KIND).delete_if(target, &options, check_stopped)).await?;

    if pod.annotation_is_true(REMOVE) {
        volumes::remove_anonymous(cx, pod).await?;
    }
    Ok(())
}
