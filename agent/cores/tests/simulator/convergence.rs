//! Compares the stored objects with what really runs on the machines of a healed cluster.

use std::collections::BTreeSet;

use api::Object;
use api::kinds::Kind;
use api::typed::{DaemonSet, Deployment, EndpointSlice, Job, Node, Pod, StatefulSet};
use control::fencing::MIN_VOTERS;
use control::health::{self, Health};
use raft_store::View;

use crate::history::{Check, Violation};
use crate::objects;
use crate::user::{DAEMON, DATABASE, VERSION_LABEL, WEB};
use crate::world::World;

pub struct RunningPod {
    pub uid: String,
    pub name: String,
    pub address: String,
}

pub fn running_pods(world: &World) -> Vec<RunningPod> {
    let mut pods = Vec::new();
    for machine in world.machines() {
        for (uid, sandbox) in machine.containers.borrow().running(machine.monotonic_ms(world.now_ms())) {
            pods.push(RunningPod {
                uid: uid.clone(),
                name: sandbox.pod_name.clone(),
                address: sandbox.address.clone(),
            });
        }
    }

    pods
}

/// The first thing that has not converged.
pub fn check(world: &World, view: &View) -> Result<(), Violation> {
    let running = running_pods(world);
    let violation = |check| move |detail| Violation { check, detail };

    check_nodes(world, view).map_err(violation(Check::Replicas))?;
    check_workloads(world, view, &running).map_err(violation(Check::Replicas))?;
    check_endpoints(world, view, &running).map_err(violation(Check::Endpoints))
}

pub fn check_nodes(world: &World, view: &View) -> Result<(), String> {
    let nodes = objects::list(view, Node::KIND);
    if let Some(node) =
        nodes.iter().find(|node| !health::is_in_service(node) || Health::of(node) != Health::Healthy)
    {
        return Err(format!("{} is not healthy: {}", node.name(), node.0["status"]));
    }

    let members = view.members();
    if members.is_joint() || members.voters.len() < MIN_VOTERS.min(nodes.len()) {
        return Err(format!("the voters have not settled: {members:?}"));
    }

    let agents = world.agents();
    match agents.iter().find(|agent| !agent.suspects.borrow().is_empty()) {
        Some(agent) => Err(format!("node{} suspects {:?}", agent.id.0, agent.suspects.borrow())),
        None => Ok(()),
    }
}

fn check_workloads(world: &World, view: &View, running: &[RunningPod]) -> Result<(), String> {
    let mut pods = objects::list(view, Pod::KIND);
    pods.retain(|pod| pod.is_deleting() || !Pod::of(pod).has_ended());

    if let Some(pod) =
        pods.iter().find(|pod| pod.is_deleting() || running.iter().all(|other| other.uid != pod.uid()))
    {
        return Err(format!("{} neither runs nor is gone: {}", pod.name(), pod.0));
    }
    if let Some(orphan) = running.iter().find(|running| pods.iter().all(|pod| pod.uid() != running.uid)) {
        return Err(format!("{} runs without an object", orphan.name));
    }

    check_replicas(view, &pods, Deployment::KIND, WEB, None)?;
    check_replicas(view, &pods, StatefulSet::KIND, DATABASE, None)?;
    check_replicas(view, &pods, DaemonSet::KIND, DAEMON, Some(world.machines().len() as i64))?;

    let is_complete = |job: &Object| {
        job.list("/status/conditions")
            .iter()
            .any(|condition| condition["type"] == "Complete" && condition["status"] == "True")
    };
    match objects::list(view, Job::KIND).iter().find(|job| !is_complete(job)) {
        Some(job) => Err(format!("{} is not complete: {}", job.name(), job.0["status"])),
        None => Ok(()),
    }
}

/// `wanted` replaces the number in the spec.
fn check_replicas(
    view: &View,
    pods: &[Object],
    kind: &Kind,
    name: &str,
    wanted: Option<i64>,
) -> Result<(), String> {
    let workload = objects::get(view, kind, name).ok_or_else(|| format!("{name} does not exist"))?;
    let wanted = wanted.unwrap_or(workload.int("/spec/replicas"));
    let version = workload.text(&format!("/spec/template/metadata/labels/{VERSION_LABEL}"));

    let own_pods = pods.iter().filter(|pod| pod.label("app") == Some(name));
    let versions: Vec<&str> = own_pods.filter_map(|pod| pod.label(VERSION_LABEL)).collect();
    let ready = workload.int("/status/readyReplicas") + workload.int("/status/numberReady");

    if versions != vec![version; wanted as usize] || ready != wanted {
        let status = &workload.0["status"];
        return Err(format!(
            "{name} wants {wanted} pods of version {version}, but has {versions:?}, and reports {status}"
        ));
    }
    Ok(())
}

fn check_endpoints(world: &World, view: &View, running: &[RunningPod]) -> Result<(), String> {
    let web_pods = running.iter().filter(|pod| pod.name.starts_with(WEB));
    let expected: BTreeSet<&str> = web_pods.map(|pod| pod.address.as_str()).collect();

    let slices = objects::list(view, EndpointSlice::KIND);
    let slices = slices.iter().filter(|slice| slice.label("kubernetes.io/service-name") == Some(WEB));
    let endpoints = slices.flat_map(|slice| slice.list("/endpoints"));
    let listed: BTreeSet<&str> = endpoints
        .filter(|endpoint| endpoint["conditions"]["ready"] == true)
        .filter_map(|endpoint| endpoint["addresses"][0].as_str())
        .collect();
    if listed != expected {
        return Err(format!("the endpoints are {listed:?}, but the pods have {expected:?}"));
    }

    match world.agents().iter().find(|agent| agent.store.view().revision() != view.revision()) {
        Some(agent) => {
            Err(format!("node{} is still at revision {}", agent.id.0, agent.store.view().revision()))
        }
        None => Ok(()),
    }
}
