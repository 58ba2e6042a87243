//! The driver of [`planner`], which chooses the voters.
//!
//! Passes it the zones, drains and health from the Node objects and the configured number of voters, and applies its
//! Raft membership changes.

pub mod advice;

use std::collections::BTreeSet;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::{MEMBER_PREFIX, Member, Roster, read_members};
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::keeper::{Keeper, seal_key_of};
use agent_cluster::keyring::{self, Ring};
use agent_cluster::store::{self, PrefixChanges};
use agent_cores::voters::SealKeys;
use agent_cores::voters::planner;
use agent_cores::voters::planner::{Planner, Situation};
use api::keys;
use api::members::DRAIN_ANNOTATION;
use api::typed::Node;
use raft_store::autopilot::{Candidate, Next, wanted_voters};
use raft_store::{Epoch, NodeId, View};
use serde_json::Value;
use tracing::info;

use control::health::{Health, nodes_with_health};
use control::obstacles;

/// The key of the operator's fixed number of voters. If it is absent, the number is chosen automatically.
pub const PINNED_COUNT_KEY: &str = "s/voters";
/// Kubernetes' label of a node's failure zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// Limits how often a constantly changing state is checked.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Runs while this node is the leader.
pub async fn run(keyring: &KeyAccess, epoch: Epoch) {
    tokio::join!(choose(keyring, epoch), super::witness::step_aside(&keyring.cluster));
}

async fn choose(keyring: &KeyAccess, epoch: Epoch) {
    let cluster = &keyring.cluster;
    let mut planner = Planner::default();
    let mut keeper = Keeper::default();

    let mut changes = cluster
        .store
        .subscribe()
        .prefix(MEMBER_PREFIX)
        .prefix(keyring::KEYRING_KEY)
        .kinds(&[Node::KIND])
        .key(PINNED_COUNT_KEY)
        .membership();

    let mut previous_step = Next::Nothing;
    let node_prefix = keys::prefix(Node::KIND, None);
    let mut prefix_changes = PrefixChanges::watching([
        MEMBER_PREFIX,
        keyring::KEYRING_KEY,
        PINNED_COUNT_KEY,
        node_prefix.as_str(),
    ]);
    let mut members: Vec<Candidate> = Vec::new();
    let mut holders = SealKeys::new();

    loop {
        let view = changes.view();
        if prefix_changes.poll_changed(&view) {
            members = candidates(&view);
            holders = Ring::from_view(&view).map(|ring| ring.holders()).unwrap_or_default();
        }

        let mut interval = planner::INTERVAL;
        if let Some(status) = cluster.store.status().await {
            let situation = Situation {
                status: &status,
                members: &members,
                holders: &holders,
                full_disks: &cluster.store.full_disks(),
                pinned: pinned_count(&view),
                timeout_factor: agent_cores::timing::factor(),
            };
            let proposal = planner.propose(clock::millis(), &situation);
            let is_sealed = keeper.reconcile(keyring, epoch, &view, &proposal.promoting()).await;
            let plan = proposal.approve(is_sealed);

            perform(cluster, &plan.next, plan.next == previous_step).await;
            interval = plan.interval;
            previous_step = plan.next;
        }

        drop(view);
        if tokio::time::timeout(interval, changes.changed()).await.is_ok() {
            tokio::time::sleep(MIN_INTERVAL).await;
        }
    }
}

async fn perform(cluster: &Cluster, next: &Next, is_repeated: bool) {
    match next {
        Next::Nothing => {}
        Next::HandOver(to) => {
            info!(to = %member_name(&cluster.roster, *to), "transferring leadership: this node is drained, has a full disk, or is about to stop being a voter");
            cluster.store.send_input(raft_store::Input::TransferLeadership { to: *to });
        }
        Next::Change(changes) => {
            let outcome = cluster.store.change_members(changes.clone()).await;
            if !is_repeated {
                info!(?changes, ?outcome, "changing the Raft membership");
            }
        }
    }
}

fn member_name(roster: &Roster, id: NodeId) -> String {
    roster.get(id).map_or_else(|| id.to_string(), |member| member.name)
}

/// The operator's fixed number of voters.
pub fn pinned_count(view: &View) -> Option<usize> {
    let entry = view.get(PINNED_COUNT_KEY.as_bytes())?;
    std::str::from_utf8(entry.value()).ok()?.parse().ok()
}

/// How many members may vote.
pub fn eligible_count(view: &View) -> usize {
    read_members(view).iter().filter(|member| !member.no_voter).count()
}

/// The members as [`control::obstacles`] sees them.
pub fn members(view: &View) -> Vec<obstacles::Member> {
    let describe = |member: Member| obstacles::Member {
        id: member.node_id(),
        may_vote: !member.no_voter,
        name: member.name,
    };
    read_members(view).into_iter().map(describe).collect()
}

/// The members as the core sees them. A stale node stores nothing, so it is replaced like a dead one.
pub fn candidates(view: &View) -> Vec<Candidate> {
    let dead = nodes_with_health(view, |health| health != Health::Healthy);
    let members = read_members(view);

    // A witness that is the only voter would never hand over.
    let has_one_voter = wanted_voters(eligible_count(view), pinned_count(view)) == 1;
    let describe = |member: &Member| {
        let candidate = candidate(view, member, &dead);
        Candidate {
            avoid_as_voter: candidate.avoid_as_voter || (member.witness && has_one_voter),
            ..candidate
        }
    };

    members.iter().map(describe).collect()
}

fn candidate(view: &View, member: &Member, dead: &BTreeSet<String>) -> Candidate {
    let node = store::get(view, Node::KIND, "", &member.name);
    let zone = node.as_ref().and_then(|node| node.label(ZONE_LABEL));
    let drain = node.as_ref().and_then(|node| node.annotation(DRAIN_ANNOTATION));

    // A new voter must be able to open the keyring. An existing one is not demoted for lacking a key.
    let can_hold_keyring = seal_key_of(member).is_some() || view.members().is_voter(member.node_id());
    Candidate {
        id: member.node_id(),
        zone: zone.unwrap_or("").to_string(),
        may_vote: !member.no_voter,
        avoid_as_voter: !can_hold_keyring
            || drain.is_some_and(|drain| !drain.is_empty())
            || node.as_ref().is_some_and(store::full_disks::has_full_disk),
        // A live node recreates its Node object within a second or two.
        dead: node.is_none() || dead.contains(&member.name),
    }
}

/// Parses the operator's number of voters: `auto`, 1, 3, 5 or 7.
pub fn parse_pinned(value: &Value) -> Result<Option<usize>, String> {
    let text = value.as_str().map(String::from).unwrap_or_else(|| value.to_string());
    match text.as_str() {
        "auto" => Ok(None),
        "1" | "3" | "5" | "7" => Ok(text.parse().ok()),
        _ => Err(format!("invalid number of voters {text}: use auto, 1, 3, 5 or 7")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_cluster::identity::roster;
    use serde_json::json;

    fn member(name: &str, id: u64) -> (String, Vec<u8>) {
        let member = json!({
            "name": name, "id": id, "key": "", "address": "10.0.0.1:7443", "api_port": 6443, "block": 1, "no_voter": id == 3,
        });
        (roster::key(name), serde_json::to_vec(&member).unwrap())
    }

    fn node(name: &str, metadata: Value, ready: &str) -> (String, Vec<u8>) {
        let conditions = json!([{"type": "Ready", "status": ready}]);
        let mut node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"conditions": conditions},
        });
        node["metadata"]["name"] = name.into();
        (keys::object(Node::KIND, "", name), serde_json::to_vec(&node).unwrap())
    }

    #[test]
    fn candidates_reflect_the_zones_drains_and_failures_of_nodes() {
        let candidates_with = |host1_metadata: Value| {
            candidates(&agent_cluster::testing::view(&[
                member("host1", 1),
                member("host2", 2),
                member("host3", 3),
                node("host1", host1_metadata, "True"),
                node("host2", json!({"labels": {ZONE_LABEL: "attic"}}), "Unknown"),
            ]))
        };

        let plain = candidates_with(json!({"labels": {ZONE_LABEL: "cellar", "zone": "garden"}}));
        let zones: Vec<(u64, &str)> =
            plain.iter().map(|candidate| (candidate.id.0, candidate.zone.as_str())).collect();
        assert_eq!(zones, [(1, "cellar"), (2, "attic"), (3, "")]);

        let dead: Vec<bool> = plain.iter().map(|candidate| candidate.dead).collect();
        assert_eq!(dead, [false, true, true], "including one whose Node was deleted and not recreated");
        assert_eq!(plain.iter().map(|candidate| candidate.may_vote).collect::<Vec<_>>(), [true, true, false]);

        // Only the first is a voter. The others have not published their keys yet.
        assert_eq!(
            plain.iter().map(|candidate| candidate.avoid_as_voter).collect::<Vec<_>>(),
            [false, true, true]
        );

        let drained = candidates_with(json!({"annotations": {DRAIN_ANNOTATION: "now"}}));
        assert!(drained[0].avoid_as_voter && drained[0].zone.is_empty());
    }
}
