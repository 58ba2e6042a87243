//! The failover check: what would happen if a node died now.
//!
//! Adds the quorum and the data to the prediction of [`control::forecast`]. It works on a snapshot in the blocking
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
use agent_storage::backups::settings::Settings;
use api::errors::ApiError;
use api::skein_v1::{FailoverCheck, NodeForecast, QuorumForecast};
use api::typed::Node;
use control::Now;
use control::forecast::Forecaster;
use control::health::{Health, nodes_with_health};
use raft_store::{Members, NodeId};
use tokio::sync::{Semaphore, oneshot};

use super::Monitor;

/// A check takes a core and a copy of the state.
static CHECK_SLOT: Semaphore = Semaphore::const_new(1);

/// Checks the named nodes, or all if there are none. Uses the local state if there is no quorum.
pub async fn check(
    images: &Images,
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
    let backups = Settings::from_view(&view).ok();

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
    let survey = Survey::of(images, view.clone()).await;
    let now = Now { millis: clock::millis(), wall: clock::agreed() };

    let network = *cluster.network();
    let (sender, receiver) = oneshot::channel();
    clock::blocking(move || {
        let _permit = permit;
        let mut forecaster = Forecaster::new(view.clone(), now, network, eviction_pause::is_on(&view));
        let memory = is_measured.then(|| memory::Usage::of(&view, &usage));
        let predict = |member: Member| {
            let LastCopies { mut images, unconfirmed_images, volumes, .. } =
                report::last_copies(&survey, &member.name);
            images.extend(unconfirmed_images);

            let quorum = quorum(view.members(), &up_nodes, member.node_id());
            let hosted_backups =
                backups.as_ref().filter(|settings| settings.node.as_ref() == Some(&member.name));
            forecaster.predict(NodeForecast {
                backup_repository: hosted_backups.map(|settings| settings.location.clone()),
                memory: memory.as_ref().and_then(|memory| memory.without(&member.name)),
                node: member.name,
                quorum,
                volumes,
                images,
                ..Default::default()
            })
        };

        // Stops when the client has gone.
        let nodes = members.into_iter().take_while(|_| !sender.is_closed()).map(predict).collect();
        let _ = sender.send(nodes);
    });

    let nodes = receiver.await.map_err(|_| ApiError::Internal("the check was interrupted".into()))?;
    Ok(FailoverCheck { is_current, nodes, start_failures })
}

/// While the voters change, both the old and the new ones need a majority.
fn quorum(members: &Members, up_nodes: &BTreeSet<NodeId>, failed_node: NodeId) -> QuorumForecast {
    let remaining =
        |voters: &[NodeId]| voters.iter().filter(|id| **id != failed_node && up_nodes.contains(id)).count();
    let has_majority = |voters: &[NodeId]| voters.is_empty() || 2 * remaining(voters) > voters.len();
    QuorumForecast {
        holds: has_majority(&members.voters) && has_majority(&members.voters_outgoing),
        voters: members.voters.len(),
        remaining: remaining(&members.voters),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_needs_a_majority_of_the_old_and_the_new_voters() {
        let holds = |voters: &[u64], outgoing: &[u64], up: &[u64]| {
            let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
            let members =
                Members { voters: ids(voters), voters_outgoing: ids(outgoing), ..Members::default() };
            quorum(&members, &ids(up).into_iter().collect(), NodeId(1)).holds
        };
        assert!(holds(&[1, 2, 3], &[], &[1, 2, 3]) && holds(&[2], &[], &[1, 2]));
        assert!(!holds(&[1, 2, 3], &[], &[1, 2]) && !holds(&[1, 2, 3], &[1], &[1, 2, 3]));
    }
}
