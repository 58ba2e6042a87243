//! Drives the leader's verdicts on nodes whose store has stalled.

use std::collections::BTreeMap;
use std::rc::Rc;

use agent_cores::fitness::Progress;
use agent_cores::fitness::verdict::{Effect, Fitness, Observation, Round};
use agent_cores::timing;
use api::fitness::Cause;
use api::typed::Node;
use control::health;
use futures_util::future::join_all;
use raft_store::{Epoch, NodeId, View};

use super::{Agent, millis};
use crate::objects;

const TEST_KEY: &str = "c/fitness-test";

pub async fn lead(agent: &Agent, epoch: Epoch) {
    let mut core = Fitness::default();
    let mut observed_revision = None;
    let mut nodes = BTreeMap::new();

    loop {
        agent.sleep(millis(timing::FITNESS_ROUND)).await;

        let (applied, _) = agent.store.view().applied();
        let responses = join_all(core.nodes_to_ask().into_iter().map(|node| ask_progress(agent, node))).await;
        let progress = responses.into_iter().flatten().collect();

        let view = agent.store.view();
        if observed_revision.replace(view.revision()) != Some(view.revision()) {
            nodes = observe(&view);
        }

        let round = Round { applied, timeout_factor: 1, nodes: nodes.clone(), progress };
        for effect in core.handle(agent.now_ms(), &round) {
            perform(agent, epoch, effect).await;
        }
    }
}

fn observe(view: &View) -> BTreeMap<NodeId, Observation> {
    let mut observations = BTreeMap::new();
    for node in objects::list(view, Node::KIND).iter().filter(|node| health::is_in_service(node)) {
        let observation = Observation { verdict: Cause::of(node), ..Observation::default() };
        observations.insert(objects::node_id(node.name()), observation);
    }

    observations
}

async fn ask_progress(agent: &Agent, node: NodeId) -> Option<(NodeId, Progress)> {
    let local_progress = async |remote: Rc<Agent>| {
        let store = &remote.store;
        let is_loading = store.is_loading_snapshot.get() || !store.is_confirmed.get();
        Progress { applied: store.durable_index.get(), is_loading }
    };

    let timeout_ms = millis(timing::PROGRESS_REQUEST_TIMEOUT.get());
    let progress = agent.timeout(timeout_ms, agent.call(node, local_progress)).await??;
    Some((node, progress))
}

/// The core repeats what fails.
async fn perform(agent: &Agent, epoch: Epoch, effect: Effect) {
    let view = agent.store.view();
    let transaction = match effect {
        Effect::Verdict { node, cause } => {
            let key = objects::node_key(node);
            let entry = view.get(key.as_bytes()).unwrap();
            let node = health::with_verdict(&objects::decode(entry), cause, agent.agreed_time());
            objects::replace(&key, entry.mod_revision(), Some(&node))
        }
        Effect::TestWrite => objects::put(TEST_KEY, view.applied().0.to_string()),
    };

    let _ = agent.transact(transaction, Some(epoch)).await;
}
