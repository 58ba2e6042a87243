//! The leader's driver of `agent_cores::fitness::verdict`, which decides whether a node that is alive is fit to do its work.
//!
//! Gathers the evidence once a second, and stores the verdicts in the Node objects with the leader's epoch. It needs no write
//! from an unfit node, and sends nothing while every node has confirmed the last log entry.

mod progress;

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::identity::roster::{Member, read_members};
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::{Store, TransactionBuilder, read_object};
use agent_cores::fitness::verdict::{Effect, Fitness, Observation, Round};
use agent_cores::timing;
use api::fitness::{self, Cause};
use api::typed::{ConditionStatus, Node};
use api::{Object, keys};
use control::features;
use control::health::{self, Health, nodes_with_health};
use raft_store::{Epoch, NodeId, View};
use tracing::{debug, info};

pub use progress::answer;

/// The leader writes this key to see whether a node that has caught up also applies a new entry in time.
const TEST_KEY: &str = "c/fitness-test";

/// What a Node object says about the node's fitness.
#[derive(PartialEq)]
struct NodeReport {
    verdict: Option<Cause>,
    is_exempt: bool,
    has_failing_rules: bool,
    is_blocked: bool,
    unreachable_peers: BTreeSet<String>,
}

impl NodeReport {
    /// `None` for a node that is joining, shutting down or unreachable. Such a node is not judged.
    fn of(node: &Object) -> Option<NodeReport> {
        if !health::is_in_service(node) {
            return None;
        }

        let reason_of = |name: &str| {
            let mut conditions = Node::of(node).status().conditions();
            let condition_found = conditions
                .find(|condition| condition.type_() == name && condition.status() == ConditionStatus::True);
            condition_found.map(|condition| condition.reason())
        };
        let peers = node.annotation(health::UNREACHABLE_PEERS).unwrap_or_default();

        Some(NodeReport {
            verdict: Cause::of(node),
            is_exempt: fitness::is_exempt(node),
            has_failing_rules: reason_of("NetworkUnavailable") == Some(Cause::RulesNotApplied.reason()),
            is_blocked: reason_of("NetworkBlocked").is_some(),
            unreachable_peers: peers.split_terminator(',').map(String::from).collect(),
        })
    }
}

/// The members that cannot store a write, and so do not count towards a quorum: stale, or with a disk that has just filled up.
pub fn unable_to_write(store: &Store, view: &View) -> BTreeSet<NodeId> {
    let stale = nodes_with_health(view, |health| health == Health::Stale);
    let members = read_members(view).into_iter().filter(|member| stale.contains(&member.name));

    members.map(|member| member.node_id()).chain(store.full_disks()).collect()
}

/// Runs while this node is the leader.
pub async fn lead(cluster: &Cluster, epoch: Epoch) {
    let mut core = Fitness::default();
    let mut nodes = ObjectCache::of(Node::KIND, NodeReport::of);

    loop {
        tokio::time::sleep(timing::FITNESS_ROUND).await;
        let view = cluster.store.view();
        if view.version() < features::FITNESS {
            continue;
        }

        let (applied, _) = view.applied();
        let progress = progress::collect(cluster, &view, core.nodes_to_ask()).await;

        // The responses can take seconds, in which a node may have been declared dead.
        nodes.advance_to(&cluster.store.view(), |_, _, _| {});
        let round =
            Round { applied, timeout_factor: timing::factor(), nodes: observe(cluster, &nodes), progress };

        for effect in core.handle(clock::millis(), &round) {
            match effect {
                Effect::Verdict { node, cause } => store_verdict(cluster, epoch, node, cause).await,
                Effect::TestWrite => write_test_key(&cluster.store, epoch).await,
            }
        }
    }
}

fn observe(cluster: &Cluster, nodes: &ObjectCache<NodeReport>) -> BTreeMap<NodeId, Observation> {
    let members = cluster.roster.all();
    let full_disks = cluster.store.full_disks();
    let id_of = |name: &String| members.iter().find(|member| member.name == *name).map(Member::node_id);

    let observation = |member: &Member| {
        let reported = nodes.get(&keys::object(Node::KIND, "", &member.name).into_bytes())?;
        let observation = Observation {
            verdict: reported.verdict,
            is_exempt: reported.is_exempt,
            is_store_full: full_disks.contains(&member.node_id()),
            has_failing_rules: reported.has_failing_rules,
            is_blocked: reported.is_blocked,
            unreachable_peers: reported.unreachable_peers.iter().filter_map(id_of).collect(),
        };

        Some((member.node_id(), observation))
    };
    members.iter().filter_map(observation).collect()
}

/// If this fails, the core repeats the verdict in its next round.
async fn store_verdict(cluster: &Cluster, epoch: Epoch, id: NodeId, verdict: Option<Cause>) {
    let name = cluster.mesh.name_of(id);
    let key = keys::object(Node::KIND, "", &name);
    let view = cluster.store.view();
    let Some(entry) = view.get(key.as_bytes()) else { return };
    let Some(node) = read_object(entry) else { return };

    let mut updated_node =
        health::with_verdict(&node.clone().without_resource_version(), verdict, clock::agreed());
    api::managed::system::record(Node::KIND, &node, &mut updated_node, clock::agreed());

    let write = TransactionBuilder::new()
        .expect_revision(&key, entry.mod_revision().0)
        .put(&key, updated_node.to_vec());
    if let Err(error) = cluster.store.transact(write.build(), Some(epoch)).await {
        debug!(node = %name, ?verdict, %error, "cannot store the verdict on the node's fitness");
        return;
    }

    info!(node = %name, unfit = ?verdict, "the node's fitness changed");
    let report = match verdict {
        Some(cause) => {
            let message = format!("{name} is unfit ({}): {}", cause.reason(), cause.message());
            Report::warning(Node::KIND, &node, "NodeUnfit", &message)
        }
        None => Report::normal(Node::KIND, &node, "NodeFit", &format!("{name} is fit again")),
    };
    report.send_in_background(cluster);
}

async fn write_test_key(store: &Store, epoch: Epoch) {
    let (applied, _) = store.view().applied();
    let write = TransactionBuilder::new().put(TEST_KEY, applied.to_string());

    if let Err(error) = store.transact(write.build(), Some(epoch)).await {
        debug!(%error, "cannot write the entry that tests a recovering node");
    }
}
