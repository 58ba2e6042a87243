//! Finds out which nodes have the blobs of the cluster's images.
//!
//! Asks the listed holders first, and every node only about images that are short of copies. Changes nothing, and needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster;
use agent_cluster::mesh::Mesh;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::{read_json, shared_object};
use api::{keys, typed};
use futures_util::future::join_all;
use images::{Digest, ImageStore};
use raft_store::{NodeId, View};

use super::plan::{Inventory, Node, Nodes, Record, is_surplus};
use crate::images::{Images, image_kind};

/// Prefix of the markers that `skein node reset` leaves; the member's id follows.
pub const RESET_PREFIX: &str = "c/reset/";
/// Digests in one request.
const DIGESTS_PER_REQUEST: usize = 2_000;
/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The members in this view. One that was reset is left out: it is not merely down, its blobs are gone.
pub fn nodes(view: &View, suspects: &BTreeSet<NodeId>) -> Nodes {
    let is_cordoned = |name: &str| {
        let entry = view.get(keys::object(typed::Node::KIND, "", name).as_bytes());
        entry.and_then(shared_object).is_some_and(|node| typed::Node::of(&node).spec().unschedulable())
    };
    let nodes = roster::read_members(view).into_iter().filter_map(|member| {
        let id = member.node_id();
        let node = Node {
            id,
            is_up: !suspects.contains(&id),
            is_cordoned: is_cordoned(&member.name),
            is_witness: member.witness,
        };
        (node.is_up || view.get(reset_key(id).as_bytes()).is_none()).then_some((member.name, node))
    });

    Nodes(nodes.collect())
}

/// The members as this node sees them now.
pub fn current_nodes(cluster: &Cluster) -> Nodes {
    nodes(&cluster.store.view(), &cluster.suspects())
}

pub fn reset_key(member: NodeId) -> String {
    format!("{RESET_PREFIX}{}", member.0)
}

/// Every valid image record, with its key.
pub fn records(view: &View) -> Vec<(String, Record)> {
    let prefix = keys::prefix(image_kind(), None);
    let valid_records = view.prefix(prefix.as_bytes(), None).filter_map(|entry| {
        let record: Record = read_json(entry)?;
        (!record.blobs.is_empty()).then(|| (String::from_utf8_lossy(entry.key()).into_owned(), record))
    });
    valid_records.collect()
}

/// The records of one view, and where their blobs were found afterwards.
pub struct Survey {
    pub view: View,
    pub nodes: Nodes,
    pub records: Vec<(String, Record)>,
    pub inventory: Inventory,
}

/// How to reach this node's blobs and those of the others.
pub struct Stores<'a> {
    pub me: NodeId,
    pub local: &'a ImageStore,
    /// Without it only this node answers.
    pub mesh: Option<&'a Mesh>,
}

impl Survey {
    pub async fn of(images: &Images, view: View) -> Survey {
        let cluster = &images.cluster;
        let nodes = nodes(&view, &cluster.suspects());
        let stores = Stores { me: cluster.me(), local: &images.store, mesh: Some(&cluster.mesh) };
        Survey::take(&stores, view, nodes).await
    }

    pub async fn take(stores: &Stores<'_>, view: View, nodes: Nodes) -> Survey {
        let mut survey = Survey { records: records(&view), view, nodes, inventory: Inventory::default() };
        let mut queries = BTreeMap::<String, BTreeSet<Digest>>::new();
        for (_, record) in &survey.records {
            for holder in &record.holders {
                queries.entry(holder.clone()).or_default().extend(record.blobs.iter().map(|blob| blob.0));
            }
        }

        // Ask the listed holders.
        let unresponsive_nodes = survey.query(stores, queries).await;

        let mut unsettled_digests = BTreeSet::new();
        for (_, record) in &survey.records {
            if !survey.nodes.is_settled(&survey.inventory.confirmed_holders(&record.holders, &record.blobs)) {
                unsettled_digests.extend(record.blobs.iter().map(|blob| blob.0));
            }
        }

        // Ask all other nodes too about the images that are short of copies.
        if !unsettled_digests.is_empty() {
            let responsive_nodes = survey.nodes.0.keys().filter(|name| !unresponsive_nodes.contains(name));
            let queries = responsive_nodes.map(|name| (name.clone(), unsettled_digests.clone())).collect();
            survey.query(stores, queries).await;
        }

        survey
    }

    /// The keys of the images that keep all their redundant copies without this node.
    pub fn surplus_on(&self, node: &str) -> BTreeSet<Vec<u8>> {
        let surplus =
            self.records.iter().filter(|(_, record)| is_surplus(&self.nodes, &self.inventory, record, node));
        surplus.map(|(key, _)| key.clone().into_bytes()).collect()
    }

    /// Asks the nodes that are up, all at once. Returns those that did not answer.
    async fn query(
        &mut self,
        stores: &Stores<'_>,
        queries: BTreeMap<String, BTreeSet<Digest>>,
    ) -> Vec<String> {
        let mut requests = Vec::new();
        for (name, digests) in queries {
            if let Some(node) = self.nodes.0.get(&name).filter(|node| node.is_up).copied() {
                requests.push(async move {
                    (name, stores.query_presence(node.id, Vec::from_iter(digests)).await)
                });
            }
        }

        let mut unresponsive = Vec::new();
        for (name, presence) in join_all(requests).await {
            match presence {
                Some(presence) => self.inventory.0.entry(name).or_default().extend(presence),
                None => unresponsive.push(name),
            }
        }

        unresponsive
    }
}

impl Stores<'_> {
    async fn query_presence(&self, node: NodeId, digests: Vec<Digest>) -> Option<Vec<(Digest, bool)>> {
        if node == self.me {
            return Some(digests.into_iter().map(|digest| (digest, self.local.has(&digest))).collect());
        }

        let mut presence = Vec::new();
        for batch in digests.chunks(DIGESTS_PER_REQUEST) {
            let request = Request::HaveBlobs(batch.iter().map(Digest::to_string).collect());
            let Ok(Response::Blobs(flags)) = self.mesh?.request_with_timeout(node, request, TIMEOUT).await
            else {
                return None;
            };
            presence.extend(batch.iter().copied().zip(flags));
        }

        Some(presence)
    }
}
