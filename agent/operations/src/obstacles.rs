//! Gathers what [`control::obstacles`] needs: from probes of the voters, from the node itself, and from stored records.

pub mod package_work;

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::read_members;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::{clock, store};
use agent_cores::timing;
use agent_disks::images::Images;
use agent_disks::images::copies::report;
use agent_disks::images::copies::survey::Survey as ImageSurvey;
use agent_members::members::fitness::unable_to_write;
use agent_members::members::probe::Pings;
use agent_members::members::voters;
use agent_objects::objects::replicated;
use agent_storage::backups::settings::{History, Settings};
use api::errors::ApiError;
use api::skein_v1::obstacles::{Absence, NodeObstacles, ObstacleKind, Operation};
use api::typed::Node;
use control::features;
use control::obstacles::{NodeObservations, Observations, Survey, broken_links};
use futures_util::future::join_all;
use raft_store::{NodeId, View};

use crate::{drill_record, reboot_record};

const PACKAGE_WORK_TIMEOUT: Duration = Duration::from_secs(3);

/// It sends probes, because the store learns of a failure only a moment later.
pub async fn observe(cluster: &Cluster, pings: &Pings, view: &View) -> Observations {
    let Cluster { mesh, store, .. } = cluster;
    let me = cluster.me();

    let voters = [view.members().voters.as_slice(), &view.members().voters_outgoing].concat();
    let is_silent = async |id: NodeId| (id != me && !pings.agent_responds(mesh, id).await).then_some(id);
    let silent_voters = join_all(voters.into_iter().map(is_silent)).await.into_iter().flatten();

    let name_of = |id: NodeId| mesh.name_of(id);
    let mut unavailable = Absence::CannotWrite.of_all(unable_to_write(store, view).into_iter().map(name_of));
    unavailable.extend(Absence::Silent.of_all(silent_voters.map(name_of)));

    let reboot = reboot_record::Record::of(view).map(|record| record.run);
    let backups = Settings::from_view(view).ok();

    Observations {
        members: voters::members(view),
        unavailable,
        suspects: cluster.suspects().into_iter().map(name_of).collect(),
        broken_links: broken_links(&store::list_shared(view, Node::KIND, None)),
        drills: drill_record::all(view).into_iter().map(|record| record.drill.node).collect(),
        is_reboot_running: reboot.as_ref().is_some_and(|run| run.is_running()),
        rebooting_node: reboot.as_ref().and_then(|run| run.ordered()).map(|order| order.node.clone()),
        is_backup_running: History::from_view(view).running.is_some(),
        backup_directory: backups.and_then(|settings| Some((settings.node?, settings.location))),
        replicated_volumes: replicated::list(view),
    }
}

/// This reads all pods, so it belongs in the blocking pool.
pub fn survey(operation: Operation, view: &View, observations: Observations) -> Survey<'_> {
    Survey::new(operation, view, &|kind| store::list_shared(view, kind, None), observations, clock::agreed())
}

/// Observes the cluster, and evaluates its survey in the blocking pool.
pub async fn ask<T: Send + 'static>(
    cluster: &Cluster,
    pings: &Pings,
    view: &View,
    operation: Operation,
    question: impl FnOnce(&Survey<'_>) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let observations = observe(cluster, pings, view).await;
    let view = view.clone();

    let answer = clock::blocking(move || question(&survey(operation, &view, observations))).await;
    answer.map_err(|_| ApiError::Internal("the check was interrupted".into()))
}

/// What blocks a node's shutdown. `None` also if the node does not respond.
pub async fn package_work_on(cluster: &Cluster, view: &View, node: &str) -> Option<String> {
    if node == cluster.name() {
        return package_work::find().await;
    }

    let id = cluster.roster.by_name(node)?.node_id();
    if view.version() < features::PACKAGE_WORK || cluster.suspects().contains(&id) {
        return None;
    }

    let timeout = PACKAGE_WORK_TIMEOUT * timing::factor();
    match cluster.mesh.request_with_timeout(id, Request::PackageWork, timeout).await {
        Ok(Response::PackageWork(work)) => work,
        _ => None,
    }
}

/// Answers `GET nodes/NAME/obstacles`. Without a quorum, it uses the local state.
pub async fn of_node(
    images: &Images,
    pings: &Pings,
    node: &str,
    operation: Operation,
) -> Result<NodeObstacles, ApiError> {
    let cluster = &images.cluster;
    let view = if cluster.store.leader().is_some() { cluster.store.linearizable_view().await } else { None };
    let is_current = view.is_some();
    let view = view.unwrap_or_else(|| cluster.store.view());

    if read_members(&view).iter().all(|member| member.name != node) {
        return Err(ApiError::BadRequest(format!(
            "node \"{node:.253}\" not found: list the nodes with 'skein node ls'"
        )));
    }

    let mut own = NodeObservations::default();
    if !operation.ignores(ObstacleKind::PackageManager) {
        own.package_work = package_work_on(cluster, &view, node).await;
    }
    if !operation.ignores(ObstacleKind::LastImage) {
        own.last_images = report::last_images(&ImageSurvey::of(images, view.clone()).await, node);
    }

    let node = node.to_owned();
    let obstacles =
        ask(cluster, pings, &view, operation, move |survey| survey.obstacles(&node, &own)).await?;
    Ok(NodeObstacles { is_current, obstacles })
}
