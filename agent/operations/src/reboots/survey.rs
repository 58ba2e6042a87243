//! Gathers a node's [`NodeFacts`]: from its agent, and from the survey of its obstacles.

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{BootReport, Request, Response};
use agent_cluster::store;
use agent_members::members::probe::Pings;
use agent_members::members::voters;
use api::errors::ApiError;
use api::skein_v1::obstacles::Operation;
use api::typed::AddressPool;
use control::obstacles::{NodeObservations, Survey};
use futures_util::future::join_all;
use raft_store::View;

use super::facts::NodeFacts;
use super::machine;
use crate::obstacles;

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// `None` if the node does not respond.
pub async fn boot_report(
    cluster: &Cluster,
    node: &str,
    run_id: &str,
    checks_requirement: bool,
) -> Option<BootReport> {
    if node == cluster.name() {
        return Some(machine::report(&cluster.config, run_id, checks_requirement).await);
    }

    let id = cluster.roster.by_name(node)?.node_id();
    let may_be_slow = checks_requirement && !cluster.suspects().contains(&id);
    let extra_time = if may_be_slow { machine::REQUIREMENT_TIMEOUT } else { Duration::ZERO };
    let timeout = REPORT_TIMEOUT * agent_cores::timing::factor() + extra_time;

    let request = Request::ReportBoot { run_id: run_id.into(), checks_requirement };
    match cluster.mesh.request_with_timeout(id, request, timeout).await {
        Ok(Response::Boot(report)) => Some(report),
        _ => None,
    }
}

/// The facts of each of these nodes that is a member, without its report.
pub async fn facts(
    cluster: &Cluster,
    pings: &Pings,
    view: &View,
    nodes: Vec<String>,
) -> Result<Vec<NodeFacts>, ApiError> {
    let package_work =
        join_all(nodes.iter().map(|node| obstacles::package_work_on(cluster, view, node))).await;

    let has_pools = !store::list_shared(view, AddressPool::KIND, None).is_empty();
    let handover_ms = if has_pools { netfabric::handover::DURATION.as_secs() * 1_000 } else { 0 };
    let has_successor = has_spare_voter(view);

    let describe_all = move |survey: &Survey<'_>| {
        let describe = |(node, package_work): (String, Option<String>)| NodeFacts {
            report: None,
            is_healthy: survey.is_healthy(&node),
            is_cordoned: survey.is_cordoned(&node),
            handover_ms,
            has_successor,
            obstacles: survey.obstacles(&node, &NodeObservations { package_work, ..Default::default() }),
            pods: survey.pods_on(&node),
            workloads: survey.workloads().clone(),
        };

        let members = nodes.into_iter().zip(package_work).filter(|(node, _)| survey.is_member(node));
        members.map(describe).collect()
    };

    obstacles::ask(cluster, pings, view, Operation::Reboot, describe_all).await
}

fn has_spare_voter(view: &View) -> bool {
    voters::candidates(view).iter().any(|candidate| {
        candidate.may_vote
            && !candidate.avoid_as_voter
            && !candidate.dead
            && !view.members().is_voter(candidate.id)
    })
}
