//! Docker's `update`: changes a container's restart policy and limits, without starting or stopping it.
//!
//! The kernel gets the limits before the store does, so that the pod never shows one that was refused.

use agent_cluster::clock;
use agent_objects::objects::container_requests::{apply_update, submit_update};
use agent_pods::pods::spec;
use api::Object;
use api::containers::lifecycle::RESTART;
use docker_compat::create::update::Update;
use runtime::LimitError;
use serde_json::{Value, json};
use tracing::warn;

use super::{Call, Failure, Outcome, invalid, json_ok, runtime_ids};

pub(super) async fn update(call: &Call, pod: &Object, request: Value) -> Outcome {
    let update = Update::parse(request).map_err(invalid)?;
    let mut updated_pod = pod.clone();
    apply_update(&call.server.cluster.store.view(), &mut updated_pod, &update)?;
    call.writer(api::typed::Pod::KIND).check_pod_update(pod, &updated_pod).await?;

    if updated_pod.annotation(RESTART) != pod.annotation(RESTART) {
        prevent_start_for_this_boot(call, pod).await?;
    }

    // A client that disconnects must not leave the kernel and the store with different limits.
    let (sender, outcome) = tokio::sync::oneshot::channel();
    let call = call.clone();
    let pod = pod.clone();
    clock::spawn(async move {
        let outcome = apply_and_store(&call, &pod, &updated_pod, &update).await;
        if outcome.is_err() && update.changes_limits() {
            restore_limits(&call, &pod).await;
        }
        let _ = sender.send(outcome);
    });

    let warnings = outcome.await.map_err(|_| Failure(503, "the agent is stopping".into()))??;
    json_ok(&json!({"Warnings": Some(warnings).filter(|warnings| !warnings.is_empty())}))
}

/// The node starts a stopped container with the policy `always` once per boot. A new policy applies from the next.
async fn prevent_start_for_this_boot(call: &Call, pod: &Object) -> Outcome<()> {
    let runtime = &call.server.access.runtime;
    let (uid, _) = runtime_ids(pod)?;
    if runtime.pod(&uid).await.is_none() {
        return Ok(());
    }

    runtime
        .mark_boot(&uid)
        .map_err(|error| Failure(500, format!("cannot record the restart policy: {error}")))
}

/// Returns the warnings.
async fn apply_and_store(
    call: &Call,
    pod: &Object,
    updated_pod: &Object,
    update: &Update,
) -> Outcome<Vec<String>> {
    let mut warnings = update.warnings();
    if update.changes_limits() {
        warnings.extend(set_limits(call, updated_pod).await?);
    }

    submit_update(&call.server.objects, pod, update).await?;
    Ok(warnings)
}

/// Returns the warnings.
async fn set_limits(call: &Call, pod: &Object) -> Outcome<Vec<String>> {
    let (uid, name) = runtime_ids(pod)?;
    let limits = spec::container_limits(pod).map_err(|error| invalid(error.to_string()))?;

    call.server.access.runtime.set_limits(&uid, &name, limits).await.map_err(|error| match error {
        LimitError::Invalid(_) => invalid(error.to_string()),
        LimitError::BelowUsage { .. } => Failure(409, error.to_string()),
        LimitError::Cgroup(_) | LimitError::Record(_) => Failure(500, error.to_string()),
    })
}

/// Returns to the stored limits, which another update may have changed meanwhile.
async fn restore_limits(call: &Call, pod: &Object) {
    let pods = call.containers(&call.server.cluster.store.view());
    let Some(stored_pod) = pods.iter().find(|stored_pod| stored_pod.uid() == pod.uid()) else { return };

    if let Err(Failure(_, error)) = set_limits(call, stored_pod).await {
        warn!(pod = pod.name(), error, "cannot restore a container's limits after a failed update");
    }
}
