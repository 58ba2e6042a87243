//! Times a copy's attempts to connect. DRBD itself waits without end, and reports nothing.

use api::replication::ReplicaState::{InSync, Joining, Stale, Unverified};
use api::replication::{CONNECTION_PROBLEM, Record};

use super::Facts;

const TIMEOUT_MS: u64 = 30_000;
const FIRST_PAUSE_MS: u64 = 15_000;
const MAX_PAUSE_MS: u64 = 120_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Attempt {
    /// None is needed, one may begin, or one is in progress.
    #[default]
    InTime,
    /// The current one has timed out, or the last one has and the next is not due yet.
    Failed,
}

impl Attempt {
    pub fn problem(self) -> Option<String> {
        (self == Attempt::Failed).then(|| CONNECTION_PROBLEM.into())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Connecting {
        deadline_ms: u64,
    },
    Pausing {
        end_ms: u64,
    },
}

#[derive(Debug, Default)]
pub struct Timer {
    phase: Phase,
    last_pause_ms: u64,
}

impl Timer {
    /// Returns the value for [`Facts::attempt`], which it does not read.
    pub fn observe(&mut self, now_ms: u64, record: Option<&Record>, facts: &Facts<'_>) -> Attempt {
        let own = record.and_then(|record| record.replica_on(facts.node)).map(|own| own.state);
        let other = record.and_then(|record| record.peer_of(facts.node)).map(|other| other.state);
        let lacks_connection = facts.device.is_some_and(|device| device.peer().is_none());

        match (own, other) {
            _ if !lacks_connection || facts.is_peer_dead => *self = Timer::default(),
            (Some(Joining), _) | (Some(Unverified), Some(InSync)) => self.begin_attempt(now_ms),
            (Some(Stale), _) => self.end_attempt(now_ms),
            _ => *self = Timer::default(),
        }

        match self.phase {
            Phase::Connecting { deadline_ms } if now_ms >= deadline_ms => Attempt::Failed,
            Phase::Pausing { end_ms } if now_ms < end_ms => Attempt::Failed,
            _ => Attempt::InTime,
        }
    }

    /// When the result of the last observation, which was `attempt`, changes by itself.
    pub fn next_change_ms(&self, attempt: Attempt) -> Option<u64> {
        match (self.phase, attempt) {
            (Phase::Connecting { deadline_ms }, Attempt::InTime) => Some(deadline_ms),
            (Phase::Pausing { end_ms }, Attempt::Failed) => Some(end_ms),
            _ => None,
        }
    }

    fn begin_attempt(&mut self, now_ms: u64) {
        if !matches!(self.phase, Phase::Connecting { .. }) {
            self.phase = Phase::Connecting { deadline_ms: now_ms + TIMEOUT_MS };
        }
    }

    fn end_attempt(&mut self, now_ms: u64) {
        let Phase::Connecting { deadline_ms } = self.phase else { return };

        if now_ms < deadline_ms {
            self.phase = Phase::Idle;
        } else {
            self.last_pause_ms = (self.last_pause_ms * 2).clamp(FIRST_PAUSE_MS, MAX_PAUSE_MS);
            self.phase = Phase::Pausing { end_ms: now_ms + self.last_pause_ms };
        }
    }
}
