//! `GET /skein/v1/cluster`: the cluster as this node sees it. Reads only local state, so it works without a quorum.

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::pki;
use agent_cluster::identity::roster::{Member, read_members};
use agent_cluster::keyring::{Ring, keeper, rotation};
use agent_cluster::store::{full_disks, read_json, read_object};
use agent_disks::images::copies::report;
use agent_members::members::lifecycle::Lifecycle;
use agent_members::members::{eviction_pause, versions, voters};
use agent_members::recovery;
use agent_objects::access::credentials::expiry;
use agent_objects::objects::replicated;
use agent_operations::problems::quorum_advice;
use api::errors::ApiError;
use api::keys;
use api::skein_v1::{
    ClusterStatus, FeedStatus, KeyringStatus, MemberRole, MemberState, MemberStatus, ReplicatedVolume,
    RotationPhase, StoreSize,
};
use api::typed::Node;
use control::health::{Health, nodes_with_health};
use raft_store::{NodeId, View};

use crate::server::http::{self, Reply};

pub async fn handle(cluster: &Cluster, lifecycle: &Lifecycle) -> Reply {
    let replica =
        cluster.store.status().await.ok_or_else(|| ApiError::Internal("the store has stopped".into()))?;
    let view = cluster.store.view();
    let suspects = cluster.suspects();
    let nodes_in_state = |expected| nodes_with_health(&view, |health| health == expected);
    let dead_nodes = nodes_in_state(Health::Dead);
    let agent_down_nodes = nodes_in_state(Health::AgentDown);

    let roster = read_members(&view);
    let full_disk_nodes = cluster.store.full_disks();
    let name_of = |id: NodeId| {
        let member = roster.iter().find(|member| member.node_id() == id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    };

    let state_of = |member: &Member| {
        if dead_nodes.contains(&member.name) {
            MemberState::Dead
        } else if agent_down_nodes.contains(&member.name) {
            MemberState::AgentAway
        } else if suspects.contains(&member.node_id()) {
            MemberState::Suspected
        } else {
            MemberState::Alive
        }
    };

    let members = roster.iter().map(|member| {
        let id = member.node_id();
        let role = if replica.leader == Some(id) {
            MemberRole::Leader
        } else if view.members().is_voter(id) {
            MemberRole::Voter
        } else if view.members().learners.contains(&id) {
            MemberRole::Learner
        } else {
            MemberRole::Observer
        };

        let entry = view.get(keys::object(Node::KIND, "", &member.name).as_bytes());
        let node = entry.and_then(read_object);
        MemberStatus {
            name: member.name.clone(),
            id: id.to_string(),
            address: member.address.to_string(),
            pod_cidr: member.pod_cidr(cluster.network()),
            state: state_of(member),
            role,
            no_voter: member.no_voter,
            witness: member.witness,
            versions: member.versions,
            disk_full: full_disk_nodes.contains(&id) || node.as_ref().is_some_and(full_disks::has_full_disk),
            network_blocked: node.as_ref().is_some_and(agent_operations::node::is_network_blocked),
            peers_unreachable: node.as_ref().is_some_and(agent_operations::node::has_unreachable_peers),
            unreachable_nodes: node.iter().flat_map(agent_operations::node::unreachable_peers).collect(),
            clock_problem: node.as_ref().and_then(agent_operations::node::clock_problem),
            unfit: node.as_ref().and_then(api::fitness::Cause::of).map(|cause| cause.reason().into()),
            start_failure: node.as_ref().and_then(api::fitness::start_failure).map(String::from),
        }
    });

    let now = agent_cluster::clock::agreed();
    let (applied_index, term) = view.applied();
    let voters_pinned = voters::pinned_count(&view);
    let recoveries = view.prefix(recovery::RECOVERY_AUDIT_PREFIX.as_bytes(), None);
    let status = ClusterStatus {
        cluster: cluster.identity.cluster.clone(),
        node: cluster.name().into(),
        leader: replica.leader.map(name_of),
        voters: view.members().voters.iter().map(|id| name_of(*id)).collect(),
        voters_pinned,
        voters_wanted: raft_store::autopilot::wanted_voters(voters::eligible_count(&view), voters_pinned),
        members: members.collect(),
        feed: replica.fed_by.map(|feed| FeedStatus {
            from: name_of(feed.feeder),
            hops: feed.hops,
            entries_behind: feed.commit.saturating_sub(applied_index),
            heard_ms_ago: feed.silent_ms,
        }),
        revision: view.revision().0,
        objects: StoreSize {
            count: view.len(),
            bytes: view.bytes(),
            bytes_allowed: raft_store::limits::STATE_BYTES,
        },
        applied_index,
        term,
        state_hash: pki::hex(&view.hash()),
        encryption: Some(agent_members::members::encryption::status(&view, cluster.network()))
            .filter(|status| status.phase.is_some() || !status.ports.is_empty()),
        version: versions::status(&view),
        network: *cluster.network(),
        timeout_factor: agent_members::members::timeout_factor::read_factor(&view),
        memory_protection: agent_cluster::memory::setting(&view),
        advice: quorum_advice(cluster, lifecycle, &view, replica.leader),
        images: report::image_health(&view, &suspects),
        keyring: keyring_status(&view, replica.leader, name_of),
        eviction_paused: eviction_pause::is_on(&view),
        epoch: recovery::epoch_number(cluster.identity.epoch),
        recoveries: recoveries.filter_map(read_json).collect(),
        backups: agent_storage::backups::health(&view),
        api_address: Some(super::api_address::status(&view)).filter(|api| *api != Default::default()),
        access_control: agent_objects::access::activation::status(&view, now),
        unhealthy_volumes: replicated::list(&view).iter().filter_map(ReplicatedVolume::unhealthy).collect(),
        expiring_credentials: expiry::unrenewed(&view)
            .iter()
            .filter_map(|info| expiry::report(info, now.as_second()))
            .collect(),
    };

    http::reply(200, &status)
}

fn keyring_status(view: &View, leader: Option<NodeId>, name: impl Fn(NodeId) -> String) -> KeyringStatus {
    let ring = Ring::from_view(view);
    let phase = rotation::read(view).map(|(current, _)| current.phase);
    KeyringStatus {
        holders: ring.iter().flat_map(|ring| ring.holders().into_keys()).map(&name).collect(),
        generation: ring.as_ref().map(|ring| ring.generation),
        recovery_key: ring.as_ref().is_some_and(|ring| ring.recovery().is_some()),
        note: keeper::status_warning(view, leader, name),
        rotation: phase.filter(|phase| *phase != RotationPhase::Done),
    }
}
