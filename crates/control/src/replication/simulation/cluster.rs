//! Joins the simulated nodes to the real controllers, which run a StatefulSet on the volume, and to a user.
//!
//! The cluster keeps its quorum whichever of the three nodes fail, as if it had further voters.

use api::fitness::{CANNOT_START_PODS, Cause};
use api::replication::{NodeState, Record, Request, Status};
use api::skein_v1::PromoteRequest;
use api::typed::Pod;

use super::sabotage::Sabotage;
use super::world::{NODES, World, index_of};
use super::{Failure, step};
use crate::health::{self, Health};
use crate::replication::promotion;
use crate::tests::fixture::Fixture;
use crate::tests::replicated_volumes::{database, edit, record};

const CLAIM: &str = "data";
const TICK_SECONDS: u64 = 5;
const STEPS_PER_TICK: u64 = 50;

/// What the leader has recorded about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Ready,
    Dead,
    AgentDown,
    StoreFull,
    CannotStartPods,
}

pub struct Cluster {
    pub world: World,
    leader: Fixture,
    conditions: [Condition; 3],
    states: [NodeState; 3],
    /// The epoch of the last record that the leader has seen.
    leader_epoch: u64,
    promotion: Option<Promotion>,
}

/// A promotion that the user has asked for.
struct Promotion {
    node: usize,
    /// The user has accepted the loss of the writes up to this one.
    last_write: u64,
}

impl Cluster {
    pub fn new(seed: u64, sabotage: Sabotage) -> Cluster {
        let leader = database();
        let mut world = World::new(seed, sabotage);
        world.records = vec![Record::new(0, record(&leader, CLAIM).size, NODES[0], NODES[1])];
        world.step_ms = TICK_SECONDS * 1000 / STEPS_PER_TICK;

        Cluster {
            world,
            leader,
            conditions: [Condition::Ready; 3],
            states: [NodeState::Working; 3],
            leader_epoch: 0,
            promotion: None,
        }
    }

    pub fn set_condition(&mut self, node: usize, condition: Condition) {
        let now = self.leader.now().wall;
        let verdict = (condition == Condition::StoreFull).then_some(Cause::StoreFull);
        let cannot_start = if condition == Condition::CannotStartPods { "True" } else { "False" };
        let health = match condition {
            Condition::Dead => Health::Dead,
            Condition::AgentDown => Health::AgentDown,
            Condition::Ready | Condition::StoreFull | Condition::CannotStartPods => Health::Healthy,
        };

        self.leader.change("Node", NODES[node], |object| {
            *object = health::with_verdict(&health::with_health(object, health, now), verdict, now);
            health::set_condition(object, CANNOT_START_PODS, cannot_start, "Test", "", now);
            self.states[node] = health::node_state(Some(object));
        });
        self.conditions[node] = condition;
    }

    fn node_state(&self, node: &str) -> NodeState {
        match self.states[index_of(node)] {
            NodeState::Impaired if self.world.sabotage == Sabotage::IgnoreImpairment => NodeState::Working,
            state => state,
        }
    }

    pub fn status(&self) -> Status {
        Status::of(self.world.record(), |node| self.node_state(node))
    }

    pub fn primary(&self) -> usize {
        index_of(&self.world.record().primary.node)
    }

    pub fn secondary(&self) -> usize {
        index_of(&self.world.record().secondary.node)
    }

    /// `skein volume move`.
    pub fn move_to(&mut self, node: usize) {
        self.world.apply(Record { destination: Some(NODES[node].into()), ..self.world.record().clone() });
    }

    /// `skein volume promote --accept-data-loss`. Returns whether the request was accepted.
    pub fn promote(&mut self, node: usize) -> bool {
        let mut record = self.world.record().clone();
        if self.world.sabotage == Sabotage::ForgetRetiredCopy {
            record.retired.clear();
        }

        let request = PromoteRequest { node: NODES[node].into(), accept_data_loss: true };
        if promotion::check(CLAIM, &record, &request, |node| self.node_state(node)).is_err() {
            return false;
        }

        self.promotion = Some(Promotion { node, last_write: self.world.drbd.next_id() });
        self.world.apply(Record {
            request: Some(Request::Promote(request.node)),
            destination: None,
            ..record
        })
    }

    /// Returns whether the condition was met in time.
    pub fn run_until(&mut self, seconds: u64, is_met: impl Fn(&Cluster) -> bool) -> Result<bool, Failure> {
        for _ in 0..seconds / TICK_SECONDS {
            if is_met(self) {
                return Ok(true);
            }

            self.run_leader();
            for _ in 0..STEPS_PER_TICK {
                step(&mut self.world)?;
                self.follow_promotion();
            }
        }

        Ok(is_met(self))
    }

    pub fn run_for(&mut self, seconds: u64) -> Result<(), Failure> {
        self.run_until(seconds, |_| false).map(drop)
    }

    fn follow_promotion(&mut self) {
        let Some(Promotion { node, last_write }) = self.promotion else { return };
        if self.world.record().pending_promotion().is_some() {
            return;
        }

        if self.primary() == node {
            self.world.acknowledged.retain(|write| *write > last_write);
            self.promotion = None;
        } else if self.world.sabotage != Sabotage::KeepPromotion {
            self.promotion = None;
        } else if !self.world.nodes[node].is_agent_down {
            self.world.request(Some(Request::Promote(NODES[node].into())));
        }
    }

    fn run_leader(&mut self) {
        let current = self.world.record().clone();
        let revision = self.leader.view().revision();
        if current.epoch != self.leader_epoch {
            edit(&mut self.leader, CLAIM, |record| *record = current.clone());
        }
        self.leader.advance(TICK_SECONDS);

        self.run_pods();
        if self.leader.view().revision() != revision {
            self.accept_decision(Record { epoch: current.epoch, ..record(&self.leader, CLAIM) });
        }
    }

    fn accept_decision(&mut self, mut next: Record) {
        let is_impaired = self.states[self.secondary()] == NodeState::Impaired;
        if self.world.sabotage == Sabotage::KeepImpairedCopy && is_impaired {
            next.request.take_if(|request| matches!(request, Request::Replace(_)));
        }

        if next != *self.world.record() {
            self.world.apply(next);
        }
        self.leader_epoch = self.world.record().epoch;
    }

    /// A node without an agent keeps its pod as it is.
    fn run_pods(&mut self) {
        self.leader.run_nodes();
        let pods = self.leader.active_pods();

        for (index, node) in self.world.nodes.iter_mut().enumerate().filter(|(_, node)| !node.is_agent_down) {
            if !pods.iter().any(|pod| Pod::of(pod).spec().node_name() == NODES[index]) {
                node.has_no_pod = true;
                node.application = None;
            } else if self.conditions[index] == Condition::Ready {
                node.has_no_pod = false;
            }
        }
    }
}
