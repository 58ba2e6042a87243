//! Decides when the clients of a Service wait for the replacement of its last pod.
//!
//! Each node decides for itself, by its own clock, so a wait needs neither a write nor a leader. The packet rules and the
//! proxy each feed one [`Holds`] with the endpoints that they use, so that neither sees a loss without its hold.

pub mod prospects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::{Object, typed};
use control::features;
use raft_store::View;

use super::services::Tier;
use prospects::{Labels, Prospects};

/// A request that clients wait.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    pub limit: Duration,
    pub namespace: String,
    /// The labels of the pods that would serve them.
    pub selector: Labels,
}

impl Request {
    pub fn of_service(service: &Object) -> Option<Request> {
        Some(Request {
            limit: api::hold::of_service(service)?,
            namespace: service.namespace().into(),
            selector: prospects::labels(typed::Service::of(service).spec().selector()),
        })
    }
}

/// The best endpoints that a Service has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supply {
    Ready,
    /// They may stop at any moment.
    Terminating,
    Nothing,
}

impl Supply {
    pub fn of(best_tier: Option<Tier>) -> Supply {
        match best_tier {
            Some(Tier::Ready | Tier::ReadySuspected) => Supply::Ready,
            Some(Tier::Terminating | Tier::TerminatingSuspected) => Supply::Terminating,
            None => Supply::Nothing,
        }
    }
}

/// The state of a Service within the time limit after its loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Waiting {
        until: Instant,
    },
    /// It has a ready endpoint again. Without a probe, that may not listen yet.
    Starting {
        until: Instant,
    },
}

/// A wait that is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    pub duration: Duration,
    pub is_replaced: bool,
}

struct Entry {
    request: Request,
    supply: Supply,
}

/// The time limit after a loss.
struct Window {
    until: Instant,
    /// `None` until it is first asked.
    expects_replacement: Option<bool>,
    /// Since when clients wait, while they do.
    waiting_since: Option<Instant>,
}

/// The Services that ask for a hold. `K` identifies one.
pub struct Holds<K> {
    entries: BTreeMap<K, Entry>,
    windows: BTreeMap<K, Window>,
    prospects: Prospects,
    ended: Vec<Ended>,
}

impl<K: Ord + Clone> Holds<K> {
    pub fn new() -> Holds<K> {
        Holds {
            entries: BTreeMap::new(),
            windows: BTreeMap::new(),
            prospects: Prospects::new(),
            ended: Vec::new(),
        }
    }

    /// Records a Service's endpoints. Call [`Holds::advance`] afterwards.
    pub fn observe(&mut self, key: &K, request: Request, supply: Supply, now: Instant) {
        let until = now + request.limit;
        let previous = self.entries.insert(key.clone(), Entry { request, supply });

        let is_loss = match (previous.map(|entry| entry.supply), supply) {
            (Some(Supply::Ready), Supply::Terminating | Supply::Nothing) => true,
            // The last pod took longer to stop than clients wait, so they went back to it.
            (Some(Supply::Terminating), Supply::Nothing) => {
                self.windows.get(key).is_none_or(|window| window.until <= now)
            }
            _ => false,
        };

        if is_loss {
            self.close(key, now);
            self.windows
                .insert(key.clone(), Window { until, expects_replacement: None, waiting_since: None });
        }
    }

    /// Forgets a Service that is deleted, or no longer asks for a hold.
    pub fn remove(&mut self, key: &K, now: Instant) {
        self.close(key, now);
        self.entries.remove(key);
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.entries.keys()
    }

    /// Advances to this view and time. Returns the Services whose phase may have changed for those reasons.
    pub fn advance(&mut self, view: &View, now: Instant) -> BTreeSet<K> {
        let mut changed_keys = BTreeSet::new();
        if self.entries.is_empty() {
            self.prospects.clear();
            return changed_keys;
        }

        let expired_windows = self.windows.iter().filter(|(_, window)| window.until <= now);
        changed_keys.extend(expired_windows.map(|(key, _)| key.clone()));
        if view.version() < features::HELD_REQUESTS {
            changed_keys.extend(self.windows.keys().cloned());
        }
        for key in &changed_keys {
            self.close(key, now);
        }

        let have_prospects_changed = self.prospects.follow(view);
        for (key, window) in &mut self.windows {
            let Some(Entry { request, supply }) = self.entries.get(key) else { continue };

            if have_prospects_changed || window.expects_replacement.is_none() {
                let is_expected = self.prospects.expects_pod(&request.namespace, &request.selector);
                if window.expects_replacement.replace(is_expected) != Some(is_expected) {
                    changed_keys.insert(key.clone());
                }
            }

            let is_replaced = *supply == Supply::Ready;
            if !is_replaced && window.expects_replacement == Some(true) {
                window.waiting_since.get_or_insert(now);
            } else if let Some(since) = window.waiting_since.take() {
                self.ended.push(Ended { duration: now - since, is_replaced });
            }
        }

        changed_keys
    }

    /// `None` if the Service's clients get the usual answer.
    pub fn phase(&self, key: &K) -> Option<Phase> {
        let Window { until, waiting_since, .. } = *self.windows.get(key)?;

        match self.entries.get(key)?.supply {
            Supply::Ready => Some(Phase::Starting { until }),
            Supply::Terminating | Supply::Nothing => waiting_since.map(|_| Phase::Waiting { until }),
        }
    }

    pub fn phases(&self) -> impl Iterator<Item = (&K, Phase)> {
        self.windows.keys().filter_map(|key| Some((key, self.phase(key)?)))
    }

    /// When to call [`Holds::advance`] even without a change.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.windows.values().map(|window| window.until).min()
    }

    /// The waits that have ended since the last call.
    pub fn take_ended(&mut self) -> Vec<Ended> {
        std::mem::take(&mut self.ended)
    }

    fn close(&mut self, key: &K, now: Instant) {
        if let Some(Window { until, waiting_since: Some(since), .. }) = self.windows.remove(key) {
            self.ended.push(Ended { duration: now.min(until) - since, is_replaced: false });
        }
    }
}
