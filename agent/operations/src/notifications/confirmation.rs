//! Decides which observations have lasted long enough to be announced, and keeps unsteady ones from flapping.

use std::collections::BTreeMap;
use std::time::Duration;

use super::alert::{Alert, AlertId, Observation, Observations};

/// How long a tentative problem must last.
pub const PATIENCE_MS: u64 = 30_000;
/// How long an unsteady problem must be absent to have ended.
pub const RECOVERY_MS: u64 = 30_000;

/// `None` means that an announced problem is neither resolved nor changed.
pub type Confirmed = BTreeMap<AlertId, Option<Alert>>;

/// The timers of one leader.
pub struct Confirmation {
    /// How long an unsteady problem must last, and how often its alert can change.
    window_ms: u64,
    tentative_since_ms: BTreeMap<AlertId, u64>,
    unsteady: BTreeMap<AlertId, Track>,
}

struct Track {
    window_start_ms: u64,
    /// The most severe alert of the current window.
    worst: Option<Alert>,
    worst_seen_ms: u64,
    confirmed: Option<Alert>,
    absent_since_ms: Option<u64>,
    is_explained: bool,
}

impl Track {
    fn new(now_ms: u64, is_explained: bool) -> Track {
        Track {
            window_start_ms: now_ms,
            worst: None,
            worst_seen_ms: now_ms,
            confirmed: None,
            absent_since_ms: None,
            is_explained,
        }
    }

    fn observe(&mut self, alert: &Alert, is_explained: bool, now_ms: u64, window_ms: u64) {
        // When a node returns, what it has affected needs time to recover.
        if self.is_explained != is_explained {
            *self = Track::new(now_ms, is_explained);
        }
        self.absent_since_ms = None;

        // Among equally severe alerts, keeping the reason saves a message.
        let known_reason = self.confirmed.as_ref().map(|confirmed| confirmed.reason.as_str());
        let rank = |alert: &Alert| (alert.severity, known_reason == Some(alert.reason.as_str()));

        // A cause that was repaired early in the window must not be announced at its end.
        let is_absent = now_ms >= self.worst_seen_ms + RECOVERY_MS;
        let is_repaired = |worst: &Alert| {
            is_absent && worst.reason != alert.reason && known_reason != Some(worst.reason.as_str())
        };

        if self.worst.as_ref().is_none_or(|worst| rank(alert) >= rank(worst) || is_repaired(worst)) {
            self.worst_seen_ms = now_ms;
            self.worst = Some(alert.clone());
        }

        if now_ms >= self.window_start_ms + window_ms {
            self.confirmed = self.worst.take();
            self.window_start_ms = now_ms;
        }
    }

    fn next_change_ms(&self, window_ms: u64) -> u64 {
        self.absent_since_ms.map_or(self.window_start_ms + window_ms, |since_ms| since_ms + RECOVERY_MS)
    }
}

impl Confirmation {
    pub fn new(window: Duration) -> Confirmation {
        Confirmation {
            window_ms: window.as_millis() as u64,
            tentative_since_ms: BTreeMap::new(),
            unsteady: BTreeMap::new(),
        }
    }

    pub fn confirm(&mut self, observations: &Observations, now_ms: u64) -> Confirmed {
        self.tentative_since_ms
            .retain(|id, _| matches!(observations.get(id), Some(Observation::Tentative(_))));
        self.unsteady.retain(|id, track| {
            matches!(observations.get(id), Some(Observation::Unsteady { .. }))
                || now_ms < *track.absent_since_ms.get_or_insert(now_ms) + RECOVERY_MS
        });

        let mut confirmed: Confirmed = self.unsteady.keys().map(|id| (id.clone(), None)).collect();
        for (id, observation) in observations {
            let alert = match observation {
                Observation::Problem(alert) => Some(alert.clone()),
                Observation::Tentative(alert) => {
                    let since_ms = *self.tentative_since_ms.entry(id.clone()).or_insert(now_ms);
                    (now_ms >= since_ms + PATIENCE_MS).then(|| alert.clone())
                }
                Observation::Unsteady { alert, explained_by } => {
                    let is_explained = explained_by.is_some();
                    let track =
                        self.unsteady.entry(id.clone()).or_insert_with(|| Track::new(now_ms, is_explained));
                    track.observe(alert, is_explained, now_ms, self.window_ms);
                    track.confirmed.clone()
                }
                Observation::Undecided => None,
            };
            confirmed.insert(id.clone(), alert);
        }

        confirmed
    }

    /// When the same observations give another result.
    pub fn next_change_ms(&self, now_ms: u64) -> Option<u64> {
        let tentative = self.tentative_since_ms.values().map(|since_ms| since_ms + PATIENCE_MS);
        let unsteady = self.unsteady.values().map(|track| track.next_change_ms(self.window_ms));

        tentative.chain(unsteady).filter(|time_ms| *time_ms > now_ms).min()
    }
}
