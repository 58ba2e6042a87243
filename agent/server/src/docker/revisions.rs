//! Prunes the earlier revisions of workloads, which keep their images in the cluster.

use std::sync::Arc;

use agent_cluster::store::{get_shared, list_shared};
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::users::is_surplus_revision;
use agent_objects::objects::{Target, state_conflict};
use api::Object;
use api::errors::ApiError;
use api::typed::{ControllerRevision, Namespace, ReplicaSet};
use raft_store::View;

use super::{Context, Pruned};

/// Keeps `keep` revisions before each workload's current one. The empty namespace stands for all.
pub async fn prune(cx: Context<'_>, keep: usize) -> Result<Pruned<String>, ApiError> {
    let view = cx.linearizable_view().await?;
    let namespace = Some(cx.namespace).filter(|name| !name.is_empty());

    if let Some(name) = namespace.filter(|name| get_shared(&view, Namespace::KIND, "", name).is_none()) {
        return Err(Target { kind: Namespace::KIND, namespace: "", name }.not_found());
    }

    let check = |revision: &Object, view: &View| {
        let is_surplus = is_surplus_revision(view, &Arc::new(revision.clone()), keep);
        if is_surplus {
            Ok(())
        } else {
            Err(state_conflict(format!("revision {} is needed again", revision.name())))
        }
    };

    let mut pruned = Pruned::default();
    for kind in [ReplicaSet::KIND, ControllerRevision::KIND] {
        for revision in list_shared(&view, kind, namespace)
            .iter()
            .filter(|revision| is_surplus_revision(&view, revision, keep))
        {
            let target = Target::of(kind, revision);
            let options = DeleteOptions::with_uid_of(revision);
            let result =
                cx.authorized_deletion(target, cx.writer(kind).delete_if(target, &options, check)).await;

            let title = format!("{} {}/{}", kind.singular, revision.namespace(), revision.name());
            if !pruned.record(result.map(|_| title)) {
                return Ok(pruned);
            }
        }
    }

    Ok(pruned)
}
