//! Reports in the Node object that the agent is running.

use std::rc::Rc;

use api::Object;
use api::typed::{ConditionStatus, Node};
use control::health::{self, Health};
use serde_json::json;

use super::Agent;
use super::store::WriteError;
use crate::bug::Bug;
use crate::objects;

const RETRY_DELAY_MS: u64 = 1_000;
const HEARTBEAT_MS: u64 = 30_000;

pub async fn run(agent: Rc<Agent>) {
    let key = objects::node_key(agent.id);
    let prefixes = [key.clone()];

    loop {
        let view = agent.store.view();
        if let Some(entry) = view.get(key.as_bytes())
            && let Some(node) = with_current_status(&agent, &objects::decode(entry))
        {
            let result =
                agent.transact(objects::replace(&key, entry.mod_revision(), Some(&node)), None).await;
            if result.is_err_and(|error| error != WriteError::Conflict) {
                agent.sleep(RETRY_DELAY_MS).await;
                continue;
            }
        }

        let change = agent.store.changed(&view, &prefixes);
        if agent.world.has(Bug::Heartbeat) {
            agent.timeout(HEARTBEAT_MS, change).await;
        } else {
            change.await;
        }
    }
}

/// `None` if nothing changes.
fn with_current_status(agent: &Agent, node: &Object) -> Option<Object> {
    let mut conditions = Node::of(node).status().conditions();
    let is_ready = conditions
        .any(|condition| condition.type_() == "Ready" && condition.status() == ConditionStatus::True);
    let is_tainted = Node::of(node).spec().taints().any(|taint| health::is_removed_on_recovery(taint.json()));

    let mut updated = node.clone();
    if !is_ready || is_tainted {
        updated = health::with_health(node, Health::Healthy, agent.agreed_time());
    }

    updated.set(&["status", "allocatable"], json!({"cpu": "4", "memory": "8Gi", "pods": "110"}));
    if agent.world.has(Bug::Heartbeat) {
        updated.set_annotation("heartbeat", &(agent.now_ms() / HEARTBEAT_MS).to_string());
    }

    (updated != *node).then_some(updated)
}
