//! Limits and counts the requests that wait on one node.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clients::counted_address;
use crate::clock;

/// An allowance for a request's connection and task, besides its headers and its body.
const REQUEST_BYTES: u64 = 24 << 10;

static TOTALS: Mutex<WaitTotals> = Mutex::new(WaitTotals {
    waiting: 0,
    answered: 0,
    failed: 0,
    abandoned: 0,
    rejected: 0,
    time: Duration::ZERO,
});

/// The requests of this process that have had to wait.
#[derive(Debug, Clone, Copy)]
pub struct WaitTotals {
    pub waiting: u64,
    /// An endpoint has responded.
    pub answered: u64,
    pub failed: u64,
    /// The client has left, or the route's timeout has expired.
    pub abandoned: u64,
    /// They could not wait, because too many others did.
    pub rejected: u64,
    pub time: Duration,
}

pub fn wait_totals() -> WaitTotals {
    *TOTALS.lock()
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub per_client: usize,
    pub per_backend: usize,
    pub bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { per_client: 1_500, per_backend: 3_000, bytes: 96 << 20 }
    }
}

#[derive(Clone, Default)]
pub(crate) struct WaitingRequests {
    pub limits: Limits,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    bytes: u64,
    by_client: HashMap<IpAddr, usize>,
}

impl WaitingRequests {
    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.usage.lock().by_client.values().sum()
    }

    /// `request_bytes` are those of the request itself. The ticket keeps a reference to `places`, whose count is therefore the backend's.
    pub fn admit(&self, client: IpAddr, places: &Arc<()>, request_bytes: u64) -> Option<Ticket> {
        let client = counted_address(client);
        let bytes = REQUEST_BYTES + request_bytes;

        let mut usage = self.usage.lock();
        let fits = usage.bytes + bytes <= self.limits.bytes
            && usage.by_client.get(&client).is_none_or(|count| *count < self.limits.per_client)
            && Arc::strong_count(places) <= self.limits.per_backend;
        if !fits {
            TOTALS.lock().rejected += 1;
            return None;
        }

        usage.bytes += bytes;
        *usage.by_client.entry(client).or_default() += 1;
        TOTALS.lock().waiting += 1;

        Some(Ticket {
            usage: self.usage.clone(),
            _place: places.clone(),
            client,
            bytes,
            since: clock::now(),
            outcome: None,
        })
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    Answered,
    Failed,
}

/// One request's permission to wait.
pub(crate) struct Ticket {
    usage: Arc<Mutex<Usage>>,
    _place: Arc<()>,
    client: IpAddr,
    bytes: u64,
    since: Instant,
    outcome: Option<Outcome>,
}

impl Ticket {
    pub fn finish(mut self, outcome: Outcome) {
        self.outcome = Some(outcome);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.bytes -= self.bytes;
        match usage.by_client.get_mut(&self.client) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = usage.by_client.remove(&self.client),
        }

        let mut totals = TOTALS.lock();
        totals.waiting -= 1;
        totals.time += self.since.elapsed();
        match self.outcome {
            Some(Outcome::Answered) => totals.answered += 1,
            Some(Outcome::Failed) => totals.failed += 1,
            None => totals.abandoned += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_rejects_until_a_ticket_is_returned() {
        let limits = Limits { per_client: 2, per_backend: 3, bytes: 4 * REQUEST_BYTES + 100 };
        let requests = WaitingRequests { limits, ..WaitingRequests::default() };
        let backends = [Arc::new(()), Arc::new(())];
        let admit =
            |client: u8, backend: usize| requests.admit([192, 0, 2, client].into(), &backends[backend], 0);

        let mut tickets = vec![admit(1, 0).unwrap(), admit(1, 0).unwrap()];
        assert!(admit(1, 1).is_none(), "the client's limit");

        tickets.push(admit(2, 0).unwrap());
        assert!(admit(3, 0).is_none(), "the backend's limit");

        tickets.push(admit(3, 1).unwrap());
        assert!(admit(4, 1).is_none(), "the node's limit");

        tickets.remove(0);
        tickets.push(admit(1, 0).unwrap());

        tickets.clear();
        let usage = requests.usage.lock();
        assert_eq!((usage.bytes, usage.by_client.len()), (0, 0));
    }
}
