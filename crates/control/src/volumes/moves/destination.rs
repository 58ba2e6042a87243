//! Checks a user's wish to move a replicated volume, and finds the volumes that must follow it.
//!
//! Such a move has no [`VolumeMove`] in the store: it is the `destination` in each volume's record.

use std::collections::BTreeSet;

use api::network::ClusterNetwork;
use api::replication::{self, Capacity, DirectoryCapacity, Record};
use api::skein_v1::{MovedVolume, VolumeMove};
use api::typed::{Node, PersistentVolume, Pod, Service};
use api::{Object, keys};
use raft_store::View;

use super::request::{bound_claim, choose_target, mounted_together, refusal};
use crate::fencing::policy::Objects;
use crate::volumes::directory;
use crate::{Control, Now};

/// A move that may start.
#[derive(Debug)]
pub struct Plan {
    pub node: String,
    /// The PersistentVolumes that get the destination.
    pub volumes: Vec<Object>,
    /// The pods that will be stopped.
    pub pods: Vec<Object>,
}

/// A claim and its PersistentVolume.
struct Member {
    claim: Object,
    volume: Object,
}

/// Without a `node`, a move that is running continues, and otherwise the copies switch roles. An error is a message
/// with the remedy.
pub fn plan(
    view: &View,
    now: Now,
    network: ClusterNetwork,
    volume: &Object,
    node: Option<&str>,
) -> Result<Plan, String> {
    let claim = PersistentVolume::of(volume).spec().claim_ref();
    let members = group(view, volume);
    let name = volume.name();
    let record =
        Record::of(volume).ok_or_else(|| format!("the PersistentVolume {name} is not replicated"))?;
    if members.is_empty() {
        return Err(format!("the PersistentVolume {name} has no claim, so it cannot be moved"));
    }

    let node = node.or(record.destination.as_deref()).unwrap_or(&record.secondary.node);
    if view.object(Node::KIND, "", node).is_none() {
        return Err(format!("{node:.253} is not a node: list them with 'skein node ls'"));
    }

    let records = members.iter().map(|member| movable_record(member, node)).collect::<Result<Vec<_>, _>>()?;
    if records.iter().all(|record| record.primary.node == node) {
        return Err(format!("volume {} is on node {node} already", claim.name()));
    }

    // The pods and the node must meet the conditions of any other move.
    let moved_volume =
        |member: &Member| MovedVolume { claim: member.claim.name().into(), ..MovedVolume::default() };
    let equivalent_move = VolumeMove {
        namespace: claim.namespace().into(),
        volumes: members.iter().map(moved_volume).collect(),
        to: node.into(),
        ..VolumeMove::default()
    };

    let users = super::users(view, &equivalent_move);
    if let Some(reason) = users.iter().find_map(|pod| refusal(view, &equivalent_move, pod)) {
        return Err(reason);
    }

    let service_prefix = keys::prefix(Service::KIND, None);
    let control =
        Control::load(view, 0, "", network, |entry| !entry.key().starts_with(service_prefix.as_bytes()));
    choose_target(&control.context(view, now), &equivalent_move, Some(node), &users)?;

    let volumes: Vec<Object> = members.into_iter().map(|member| member.volume).collect();
    let capacity = view.object(Node::KIND, "", node).and_then(|node| Capacity::of(&node));
    check_capacity(&volumes, node, capacity.as_ref())
        .map_err(|reason| format!("volume {} cannot move to {node}: {reason}", claim.name()))?;

    Ok(Plan { node: node.into(), volumes, pods: super::pods_to_recreate(view, &equivalent_move) })
}

/// The volume and those that are mounted with it, as far as they have a destination.
pub fn moving_with(view: &View, volume: &Object) -> Vec<Object> {
    let mut volumes: Vec<Object> = group(view, volume).into_iter().map(|member| member.volume).collect();
    volumes.retain(|volume| Record::of(volume).is_some_and(|record| record.destination.is_some()));
    volumes
}

/// The volume, and all that belong to a node and are mounted together with it. Empty if it has no claim.
fn group(view: &View, volume: &Object) -> Vec<Member> {
    let reference = PersistentVolume::of(volume).spec().claim_ref();
    let member = |name: &str| {
        let (claim, volume) = bound_claim(view, reference.namespace(), name).ok()?;
        directory::volume_node(&volume).is_some().then_some(Member { claim, volume })
    };
    if member(reference.name()).is_none_or(|member| member.volume.name() != volume.name()) {
        return Vec::new();
    }

    let mut names = BTreeSet::from([reference.name().to_string()]);
    let mut sets = mounted_together(view, reference.namespace());
    while let Some(index) = sets.iter().position(|set| !set.is_disjoint(&names)) {
        names.extend(sets.swap_remove(index).into_iter().filter(|name| member(name).is_some()));
    }

    names.iter().filter_map(|name| member(name)).collect()
}

fn movable_record(Member { claim, volume }: &Member, node: &str) -> Result<Record, String> {
    let name = claim.name();
    let Some(record) = Record::of(volume) else {
        return Err(format!(
            "a pod also mounts volume {name}, which is not replicated and keeps it on its node: run 'skein volume convert {name} --class replicated --size SIZE' first"
        ));
    };

    let has_other_destination = record.destination.as_deref().is_some_and(|destination| destination != node);
    if claim.is_deleting() || volume.is_deleting() || record.is_ending() {
        Err(format!("volume {name} is being deleted"))
    } else if claim.meta().owner_references().any(|owner| owner.is_controller() && owner.is(Pod::KIND)) {
        Err(format!("volume {name} is ephemeral: it is deleted with its pod"))
    } else if has_other_destination || directory::is_moving(volume) {
        Err(format!("volume {name} is being moved already: wait, or run 'skein volume move --cancel {name}'"))
    } else {
        Ok(record)
    }
}

/// Fails unless the node can hold the copies that it does not have yet.
fn check_capacity(volumes: &[Object], node: &str, capacity: Option<&Capacity>) -> Result<(), String> {
    let mut capacity = capacity.cloned().unwrap_or_default();
    if let Some(problem) = capacity.problem {
        return Err(problem);
    }

    for volume in volumes {
        let Some(record) = Record::of(volume).filter(|record| record.replica_on(node).is_none()) else {
            continue;
        };

        match capacity.directories.get_mut(replication::class_directory(volume).unwrap_or_default()) {
            None => return Err("it has not reported its free space yet: try again".into()),
            Some(DirectoryCapacity::Unusable(reason)) => return Err(reason.clone()),
            Some(DirectoryCapacity::Available(bytes)) if *bytes < record.size => {
                let missing_bytes = i64::try_from(record.size - *bytes).unwrap_or(i64::MAX);
                return Err(format!(
                    "it needs at least {} more free space",
                    api::tables::bytes(missing_bytes)
                ));
            }
            Some(DirectoryCapacity::Available(bytes)) => *bytes -= record.size,
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Has 600 bytes, on the nodes `a` and `b`.
    fn volume(destination: Option<&str>) -> Object {
        let mut volume =
            Object(json!({"metadata": {}, "spec": {"csi": {"driver": replication::PROVISIONER}}}));
        let record = Record { destination: destination.map(String::from), ..Record::new(0, 600, "a", "b") };
        crate::replication::write(&mut volume, &record);
        volume
    }

    #[test]
    fn a_node_needs_space_for_all_copies_that_it_lacks() {
        let directories = [(String::new(), DirectoryCapacity::Available(1000))].into();
        let capacity = Capacity { problem: None, directories };
        let volumes = [volume(None), volume(None)];

        assert_eq!(check_capacity(&volumes[..1], "c", Some(&capacity)), Ok(()));
        assert!(check_capacity(&volumes, "c", Some(&capacity)).unwrap_err().contains("200B more"));
        assert!(check_capacity(&volumes, "c", None).unwrap_err().contains("not reported"));
        assert_eq!(check_capacity(&volumes, "b", None), Ok(()));
    }

    #[test]
    fn a_local_volume_or_another_destination_prevents_the_move() {
        let member = |volume| Member { claim: Object(json!({"metadata": {"name": "db"}})), volume };

        assert!(movable_record(&member(volume(Some("b"))), "b").is_ok());
        assert!(movable_record(&member(volume(Some("b"))), "c").unwrap_err().contains("--cancel"));
        assert!(movable_record(&member(Object(json!({}))), "b").unwrap_err().contains("volume convert"));
    }
}
