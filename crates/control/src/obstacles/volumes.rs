//! The volumes whose data or redundancy depends on one node.

use std::sync::Arc;

use api::Object;
use api::replication::{self, NodeState, Record, ReplicaState, Request};
use api::skein_v1::ReplicatedVolume;
use api::skein_v1::obstacles::{Obstacle, ObstacleKind};
use api::typed::{Node, PersistentVolume};
use raft_store::View;

use super::{Lister, Observations};
use crate::fencing::MIN_VOTERS;
use crate::fencing::policy::Objects;
use crate::volumes::replicated::inventory::{Inventory, Space};
use crate::{directory, health};

pub(super) struct Volumes<'a> {
    view: &'a View,
    volumes: Vec<Arc<Object>>,
    inventory: Inventory<'a>,
}

impl<'a> Volumes<'a> {
    pub fn of(view: &'a View, list: Lister<'_>) -> Volumes<'a> {
        Volumes {
            view,
            volumes: list(PersistentVolume::KIND),
            inventory: Inventory::of_view(view, MIN_VOTERS),
        }
    }

    pub fn obstacles(&self, node: &str, observations: &Observations) -> Vec<Obstacle> {
        let is_member = |name: &str| observations.members.iter().any(|member| member.name == name);
        let mut obstacles = last_copies(&self.volumes, &observations.replicated_volumes, node, is_member);

        for volume in &observations.replicated_volumes {
            obstacles.extend(volume.maintenance_obstacle(node).or_else(|| running_move(volume, node)));
            obstacles.extend(self.missing_room(volume, node));
            obstacles.extend(self.replaced_copy(volume, node));
        }

        obstacles
    }

    fn missing_room(&self, volume: &ReplicatedVolume, node: &str) -> Option<Obstacle> {
        let peer = volume.record.peer_of(node)?;
        let object = self.volumes.iter().find(|object| object.name() == volume.volume)?;
        if volume.record.is_ending() {
            return None;
        }

        let space = Space::of_copy(object, volume.record.size);
        let reasons = self.inventory.check_third_node(&space, [node, &peer.node]).err()?;

        let title = volume.title();
        let message = format!("no other node can take the copy of volume {title} ({reasons})");
        Some(Obstacle::new(ObstacleKind::NoRoomForCopy, &title, message))
    }

    /// It is the only other complete copy until the new one is in sync. A working node then deletes it.
    fn replaced_copy(&self, volume: &ReplicatedVolume, node: &str) -> Option<Obstacle> {
        let record = &volume.record;
        if record.is_ending() || record.replica_on(node).is_some() || !record.involves(node) {
            return None;
        }

        let title = volume.title();
        let message = if !record.is_redundant() {
            format!("the new copy on {} is incomplete: {}", record.secondary.node, volume.describe_state())
        } else if health::node_state(self.view.object(Node::KIND, "", node).as_deref()) == NodeState::Working
        {
            format!("{node} has the files of a replaced copy of volume {title}")
        } else {
            return None;
        };

        Some(Obstacle::new(ObstacleKind::ReplicatedCopy, &title, message))
    }
}

/// The node's local volumes, and its copies of replicated ones.
pub fn last_copies(
    volumes: &[Arc<Object>],
    replicated_volumes: &[ReplicatedVolume],
    node: &str,
    is_member: impl Fn(&str) -> bool,
) -> Vec<Obstacle> {
    let obstacle = |kind, what: &str, title: String| {
        Obstacle::new(kind, &title, format!("{node} has {what} of volume {title}"))
    };

    let mut obstacles = Vec::new();
    for volume in volumes {
        if !replication::is_replicated(volume) && directory::volume_node(volume) == Some(node) {
            obstacles.push(obstacle(ObstacleKind::LocalVolume, "the only copy", local_title(volume)));
        }
    }

    for volume in replicated_volumes {
        if volume.record.replica_on(node).is_none() || volume.record.is_ending() {
            continue;
        }

        obstacles.push(if has_only_good_copy(&volume.record, node, &is_member) {
            obstacle(ObstacleKind::OnlyGoodCopy, "the only good copy", volume.title())
        } else {
            obstacle(ObstacleKind::ReplicatedCopy, "a copy", volume.title())
        });
    }

    obstacles
}

/// The volume's claim, name and directory.
fn local_title(volume: &Object) -> String {
    let spec = PersistentVolume::of(volume).spec();
    let path = [spec.local().path(), spec.host_path().path()].concat();

    match (spec.claim_ref().namespace(), spec.claim_ref().name()) {
        (_, "") => format!("{} ({path})", volume.name()),
        (namespace, claim) => format!("{namespace}/{claim} ({}, {path})", volume.name()),
    }
}

/// Whether the node's copy may have data that no other member has.
fn has_only_good_copy(record: &Record, node: &str, is_member: impl Fn(&str) -> bool) -> bool {
    let (Some(own), Some(other)) = (record.replica_on(node), record.peer_of(node)) else { return false };
    if !record.is_formatted() || own.state == ReplicaState::New {
        return false;
    }

    !is_member(&other.node) || (own.state.may_be_newest() && other.state != ReplicaState::InSync)
}

fn running_move(volume: &ReplicatedVolume, node: &str) -> Option<Obstacle> {
    let record = &volume.record;
    let is_moving = record.destination.is_some() || record.request == Some(Request::Handover);

    let title = volume.title();
    (is_moving && record.replica_on(node).is_some())
        .then(|| Obstacle::new(ObstacleKind::VolumeMove, &title, format!("volume {title} is being moved")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaState::{InSync, New, Stale, Unverified};

    #[test]
    fn a_copy_is_the_only_good_one_unless_another_member_has_its_data() {
        for (own, other, is_other_member, expected) in [
            (InSync, InSync, true, false),
            (InSync, Stale, true, true),
            (Stale, InSync, true, false),
            (Unverified, Unverified, true, true),
            (InSync, InSync, false, true),
            (Stale, InSync, false, true),
            (New, InSync, false, false),
        ] {
            let mut record = Record::new(0, 1, "a", "b");
            record.file_system_size = 1;
            record.primary.state = own;
            record.secondary.state = other;

            assert_eq!(has_only_good_copy(&record, "a", |_| is_other_member), expected, "{own:?} {other:?}");
        }
    }
}
