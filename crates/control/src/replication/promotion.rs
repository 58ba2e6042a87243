//! Decides whether a user may promote a copy that lacks writes.

use api::replication::{NodeState, Record, ReplicaState, Status};
use api::skein_v1::PromoteRequest;

/// Allows a promotion only if nothing else can make the volume usable, and the user accepts the loss.
pub fn check(
    name: &str,
    record: &Record,
    request: &PromoteRequest,
    state_of: impl Fn(&str) -> NodeState,
) -> Result<(), String> {
    let node = request.node.as_str();
    let is_down = |node: &str| state_of(node) == NodeState::Down;

    if record.is_ending() {
        return Err(format!("volume {name} is being deleted"));
    }
    if !record.involves(node) {
        return Err(format!(
            "{node} has no copy of volume {name}: its copies are on {} and {}",
            record.primary.node, record.secondary.node
        ));
    }

    // A retired copy is a stale one.
    let state = record.replica_on(node).map_or(ReplicaState::Stale, |own| own.state);
    let is_primary = record.primary.node == node;
    let usable_copy = record.replicas_except(node).find(|other| other.is_usable() && !is_down(&other.node));
    let other_node = &usable_copy.unwrap_or(super::watched_peer(record, node)).node;

    let refusal = if state == ReplicaState::New {
        format!("the copy of volume {name} on {node} is empty: bring {other_node} back, or restore a backup")
    } else if is_down(node) {
        format!("{node} is down, so its copy cannot be promoted: start it first")
    } else if Status::of(record, &state_of) == Status::Healthy {
        format!("volume {name} is healthy: to use it on another node, run 'skein volume move {name} NODE'")
    } else if state == ReplicaState::InSync && is_primary {
        format!(
            "the copy on {node} is the primary already, and has every write: see 'skein volume inspect {name}'"
        )
    } else if state == ReplicaState::InSync {
        format!(
            "the copy on {node} has every write, so volume {name} fails over without a promotion when a pod needs it. If a pod stays pending, see 'skein describe pod'"
        )
    } else if usable_copy.is_some() {
        format!(
            "{other_node} is up, and its copy of volume {name} has every write: a promotion would only lose data"
        )
    } else if !request.accept_data_loss {
        describe_loss(name, node, state, other_node)
    } else {
        return Ok(());
    };

    Err(refusal)
}

fn describe_loss(name: &str, node: &str, state: ReplicaState, other_node: &str) -> String {
    let loss = if state == ReplicaState::Stale {
        "lacks everything that was written since it lost its connection"
    } else {
        "may lack recent writes"
    };

    format!(
        "nothing was changed. The copy of volume {name} on {node} {loss}. A promotion loses those writes permanently, because it overwrites the copy on {other_node}. If {other_node} can be repaired, do that instead. To proceed, add --accept-data-loss"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaState::{InSync, New, Stale, Unverified};

    /// The primary is on `a`, the secondary on `b`, and a retired copy on `r`.
    fn promote(
        states: [ReplicaState; 2],
        down_node: &str,
        node: &str,
        accept_data_loss: bool,
    ) -> Result<(), String> {
        let mut record = Record::new(0, 1, "a", "b");
        record.file_system_size = 1;
        record.retired.push("r".into());
        [record.primary.state, record.secondary.state] = states;

        let request = PromoteRequest { node: node.into(), accept_data_loss };
        check(
            "db",
            &record,
            &request,
            |node| if node == down_node { NodeState::Down } else { NodeState::Working },
        )
    }

    #[test]
    fn a_promotion_is_refused_unless_it_is_the_last_resort() {
        for (primary, secondary, down_node, node, words) in [
            (InSync, Stale, "a", "c", "has no copy"),
            (InSync, New, "a", "b", "is empty"),
            (InSync, Stale, "b", "b", "is down"),
            (InSync, InSync, "", "b", "is healthy"),
            (InSync, InSync, "a", "b", "fails over"),
            (InSync, Stale, "b", "a", "primary already"),
            (InSync, Stale, "", "b", "would only lose data"),
            (Unverified, InSync, "", "a", "would only lose data"),
            (InSync, New, "", "r", "would only lose data"),
            (InSync, InSync, "a", "r", "would only lose data"),
        ] {
            let error = promote([primary, secondary], down_node, node, true).unwrap_err();
            assert!(error.contains(words), "{words}: {error}");
        }
    }

    #[test]
    fn the_last_copy_is_promoted_once_the_loss_is_accepted() {
        for (states, down_node, node) in
            [([InSync, Stale], "a", "b"), ([Unverified, Unverified], "b", "a"), ([InSync, New], "a", "r")]
        {
            assert!(promote(states, down_node, node, false).unwrap_err().contains("--accept-data-loss"));
            assert_eq!(promote(states, down_node, node, true), Ok(()));
        }
    }
}
