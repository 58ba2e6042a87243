//! Reports for operators: images with too few copies, and the data that only one node has.

use std::collections::BTreeSet;

use agent_cluster::identity::roster;
use agent_cluster::store::list_shared;
use agent_objects::objects::replicated;
pub use api::skein_v1::copies::{CopyFailure, DrainProgress, ImageHealth, LastCopies, describe_problem};
use api::typed::PersistentVolume;
use control::obstacles::volumes;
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
    let view = &survey.view;
    let is_member = |name: &str| view.get(roster::key(name).as_bytes()).is_some();
    let volumes = list_shared(view, PersistentVolume::KIND, None);

    let mut obstacles = volumes::last_copies(&volumes, &replicated::list(view), node, is_member);
    obstacles.extend(last_images(survey, node).obstacles(node));
    LastCopies::among(&obstacles)
}

/// Like [`last_copies`], without the volumes.
pub fn last_images(survey: &Survey, node: &str) -> LastCopies {
    let mut last_copies = LastCopies::default();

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
