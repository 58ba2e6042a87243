//! The event queue, ordered by millisecond and then by insertion. Almost all events are only a few
//! milliseconds ahead and go into a ring buffer; later ones are stored separately.

use std::collections::{BTreeMap, VecDeque};

use super::Event;

/// How far ahead the ring reaches.
const RING_MS: u64 = 128;

pub struct EventQueue {
    /// The earliest time that has not passed yet.
    now: u64,
    ring: Vec<VecDeque<Event>>,
    /// Events at or after `now + RING_MS`. They move into the ring before any other event for their time can
    /// be added there.
    later: BTreeMap<u64, VecDeque<Event>>,
}

impl EventQueue {
    pub fn new() -> EventQueue {
        let ring = (0..RING_MS).map(|_| VecDeque::new()).collect();
        EventQueue { now: 0, ring, later: BTreeMap::new() }
    }

    /// Schedules an event. A time in the past means now.
    pub fn add(&mut self, time: u64, event: Event) {
        let time = time.max(self.now);
        match time - self.now {
            0..RING_MS => self.ring[(time % RING_MS) as usize].push_back(event),
            _ => self.later.entry(time).or_default().push_back(event),
        }
    }

    /// The next event and its time, unless that is after `end`.
    pub fn next(&mut self, end: u64) -> Option<(u64, Event)> {
        loop {
            let slot = &mut self.ring[(self.now % RING_MS) as usize];
            // Do not advance past `end`, because more events may still be added for that time.
            if self.now > end || (self.now == end && slot.is_empty()) {
                return None;
            }
            if let Some(event) = slot.pop_front() {
                return Some((self.now, event));
            }

            if let Some(first) = self.later.first_entry()
                && *first.key() == self.now + RING_MS
            {
                slot.extend(first.remove());
            }

            self.now += 1;
        }
    }
}

#[test]
fn events_are_ordered_by_time_and_insertion() {
    use std::collections::BTreeSet;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    let mut rng = SmallRng::seed_from_u64(1);
    let mut queue = EventQueue::new();
    let mut now = 0;
    let mut event_count = 0;
    let mut waiting = BTreeSet::new();
    for round in 0..20_000 {
        for _ in 0..rng.random_range(0..3) * u64::from(round < 15_000) {
            let max_delay_ms = if rng.random_bool(0.2) { 5_000 } else { 20 };
            let time = now + rng.random_range(0..max_delay_ms);
            event_count += 1;
            waiting.insert((time, event_count));
            queue.add(time, Event::Tick(event_count));
        }

        let end = now + rng.random_range(0..4);
        while let Some((time, event)) = queue.next(end) {
            let (due, number) = waiting.pop_first().unwrap();
            assert!(matches!(event, Event::Tick(id) if id == number) && time == due && time <= end);
        }

        assert!(waiting.iter().all(|(time, _)| *time > end));
        now = end;
    }
    assert!(event_count > 10_000 && waiting.is_empty());
}
