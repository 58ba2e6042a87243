//! Drives the comparison of this node's wall clock with those of the voters.

use std::rc::Rc;

use agent_cores::clock_comparison::{Judgement, Now, Verdict};
use futures_util::future::join_all;
use jiff::Timestamp;
use raft_store::{Input, NodeId};

use super::store::Request;
use super::{Agent, voters};

const ROUND_MS: u64 = 10_000;
const CHECK_INTERVAL_MS: u64 = 1_000;
const TRANSFER_DELAY_MS: u64 = 5_000;

impl Agent {
    /// The time for whatever is stored.
    pub fn agreed_time(&self) -> Timestamp {
        Timestamp::from_millisecond(self.judge_clock().agreed_ms).unwrap()
    }

    pub(super) fn judge_clock(&self) -> Judgement {
        self.clocks.borrow().judge(self.both_clocks())
    }

    pub(super) fn both_clocks(&self) -> Now {
        Now { monotonic_ms: self.now_ms(), wall_ms: self.machine.wall_ms(self.world.now_ms()) }
    }
}

pub async fn run(agent: Rc<Agent>) {
    let mut next_round_ms = 0;
    let mut last_verdict = Verdict::Undecided;

    loop {
        let view = agent.store.view();
        let verdict = agent.judge_clock().verdict;
        let has_changed = std::mem::discriminant(&verdict) != std::mem::discriminant(&last_verdict);

        if lacks_readings(&agent) || has_changed || agent.now_ms() >= next_round_ms {
            read_clocks(&agent).await;
            agent.clocks.borrow_mut().update_suspicion(agent.both_clocks());
            next_round_ms = agent.now_ms() + ROUND_MS;
            last_verdict = agent.judge_clock().verdict;
        }

        agent.timeout(CHECK_INTERVAL_MS, agent.store.changed(&view, &[])).await;
    }
}

pub async fn prepare_to_lead(agent: &Agent) {
    if lacks_readings(agent) {
        agent.timeout(CHECK_INTERVAL_MS, read_clocks(agent)).await;
    }
}

/// Moves leadership away from a suspect clock.
pub async fn lead(agent: &Agent) {
    loop {
        agent.sleep(TRANSFER_DELAY_MS).await;
        if !matches!(agent.judge_clock().verdict, Verdict::Suspect(_)) {
            continue;
        }

        let status = agent.store.ask(Request::Status).await;
        let trusted = agent.clocks.borrow().trusted_voters(agent.both_clocks());
        let is_responsive = |id| status.peers.iter().any(|peer| peer.id == id && peer.recent_active);

        let successor = voters::candidates(&agent.store.view()).into_iter().find(|candidate| {
            !candidate.dead
                && !candidate.avoid_as_voter
                && trusted.contains(&candidate.id)
                && is_responsive(candidate.id)
        });
        if let Some(successor) = successor {
            agent.store.requests.push(Request::Input(Input::TransferLeadership { to: successor.id }));
        }
    }
}

fn lacks_readings(agent: &Agent) -> bool {
    let mut clocks = agent.clocks.borrow_mut();
    clocks.set_voters(agent.store.view().members().voters.clone());
    clocks.lacks_readings(agent.both_clocks())
}

/// Voters ask each other, and any other node asks the leader.
async fn read_clocks(agent: &Agent) {
    let voters = agent.store.view().members().voters.clone();

    if voters.contains(&agent.id) {
        let others = voters.into_iter().filter(|voter| *voter != agent.id);
        join_all(others.map(|voter| read_from(agent, voter, move |owner| owner == voter))).await;
    } else if let Some(leader) = agent.store.leadership.get().leader {
        read_from(agent, leader, |_| true).await;
    }
}

async fn read_from(agent: &Agent, voter: NodeId, is_wanted: impl Fn(NodeId) -> bool) {
    let known_times = async |remote: Rc<Agent>| remote.clocks.borrow().voter_times(remote.both_clocks());

    for (owner, wall_ms) in agent.request(voter, known_times).await.unwrap_or_default() {
        if is_wanted(owner) {
            agent.clocks.borrow_mut().record(owner, wall_ms, agent.both_clocks());
        }
    }
}
