//! How tasks wait for each other. tokio's channels wake their receivers in a random order.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// Counts events. A receiver remembers the count that it has seen.
#[derive(Default)]
pub struct Signal {
    count: Cell<u64>,
    waiters: RefCell<Vec<Waker>>,
}

impl Signal {
    pub fn count(&self) -> u64 {
        self.count.get()
    }

    pub fn notify(&self) {
        self.count.set(self.count.get() + 1);
        for waiter in self.waiters.take() {
            waiter.wake();
        }
    }

    pub async fn after(&self, seen: u64) {
        self.until(|| self.count() > seen).await;
    }

    /// Checks the condition now and at every event.
    pub async fn until(&self, mut condition: impl FnMut() -> bool) {
        poll_fn(|context| {
            if condition() {
                return Poll::Ready(());
            }

            let mut waiters = self.waiters.borrow_mut();
            if !waiters.iter().any(|waiter| waiter.will_wake(context.waker())) {
                waiters.push(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

pub struct Mailbox<T> {
    messages: RefCell<VecDeque<T>>,
    arrivals: Signal,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Mailbox<T> {
        Mailbox { messages: RefCell::default(), arrivals: Signal::default() }
    }
}

impl<T> Mailbox<T> {
    pub fn push(&self, message: T) {
        self.messages.borrow_mut().push_back(message);
        self.arrivals.notify();
    }

    pub async fn ready(&self) {
        self.arrivals.until(|| !self.messages.borrow().is_empty()).await;
    }

    pub async fn receive(&self) -> T {
        self.ready().await;
        self.messages.borrow_mut().pop_front().unwrap()
    }

    pub fn take_all(&self) -> Vec<T> {
        self.messages.take().into()
    }
}
