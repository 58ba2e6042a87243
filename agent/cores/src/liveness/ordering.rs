//! Decides in which order the decisions of [`Liveness`] are stored, and when it must reload the stored state. A synchronous core.
//!
//! Writes are made one at a time. After one has failed, none follows until the state has been reloaded, so a death is never
//! stored without the eviction pause that it caused. The reload makes [`Liveness`] repeat what was lost.

use std::collections::VecDeque;

use raft_store::NodeId;

use crate::liveness::{self, Liveness};

/// Ticks after which the state is reloaded, even if nothing has changed.
const RELOAD_TICKS: u32 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Suspects, probe results or the stored state.
    Liveness(liveness::Input),
    /// Once a second.
    Tick {
        /// Voters change without a change of any object.
        have_voters_changed: bool,
        /// Too many disks are full for any write to succeed.
        are_writes_blocked: bool,
    },
    /// The result of the last [`Effect::Store`].
    Stored { succeeded: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write {
    Dead(NodeId),
    Away(NodeId),
    EvictionPause(bool),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// See [`liveness::Effect::Probe`].
    Probe { inquiry: u64, voter: NodeId, node: NodeId },
    /// See [`liveness::Effect::Deferred`].
    Deferred(NodeId),
    /// Make this write, and pass [`Input::Stored`] before any other input.
    Store(Write),
    /// Pass the stored state.
    Reload,
}

/// The core, which exists while this node is the leader.
#[derive(Default)]
pub struct Detector {
    liveness: Liveness,
    /// The writes that wait for the one in flight.
    queued: VecDeque<Write>,
    /// A write has failed since the last reload.
    has_lost_write: bool,
    ticks_since_reload: u32,
}

impl Detector {
    pub fn handle(&mut self, now: u64, input: Input) -> Vec<Effect> {
        let mut effects = match input {
            Input::Liveness(input) => self.decide(now, input),
            Input::Tick { have_voters_changed, are_writes_blocked } => {
                self.ticks_since_reload += 1;

                // While no write can succeed, a reload would only repeat the probes and the failure.
                let is_due = self.has_lost_write || self.ticks_since_reload >= RELOAD_TICKS;
                if have_voters_changed || (is_due && !are_writes_blocked) {
                    vec![Effect::Reload]
                } else {
                    self.decide(now, liveness::Input::Tick)
                }
            }
            Input::Stored { succeeded } => {
                self.has_lost_write |= !succeeded;
                Vec::new()
            }
        };

        if self.has_lost_write {
            self.queued.clear();
        }

        effects.extend(self.queued.pop_front().map(Effect::Store));
        effects
    }

    /// Queues the writes that follow from an input, and returns the other effects.
    fn decide(&mut self, now: u64, input: liveness::Input) -> Vec<Effect> {
        if matches!(input, liveness::Input::Members { .. }) {
            self.has_lost_write = false;
            self.ticks_since_reload = 0;
        }

        let mut effects = Vec::new();
        for effect in self.liveness.handle(now, input) {
            match effect {
                liveness::Effect::Probe { inquiry, voter, node } => {
                    effects.push(Effect::Probe { inquiry, voter, node });
                }
                liveness::Effect::Deferred(node) => effects.push(Effect::Deferred(node)),
                liveness::Effect::Dead(node) => self.queued.push_back(Write::Dead(node)),
                liveness::Effect::Away(node) => self.queued.push_back(Write::Away(node)),
                liveness::Effect::EvictionPause(on) => self.queued.push_back(Write::EvictionPause(on)),
            }
        }
        effects
    }
}

#[cfg(test)]
mod tests;
