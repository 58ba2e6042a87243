//! Creates, starts, stops and removes containers. As in Docker, each request returns when it has taken effect.

use std::collections::BTreeMap;

use agent_cluster::clock;
use agent_cluster::store::shared_object;
use agent_disks::images::find;
use agent_objects::objects::container_requests::{Action, parse_signal, submit_request};
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Freshness, WriteOptions};
use api::Object;
use api::containers::lifecycle::{is_paused, is_prepared};
use api::containers::{self, ATTACHED, REMOVE, names};
use api::errors::ApiError;
use api::typed::Pod;
use docker_compat::events::Filter;
use docker_compat::filters;
use docker_compat::progress::{Status, cannot_run, is_current, status_of};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::readers::Progress;
use super::{
    Call, Failure, NAMESPACE, Outcome, empty_response, images, invalid, json_ok, networks, not_running,
    removed_or_failure, runtime_ids, target,
};
use crate::docker;
use crate::server::http;
use crate::server::skein_api::containers::events::Selection;
use crate::server::skein_api::containers::send_signal;
use crate::server::skein_api::new_containers::Options;

/// Stands for a timeout of -1.
const NO_TIMEOUT_S: u64 = 365 * 24 * 3600;

/// Waits until `decide` has a result for this version of the pod or a later one. `None` if the pod is removed first.
pub(super) async fn wait_until<T>(
    call: &Call,
    pod: &Object,
    decide: impl Fn(&Object, Status) -> Option<T>,
) -> Outcome<Option<T>> {
    let key = target(Pod::KIND, pod).key();
    let objects = &call.server.objects;
    let mut changes = objects.store.subscribe().key(key.clone());

    let revision = pod.resource_version().and_then(|text| text.parse().ok()).unwrap_or(0);
    objects.view(Freshness::AtLeast(revision)).await?;

    loop {
        let current = changes
            .view()
            .get(key.as_bytes())
            .and_then(shared_object)
            .filter(|current| current.uid() == pod.uid());
        let Some(current) = current else { return Ok(None) };

        if let Some(result) = decide(&current, status_of(&current.0)) {
            return Ok(Some(result));
        }

        changes.changed().await.map_err(|_| Failure(503, "the agent is stopping".into()))?;
    }
}

pub(super) fn is_running_or_restarting(pod: &Object) -> bool {
    matches!(status_of(&pod.0), Status::Running | Status::Restarting(_))
}

pub(super) async fn create(call: &Call, mut request: Value) -> Outcome {
    if let Some(name) = request["Image"].as_str().filter(|name| !name.is_empty()) {
        let view = call.view().await?;
        // A pod cannot name its image by ID.
        if find(&view, name).is_none() {
            request["Image"] = json!(docker_compat::image::pinned_name(&images::find_one(&view, name)?.0));
        }
    }

    let name = call.parameter("name");
    let platform = call.parameter("platform");
    let node = Some(call.node());
    let options = Options { name, platform, node, is_from_socket: true, ..Options::default() };
    let written = call.container_api().create(request, &options).await?;

    let pod = &written.object;
    let preparation = wait_until(call, pod, |current, status| match status {
        Status::Blocked(why) => Some(Err(why)),
        Status::Created if !is_prepared(current) => None,
        _ => Some(Ok(())),
    });
    if let Some(Err(why)) = preparation.await? {
        remove(call, pod, true, true).await?;
        return Err(Failure(500, why));
    }

    let network_warnings = networks::warnings(&call.server.cluster.store.view(), pod);
    let warnings =
        [written.warnings.clone(), network_warnings, std::mem::take(&mut call.caller.notes().warnings)]
            .concat();

    Ok(http::json(201, &json!({"Id": containers::id(&pod.0), "Warnings": warnings})))
}

async fn submit_action(call: &Call, pod: &Object, action: Action) -> Outcome<Object> {
    Ok(submit_request(&call.server.objects, target(Pod::KIND, pod), Some(pod.uid()), action).await?)
}

pub(super) async fn perform_action(call: &Call, pod: &Object, verb: &str) -> Outcome {
    let seconds = call
        .parameter("t")
        .map(|text| text.parse::<i64>().map_err(|_| invalid(format!("invalid timeout {text:?}"))));
    let seconds = seconds.transpose()?.map(|seconds| u64::try_from(seconds).unwrap_or(NO_TIMEOUT_S));

    match (verb, call.parameter("signal").map(parse_signal).transpose()?) {
        ("start", _)
            if is_running_or_restarting(pod)
                && containers::stop_grace_seconds(pod).is_none()
                && !is_paused(pod) =>
        {
            return empty_response(304);
        }
        ("stop", _) if matches!(status_of(&pod.0), Status::Ended(_) | Status::Created) => {
            return empty_response(304);
        }
        ("kill", _) if !is_running_or_restarting(pod) => {
            return Err(not_running(pod));
        }
        ("kill", None | Some(nix::libc::SIGKILL)) => stop(call, pod, Action::Kill).await?,
        ("kill", Some(signal)) => send_signal(&call.server.access, NAMESPACE, pod.name(), signal).await?,
        ("start", _) => {
            let attached = call.sessions.terminals.is_attached(&containers::id(&pod.0));
            start(call, pod, Action::Start { attached }).await?;
        }
        ("restart", signal) => start(call, pod, Action::Restart { seconds, signal }).await?,
        ("stop", signal) => stop(call, pod, Action::Stop { seconds, signal }).await?,
        _ => {
            let should_pause = verb == "pause";
            let pod =
                submit_action(call, pod, if should_pause { Action::Pause } else { Action::Unpause }).await?;
            wait_until(call, &pod, |current, _| {
                (is_paused(current) == should_pause || !is_running_or_restarting(current)).then_some(())
            })
            .await?;
        }
    }

    empty_response(204)
}

/// A container that cannot start stays stopped, or is removed if it has `AutoRemove`.
async fn start(call: &Call, pod: &Object, action: Action) -> Outcome<()> {
    let pod = match submit_action(call, pod, action).await {
        Err(refusal @ Failure(403, _))
            if pod.annotation_is_true(REMOVE) && !is_running_or_restarting(pod) =>
        {
            let _ = remove(call, pod, false, true).await;
            return Err(refusal);
        }
        submit_result => submit_result?,
    };

    let start_outcome = wait_until(call, &pod, |current, status| match status {
        Status::Blocked(why) => Some(Err(Failure(500, why))),
        Status::Created => Some(Err(Failure(409, "the container was stopped before it started".into()))),
        Status::Waiting => None,
        _ if !is_current(current) => None,
        // Docker's CLI derives its exit code from these words.
        _ => Some(cannot_run(current).map_or(Ok(()), |(code, why)| match code {
            127 => Err(invalid(format!("executable file not found: {why}"))),
            126 => Err(invalid(format!("permission denied: {why}"))),
            _ => Err(Failure(500, why)),
        })),
    });

    let Some(Err(failure)) = start_outcome.await? else { return Ok(()) };

    // The reason matters more than a failed cleanup.
    if pod.annotation_is_true(REMOVE) {
        let _ = remove(call, &pod, true, true).await;
    } else {
        let _ = submit_action(call, &pod, Action::Stop { seconds: Some(0), signal: None }).await;
    }

    Err(failure)
}

async fn stop(call: &Call, pod: &Object, action: Action) -> Outcome<()> {
    let pod = submit_action(call, pod, action).await?;
    wait_until(call, &pod, |current, _| (!is_running_or_restarting(current)).then_some(())).await?;
    Ok(())
}

/// Ends a client's hold on a container's output. Its node then removes a container with `AutoRemove`.
pub(super) async fn release_output_hold(call: &Call, pod: &Object) {
    let detach = |old: &Object| {
        let mut new = old.clone();
        if let Some(annotations) = new.0["metadata"]["annotations"].as_object_mut() {
            annotations.remove(ATTACHED);
        }
        if old.uid() == pod.uid() { Ok(new) } else { Err(target(Pod::KIND, pod).not_found()) }
    };

    // It may have been removed.
    let _ = call.writer(Pod::KIND).change(target(Pod::KIND, pod), WriteOptions::default(), detach).await;
}

pub(super) async fn remove(call: &Call, pod: &Object, force: bool, with_volumes: bool) -> Outcome<()> {
    match (is_running_or_restarting(pod), force) {
        (true, false) => {
            let name = names::display_name(&pod.0);
            return Err(Failure(
                409,
                format!(
                    "cannot remove container {name:?} while it is running: stop it, or force the removal"
                ),
            ));
        }
        (true, true) => match stop(call, pod, Action::Kill).await {
            Err(Failure(404, _)) => {}
            stop_result => stop_result?,
        },
        _ => {}
    }

    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        uid: Some(pod.uid().into()),
        ..DeleteOptions::default()
    };

    match call.writer(Pod::KIND).delete(target(Pod::KIND, pod), &options).await {
        Ok(_) | Err(ApiError::NotFound { .. } | ApiError::Conflict { .. }) => {}
        Err(error) => return Err(error.into()),
    }

    if with_volumes || pod.annotation_is_true(REMOVE) {
        docker::volumes::remove_anonymous(call.context(), pod).await?;
    }

    Ok(())
}

pub(super) async fn prune(call: &Call) -> Outcome {
    let filters = call.filters(&filters::PRUNE_FIELDS)?;

    let mut layer_bytes = BTreeMap::new();
    for pod in docker::containers::prunable(call.context(), &filters).await? {
        let (uid, _) = runtime_ids(&pod)?;
        let usage = call.server.access.runtime.storage_usage(&uid, Vec::new()).await;
        let bytes: u64 = usage.containers.iter().map(|container| container.layer.bytes).sum();
        layer_bytes.insert(containers::id(&pod.0), bytes);
    }

    let removed = removed_or_failure(docker::containers::prune(call.context(), &filters).await?)?;
    let reclaimed_bytes: u64 = removed.iter().filter_map(|id| layer_bytes.get(id)).sum();
    json_ok(&json!({"ContainersDeleted": removed, "SpaceReclaimed": reclaimed_bytes}))
}

/// Sends the headers at once: clients wait for them before they start the container.
pub(super) fn wait(call: &Call, pod: &Object) -> Outcome {
    let condition = call.parameter("condition").unwrap_or("not-running").to_string();
    if !matches!(condition.as_str(), "not-running" | "next-exit" | "removed") {
        return Err(invalid(format!(
            "invalid condition {condition:?}: use not-running, next-exit or removed"
        )));
    }

    // Events miss no exit, even if the pod is deleted or restarted at once.
    let filter =
        Filter::parse([format!("container={}", containers::id(&pod.0)).as_str()]).map_err(invalid)?;
    let mut events = call.server.events.read(Selection { namespace: None, filter, since: None, until: None });

    let current =
        call.server.cluster.store.view().get(target(Pod::KIND, pod).key().as_bytes()).and_then(shared_object);
    let current = current.filter(|current| current.uid() == pod.uid());
    let (mut exit_code, is_idle) = match status_of(&current.as_deref().unwrap_or(pod).0) {
        Status::Ended(exit_code) => (exit_code.into(), true),
        status => (0_i64, matches!(status, Status::Created | Status::Blocked(_))),
    };
    let is_condition_met = current.is_none() || (is_idle && condition == "not-running");

    let sessions = call.sessions.clone();
    let (sender, body) = http::chunks(1);
    clock::spawn(async move {
        let wait_for_end = async {
            while let Some(event) = events.next().await {
                sessions.readers.drain_before(&event, Progress::Queued).await;

                if event.action == "die" {
                    exit_code = event
                        .attributes
                        .get("exitCode")
                        .and_then(|exit_code| exit_code.parse().ok())
                        .unwrap_or(exit_code);
                }

                if event.action == "destroy" || (event.action == "die" && condition != "removed") {
                    return Value::Null;
                }
            }

            json!({"Message": "the agent has lost track of the container: wait again"})
        };

        let error = tokio::select! {
            biased;
            () = std::future::ready(()), if is_condition_met => Value::Null,
            error = wait_for_end => error,
            () = sender.closed() => return,
        };

        let _ = sender.send(format!("{}\n", json!({"StatusCode": exit_code, "Error": error})).into()).await;
    });

    Ok(http::stream("application/json", body.boxed()))
}
