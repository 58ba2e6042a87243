//! API handlers for Docker-style container operations such as stop and start.
//!
//! The request is recorded in the store, so the container's node acts on it even after a restart.

use api::errors::ApiError;
use api::{Object, containers};
use runtime::Runtime;
use serde_json::{Value, json};

use crate::mesh::wire::{Request, Response};
use crate::node::worker::pods;
use crate::objects::guards::pod_security;
use crate::objects::{Freshness, Target, write_error};
use crate::server::http::{self, Reply};
use crate::server::path::Query;
use crate::server::pod_streams::{PodAccess, node_of, place};
use crate::store::{TransactError, TransactionBuilder, decode_object};

const KILL: i32 = nix::sys::signal::Signal::SIGKILL as i32;
/// Attempts to write while the container's node updates its status.
const TRIES: usize = 10;

pub async fn answer(access: &PodAccess, namespace: &str, name: &str, verb: &str, query: &Query) -> Reply {
    let seconds = query.number("t")?;
    let attached = query.is_true("attach");
    let change: &(dyn Fn(&mut Object) + Sync) = match verb {
        "stop" => &|pod| stop(pod, seconds),
        "start" => &|pod| start(pod, attached),
        "restart" => &|pod| restart(pod, seconds),
        "kill" => match query.get("signal").map(signal).transpose()? {
            None | Some(KILL) => &|pod| stop(pod, Some(0)),
            Some(signal) => return send(access, namespace, name, signal).await,
        },
        _ => return Err(ApiError::NoSuchPath),
    };
    let target = Target { kind: pods(), namespace, name };
    for _ in 0..TRIES {
        let view = access.objects.view(Freshness::Linearizable).await?;
        let entry = view.get(target.key().as_bytes()).ok_or_else(|| target.not_found())?;
        let pod = decode_object(entry)?;
        if !containers::is(&pod, containers::CONTAINER) {
            return Err(ApiError::BadRequest(format!(
                "{name} was not created by 'skein run': delete it with 'skein delete pod {name}'; its controller may recreate it"
            )));
        }
        if matches!(verb, "start" | "restart") {
            pod_security::check_start(&view, &pod)?;
        }
        let mut new = pod.clone().without_resource_version();
        change(&mut new);
        api::managed::system::record(pods(), &pod, &mut new, crate::clock::wall());
        let plan = TransactionBuilder::new().expect_unchanged(&target.key(), Some(entry));
        let plan = plan.put(&target.key(), new.to_vec());
        // A container that has ended is charged again when it starts.
        let write = control::quota::Transition { kind: target.kind, old: Some(&pod), new: Some(&new) };
        match access.objects.transact_charged(plan, write).await? {
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(write_error(error)),
            Ok(revision) => {
                // A watch from this version misses no change.
                new.set(&["metadata", "resourceVersion"], json!(revision.0.to_string()));
                return Ok(http::json(200, &new.0));
            }
        }
    }
    Err(ApiError::Unavailable(format!("{name} keeps being modified concurrently: try again")))
}

fn note(pod: &mut Object, name: &str, text: Option<String>) {
    match text {
        Some(text) => pod.set(&["metadata", "annotations", name], json!(text)),
        None => {
            if let Some(notes) = pod.0["metadata"]["annotations"].as_object_mut() {
                notes.remove(name);
            }
        }
    }
}

fn stop(pod: &mut Object, seconds: Option<u64>) {
    let own = pod.int("/spec/terminationGracePeriodSeconds").to_string();
    note(pod, containers::STOPPED, Some(seconds.map_or(own, |seconds| seconds.to_string())));
}

/// A running container is left running.
fn start(pod: &mut Object, attached: bool) {
    let runs =
        pod.list("/status/containerStatuses").iter().any(|status| status["state"]["running"].is_object());
    if !runs || containers::stopped(pod).is_some() {
        restart(pod, None);
        note(pod, containers::ATTACHED, attached.then(|| "true".into()));
    }
}

fn restart(pod: &mut Object, seconds: Option<u64>) {
    let begun = |status: &&Value| status["containerID"].is_string();
    let last = pod.list("/status/containerStatuses").iter().find(begun);
    let next = last.and_then(|status| status["restartCount"].as_u64()).map_or(0, |last| last + 1);
    note(pod, containers::STOPPED, None);
    note(pod, containers::ATTACHED, None);
    note(pod, containers::GRACE, seconds.map(|seconds| seconds.to_string()));
    note(pod, containers::RUN, Some(next.to_string()));
    if matches!(pod.text("/status/phase"), "Succeeded" | "Failed") {
        pod.set(&["status", "phase"], json!("Pending"));
    }
}

/// `HUP`, `SIGHUP` or `1`.
fn signal(text: &str) -> Result<i32, ApiError> {
    let name = text.to_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    let known = text.parse().ok().filter(|number| (1..=64).contains(number));
    known.or_else(|| name.parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32)).ok_or_else(
        || ApiError::BadRequest(format!("invalid signal {text:?}: use a name such as HUP, TERM or KILL")),
    )
}

async fn send(access: &PodAccess, namespace: &str, name: &str, signal: i32) -> Reply {
    let cluster = &access.cluster;
    let place = place(&access.objects, namespace, name, None).await?;
    let node = node_of(&cluster.roster, &place)?;
    let (uid, container) = (place.uid, place.container);
    let told = if node == cluster.me() {
        here(&access.runtime, &uid, &container, signal).await
    } else {
        let asked = cluster.mesh.request(node, Request::Signal { uid, container, signal }).await;
        asked.map_err(|error| ApiError::Unavailable(format!("the pod's node is unreachable: {error}")))?
    };
    match told {
        Response::Refused(why) => Err(ApiError::BadRequest(why)),
        _ => Ok(http::json(200, &json!({"signalled": name}))),
    }
}

/// Signals a container on this node.
pub async fn here(runtime: &Runtime, uid: &str, container: &str, signal: i32) -> Response {
    let names = (runtime::ids::PodUid::new(uid), runtime::ids::ContainerName::new(container));
    let (Ok(uid), Ok(container)) = names else { return Response::Refused("no such container".into()) };
    match runtime.signal(&uid, &container, signal).await {
        Ok(()) => Response::Done,
        Err(error) => Response::Refused(error.to_string()),
    }
}

/// A container's resource usage, on any node.
pub async fn usage(access: &PodAccess, namespace: &str, name: &str, container: Option<&str>) -> Reply {
    let cluster = &access.cluster;
    let place = place(&access.objects, namespace, name, container).await?;
    let node = node_of(&cluster.roster, &place)?;
    let (uid, container) = (place.uid, place.container);
    let told = if node == cluster.me() {
        usage_here(&access.runtime, &uid, &container).await
    } else {
        let asked = cluster.mesh.request(node, Request::Usage { uid, container }).await;
        asked.map_err(|error| ApiError::Unavailable(format!("the pod's node is unreachable: {error}")))?
    };
    match told {
        Response::Usage(usage) => Ok(http::text(200, "application/json", usage)),
        Response::Refused(why) => Err(ApiError::BadRequest(why)),
        _ => Err(ApiError::Internal("invalid response from the pod's node".into())),
    }
}

/// The same for a container on this node.
pub async fn usage_here(runtime: &Runtime, uid: &str, container: &str) -> Response {
    let names = (runtime::ids::PodUid::new(uid), runtime::ids::ContainerName::new(container));
    let (Ok(uid), Ok(container)) = names else { return Response::Refused("no such container".into()) };
    let usage = runtime.usage(&uid, &container).await;
    Response::Usage(serde_json::to_vec(&usage).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_stopped_and_started_through_its_pod() {
        let status = json!({"containerID": "skein://u/a/2", "restartCount": 2, "state": {"terminated": {}}});
        let mut pod = Object(json!({
            "metadata": {}, "spec": {"terminationGracePeriodSeconds": 7},
            "status": {"phase": "Failed", "containerStatuses": [status]},
        }));
        stop(&mut pod, None);
        assert_eq!(containers::stopped(&pod), Some(7));
        stop(&mut pod, Some(0));
        assert_eq!(containers::stopped(&pod), Some(0));
        start(&mut pod, false);
        let state = (containers::stopped(&pod), containers::run(&pod), pod.text("/status/phase").to_string());
        assert_eq!(state, (None, 3, "Pending".into()));
        pod.set(&["status", "containerStatuses"], json!([{"state": {"running": {}}}]));
        start(&mut pod, false);
        assert_eq!(containers::run(&pod), 3, "it runs already");
    }

    #[test]
    fn signals_have_names_and_numbers() {
        assert_eq!(["hup", "SIGTERM", "9"].map(|text| signal(text).ok()), [Some(1), Some(15), Some(9)]);
        assert!(["", "SIG", "0", "65", "x"].iter().all(|bad| signal(bad).is_err()));
    }
}
