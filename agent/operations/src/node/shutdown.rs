//! Graceful node shutdown: notifies the cluster, has replaceable pods recreated elsewhere, and stops all pods
//! within their grace periods, critical pods last.
//!
//! The other pods start again after the next boot. Stopping only the agent must not affect any pod.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{self, Store};
use agent_members::members::lifecycle::Stage;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Objects, Target};
use agent_pods::pods::{PodHost, fencing};
use agent_storage::replication::teardown;
use api::kinds::Kind;
use api::typed::{Node, Pod};
use api::{Object, priority};
use control::replacement::stays_during_shutdown;
use raft_store::View;
use runtime::Runtime;
use runtime::state::ContainerStatus;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use crate::node::is_condition_true;

/// How long to wait for the cluster to record the shutdown, and the end of the last pod.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Stops the agent on a termination signal. If the whole machine is shutting down, stops its pods first, and then
/// the task that runs its replicated volumes.
pub async fn run(host: Arc<PodHost>, replication: JoinHandle<()>) {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else { return };
    if terminate.recv().await.is_some() {
        if clock::blocking(is_system_stopping).await.unwrap_or(false) {
            stop_pods(&host).await;
            release_volumes(&host, replication).await;
        } else {
            fencing::disarm(&host.fencing).await;
        }
        std::process::exit(0);
    }
}

/// Once the network is down, a replicated volume would block its unmount, and with it the shutdown.
async fn release_volumes(host: &PodHost, replication: JoinHandle<()>) {
    replication.abort();
    let _ = replication.await;

    extend_stop_timeout(teardown::TIMEOUT + NOTIFY_TIMEOUT);
    for problem in teardown::release_all(&host.cluster.config.run).await {
        warn!("{problem}");
    }
}

/// As reported by systemd. Without systemd this is unknown.
fn is_system_stopping() -> bool {
    let state = || Command::new("systemctl").arg("is-system-running").output();
    Path::new("/run/systemd/system").exists()
        && state().is_ok_and(|state| state.stdout.trim_ascii() == b"stopping")
}

async fn stop_pods(host: &PodHost) {
    let cluster = &host.cluster;
    let view = cluster.store.view();
    let all_pods = store::list(&view, Pod::KIND, None);
    let mut local_pods: Vec<&Object> = all_pods.iter().filter(|pod| runs_on(pod, cluster.name())).collect();
    // The pod that is deleted first is replaced first.
    local_pods.sort_by_key(|pod| Reverse(Pod::of(pod).spec().priority().unwrap_or(0)));

    let (critical_pods, ordinary_pods): (Vec<&Object>, Vec<&Object>) =
        local_pods.iter().partition(|pod| priority::is_critical(pod));
    let grace = longest_grace(&ordinary_pods).saturating_add(longest_grace(&critical_pods));
    extend_stop_timeout(grace.saturating_add(6 * NOTIFY_TIMEOUT));
    info!(pods = local_pods.len(), grace_s = grace.as_secs(), "the node is shutting down: stopping its pods");
    host.lifecycle.shutdown.send_replace(Stage::Leaving);

    let has_other_nodes = store::list(&view, Node::KIND, None)
        .iter()
        .any(|node| node.name() != cluster.name() && is_schedulable(node));
    let leaving_uids =
        if has_other_nodes { replaceable_uids(host, &view, &local_pods).await } else { BTreeSet::new() };
    hand_over(host, &ordinary_pods, &leaving_uids).await;

    if !critical_pods.is_empty() {
        host.lifecycle.shutdown.send_replace(Stage::EndingOrdinary);
        let limit = longest_grace(&ordinary_pods).saturating_add(NOTIFY_TIMEOUT);
        let _ = tokio::time::timeout(limit, wait_until_stopped(&host.runtime, &critical_pods)).await;
        hand_over(host, &critical_pods, &leaving_uids).await;
    }

    host.lifecycle.shutdown.send_replace(Stage::Ending);
    wait_until_stopped(&host.runtime, &[]).await;

    let are_deletions_finished = |view: &View| {
        let pods = store::list(view, Pod::KIND, None);
        !pods.iter().any(|pod| pod.is_deleting() && runs_on(pod, cluster.name()))
    };
    let _ =
        tokio::time::timeout(NOTIFY_TIMEOUT, wait_until(&cluster.store, Pod::KIND, are_deletions_finished))
            .await;

    info!("all pods on this node have stopped");
}

fn longest_grace(pods: &[&Object]) -> Duration {
    let seconds = pods.iter().filter_map(|pod| Pod::of(pod).spec().termination_grace_period_seconds()).max();
    Duration::from_secs(u64::try_from(seconds.unwrap_or(0)).unwrap_or(0))
}

/// The UIDs of the pods that are better off on another node than waiting for this one.
async fn replaceable_uids<'a>(host: &PodHost, view: &View, pods: &[&'a Object]) -> BTreeSet<&'a str> {
    let owned_pods: Vec<Object> = pods.iter().copied().cloned().collect();
    let result =
        host.objects.replacement_obstacles(view, *host.cluster.network(), &owned_pods, NOTIFY_TIMEOUT).await;
    let obstacles = result.unwrap_or_else(|error| {
        warn!(%error, "cannot check whether the pods would be recreated");
        Default::default()
    });

    let mut uids = BTreeSet::new();
    for pod in
        pods.iter().copied().filter(|pod| has_replacing_controller(pod) && !stays_during_shutdown(view, pod))
    {
        if let Some(obstacle) = obstacles.get(pod.uid()) {
            info!(pod = pod.name(), %obstacle, "keeping the pod: its replacement cannot be created");
        } else {
            uids.insert(pod.uid());
        }
    }
    uids
}

async fn hand_over(host: &PodHost, pods: &[&Object], leaving_uids: &BTreeSet<&str>) {
    let leaving_pods: Vec<&Object> =
        pods.iter().copied().filter(|pod| leaving_uids.contains(pod.uid())).collect();
    let notification = notify(&host.cluster, &host.objects, leaving_pods.into_iter());
    if tokio::time::timeout(NOTIFY_TIMEOUT, notification).await.is_err() {
        warn!("timed out notifying the cluster of the shutdown");
    }
}

/// First stops new traffic and pods from coming here, then marks the pods to be replaced elsewhere.
async fn notify(cluster: &Cluster, objects: &Objects, leaving_pods: impl Iterator<Item = &Object>) {
    wait_until(&cluster.store, Node::KIND, |view| {
        !store::list(view, Node::KIND, None)
            .iter()
            .any(|node| node.name() == cluster.name() && is_condition_true(node, "Ready"))
    })
    .await;

    for pod in leaving_pods {
        let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
        let options = DeleteOptions { uid: Some(pod.uid().into()), ..DeleteOptions::default() };
        if let Err(error) = objects.delete(target, &options).await {
            warn!(pod = pod.name(), %error, "cannot delete the pod: it will not be replaced before it stops");
        }
    }
}

async fn wait_until(store: &Store, kind: &Kind, predicate: impl Fn(&View) -> bool) {
    let _ = store.subscribe().kinds(&[kind]).wait_for(predicate).await;
}

async fn wait_until_stopped(runtime: &Runtime, except: &[&Object]) {
    while has_running_containers(runtime, except).await {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn has_running_containers(runtime: &Runtime, except: &[&Object]) -> bool {
    let mut states = runtime.pods().await;
    states.retain(|state| except.iter().all(|pod| pod.uid() != state.spec.uid.as_str()));
    let mut containers = states.iter().flat_map(|state| &state.containers);
    containers.any(|container| matches!(container.status, ContainerStatus::Running(_)))
}

fn runs_on(pod: &Object, node: &str) -> bool {
    Pod::of(pod).spec().node_name() == node && !Pod::of(pod).has_ended()
}

/// Whether a controller replaces the pod. All other pods restart with the node.
fn has_replacing_controller(pod: &Object) -> bool {
    let mut owners = pod.meta().owner_references();
    owners.any(|owner| {
        owner.is_controller()
            && (owner.replicating_kind().is_some()
                || owner.is(api::typed::StatefulSet::KIND)
                || owner.is(api::typed::Job::KIND))
    })
}

fn is_schedulable(node: &Object) -> bool {
    is_condition_true(node, "Ready")
        && !Node::of(node).spec().unschedulable()
        && !api::members::is_witness(node)
        && api::fitness::start_failure(node).is_none()
}

/// Extends systemd's stop timeout, after which it would kill the service.
fn extend_stop_timeout(needed: Duration) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let message = format!("EXTEND_TIMEOUT_USEC={}", needed.as_micros());
    let result = UnixDatagram::unbound().and_then(|sender| sender.send_to(message.as_bytes(), socket));
    if let Err(error) = result {
        warn!(%error, "cannot extend the systemd stop timeout");
    }
}
