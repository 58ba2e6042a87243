//! Decides whether a drill may start, and describes its effects. Performs no I/O.

use agent_cluster::identity::roster::{self, Member};
use agent_cluster::store::TransactError;
use agent_objects::objects::{no_leader, write_error};
use api::errors::ApiError;
use api::skein_v1::obstacles::{Obstacle, Operation};
use api::skein_v1::{DrillKind, DrillRequest, MAX_DRILL_SECONDS};
use control::features;
use control::fencing::LEASE_SECONDS;
use raft_store::View;
use serde::{Deserialize, Serialize};

use super::records;
use crate::drill_record;

/// A drill was refused, or could not be started or ended. Sent between nodes as JSON.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum DrillError {
    #[error("drills need cluster version 5: upgrade every node with 'skein upgrade'")]
    OldCluster,
    #[error("drills are disabled in this cluster: an administrator can allow them with 'skein chaos enable'")]
    Disabled,
    #[error("a drill lasts from 1 to {MAX_DRILL_SECONDS} seconds")]
    Duration,
    #[error("\"{node}\" is not a node of this cluster: list the nodes with 'skein node ls'")]
    UnknownNode { node: String },
    #[error("{node} is in a drill: wait until it has returned, or run 'skein chaos stop {node}'")]
    Running { node: String },
    #[error("the cluster would lose its quorum: {0}. To run the drill anyway, add --force")]
    Quorum(String),
    #[error("no drill starts while {0}. To run it anyway, add --force")]
    Obstacle(String),
    #[error("{0}")]
    Store(String),
    #[error("cannot change the drill's state on its node: {0}")]
    Node(String),
}

impl DrillError {
    pub fn no_leader() -> DrillError {
        DrillError::Store(no_leader().to_string())
    }
}

impl From<TransactError> for DrillError {
    fn from(error: TransactError) -> DrillError {
        DrillError::Store(write_error(error).to_string())
    }
}

impl From<DrillError> for ApiError {
    fn from(error: DrillError) -> ApiError {
        match error {
            DrillError::Store(why) => ApiError::Unavailable(why),
            DrillError::Node(_) => ApiError::Internal(error.to_string()),
            _ => ApiError::BadRequest(error.to_string()),
        }
    }
}

pub fn check_duration(request: &DrillRequest) -> Result<(), DrillError> {
    if (1..=MAX_DRILL_SECONDS).contains(&request.seconds) { Ok(()) } else { Err(DrillError::Duration) }
}

pub fn check_version(view: &View) -> Result<(), DrillError> {
    if view.version() >= features::HEALING { Ok(()) } else { Err(DrillError::OldCluster) }
}

/// Checks everything but the quorum, and returns the drill's node.
pub fn check(view: &View, request: &DrillRequest) -> Result<Member, DrillError> {
    let node = request.node.clone();
    check_duration(request)?;
    check_version(view)?;

    if !records::is_enabled(view) {
        return Err(DrillError::Disabled);
    }
    if drill_record::of_node(view, &node).is_some() {
        return Err(DrillError::Running { node });
    }

    let member = roster::read_members(view).into_iter().find(|member| member.name == node);
    member.ok_or(DrillError::UnknownNode { node })
}

/// The cluster as a drill's node finds it.
#[derive(Debug, Default)]
pub struct ClusterState {
    /// How many voters would remain.
    pub voter_summary: String,
    pub obstacles: Vec<Obstacle>,
    pub is_leader: bool,
    pub pods: usize,
    /// The pods that hold a lease.
    pub fenced_pods: usize,
}

/// An admitted drill.
#[derive(Debug, PartialEq, Eq)]
pub struct Admitted {
    pub loses_quorum: bool,
    pub effects: Vec<String>,
}

pub fn admit(request: &DrillRequest, state: &ClusterState) -> Result<Admitted, DrillError> {
    let voter_summary = &state.voter_summary;
    let (quorum_losses, warnings): (Vec<_>, Vec<_>) =
        state.obstacles.iter().partition(|obstacle| obstacle.kind.ends_quorum());
    let loses_quorum = !quorum_losses.is_empty();

    let refusal = state.obstacles.iter().find(|obstacle| Operation::Drill.is_stopped_by(obstacle.kind));
    if let Some(obstacle) = refusal
        && !request.force
    {
        if loses_quorum {
            return Err(DrillError::Quorum(voter_summary.clone()));
        }
        return Err(DrillError::Obstacle(obstacle.message.clone()));
    }

    let mut effects = vec![node_effect(request, state.pods)];
    if loses_quorum {
        effects.push(format!("THE CLUSTER LOSES ITS QUORUM: {voter_summary}."));
        effects.push(format!(
            "Until it has a quorum again, it accepts no changes and replaces no pods, and fenced pods on all nodes are frozen after {LEASE_SECONDS} seconds."
        ));
    } else {
        effects.extend(pod_effects(request.kind, state.fenced_pods));
        if state.is_leader {
            effects.push("It is the leader, so the others elect a new one.".into());
        }
        effects.push(format!("The cluster keeps its quorum: {voter_summary}."));
    }

    effects.extend(warnings.iter().map(|warning| format!("Warning: {}.", warning.message)));
    Ok(Admitted { loses_quorum, effects })
}

fn node_effect(DrillRequest { kind, node, .. }: &DrillRequest, pods: usize) -> String {
    match kind {
        DrillKind::Kill => format!(
            "{node} is cut off, and its agent and pods ({pods}) are killed. Afterwards it starts as after a reboot. SSH keeps working."
        ),
        DrillKind::Isolate => format!(
            "{node} is cut off from other nodes and from clients. Its pods ({pods}) keep running. SSH keeps working."
        ),
        DrillKind::StopAgent => format!(
            "The agent on {node} stops as in a crash, with its API, registry and Ingress proxy. Its pods ({pods}) keep running."
        ),
    }
}

fn pod_effects(kind: DrillKind, fenced_pods: usize) -> Vec<String> {
    let replacement = match kind {
        DrillKind::StopAgent => "The cluster replaces its running pods only after 5 minutes.",
        _ => "The cluster declares it dead, and replaces the pods that can run elsewhere.",
    };
    let fencing = match kind {
        DrillKind::Kill => "replaced after their lease has expired",
        _ => "frozen when their lease expires, and then replaced",
    };

    let mut effects = vec![replacement.into()];
    if fenced_pods > 0 {
        effects.push(format!(
            "Its fenced pods ({fenced_pods}) are {fencing}. A lease lasts {LEASE_SECONDS} seconds by default."
        ));
    }
    effects
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_cluster::store::testing;
    use api::skein_v1::obstacles::ObstacleKind;

    fn request(kind: DrillKind, node: &str, force: bool) -> DrillRequest {
        DrillRequest { kind, node: node.into(), seconds: 30, force, dry_run: false }
    }

    fn finding(kind: ObstacleKind) -> ClusterState {
        ClusterState {
            obstacles: vec![Obstacle::new(kind, "", "it is risky".into())],
            ..ClusterState::default()
        }
    }

    #[test]
    fn drill_that_loses_the_quorum_needs_force() {
        for kind in [ObstacleKind::OnlyVoter, ObstacleKind::Quorum, ObstacleKind::Links] {
            let admit = |force| admit(&request(DrillKind::Kill, "a", force), &finding(kind));
            assert!(admit(false).is_err() && admit(true).unwrap().loses_quorum, "{kind:?}");
        }
    }

    #[test]
    fn other_obstacles_are_only_announced() {
        let admitted =
            admit(&request(DrillKind::Kill, "a", false), &finding(ObstacleKind::LastReplica)).unwrap();

        assert!(!admitted.loses_quorum);
        assert_eq!(admitted.effects.last().unwrap(), "Warning: it is risky.");
    }

    #[test]
    fn stopping_an_agent_announces_that_fenced_pods_are_frozen() {
        let situation = ClusterState { fenced_pods: 2, ..ClusterState::default() };
        let effects = admit(&request(DrillKind::StopAgent, "a", false), &situation).unwrap().effects;
        assert!(effects.join(" ").contains("fenced pods (2) are frozen"), "{effects:?}");
    }

    #[tokio::test]
    async fn an_old_cluster_and_an_unbounded_duration_are_refused() {
        let old = testing::joining_store("drills");
        let mut request = request(DrillKind::Isolate, "a", true);
        assert_eq!(check(&old.store.view(), &request), Err(DrillError::OldCluster));

        for seconds in [0, MAX_DRILL_SECONDS + 1, u64::MAX] {
            request.seconds = seconds;
            assert_eq!(check(&old.store.view(), &request), Err(DrillError::Duration));
        }
    }
}
