//! The failover check: what would happen if a node died now.
//!
//! Adds the node's obstacles to the prediction of [`control::forecast`]. It works on a snapshot in the blocking
//! pool, one check at a time, so the API and the controllers are not delayed.

mod memory;

use std::collections::BTreeSet;

use agent_cluster::clock;
use agent_cluster::identity::roster::{self, Member};
use agent_cluster::store;
use agent_disks::images::Images;
use agent_disks::images::copies::report::{self, LastCopies};
use agent_disks::images::copies::survey::Survey;
use agent_members::members::eviction_pause;
use agent_members::members::fitness::unable_to_write;
use agent_members::members::probe::Pings;
use api::errors::ApiError;
use api::skein_v1::obstacles::{Obstacle, ObstacleKind, Operation, QuorumCheck};
use api::skein_v1::{FailoverCheck, NodeForecast, QuorumForecast};
use api::typed::Node;
use control::Now;
use control::forecast::Forecaster;
use control::health::{Health, nodes_with_health};
use control::obstacles::NodeObservations;
use raft_store::NodeId;
use tokio::sync::{Semaphore, oneshot};

use super::Monitor;
use crate::obstacles;

/// A check takes a core and a copy of the state.
static CHECK_SLOT: Semaphore = Semaphore::const_new(1);

/// Checks the named nodes, or all if there are none. Uses the local state if there is no quorum.
pub async fn check(
    images: &Images,
    pings: &Pings,
    monitor: &Monitor,
    names: &BTreeSet<&str>,
) -> Result<FailoverCheck, ApiError> {
    let cluster = &images.cluster;
    let permit = CHECK_SLOT.acquire().await;
    let view = if cluster.store.leader().is_some() { cluster.store.linearizable_view().await } else { None };
    let is_current = view.is_some();
    let view = view.unwrap_or_else(|| cluster.store.view());

    let mut members = roster::read_members(&view);
    if let Some(name) = names.iter().find(|name| members.iter().all(|member| member.name != **name)) {
        let why = format!("\"{name}\" is not a node of this cluster: list the nodes with 'skein node ls'");
        return Err(ApiError::BadRequest(why));
    }

    let down_nodes = nodes_with_health(&view, Health::is_down);
    let unavailable = &cluster.suspects() | &unable_to_write(&cluster.store, &view);
    let up_nodes = members.iter().filter(|member| !down_nodes.contains(&member.name)).map(Member::node_id);
    let up_nodes: BTreeSet<NodeId> = up_nodes.filter(|id| !unavailable.contains(id)).collect();

    let start_failure = |member: &Member| {
        let node = store::get(&view, Node::KIND, "", &member.name)?;
        Some((member.name.clone(), api::fitness::start_failure(&node)?.to_string()))
    };
    let start_failures = members
        .iter()
        .filter(|member| !down_nodes.contains(&member.name))
        .filter_map(start_failure)
        .collect();

    let reachable = members.iter().filter(|member| up_nodes.contains(&member.node_id()));
    let reachable: Vec<String> = reachable.map(|member| member.name.clone()).collect();
    let usage = monitor.usage_of(reachable.clone()).await;
    let is_measured = usage.len() == reachable.len();

    members.retain(|member| names.is_empty() || names.contains(member.name.as_str()));
    let (image_survey, observations) =
        tokio::join!(Survey::of(images, view.clone()), obstacles::observe(cluster, pings, &view));
    let now = Now { millis: clock::millis(), wall: clock::agreed() };

    let network = *cluster.network();
    let (sender, receiver) = oneshot::channel();
    clock::blocking(move || {
        let _permit = permit;
        let mut forecaster = Forecaster::new(view.clone(), now, network, eviction_pause::is_on(&view));
        let memory = is_measured.then(|| memory::Usage::of(&view, &usage));
        let survey = obstacles::survey(Operation::Failure, &view, observations);

        let predict = |Member { name, .. }: Member| {
            let own = NodeObservations {
                last_images: report::last_images(&image_survey, &name),
                package_work: None,
            };
            let memory = memory.as_ref().and_then(|memory| memory.without(&name));

            let partial =
                partial_forecast(name.clone(), &survey.quorum(&name), &survey.obstacles(&name, &own));
            forecaster.predict(NodeForecast { memory, ..partial })
        };

        // Stops when the client has gone.
        let nodes = members.into_iter().take_while(|_| !sender.is_closed()).map(predict).collect();
        let _ = sender.send(nodes);
    });

    let nodes = receiver.await.map_err(|_| ApiError::Internal("the check was interrupted".into()))?;
    Ok(FailoverCheck { is_current, nodes, start_failures })
}

/// A forecast with the node's quorum and data.
fn partial_forecast(node: String, quorum: &QuorumCheck, obstacles: &[Obstacle]) -> NodeForecast {
    let subject_of = |kind| {
        obstacles.iter().find(|obstacle| obstacle.kind == kind).map(|obstacle| obstacle.subject.clone())
    };
    let LastCopies { images, unconfirmed_images, volumes, .. } = LastCopies::among(obstacles);

    NodeForecast {
        node,
        quorum: QuorumForecast { holds: quorum.holds, voters: quorum.voters, remaining: quorum.remaining },
        broken_links: subject_of(ObstacleKind::Links),
        volumes,
        images: [images, unconfirmed_images].concat(),
        backup_repository: subject_of(ObstacleKind::BackupDirectory),
        ..Default::default()
    }
}
