//! The pool of store sessions for this boot. Each session has up to 64 requests in flight, all within its
//! window of 256 responses.
//!
//! Assigns requests to sessions, and opens additional sessions on demand.
//!
//! A session ID consists of a 16-bit format marker, 16 bits of the node ID, 30 random bits for the boot, and
//! 2 bits for its position in the pool.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use raft_store::{NodeId, SessionId};
use tokio::sync::{Notify, OnceCell, Semaphore, SemaphorePermit};

use crate::clock;

/// The number of sessions per boot. Their IDs are consecutive.
const LANES: usize = 4;
/// The maximum number of requests in flight per session.
const MAX_IN_FLIGHT: usize = 64;
/// The number of responses that the store keeps per session. A retried request must be within this window.
const RESPONSE_WINDOW: u64 = 256;

/// The upper 16 bits of a session ID that identifies its node. The IDs of earlier builds are entirely random.
const FORMAT_MARKER: u64 = 0x5e55 << 48;

pub struct SessionPool {
    first: SessionId,
    next_lane: AtomicUsize,
    lanes: [Lane; LANES],
}

struct Lane {
    session: OnceCell<SessionId>,
    sequences: Mutex<Sequences>,
    /// Notified when a request finishes.
    request_ended: Notify,
    in_flight: Semaphore,
}

/// A lane's sequence numbers.
#[derive(Default)]
struct Sequences {
    last: u64,
    in_flight: BTreeSet<u64>,
}

impl Lane {
    /// The next sequence number, unless it would push a long-running request out of the window.
    fn try_begin_request(&self) -> Option<u64> {
        let mut sequences = self.sequences.lock();
        if sequences.in_flight.first().is_some_and(|oldest| sequences.last + 1 >= oldest + RESPONSE_WINDOW) {
            return None;
        }

        sequences.last += 1;
        let sequence = sequences.last;
        sequences.in_flight.insert(sequence);

        Some(sequence)
    }

    fn end_request(&self, sequence: u64) {
        self.sequences.lock().in_flight.remove(&sequence);
        self.request_ended.notify_waiters();
    }
}

/// A permit for one request.
pub struct Slot<'l> {
    pub sequence: u64,
    lane: &'l Lane,
    id: SessionId,
    _permit: SemaphorePermit<'l>,
}

/// All sessions of a boot, given its first.
pub fn sessions_of_boot(first: SessionId) -> impl Iterator<Item = SessionId> {
    (0..LANES as u64).map(move |lane| SessionId(first.0.wrapping_add(lane)))
}

/// The upper half of a member's session IDs.
fn id_prefix(member: NodeId) -> u64 {
    FORMAT_MARKER | (member.0 >> 48) << 32
}

/// Whether the session belongs to none of these members. A session that does not identify its node counts as
/// a member's, as does one in thousands of the others. Such a session merely stays open.
pub fn belongs_to_non_member(session: SessionId, members: &[NodeId]) -> bool {
    let identifies_node = session.0 >> 48 == FORMAT_MARKER >> 48;
    identifies_node && members.iter().all(|member| session.0 >> 32 != id_prefix(*member) >> 32)
}

impl SessionPool {
    /// The sessions of a new boot of this member.
    pub fn new(me: NodeId) -> SessionPool {
        let lane = || Lane {
            session: OnceCell::new(),
            sequences: Mutex::default(),
            request_ended: Notify::new(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
        };

        // The lowest two bits are left for the lane.
        let random = clock::random_u64() & 0xffff_fffc;
        let first = SessionId(id_prefix(me) | random);
        SessionPool { first, next_lane: AtomicUsize::new(0), lanes: std::array::from_fn(|_| lane()) }
    }

    /// Waits for a free slot, and uses the first session that has one.
    pub async fn acquire(&self) -> Option<Slot<'_>> {
        for (index, lane) in self.lanes.iter().enumerate() {
            if let Ok(permit) = lane.in_flight.try_acquire()
                && let Some(sequence) = lane.try_begin_request()
            {
                return Some(Slot { sequence, lane, id: self.session_id(index), _permit: permit });
            }
        }

        // No lane can take the request now, so wait for one.
        let free_lane = self.lanes.iter().position(|lane| lane.in_flight.available_permits() > 0);
        let index = free_lane.unwrap_or_else(|| self.next_lane.fetch_add(1, Ordering::Relaxed) % LANES);
        let lane = &self.lanes[index];
        let permit = lane.in_flight.acquire().await.ok()?;
        loop {
            let mut ended = std::pin::pin!(lane.request_ended.notified());
            ended.as_mut().enable();

            if let Some(sequence) = lane.try_begin_request() {
                return Some(Slot { sequence, lane, id: self.session_id(index), _permit: permit });
            }
            ended.await;
        }
    }

    pub async fn first_session<E>(
        &self,
        open: impl AsyncFnOnce(SessionId) -> Result<SessionId, E>,
    ) -> Result<SessionId, E> {
        self.lanes[0].session.get_or_try_init(|| open(self.first)).await.copied()
    }

    fn session_id(&self, lane: usize) -> SessionId {
        SessionId(self.first.0.wrapping_add(lane as u64))
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.lane.end_request(self.sequence);
    }
}

impl Slot<'_> {
    /// The request's session, which is opened if necessary.
    pub async fn session<E>(
        &self,
        open: impl AsyncFnOnce(SessionId) -> Result<SessionId, E>,
    ) -> Result<SessionId, E> {
        self.lane.session.get_or_try_init(|| open(self.id)).await.copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_never_exceeds_its_in_flight_limit() {
        let pool = SessionPool::new(NodeId(1 << 50));
        let mut slots = Vec::new();
        for _ in 0..LANES * MAX_IN_FLIGHT {
            slots.push(pool.acquire().await.unwrap());
        }

        for id in sessions_of_boot(pool.first) {
            let sequences: Vec<u64> =
                slots.iter().filter(|slot| slot.id == id).map(|slot| slot.sequence).collect();
            assert_eq!(sequences, (1..=MAX_IN_FLIGHT as u64).collect::<Vec<_>>());
        }

        // The pool is full, so the next request waits until one finishes.
        let mut waiting = Box::pin(pool.acquire());
        assert!(is_still_pending(&mut waiting).await);

        slots.clear();
        assert!(waiting.await.is_some());
    }

    #[tokio::test]
    async fn a_slow_request_does_not_fall_out_of_the_window() {
        let pool = SessionPool::new(NodeId(1 << 50));
        let mut slow = Vec::new();
        for _ in 0..LANES * MAX_IN_FLIGHT {
            slow.push(pool.acquire().await.unwrap());
        }

        // The first request of each session stays in flight while the others finish.
        slow.retain(|slot| slot.sequence == 1);

        for _ in 0..LANES as u64 * (RESPONSE_WINDOW - MAX_IN_FLIGHT as u64) {
            drop(pool.acquire().await.unwrap());
        }

        let mut next = Box::pin(pool.acquire());
        assert!(is_still_pending(&mut next).await, "the slow request's response would be evicted");

        drop(slow);
        assert_eq!(next.await.unwrap().sequence, RESPONSE_WINDOW + 1);
    }

    #[test]
    fn a_session_id_identifies_its_node_and_legacy_ids_are_left_open() {
        let [a, b, c] = [0xaaaa, 0xbbbb, 0xcccc].map(|top: u64| NodeId(top << 48 | 7));
        for session in sessions_of_boot(SessionPool::new(a).first) {
            assert!(!belongs_to_non_member(session, &[b, a]));
            assert!(belongs_to_non_member(session, &[b, c]));
        }

        assert!(
            !belongs_to_non_member(SessionId(0x1234_5678_9abc_def0), &[b]),
            "an ID from an earlier build"
        );
    }

    async fn is_still_pending<F: Future + Unpin>(future: &mut F) -> bool {
        std::future::poll_fn(|context| {
            let pending = std::pin::Pin::new(&mut *future).poll(context).is_pending();
            std::task::Poll::Ready(pending)
        })
        .await
    }
}
