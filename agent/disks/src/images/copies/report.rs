//! Reports for operators: images with too few copies, and the data that only one node has.

use std::collections::BTreeSet;

use agent_cluster::identity::roster;
use agent_cluster::store::read_unversioned;
use agent_objects::objects::replicated;
use api::replication::{self, Record, ReplicaState};
pub use api::skein_v1::copies::{CopyFailure, DrainProgress, ImageHealth, LastCopies, describe_problem};
use api::typed::PersistentVolume;
use api::{Object, keys};
use control::directory;
use raft_store::{NodeId, View};

use super::plan::{State, plan};
use super::survey::{Survey, nodes, records};

pub fn image_health(view: &View, suspects: &BTreeSet<NodeId>) -> ImageHealth {
    let nodes = nodes(view, suspects);
    let mut health = ImageHealth::default();
    for (_, record) in records(view) {
        match nodes.state(&record.holders) {
            State::Replicated => {}
            State::UnderReplicated => health.under_replicated.push(record.reference),
            State::Unavailable => health.unavailable.push(record.reference),
            State::Lost => health.lost.push(record.reference),
        }
    }

    health
}

pub fn last_copies(survey: &Survey, node: &str) -> LastCopies {
    let mut last_copies = LastCopies { volumes: volumes(&survey.view, node), ..LastCopies::default() };

    let copies = ReplicatedCopies::on(&survey.view, node);
    last_copies.volumes.extend(copies.irreplaceable);
    last_copies.replaceable_volumes = copies.replaceable;

    for (_, record) in &survey.records {
        let plan = plan(&survey.nodes, &survey.inventory, record);
        if plan.holders.iter().any(|name| name == node) && plan.confirmed.iter().all(|name| name == node) {
            let list = if plan.holders.len() == 1 {
                &mut last_copies.images
            } else {
                &mut last_copies.unconfirmed_images
            };
            list.push(record.reference.clone());
        }
    }

    last_copies
}

fn volumes(view: &View, node: &str) -> Vec<String> {
    let prefix = keys::prefix(PersistentVolume::KIND, None);
    let all_volumes = view.prefix(prefix.as_bytes(), None).filter_map(read_unversioned);

    let describe = |volume: Object| {
        let spec = PersistentVolume::of(&volume).spec();
        let path = [spec.local().path(), spec.host_path().path()].concat();
        match (spec.claim_ref().namespace(), spec.claim_ref().name()) {
            (_, "") => format!("{} ({path})", volume.name()),
            (namespace, claim) => format!("{namespace}/{claim} ({}, {path})", volume.name()),
        }
    };

    let local_volumes = all_volumes.filter(|volume| !replication::is_replicated(volume));
    local_volumes.filter(|volume| directory::volume_node(volume) == Some(node)).map(describe).collect()
}

/// The replicated volumes that have a copy on one node.
#[derive(Debug, Default)]
pub struct ReplicatedCopies {
    pub replaceable: Vec<String>,
    pub irreplaceable: Vec<String>,
}

impl ReplicatedCopies {
    pub fn on(view: &View, node: &str) -> ReplicatedCopies {
        let is_member = |name: &str| view.get(roster::key(name).as_bytes()).is_some();
        let mut copies = ReplicatedCopies::default();

        for volume in replicated::list(view) {
            if volume.record.replica_on(node).is_none() || volume.record.is_ending() {
                continue;
            }

            if has_only_good_copy(&volume.record, node, is_member) {
                copies.irreplaceable.push(volume.title());
            } else {
                copies.replaceable.push(volume.title());
            }
        }

        copies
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
