//! Finds views that a task still holds after newer ones were published.
//!
//! Such a view keeps an old state and its history, of up to 64 MiB, in memory. So a task drops its view before it waits.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_store::{View, WeakView};

/// Each view with the time of its replacement, the oldest first. Cheap to clone.
#[derive(Clone, Default)]
pub struct OldViews(Arc<Mutex<VecDeque<(u64, WeakView)>>>);

impl OldViews {
    /// Notes that a newer view has replaced this one.
    pub fn add(&self, view: &View, now_ms: u64) {
        let mut views = self.0.lock();
        views.retain(|(_, view)| view.is_held());
        views.push_back((now_ms, view.downgrade()));
    }

    /// How long ago the oldest view that is still held was replaced. `None` if no old view is held.
    pub fn oldest_age_ms(&self, now_ms: u64) -> Option<u64> {
        let views = self.0.lock();
        let (replaced_ms, _) = views.iter().find(|(_, view)| view.is_held())?;

        Some(now_ms.saturating_sub(*replaced_ms))
    }
}
