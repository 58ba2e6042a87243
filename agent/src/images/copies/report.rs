//! Reports for operators: images with too few copies, and the data that only one node has.
//!
//! The types are the JSON of the `/skein/v1` responses; the agent and the command line share their wording.

use std::collections::BTreeSet;

use api::replication::{self, Record, ReplicaState};
use api::typed::PersistentVolume;
use api::{Object, keys};
use control::directory;
use raft_store::{NodeId, View};
use serde::{Deserialize, Serialize};

use super::plan::{State, plan};
use super::survey::{Survey, nodes, records};
use crate::identity::roster;
use crate::objects::replicated;
use crate::store::read_unversioned;

/// The maximum number of names in a one-line summary.
const MAX_NAMES_SHOWN: usize = 5;

/// The references of the images that have too few copies.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageHealth {
    pub lost: Vec<String>,
    pub unavailable: Vec<String>,
    pub under_replicated: Vec<String>,
}

impl ImageHealth {
    pub(crate) fn of(view: &View, suspects: &BTreeSet<NodeId>) -> ImageHealth {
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

    /// One line for each kind of problem, with its remedy, and whether the images cannot be used.
    pub fn notes(&self) -> Vec<(String, bool)> {
        let kinds = [
            (&self.lost, State::Lost),
            (&self.unavailable, State::Unavailable),
            (&self.under_replicated, State::UnderReplicated),
        ];

        let problems = kinds.into_iter().filter(|(images, _)| !images.is_empty());
        problems
            .filter_map(|(images, state)| {
                Some((describe_problem(images, state)?, state != State::UnderReplicated))
            })
            .collect()
    }
}

/// What is wrong with images in this state, and the remedy.
pub(super) fn describe_problem(images: &[String], state: State) -> Option<String> {
    let (state_name, advice) = match state {
        State::Replicated => return None,
        State::UnderReplicated => (
            "under-replicated",
            "Only one reachable node has a copy: start, uncordon or add a node, or free disk space on one",
        ),
        State::Unavailable => (
            "unavailable",
            "Every node with a copy is down: start one ('skein image ls -o wide' lists them), or push, load or pull again",
        ),
        State::Lost => (
            "lost",
            "No node has a copy: push, load, build or pull again, or remove the name with 'skein rmi'",
        ),
    };

    let mut names = images[..images.len().min(MAX_NAMES_SHOWN)].join(", ");
    if images.len() > MAX_NAMES_SHOWN {
        names += &format!(
            " and {} more ('skein cluster status -o json' lists all)",
            images.len() - MAX_NAMES_SHOWN
        );
    }

    let count = if images.len() == 1 { "1 image is".into() } else { format!("{} images are", images.len()) };
    Some(format!("{count} {state_name}: {names}. {advice}"))
}

/// The data that the cluster loses with one node.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LastCopies {
    /// Images that no other node holds.
    pub images: Vec<String>,
    /// Images whose other holders did not answer.
    pub unconfirmed_images: Vec<String>,
    /// Volumes on the node: their claim, name and directory. Includes replicated ones that have no other good copy.
    pub volumes: Vec<String>,
    /// Replicated volumes that have a good copy on another node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaceable_volumes: Vec<String>,
}

impl LastCopies {
    pub(crate) fn of(survey: &Survey, node: &str) -> LastCopies {
        let mut last_copies = LastCopies { volumes: volumes(&survey.view, node), ..LastCopies::default() };

        let copies = ReplicatedCopies::on(&survey.view, node);
        last_copies.volumes.extend(copies.irreplaceable);
        last_copies.replaceable_volumes = copies.replaceable;

        for (_, record) in &survey.records {
            let plan = plan(&survey.nodes, &survey.inventory, record);
            if plan.holders.iter().any(|name| name == node) && plan.confirmed.iter().all(|name| name == node)
            {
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

    /// A paragraph for each kind of data, with every name.
    pub fn warnings(&self, node: &str) -> Vec<String> {
        let lists = [
            (
                &self.images,
                "has the last copy of these images; without it they are lost until they are pushed, loaded or pulled again",
            ),
            (
                &self.unconfirmed_images,
                "may have the last copy of these images; the other nodes that have them are unreachable",
            ),
            (
                &self.volumes,
                "has the only copy of these volumes; the data stays on its disk, and pods that use them cannot run on another node",
            ),
            (
                &self.replaceable_volumes,
                "has one of the two copies of these volumes; once it is removed, another node gets a new copy, if one has room for it",
            ),
        ];

        let non_empty_lists = lists.into_iter().filter(|(names, _)| !names.is_empty());
        non_empty_lists
            .map(|(names, consequence)| format!("\"{node}\" {consequence}:\n  {}", names.join("\n  ")))
            .collect()
    }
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
pub(crate) struct ReplicatedCopies {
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

/// The result of one round of copying images off a cordoned node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainProgress {
    /// Images that were finished in this round.
    pub copied: usize,
    /// Images that still need a copy, including those that failed.
    pub remaining: usize,
    pub remaining_bytes: u64,
    pub failures: Vec<CopyFailure>,
    /// Set if every node is cordoned, so that nothing is copied: the images that only this node has.
    pub all_cordoned: Option<Vec<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyFailure {
    pub image: String,
    pub reason: String,
    /// Whether a node that stays has a copy, so that only the second one is missing.
    pub is_safe: bool,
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
