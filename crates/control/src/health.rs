//! A node's health as recorded in its `Ready` and `Unfit` conditions: healthy, stale, agent unreachable, or dead.
//!
//! Reads the conditions and builds the leader's updates to them. Failure detection and the verdict on a node's fitness are in
//! the `agent` crate.

use std::collections::BTreeSet;

use api::fitness::{self, Cause};
use api::replication::NodeState;
use api::typed::{ConditionStatus, Node, Taint};
use api::{Object, duration, keys};
use jiff::Timestamp;
use raft_store::View;
use serde_json::{Value, json};

use crate::conditions;

/// The Kubernetes taint of a node whose agent does not respond.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The Kubernetes taint by which an operator declares that an unreachable node is powered off.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The taint's value when `skein node confirm-dead NAME` has added it. Such a taint is removed when the node recovers.
const CONFIRMED_DEAD: &str = "confirmed-dead";
/// The reason of a Ready condition that is unknown only because the agent is down.
pub const AGENT_DOWN_REASON: &str = "AgentAway";

/// The annotation in which a node lists the ready nodes that it cannot reach, separated by commas.
pub const UNREACHABLE_PEERS: &str = "skein.dev/unreachable-nodes";

/// The condition of a node whose network another program's rules drop.
pub const NETWORK_BLOCKED: &str = "NetworkBlocked";
/// Kubernetes' name for the condition of a node whose part of the network could not be set up.
pub const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// The condition of a node that is short of disk space.
pub const DISK_PRESSURE: &str = "DiskPressure";
/// The condition of a node whose clock differs from those of the voters.
pub const CLOCK_SUSPECT: &str = "ClockSuspect";

/// A node's health, as the leader has recorded it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The agent follows the cluster state and manages its pods. The node's network may still be unfit.
    Healthy,
    /// The agent responds, but no longer stores the cluster state. It may follow in memory, which nothing relies on.
    Stale,
    /// The kernel responds but the agent does not. Containers and networking keep running, unmanaged.
    AgentDown,
    Dead,
}

impl Health {
    pub fn of(node: &Object) -> Health {
        let ready = conditions::get(node, "Ready");

        match ready.filter(|ready| ready.status() == ConditionStatus::Unknown) {
            Some(ready) if ready.reason() == AGENT_DOWN_REASON => Health::AgentDown,
            Some(_) => Health::Dead,
            None if Cause::of(node).is_some_and(Cause::is_stale) => Health::Stale,
            None => Health::Healthy,
        }
    }

    /// Whether the voters have no response from the node's agent.
    pub fn is_down(self) -> bool {
        matches!(self, Health::AgentDown | Health::Dead)
    }
}

/// What a node can do for a replicated volume. The controller, the volume's status, drains and alerts all use this.
///
/// A cordon does not count: a drain sets it, and then waits until the node's volumes are healthy.
pub fn node_state(node: Option<&Object>) -> NodeState {
    let Some(node) = node else { return NodeState::Down };
    let can_run_pods = Cause::of(node).is_none() && fitness::start_failure(node).is_none();

    match Health::of(node) {
        Health::Healthy if can_run_pods => NodeState::Working,
        Health::Healthy | Health::Stale | Health::AgentDown => NodeState::Impaired,
        Health::Dead => NodeState::Down,
    }
}

/// The names of the nodes whose health satisfies a predicate.
pub fn nodes_with_health(view: &View, predicate: impl Fn(Health) -> bool) -> BTreeSet<String> {
    let prefix = keys::prefix(Node::KIND, None);
    let nodes =
        view.prefix(prefix.as_bytes(), None).filter_map(|entry| Object::from_slice(entry.value()).ok());
    nodes.filter(|node| predicate(Health::of(node))).map(|node| node.name().to_string()).collect()
}

/// The node with this health recorded in its Ready condition and its `unreachable` taints.
///
/// Only [`with_verdict`] makes a node stale, or ends that. An unfit node whose agent is running stays not ready.
pub fn with_health(node: &Object, health: Health, now: Timestamp) -> Object {
    let mut updated_node = node.clone();
    set_ready(&mut updated_node, health, now);

    let mut edit = Node::edit(&mut updated_node);
    let mut spec = edit.spec();
    spec.taints()
        .retain(|taint| {
            taint.key() != UNREACHABLE && (health.is_down() || !is_removed_on_recovery(taint.json()))
        })
        .omit_if_empty();
    if health.is_down() {
        for effect in ["NoSchedule", "NoExecute"] {
            spec.taints()
                .push(json!({"key": UNREACHABLE, "effect": effect, "timeAdded": duration::rfc3339(now)}));
        }
    }

    updated_node
}

/// The node with the leader's verdict recorded: why it is unfit, or `None` if it is fit again.
pub fn with_verdict(node: &Object, verdict: Option<Cause>, now: Timestamp) -> Object {
    let mut updated_node = node.clone();

    // The condition's transition time must tell since when the node has been stale.
    if Cause::of(node).map(Cause::is_stale) != verdict.map(Cause::is_stale) {
        conditions::remove(&mut updated_node, fitness::CONDITION);
    }
    match verdict {
        Some(cause) => set_condition(
            &mut updated_node,
            fitness::CONDITION,
            "True",
            cause.reason(),
            &describe(cause),
            now,
        ),
        None => {
            set_condition(&mut updated_node, fitness::CONDITION, "False", "Recovered", "the node is fit", now)
        }
    }

    if is_in_service(node) {
        set_ready(&mut updated_node, Health::Healthy, now);
    }

    updated_node
}

/// Whether the node is ready, or would be without a verdict. Otherwise it is joining, shutting down or unreachable.
pub fn is_in_service(node: &Object) -> bool {
    conditions::get(node, "Ready").is_some_and(|ready| {
        ready.status() == ConditionStatus::True || Cause::from_reason(ready.reason()).is_some()
    })
}

fn describe(cause: Cause) -> String {
    format!("the node is unfit: {}", cause.message())
}

fn set_ready(node: &mut Object, health: Health, now: Timestamp) {
    match (health, Cause::of(node)) {
        (Health::Healthy | Health::Stale, None) => {
            set_condition(node, "Ready", "True", "AgentReady", "the agent is running", now);
        }
        (Health::Healthy | Health::Stale, Some(cause)) => {
            set_condition(node, "Ready", "False", cause.reason(), &describe(cause), now);
        }
        (Health::AgentDown, _) => {
            let message = "the node is up but its agent is unreachable: its pods keep running, and are replaced after their tolerationSeconds (300 by default). Run 'systemctl status skein' on the node";
            set_condition(node, "Ready", "Unknown", AGENT_DOWN_REASON, message, now);
        }
        (Health::Dead, _) => {
            let message = "a majority of the voters cannot reach this node";
            set_condition(node, "Ready", "Unknown", "NodeStatusUnknown", message, now);
        }
    }
}

/// Whether a node removes this taint when it is reachable again.
pub fn is_removed_on_recovery(taint: &Value) -> bool {
    let taint = Taint::new(taint);
    taint.key() == UNREACHABLE || (taint.key() == OUT_OF_SERVICE && taint.value() == CONFIRMED_DEAD)
}

pub fn is_out_of_service(node: &Object) -> bool {
    Node::of(node).spec().taints().any(|taint| taint.key() == OUT_OF_SERVICE)
}

/// When a node was last marked as unreachable or stale.
pub fn unreachable_since(node: &Object) -> Option<Timestamp> {
    if Health::of(node) == Health::Stale {
        return conditions::get(node, fitness::CONDITION)?.last_transition_time().timestamp();
    }
    Node::of(node).spec().taints().find(|taint| taint.key() == UNREACHABLE)?.time_added().timestamp()
}

/// Sets a node's condition. Its times change only when its status does.
pub fn set_condition(
    node: &mut Object,
    name: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let now = json!(duration::rfc3339(now));
    let same_status_condition = Node::of(node)
        .status()
        .conditions()
        .find(|old| old.type_() == name && old.status().as_str() == status);
    let condition = json!({
        "type": name, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": same_status_condition.map_or(&now, |old| old.last_heartbeat_time().json()),
        "lastTransitionTime": same_status_condition.map_or(&now, |old| old.last_transition_time().json()),
    });

    Node::edit(node).status().conditions().retain(|old| old.type_() != name).push(condition);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_round_trips_and_clears_on_recovery() {
        let node =
            Object(json!({"spec": {"taints": [{"key": "mine", "effect": "NoSchedule"}]}, "status": {}}));
        let agent_down = with_health(&node, Health::AgentDown, Timestamp::UNIX_EPOCH);
        assert_eq!((Health::of(&agent_down), Health::of(&node)), (Health::AgentDown, Health::Healthy));

        let dead = with_health(&agent_down, Health::Dead, Timestamp::UNIX_EPOCH);
        assert_eq!((Health::of(&dead), dead.list("/spec/taints").len()), (Health::Dead, 3));
        assert!(unreachable_since(&dead).is_some());

        let healthy = with_health(&dead, Health::Healthy, Timestamp::UNIX_EPOCH);
        assert_eq!((Health::of(&healthy), &healthy.0["spec"]), (Health::Healthy, &node.0["spec"]));
    }

    #[test]
    fn verdict_outlasts_an_agent_restart() {
        let now = Timestamp::UNIX_EPOCH;
        let ready = with_health(&Object(json!({"spec": {}, "status": {}})), Health::Healthy, now);

        for cause in Cause::ALL {
            let unfit = with_verdict(&ready, Some(cause), now);
            assert_eq!(Health::of(&unfit) == Health::Stale, cause.is_stale());
            assert!(!conditions::is_true(&unfit, "Ready"));

            let agent_down = with_health(&unfit, Health::AgentDown, now);
            let returned_node = with_health(&agent_down, Health::Healthy, now);
            assert_eq!(Cause::of(&returned_node), Some(cause));
            assert!(!conditions::is_true(&returned_node, "Ready"));
            assert_eq!(
                with_health(&returned_node, Health::Healthy, now),
                returned_node,
                "the node rewrites nothing"
            );

            assert!(conditions::is_true(&with_verdict(&returned_node, None, now), "Ready"));
            assert_eq!(Health::of(&with_verdict(&agent_down, None, now)), Health::AgentDown);
        }
    }

    #[test]
    fn death_recorded_by_an_older_leader_is_read() {
        let node = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}});
        assert_eq!(Health::of(&Object(node)), Health::Dead);
    }
}
