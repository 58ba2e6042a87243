//! Drives the choice of the voters. Every node can open the keyring.

use std::collections::BTreeSet;

use agent_cores::voters::planner::{Planner, Situation};
use api::keys;
use api::typed::Node;
use control::health::Health;
use raft_store::autopilot::{Candidate, Next};
use raft_store::{Input, View};

use super::store::Request;
use super::{Agent, millis};
use crate::objects;

const MIN_INTERVAL_MS: u64 = 50;

pub async fn lead(agent: &Agent) {
    let store = &agent.store;
    let prefixes = [keys::prefix(Node::KIND, None)];
    let mut planner = Planner::default();
    let mut view = store.view();
    let mut members = candidates(&view);

    loop {
        let status = store.ask(Request::Status).await;
        let situation = Situation {
            status: &status,
            members: &members,
            holders: &members.iter().map(|member| (member.id, [0; 32])).collect(),
            full_disks: &BTreeSet::new(),
            pinned: None,
            timeout_factor: 1,
        };
        let plan = planner.propose(agent.now_ms(), &situation).approve(true);

        match plan.next {
            Next::Nothing => {}
            Next::HandOver(to) => store.requests.push(Request::Input(Input::TransferLeadership { to })),
            Next::Change(changes) => {
                agent.world.log(|| format!("node{} changes the voters: {changes:?}", agent.id.0));
                store.ask(|reply| Request::ChangeMembers(changes, reply)).await;
            }
        }

        if agent.timeout(millis(plan.interval), store.changed(&view, &prefixes)).await.is_some() {
            agent.sleep(MIN_INTERVAL_MS).await;
            view = store.view();
            members = candidates(&view);
        }
    }
}

/// A simulated node is cordoned only by a drain.
pub fn candidates(view: &View) -> Vec<Candidate> {
    let candidate = |node: &api::Object| Candidate {
        id: objects::node_id(node.name()),
        zone: String::new(),
        may_vote: true,
        avoid_as_voter: node.0["spec"]["unschedulable"] == true,
        dead: Health::of(node) != Health::Healthy,
    };

    objects::list(view, Node::KIND).iter().map(candidate).collect()
}
