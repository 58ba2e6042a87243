//! The driver of [`agent_cores::fair_queue`]. It has no task: those that wait and finish do its work.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cores::fair_queue::{FairQueue, Flow, Limits, Stage, Ticket};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::clock;

pub struct Slots(Mutex<State>);

struct State {
    queue: FairQueue,
    waiters: BTreeMap<Ticket, oneshot::Sender<()>>,
}

/// Dropping it frees the slot.
pub struct Slot<'a> {
    slots: &'a Slots,
    ticket: Ticket,
}

impl Slots {
    pub fn new(limits: Limits) -> Slots {
        Slots(Mutex::new(State { queue: FairQueue::new(limits), waiters: BTreeMap::new() }))
    }

    pub fn waiting(&self) -> usize {
        self.0.lock().queue.waiting()
    }

    /// Cancel-safe.
    pub async fn acquire(&self, flow: &Flow, stage: Stage) -> Slot<'_> {
        let (sender, mut granted) = oneshot::channel();
        let slot = Slot { slots: self, ticket: self.0.lock().enter(flow, stage, sender) };

        loop {
            let until_stall = self.0.lock().grant_all();
            if tokio::time::timeout(until_stall, &mut granted).await.is_ok() {
                return slot;
            }
        }
    }
}

impl State {
    fn enter(&mut self, flow: &Flow, stage: Stage, waiter: oneshot::Sender<()>) -> Ticket {
        let ticket = self.queue.enter(flow, stage);
        self.waiters.insert(ticket, waiter);
        ticket
    }

    /// Returns the time after which it must be repeated.
    fn grant_all(&mut self) -> Duration {
        let now_ms = clock::millis();
        while let Some(ticket) = self.queue.grant(now_ms) {
            if let Some(waiter) = self.waiters.remove(&ticket) {
                let _ = waiter.send(());
            }
        }

        Duration::from_millis(self.queue.stalls_at_ms().saturating_sub(now_ms))
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.slots.0.lock();
        if state.waiters.remove(&self.ticket).is_some() {
            state.queue.cancel(self.ticket);
        } else {
            state.queue.finish(clock::millis(), self.ticket);
            state.grant_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const FLOW: Flow = Flow { priority: 0, name: String::new() };

    #[tokio::test]
    async fn abandoned_wait_keeps_no_slot() {
        let slots = Slots::new(Limits { slots: 1, stall_timeout_ms: 3_600_000 });
        let flow = FLOW;
        let first = slots.acquire(&flow, Stage::New).await;
        assert!(slots.acquire(&flow, Stage::New).now_or_never().is_none());
        assert_eq!(slots.waiting(), 0);

        // This one is abandoned after its grant.
        let mut second = Box::pin(slots.acquire(&flow, Stage::New));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        drop(second);

        assert!(slots.acquire(&flow, Stage::New).now_or_never().is_some());
    }

    #[tokio::test]
    async fn hung_holder_loses_its_slot() {
        let slots = Slots::new(Limits { slots: 1, stall_timeout_ms: 20 });
        let _hung = slots.acquire(&FLOW, Stage::New).await;

        assert!(
            tokio::time::timeout(Duration::from_secs(60), slots.acquire(&FLOW, Stage::New)).await.is_ok()
        );
    }
}
