//! Shares this node's CPU time, store writes, memory and connections among the users of its APIs. It drives
//! [`agent_cores::budget`] and [`crate::slots`], and is global because an agent is one process.
//!
//! A request holds a CPU slot only while its future is being polled. Whatever waits, be it for a client, the store or a
//! webhook that calls back, holds none.

mod resource;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use agent_cores::budget::{Budget, Scope};
use agent_cores::fair_queue::{Flow, Limits, Stage};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::warn;

use crate::config::UserLimits;
use crate::slots::{Slot, Slots};
use crate::{client_runtime, clock};
pub use resource::{Refusal, Resource};

/// With the reserve, clients get half of the store's 256 writes in flight. The rest is the agent's own.
const WRITE_SLOTS: usize = 64;
const STALL_TIMEOUT_MS: u64 = 1000;
/// How long a connection may read nothing while its user is short of memory.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than it takes to notice such a connection, which is up to twice its timeout.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
const SHORTAGE_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL_MS: u64 = 10_000;

static LIMITER: OnceLock<Limiter> = OnceLock::new();

/// Turns the limits on for this process.
pub fn enable(limits: UserLimits) {
    LIMITER.get_or_init(|| Limiter::new(limits));
}

/// `None` if clients are not limited.
pub fn limiter() -> Option<&'static Limiter> {
    LIMITER.get()
}

pub struct Limiter {
    ledger: Mutex<Ledger>,
    queues: Option<Queues>,
    memory_released: Notify,
    /// Repeated for as long as something waits for memory.
    memory_shortage: Notify,
    has_warning: Notify,
}

struct Queues {
    cpu: Slots,
    writes: Slots,
}

struct Ledger {
    /// In the order of [`Resource::ALL`], as are the refusals.
    budgets: [Budget; Resource::ALL.len()],
    refusals: [u64; Resource::ALL.len()],
    /// By user. No entry is empty.
    memory_queues: BTreeMap<String, MemoryQueue>,
    next_warning_ms: u64,
    /// The client and the limit of the last warning, until it is taken.
    last_warning: Option<(String, Resource)>,
}

#[derive(Default)]
struct MemoryQueue {
    length: usize,
    /// Held by the first waiter. It is granted in the order of arrival.
    head: Arc<tokio::sync::Mutex<()>>,
}

impl Ledger {
    fn budget(&mut self, resource: Resource) -> &mut Budget {
        &mut self.budgets[resource as usize]
    }

    fn check_memory(&mut self, user: &str) -> Result<(), Scope> {
        self.budget(Resource::ResponseBytes).check(user, 1)
    }
}

/// What waits at this moment.
#[derive(Debug, PartialEq, Eq)]
pub struct Waiting {
    pub for_cpu: usize,
    pub for_store: usize,
    pub for_memory: usize,
}

impl Limiter {
    pub fn new(limits: UserLimits) -> Limiter {
        let slots = |slots| Slots::new(Limits { slots, stall_timeout_ms: STALL_TIMEOUT_MS });
        let queues = || Queues { cpu: slots(client_runtime::worker_count()), writes: slots(WRITE_SLOTS) };
        let ledger = Ledger {
            budgets: Resource::ALL.map(|resource| Budget::new(resource.limits(limits))),
            refusals: Default::default(),
            memory_queues: BTreeMap::new(),
            next_warning_ms: 0,
            last_warning: None,
        };

        Limiter {
            ledger: Mutex::new(ledger),
            queues: (limits.requests > 0).then(queues),
            memory_released: Notify::new(),
            memory_shortage: Notify::new(),
            has_warning: Notify::new(),
        }
    }

    /// The share of a user, for use on the connection with this backlog.
    pub fn share(&'static self, user: String, backlog: Arc<Backlog>) -> Share {
        Share(Some(Arc::new(Account { limiter: self, flow: Flow { priority: 0, name: user }, backlog })))
    }

    pub fn in_use(&self, resource: Resource) -> u64 {
        self.ledger.lock().budget(resource).total()
    }

    pub fn refusals(&self, resource: Resource) -> u64 {
        self.ledger.lock().refusals[resource as usize]
    }

    /// Waits until a client reaches a limit, and returns both. It returns at most once in ten seconds.
    pub async fn next_warning(&self) -> (String, Resource) {
        loop {
            self.has_warning.notified().await;
            if let Some(warning) = self.ledger.lock().last_warning.take() {
                return warning;
            }
        }
    }

    pub fn waiting(&self) -> Waiting {
        let for_memory = self.ledger.lock().memory_queues.values().map(|queue| queue.length).sum();

        Waiting {
            for_cpu: self.queues.as_ref().map_or(0, |queues| queues.cpu.waiting()),
            for_store: self.queues.as_ref().map_or(0, |queues| queues.writes.waiting()),
            for_memory,
        }
    }

    /// The users about whom anything is recorded.
    pub fn users(&self) -> BTreeSet<String> {
        let ledger = self.ledger.lock();
        let holders = ledger.budgets.iter().flat_map(|budget| budget.users());
        holders.chain(ledger.memory_queues.keys().map(String::as_str)).map(String::from).collect()
    }

    /// Returns once the client of a connection has long read nothing. `is_short` says whether that harms anybody.
    pub async fn until_unread(&self, backlog: &Backlog, is_short: impl Fn() -> bool) {
        loop {
            self.memory_shortage.notified().await;
            let sent_before = backlog.sent_chunks.load(Ordering::Relaxed);
            let had_backlog = backlog.queued_chunks.load(Ordering::Relaxed) > sent_before;

            tokio::time::sleep(UNREAD_TIMEOUT).await;
            if had_backlog && backlog.sent_chunks.load(Ordering::Relaxed) == sent_before && is_short() {
                return;
            }
        }
    }
}

/// Counts the chunks of all responses on one connection.
#[derive(Default)]
pub struct Backlog {
    queued_chunks: AtomicU64,
    sent_chunks: AtomicU64,
}

/// One user's share of the node. The default has no limits. Cheap to clone.
#[derive(Clone, Default)]
pub struct Share(Option<Arc<Account>>);

struct Account {
    limiter: &'static Limiter,
    flow: Flow,
    backlog: Arc<Backlog>,
}

impl Account {
    fn user(&self) -> &str {
        &self.flow.name
    }

    fn refuse(&self, resource: Resource, scope: Scope) -> Refusal {
        let now_ms = clock::millis();
        let mut ledger = self.limiter.ledger.lock();
        ledger.refusals[resource as usize] += 1;

        if now_ms >= ledger.next_warning_ms {
            ledger.next_warning_ms = now_ms + WARNING_INTERVAL_MS;
            ledger.last_warning = Some((self.user().into(), resource));
            drop(ledger);

            self.limiter.has_warning.notify_one();
            warn!(client = self.user(), limit = resource.name(), ?scope, "a client has reached a limit");
        }

        Refusal { resource, scope }
    }
}

impl Share {
    pub fn user(&self) -> Option<&str> {
        self.0.as_deref().map(Account::user)
    }

    /// A claim to nothing, which can grow.
    pub fn empty_claim(&self, resource: Resource) -> Claim {
        Claim { share: self.clone(), resource, amount: 0 }
    }

    pub fn claim(&self, resource: Resource) -> Result<Claim, Refusal> {
        let mut claim = self.empty_claim(resource);
        claim.grow_to(1)?;
        Ok(claim)
    }

    /// Counts a chunk of a response until it has been sent. Its producer waits for memory before it builds the chunk.
    pub fn charge(&self, bytes: usize) -> Claim {
        let amount = bytes as u64;
        if let Some(account) = &self.0
            && amount > 0
        {
            account.limiter.ledger.lock().budget(Resource::ResponseBytes).add(account.user(), amount);
            account.backlog.queued_chunks.fetch_add(1, Ordering::Relaxed);
        }

        Claim { share: self.clone(), resource: Resource::ResponseBytes, amount }
    }

    /// Whether a response may be kept that was built without waiting for memory.
    pub fn check_overdraft(&self) -> Result<(), Refusal> {
        let Some(account) = &self.0 else { return Ok(()) };
        let resource = Resource::ResponseBytes;
        let result = account.limiter.ledger.lock().budget(resource).check_overdraft(account.user());

        result.map_err(|scope| account.refuse(resource, scope))
    }

    pub fn is_short_of_memory(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|account| account.limiter.ledger.lock().check_memory(account.user()).is_err())
    }

    /// Waits until the user may have another chunk of a response. Cancel-safe.
    pub async fn until_memory_is_free(&self) {
        let Some(account) = &self.0 else { return };
        let Some(waiter) = MemoryWaiter::enter(account) else { return };
        let _first = waiter.head.lock().await;

        loop {
            let released = account.limiter.memory_released.notified();
            if !self.is_short_of_memory() {
                return;
            }

            account.limiter.memory_shortage.notify_waiters();
            let _ = tokio::time::timeout(SHORTAGE_INTERVAL, released).await;
        }
    }

    /// Like [`Share::until_memory_is_free`], with a timeout.
    pub async fn wait_for_memory(&self) -> Result<(), Refusal> {
        let result = tokio::time::timeout(MEMORY_TIMEOUT, self.until_memory_is_free()).await;
        result.map_err(|_| self.memory_refusal())
    }

    /// Records that a wait for memory was given up.
    pub fn memory_refusal(&self) -> Refusal {
        let resource = Resource::ResponseBytes;
        let Some(account) = &self.0 else { return Refusal { resource, scope: Scope::Node } };
        let scope = account.limiter.ledger.lock().check_memory(account.user()).err();

        account.refuse(resource, scope.unwrap_or(Scope::User))
    }

    /// Waits for the user's turn to write to the store.
    pub async fn write_slot(&self) -> Option<Slot<'static>> {
        let account = self.0.as_ref()?;
        let limiter: &'static Limiter = account.limiter;
        Some(limiter.queues.as_ref()?.writes.acquire(&account.flow, Stage::New).await)
    }

    /// Runs a request in turns. It goes before those of its user that have not begun.
    pub async fn run<F: Future + Unpin>(&self, work: F) -> F::Output {
        self.take_turns(work, Stage::Continued).await
    }

    /// Runs work without an end in turns. It would starve the user's new requests if it went before them.
    pub async fn run_endless<F: Future + Unpin>(&self, work: F) -> F::Output {
        self.take_turns(work, Stage::New).await
    }

    async fn take_turns<F: Future + Unpin>(&self, mut work: F, later_stage: Stage) -> F::Output {
        let Some(account) = &self.0 else { return work.await };
        let Some(queues) = &account.limiter.queues else { return work.await };

        let mut stage = Stage::New;
        loop {
            let slot = queues.cpu.acquire(&account.flow, stage).await;
            let progress = poll_fn(|context| Poll::Ready(Pin::new(&mut work).poll(context))).await;
            drop(slot);

            if let Poll::Ready(output) = progress {
                return output;
            }

            stage = later_stage;
            until_woken().await;
        }
    }
}

/// Suspends the task once. What it has just polled will wake it.
async fn until_woken() {
    let mut was_suspended = false;
    poll_fn(|_| if std::mem::replace(&mut was_suspended, true) { Poll::Ready(()) } else { Poll::Pending })
        .await;
}

/// A place in a user's queue for memory.
struct MemoryWaiter<'a> {
    account: &'a Account,
    head: Arc<tokio::sync::Mutex<()>>,
}

impl MemoryWaiter<'_> {
    /// `None` if there is no need to wait.
    fn enter(account: &Account) -> Option<MemoryWaiter<'_>> {
        let mut ledger = account.limiter.ledger.lock();
        if !ledger.memory_queues.contains_key(account.user()) && ledger.check_memory(account.user()).is_ok() {
            return None;
        }

        let queue = ledger.memory_queues.entry(account.user().into()).or_default();
        queue.length += 1;
        Some(MemoryWaiter { account, head: queue.head.clone() })
    }
}

impl Drop for MemoryWaiter<'_> {
    fn drop(&mut self) {
        let mut ledger = self.account.limiter.ledger.lock();
        let Some(queue) = ledger.memory_queues.get_mut(self.account.user()) else { return };
        queue.length -= 1;

        if queue.length == 0 {
            ledger.memory_queues.remove(self.account.user());
        }
    }
}

/// An amount of a resource, which is released on drop.
pub struct Claim {
    share: Share,
    resource: Resource,
    amount: u64,
}

impl Claim {
    pub fn share(&self) -> &Share {
        &self.share
    }

    /// Like [`Claim::grow_to`], for an estimate. One that exceeds the user's limit takes all of that, so it is served alone.
    pub fn grow_within_limit(&mut self, amount: u64) -> Result<(), Refusal> {
        let Some(account) = &self.share.0 else { return Ok(()) };
        let limit = account.limiter.ledger.lock().budget(self.resource).limits().per_user;

        self.grow_to(amount.min(limit))
    }

    pub fn grow_to(&mut self, amount: u64) -> Result<(), Refusal> {
        let Some(account) = &self.share.0 else { return Ok(()) };
        if amount <= self.amount {
            return Ok(());
        }

        let mut ledger = account.limiter.ledger.lock();
        let budget = ledger.budget(self.resource);
        if let Err(scope) = budget.check(account.user(), amount - self.amount) {
            drop(ledger);
            return Err(account.refuse(self.resource, scope));
        }

        budget.add(account.user(), amount - self.amount);
        self.amount = amount;
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let Some(account) = &self.share.0 else { return };
        if self.amount == 0 {
            return;
        }

        let mut ledger = account.limiter.ledger.lock();
        ledger.budget(self.resource).remove(account.user(), self.amount);
        let has_waiters = !ledger.memory_queues.is_empty();
        drop(ledger);

        if self.resource == Resource::ResponseBytes {
            account.backlog.sent_chunks.fetch_add(1, Ordering::Relaxed);
            if has_waiters {
                account.limiter.memory_released.notify_waiters();
            }
        }
    }
}
