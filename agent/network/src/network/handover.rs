//! Lets running requests finish when a load balancer address comes to this node from a cordoned one.
//!
//! After any other move, the previous holder may not respond, and a prompt reset lets its clients reconnect sooner.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, object_cache::ObjectCache};
use api::balancer;
use api::typed::{Node, Service};
use control::health::Health;
use netfabric::handover::{self, PreviousHolders};
use raft_store::View;
use tokio::sync::watch;
use tracing::warn;

use super::holding::Addresses;

/// Only the next move shows whether a failure lasts.
const FAILURE_VALIDITY: Duration = Duration::from_hours(1);

/// The last other node that was assigned an address.
struct Predecessor {
    node: String,
    taken_over_ms: Option<u64>,
}

#[derive(Default)]
struct Predecessors(BTreeMap<Ipv4Addr, Predecessor>);

impl Predecessors {
    /// Returns the addresses that this node has taken over lately, each with the node that it came from.
    fn update(
        &mut self,
        assignments: BTreeMap<Ipv4Addr, String>,
        me: &str,
        held: &Addresses,
        now_ms: u64,
    ) -> Vec<(Ipv4Addr, String)> {
        self.0.retain(|address, _| assignments.contains_key(address));

        let mut recent = Vec::new();
        for (address, node) in assignments {
            if node != me {
                self.0.insert(address, Predecessor { node, taken_over_ms: None });
            } else if held.contains(&address)
                && let Some(predecessor) = self.0.get_mut(&address)
            {
                let since_ms = *predecessor.taken_over_ms.get_or_insert(now_ms);
                if Duration::from_millis(now_ms - since_ms) < handover::DURATION {
                    recent.push((address, predecessor.node.clone()));
                }
            }
        }

        recent
    }
}

pub struct Handovers {
    assignments: ObjectCache<(Ipv4Addr, String)>,
    predecessors: Predecessors,
    /// `None` while the kernel may have the table of an earlier agent.
    forwarded: Option<PreviousHolders>,
    failure: watch::Sender<Option<String>>,
    failed_ms: u64,
}

impl Handovers {
    pub fn new(failure: watch::Sender<Option<String>>) -> Handovers {
        let assignments = ObjectCache::of(Service::KIND, |service| {
            balancer::assigned_address(service).map(|(address, holder)| (address, holder.to_string()))
        });

        Handovers {
            assignments,
            predecessors: Predecessors::default(),
            forwarded: None,
            failure,
            failed_ms: 0,
        }
    }

    /// Call it before `held` is announced.
    pub async fn follow(&mut self, view: &View, me: &str, held: &Addresses) {
        self.assignments.advance_to(view, |_, _, _| {});
        let assignments = self.assignments.values().cloned().collect();

        let recent = self.predecessors.update(assignments, me, held, clock::millis());
        let holders: PreviousHolders = recent
            .iter()
            .filter_map(|(address, node)| Some((*address, address_if_draining(view, node)?)))
            .collect();
        if Duration::from_millis(clock::millis() - self.failed_ms) > FAILURE_VALIDITY {
            self.failure.send_if_modified(|failure| failure.take().is_some());
        }
        if self.forwarded.as_ref() == Some(&holders) {
            return;
        }

        self.forwarded = Some(holders.clone());
        let is_loading = !holders.is_empty();

        match clock::blocking(move || handover::forward(&holders)).await {
            Ok(Err(error)) => {
                let message =
                    "cannot change the rules that keep connections open when a load balancer address moves";
                warn!(%error, "{message}");

                self.failed_ms = clock::millis();
                self.failure.send_replace(Some(format!("{message}: {error}")));
            }
            Ok(Ok(())) if is_loading => _ = self.failure.send_replace(None),
            Ok(Ok(())) | Err(_) => {}
        }
    }
}

fn address_if_draining(view: &View, name: &str) -> Option<Ipv4Addr> {
    let object = store::get_shared(view, Node::KIND, "", name)?;
    let node = Node::of(&object);
    if !node.spec().unschedulable() || Health::of(&object) != Health::Healthy {
        return None;
    }

    // The internal address is the first.
    node.status().addresses().next()?.address().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_passed_back_for_a_while_after_each_takeover() {
        let address = Ipv4Addr::new(192, 0, 2, 100);
        let mut predecessors = Predecessors::default();

        for (second, holder, is_held, expected) in [
            (0, Some("me"), true, None),
            (1, Some("a"), true, None),
            (2, Some("me"), false, None),
            (10, Some("me"), true, Some("a")),
            (24, Some("me"), true, Some("a")),
            (25, Some("me"), true, None),
            (26, Some("b"), false, None),
            (27, Some("me"), true, Some("b")),
            (28, None, false, None),
            (29, Some("me"), true, None),
        ] {
            let assignments = BTreeMap::from_iter(holder.map(|node| (address, node.to_string())));
            let held = Addresses::from_iter(is_held.then_some(address));

            let recent = predecessors.update(assignments, "me", &held, second * 1_000);
            assert_eq!(recent.first().map(|(_, node)| node.as_str()), expected, "at {second} s");
        }
    }
}
