//! Shares a few slots among competing flows of work, such as the requests of users or the pod starts of workloads.
//!
//! Higher priorities go first, and the flows of one priority take turns. Work in a slot may hang, so:
//!
//! - A flow that holds no slot gets one from a reserve, which is as large as the regular number.
//! - If no slot changes hands for a while, all are given out again. A deadline per slot would instead admit work
//!   faster than a slow node completes it.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub slots: usize,
    pub stall_timeout_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub priority: i64,
    pub name: String,
}

/// Within a flow, work that has begun is finished first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    New,
    Continued,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// The waiting tickets of one flow. It is never empty.
#[derive(Debug)]
struct Backlog {
    flow: Flow,
    continued: VecDeque<Ticket>,
    new: VecDeque<Ticket>,
}

impl Backlog {
    fn len(&self) -> usize {
        self.continued.len() + self.new.len()
    }
}

#[derive(Debug)]
pub struct FairQueue {
    limits: Limits,
    /// In the order of their turns.
    backlogs: Vec<Backlog>,
    holders: BTreeMap<Ticket, Flow>,
    issued_tickets: u64,
    progress_ms: u64,
}

impl FairQueue {
    pub fn new(limits: Limits) -> FairQueue {
        FairQueue {
            limits,
            backlogs: Vec::new(),
            holders: BTreeMap::new(),
            issued_tickets: 0,
            progress_ms: 0,
        }
    }

    pub fn waiting(&self) -> usize {
        self.backlogs.iter().map(Backlog::len).sum()
    }

    pub fn enter(&mut self, flow: &Flow, stage: Stage) -> Ticket {
        self.issued_tickets += 1;
        let ticket = Ticket(self.issued_tickets);

        let index =
            self.backlogs.iter().position(|backlog| backlog.flow == *flow).unwrap_or(self.backlogs.len());
        if index == self.backlogs.len() {
            self.backlogs.push(Backlog {
                flow: flow.clone(),
                continued: VecDeque::new(),
                new: VecDeque::new(),
            });
        }

        match stage {
            Stage::New => self.backlogs[index].new.push_back(ticket),
            Stage::Continued => self.backlogs[index].continued.push_back(ticket),
        }
        ticket
    }

    /// For a ticket that has not been granted.
    pub fn cancel(&mut self, ticket: Ticket) {
        for backlog in &mut self.backlogs {
            backlog.continued.retain(|other| *other != ticket);
            backlog.new.retain(|other| *other != ticket);
        }

        self.backlogs.retain(|backlog| backlog.len() > 0);
    }

    /// For a granted ticket, also if its slot has been given out again.
    pub fn finish(&mut self, now_ms: u64, ticket: Ticket) {
        self.holders.remove(&ticket);
        self.progress_ms = now_ms;
    }

    /// When [`FairQueue::grant`] must be called if tickets wait and nothing else happens.
    pub fn stalls_at_ms(&self) -> u64 {
        self.progress_ms + self.limits.stall_timeout_ms
    }

    /// The next ticket that may start. Call it after every change, until it returns `None`.
    pub fn grant(&mut self, now_ms: u64) -> Option<Ticket> {
        if now_ms >= self.stalls_at_ms() {
            self.holders.clear();
        }

        let candidates =
            self.backlogs.iter().enumerate().filter(|(_, backlog)| self.has_slot_for(&backlog.flow));
        let (index, _) = candidates.min_by_key(|(_, backlog)| Reverse(backlog.flow.priority))?;

        let mut backlog = self.backlogs.remove(index);
        let ticket = backlog.continued.pop_front().or_else(|| backlog.new.pop_front())?;
        self.holders.insert(ticket, backlog.flow.clone());
        self.progress_ms = now_ms;

        if backlog.len() > 0 {
            self.backlogs.push(backlog);
        }
        Some(ticket)
    }

    fn has_slot_for(&self, flow: &Flow) -> bool {
        let is_holder = self.holders.values().any(|holder| holder == flow);
        let slots = if is_holder { self.limits.slots } else { 2 * self.limits.slots };

        self.holders.len() < slots
    }
}
