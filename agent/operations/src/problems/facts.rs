//! Gathers what is known of the cluster apart from its objects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::{Member, read_members};
use agent_cluster::keyring::{Ring, keeper};
use agent_cluster::store::own_disk::OwnDiskFault;
use agent_disks::images::copies::report;
use agent_members::members::lifecycle::Lifecycle;
use agent_members::members::{eviction_pause, removal, voters};
use agent_members::recovery::survey;
use agent_objects::access::credentials::expiry;
use api::prefix::Ipv4Net;
use api::skein_v1::StoreSize;
use control::health::{Health, nodes_with_health};
use diagnosis::ClusterFacts;
use netfabric::overlap::HostNetwork;
use raft_store::{NodeId, View};

use super::Inputs;
use crate::reboot_record;

pub(super) fn of(inputs: &Inputs) -> ClusterFacts {
    let view = &inputs.view;
    let cluster = inputs.inspector.cluster();
    let members = read_members(view);
    let now_s = clock::agreed().as_second();

    // Suspicions pass quickly, so only the leader's verdicts count.
    let down_names = nodes_with_health(view, Health::is_down);
    let is_down = |member: &&Member| down_names.contains(&member.name);
    let down_ids: BTreeSet<NodeId> = members.iter().filter(is_down).map(Member::node_id).collect();

    let name_of =
        |id: NodeId| members.iter().find(|member| member.node_id() == id).map(|member| &member.name);
    let missing_voters = view.members().voters.iter().filter_map(|id| match name_of(*id) {
        Some(name) => down_names.contains(name).then(|| name.clone()),
        None => Some("a removed node".into()),
    });

    let leader = cluster.store.leader();
    let advice = || quorum_advice(cluster, &inputs.inspector.lifecycle, view, leader);
    let can_open_keyring =
        Ring::from_view(view).is_some_and(|ring| leader.is_none_or(|id| ring.holders().contains_key(&id)));
    let keyring_warning =
        || keeper::status_warning(view, leader, |id| name_of(id).cloned().unwrap_or_default());

    ClusterFacts {
        quorum_advice: inputs.unreachable_nodes.as_ref().and_then(|_| advice()),
        voter_count: view.members().voters.len(),
        missing_voters: missing_voters.collect(),
        has_witness: members.iter().any(|member| member.witness),
        worker_count: members.iter().filter(|member| !member.witness).count(),
        store: StoreSize {
            count: view.len(),
            bytes: view.bytes(),
            bytes_allowed: raft_store::limits::STATE_BYTES,
        },
        keyring_failure: if can_open_keyring { None } else { keyring_warning() },
        is_eviction_paused: eviction_pause::is_on(view),
        backups: agent_storage::backups::health(view),
        images: report::image_health(view, &down_ids),
        reboot: reboot_record::Record::of(view).map(|record| record.run),
        credentials: expiry::unrenewed(view).iter().filter_map(|info| expiry::report(info, now_s)).collect(),
    }
}

/// What endangers or prevents this node's quorum, from the most specific problem to the most general.
pub fn quorum_advice(
    cluster: &Cluster,
    lifecycle: &Lifecycle,
    view: &View,
    leader: Option<NodeId>,
) -> Option<String> {
    let members = read_members(view);
    let suspects = cluster.suspects();
    let down_names = nodes_with_health(view, Health::is_down);

    let is_alive =
        |member: &&Member| !down_names.contains(&member.name) && !suspects.contains(&member.node_id());
    let alive_nodes: BTreeSet<NodeId> = members.iter().filter(is_alive).map(Member::node_id).collect();

    let is_listed = |id| members.iter().any(|member| member.node_id() == id);
    let voters = view.members().voters.iter().chain(&view.members().voters_outgoing).copied();
    let lost_voters = voters.filter(|id| suspects.contains(id) || !is_listed(*id)).collect();

    match leader {
        None if lifecycle.is_removed() => Some(removal::ADVICE.to_string()),
        None if cluster.mesh.is_key_refused() => Some(survey::REMOVED_ADVICE.to_string()),
        None if let Some(advice) = cluster.outdated_members_advice() => Some(advice),
        Some(_) if let Some(fault @ OwnDiskFault::Hangs) = cluster.store.own_disk_fault() => {
            Some(fault.to_string())
        }
        leader => cluster
            .store
            .disk_full_error_without(&lost_voters)
            .or_else(|| voters::advice::advice(view, &alive_nodes, leader.is_some())),
    }
}

/// Whether this node suspects less than half of the voters.
pub(super) fn reaches_majority(cluster: &Cluster) -> bool {
    let view = cluster.store.view();
    let suspects = cluster.suspects();
    let voters = &view.members().voters;

    voters.iter().filter(|id| !suspects.contains(id)).count() * 2 > voters.len()
}

pub(super) fn suspected_nodes(cluster: &Cluster) -> Vec<String> {
    let suspects = cluster.suspects();
    let members = cluster.roster.all().into_iter();

    members.filter(|member| suspects.contains(&member.node_id())).map(|member| member.name).collect()
}

/// The subnets of this node, if every member is in one of them. Otherwise the others have further ones.
pub(super) fn shared_subnets(view: &View) -> Option<Vec<Ipv4Net>> {
    let addresses = HostNetwork::read().ok()?.addresses;
    let subnets: Vec<_> =
        addresses.iter().map(|entry| Ipv4Net::around(entry.address, entry.length)).collect();

    let is_near = |member: &Member| match member.address.ip() {
        IpAddr::V4(address) => subnets.iter().any(|subnet| subnet.contains(address)),
        IpAddr::V6(_) => false,
    };
    read_members(view).iter().all(is_near).then_some(subnets)
}
