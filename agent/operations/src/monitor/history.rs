//! The cluster's history: a bounded record of node failures, elections, voter changes and upgrades.
//!
//! The leader compares the cluster with a stored summary, so a new leader also records what happened while none led.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster;
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::{TransactionBuilder, read_json};
use agent_cores::timing;
use api::fitness::Cause;
use api::keys;
use api::skein_v1::HistoryEntry;
use api::typed::Node;
use control::features;
use control::health::Health;
use jiff::Timestamp;
use raft_store::{Epoch, View};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::debug;

use crate::notifications::quorum_loss::QuorumLoss;

const SUMMARY_KEY: &str = "history/summary";
/// Followed by the entry's number in 20 digits.
const ENTRY_PREFIX: &str = "history/entries/";
const MAX_ENTRIES: u64 = 1000;
/// The most entries in one write. The rest is summed up in one.
const MAX_ENTRIES_PER_WRITE: usize = 200;
/// A shorter time without a leader is an ordinary election.
const MIN_QUORUM_LOSS: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Summary {
    /// The number of entries ever recorded.
    recorded: u64,
    leader: String,
    epoch: u64,
    version: u32,
    voters: BTreeSet<String>,
    nodes: BTreeMap<String, NodeState>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct NodeState {
    /// The event that led to its state: `NodeDied` or `AgentStopped`; the reason why it is unfit; or empty while it is healthy.
    problem: String,
    /// Empty until its agent reports it.
    build: String,
}

/// The event, its node and its description for each difference.
fn changes(old: &Summary, new: &Summary) -> Vec<(&'static str, String, String)> {
    let mut events = Vec::new();
    let mut add = |event, node: &str, detail: String| events.push((event, node.to_string(), detail));
    if (old.epoch, &old.leader) != (new.epoch, &new.leader) {
        let detail = if old.leader.is_empty() {
            String::new()
        } else {
            format!("the previous leader was {}", old.leader)
        };
        add("LeaderElected", &new.leader, detail);
    }

    for (name, new_state) in &new.nodes {
        let Some(old_state) = old.nodes.get(name) else {
            add(if old.recorded == 0 { "NodePresent" } else { "NodeJoined" }, name, new_state.build.clone());
            continue;
        };

        match new_state.problem.as_str() {
            _ if new_state.problem == old_state.problem => {}
            "" if Cause::from_reason(&old_state.problem).is_some() => add("NodeFit", name, String::new()),
            "" => add("NodeReturned", name, String::new()),
            "NodeDied" => add("NodeDied", name, "a majority of the voters cannot reach it".into()),
            reason if let Some(cause) = Cause::from_reason(reason) => {
                add("NodeUnfit", name, cause.message().into())
            }
            _ => add("AgentStopped", name, "the machine responds, but its agent does not".into()),
        }

        if new_state.build != old_state.build && !old_state.build.is_empty() && !new_state.build.is_empty() {
            add("NodeUpgraded", name, format!("from {} to {}", old_state.build, new_state.build));
        }
    }

    for name in old.nodes.keys().filter(|name| !new.nodes.contains_key(*name)) {
        add("NodeRemoved", name, String::new());
    }

    let voters = || format!("the voters are {}", Vec::from_iter(new.voters.iter().cloned()).join(", "));
    for name in new.voters.difference(&old.voters) {
        add("VoterAdded", name, voters());
    }

    for name in old.voters.difference(&new.voters) {
        add("VoterRemoved", name, voters());
    }

    if old.version != new.version {
        add("ClusterVersion", "", format!("the cluster version is {}", new.version));
    }

    if events.len() > MAX_ENTRIES_PER_WRITE {
        let omitted_detail =
            format!("{} further changes at the same time", events.len() - MAX_ENTRIES_PER_WRITE);
        events.splice(MAX_ENTRIES_PER_WRITE.., [("Omitted", String::new(), omitted_detail)]);
    }

    events
}

/// The recorded entries, oldest first.
pub fn entries(view: &View) -> Vec<HistoryEntry> {
    view.prefix(ENTRY_PREFIX.as_bytes(), None).filter_map(read_json).collect()
}

/// Adds an entry to a transaction, which then fails if the history has changed since `view`.
pub fn append(
    transaction: TransactionBuilder,
    view: &View,
    event: &str,
    node: &str,
    detail: &str,
) -> TransactionBuilder {
    let summary_entry = view.get(SUMMARY_KEY.as_bytes());
    let mut summary: Summary = summary_entry.and_then(read_json).unwrap_or_default();
    let time = api::duration::rfc3339(clock::agreed());
    let entry = HistoryEntry { time, event: event.into(), node: node.into(), detail: detail.into() };
    let transaction =
        push_entry(transaction.expect_unchanged(SUMMARY_KEY, summary_entry), &mut summary, &entry);

    transaction.put(SUMMARY_KEY, json!(summary).to_string())
}

/// Stores the next entry in place of the oldest.
fn push_entry(
    mut transaction: TransactionBuilder,
    summary: &mut Summary,
    entry: &HistoryEntry,
) -> TransactionBuilder {
    let key = |number: u64| format!("{ENTRY_PREFIX}{number:020}");
    transaction = transaction.put(&key(summary.recorded), json!(entry).to_string());

    if let Some(oldest) = summary.recorded.checked_sub(MAX_ENTRIES) {
        transaction = transaction.delete(&key(oldest));
    }

    summary.recorded += 1;
    transaction
}

/// Runs on the leader until the store stops.
pub async fn run(cluster: &Cluster, epoch: Epoch) {
    let mut updates = cluster
        .store
        .subscribe()
        .kinds(&[Node::KIND])
        .prefix(roster::MEMBER_PREFIX)
        .key(SUMMARY_KEY)
        .membership();

    let mut nodes = ObjectCache::of(Node::KIND, |node| {
        let problem = match Health::of(node) {
            Health::Healthy | Health::Stale => Cause::of(node).map_or("", Cause::reason),
            Health::AgentDown => "AgentStopped",
            Health::Dead => "NodeDied",
        };

        let build =
            Node::of(node).status().node_info().container_runtime_version().trim_start_matches("skein://");
        Some(NodeState { problem: problem.into(), build: build.into() })
    });

    loop {
        let view = updates.view();
        nodes.advance_to(&view, |_, _, _| {});
        let has_failed =
            view.version() >= features::MONITORING && !record(cluster, epoch, &view, &nodes).await;
        drop(view);

        if has_failed {
            // After a conflict with `append`, the retry must not miss a short-lived state.
            if let Ok(Err(_)) = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), updates.changed()).await
            {
                return;
            }
        } else if updates.changed().await.is_err() {
            return;
        }
    }
}

/// Runs on every node until the store stops. A voter that lives through a quorum loss reports it afterwards, because the
/// next leader may have been down at the time.
pub async fn report_quorum_losses(cluster: Arc<Cluster>) {
    let mut leadership = cluster.store.leadership();
    while leadership.wait_for(|state| state.leader.is_some()).await.is_ok()
        && leadership.wait_for(|state| state.leader.is_none()).await.is_ok()
    {
        let started_at = clock::agreed();
        let started_ms = clock::millis();
        let mut missing_voters = BTreeSet::new();
        let voters = cluster.store.view().members().voters.clone();

        while tokio::time::timeout(MIN_QUORUM_LOSS, leadership.wait_for(|state| state.leader.is_some()))
            .await
            .is_err()
        {
            let suspects = cluster.suspects();
            missing_voters
                .extend(voters.iter().filter(|id| suspects.contains(id)).map(|id| cluster.mesh.name_of(*id)));
        }

        if missing_voters.is_empty() || !voters.contains(&cluster.me()) {
            continue;
        }

        let ended_at = clock::agreed();
        let seconds = (clock::millis() - started_ms) / 1000;

        let loss = QuorumLoss { started_at, ended_at, missing_voters: Vec::from_iter(missing_voters) };

        let since = api::duration::rfc3339(started_at);
        let missing_voters = loss.missing_voters.join(", ");
        let detail =
            format!("no leader for {seconds} s from {since}; this node could not reach {missing_voters}");
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let Some(view) = cluster.store.linearizable_view().await else { continue };

            if view.version() >= features::MONITORING && is_unreported(&entries(&view), ended_at) {
                let transaction =
                    append(TransactionBuilder::new(), &view, "QuorumLost", cluster.name(), &detail);

                // Only one voter's entry is accepted, so the receivers are told once.
                let transaction = loss.announce(transaction, &view);
                if let Err(error) = cluster.store.transact(transaction.build(), None).await {
                    debug!(%error, "cannot record the loss of quorum in the history");
                }
            }
        }
    }
}

/// Whether an election ended a node's time without a leader, and no node has reported that yet. Without an election, only
/// this node was cut off.
fn is_unreported(entries: &[HistoryEntry], ended_at: Timestamp) -> bool {
    let last = entries.iter().rfind(|entry| matches!(entry.event.as_str(), "LeaderElected" | "QuorumLost"));
    let elected_at =
        last.filter(|entry| entry.event == "LeaderElected").and_then(|entry| entry.time.parse().ok());
    elected_at
        .is_some_and(|time| ended_at.duration_since(time).as_secs() < MIN_QUORUM_LOSS.as_secs().cast_signed())
}

/// Returns whether the history is current.
async fn record(cluster: &Cluster, epoch: Epoch, view: &View, nodes: &ObjectCache<NodeState>) -> bool {
    let summary_entry = view.get(SUMMARY_KEY.as_bytes());
    let old: Summary = summary_entry.and_then(read_json).unwrap_or_default();

    let members = roster::read_members(view);
    let state =
        |name: &str| nodes.get(&keys::object(Node::KIND, "", name).into_bytes()).cloned().unwrap_or_default();
    let voters = members.iter().filter(|member| view.members().voters.contains(&member.node_id()));
    let mut new = Summary {
        recorded: old.recorded,
        leader: cluster.name().into(),
        epoch: epoch.0,
        version: view.version().0,
        voters: voters.map(|member| member.name.clone()).collect(),
        nodes: members.iter().map(|member| (member.name.clone(), state(&member.name))).collect(),
    };

    if new == old {
        return true;
    }

    let time = api::duration::rfc3339(clock::agreed());
    let mut transaction = TransactionBuilder::new().expect_unchanged(SUMMARY_KEY, summary_entry);
    for (event, node, detail) in changes(&old, &new) {
        let entry = HistoryEntry { time: time.clone(), event: event.into(), node, detail };
        transaction = push_entry(transaction, &mut new, &entry);
    }

    cluster
        .store
        .transact(transaction.put(SUMMARY_KEY, json!(new).to_string()).build(), Some(epoch))
        .await
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(epoch: u64, voters: &[&str], nodes: &[(&str, &str, &str)]) -> Summary {
        let node = |(name, problem, build): &(&str, &str, &str)| {
            (name.to_string(), NodeState { problem: problem.to_string(), build: build.to_string() })
        };
        let leader = voters[0].into();
        let voters = voters.iter().map(|name| name.to_string()).collect();
        Summary { recorded: 1, leader, epoch, version: 5, voters, nodes: nodes.iter().map(node).collect() }
    }

    #[test]
    fn quorum_loss_is_reported_once_after_an_election() {
        let entry = |event: &str, time: &str| HistoryEntry {
            time: format!("2027-01-01T00:{time}Z"),
            event: event.into(),
            node: String::new(),
            detail: String::new(),
        };

        let ended = "2027-01-01T00:10:00Z".parse().unwrap();
        let elected = || entry("LeaderElected", "10:01");
        assert!(is_unreported(&[elected(), entry("NodeDied", "10:02")], ended));
        assert!(!is_unreported(&[elected(), entry("QuorumLost", "10:02")], ended));
        assert!(!is_unreported(&[entry("LeaderElected", "09:00")], ended));
    }

    #[test]
    fn a_new_leader_records_everything_that_changed() {
        let old =
            summary(1, &["a", "b"], &[("a", "", "1"), ("b", "", "1"), ("c", "NodeDied", ""), ("d", "", "1")]);
        let new =
            summary(2, &["b", "c"], &[("a", "NodeDied", "1"), ("b", "", "2"), ("c", "", "2"), ("e", "", "")]);
        let events: Vec<String> =
            changes(&old, &new).iter().map(|(event, node, _)| format!("{event} {node}")).collect();
        let expected = "LeaderElected b, NodeDied a, NodeUpgraded b, NodeReturned c, NodeJoined e, NodeRemoved d, VoterAdded c, VoterRemoved a";
        assert_eq!((events.join(", ").as_str(), changes(&new, &new).len()), (expected, 0));
    }
}
