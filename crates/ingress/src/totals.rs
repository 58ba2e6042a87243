//! Counts the requests of each Ingress, for the agent's metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// The limit on names, because deleted Ingresses are never removed. Any beyond it are counted under the empty
/// name, like requests that match no Ingress.
const MAX_NAMES: usize = 2000;

static TOTALS: Mutex<BTreeMap<String, Totals>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    /// By the first digit of the status.
    pub by_class: [u64; 6],
    pub time: Duration,
}

/// The totals since the process started, by `NAMESPACE/NAME`.
pub fn totals() -> BTreeMap<String, Totals> {
    TOTALS.lock().clone()
}

pub(crate) fn count_request(ingress: &str, status: u16, time: Duration) {
    let mut by_ingress = TOTALS.lock();
    let new_name = if by_ingress.len() < MAX_NAMES { ingress } else { "" };
    let totals = match by_ingress.get_mut(ingress) {
        Some(totals) => totals,
        None => by_ingress.entry(new_name.into()).or_default(),
    };
    totals.by_class[usize::from(status / 100).min(5)] += 1;
    totals.time += time;
}
